//! The default backend: a glommio executor, which does file I/O through io_uring.

use std::future::poll_fn;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fs, io};

use futures_lite::AsyncRead;
use glommio::io::{Directory, DmaFile, OpenOptions};
use glommio::net::TcpStream;
use glommio::timer::Timer;
use glommio::{GlommioError, LocalExecutorBuilder};
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::fs::OFlags;
use sloop_wire::types::CoreId;

use super::probe::{self, UringError};
use super::{Backend, OpenMode, Watch};
use crate::signal::Signal;

/// A timer period long enough to disable glommio's preemption, which is unnecessary because it only acts between tasks
/// and a worker's tasks yield voluntarily. It is also harmful: if a thread is descheduled until the timer fires,
/// glommio considers it idle and puts it to sleep although it has runnable tasks.
const PREEMPT_NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Uring;

impl Backend for Uring {
    type Watch = RingWatch;
    type File = DmaFile;
    type Error = UringError;

    fn run<T>(_: CoreId, main: impl AsyncFnOnce(Uring) -> T) -> Result<T, UringError> {
        probe::io_uring()?;
        let executor = builder().make().map_err(|error| UringError::from_io(to_io_error(error)))?;
        Ok(executor.run(main(Uring)))
    }

    fn spawn(task: impl Future<Output = ()> + 'static) {
        glommio::spawn_local(task).detach();
    }

    async fn sleep(duration: Duration) {
        glommio::timer::sleep(duration).await;
    }

    /// Blocks on a short timer, because glommio submits and completes I/O only if no task is ready.
    async fn yield_to_io() {
        // The timer has its own task, because a signal could wake the caller before the executor has polled its I/O.
        glommio::spawn_local(async {
            let mut pause = Duration::from_micros(1);
            let mut has_yielded = false;
            // A timer that has already expired when first polled does not yield. That can happen if reading the clock
            // takes over 1 µs, so retry with a longer pause.
            while !has_yielded {
                let mut timer = Timer::new(pause);
                poll_fn(|context| {
                    let polled = Pin::new(&mut timer).poll(context);
                    has_yielded |= polled.is_pending();
                    polled.map(drop)
                })
                .await;
                pause *= 2;
            }
        })
        .await;
    }

    fn watch(inner: OwnedFd) -> io::Result<RingWatch> {
        let outer = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&outer, &inner, EventData::new_u64(0), EventFlags::empty())?;
        Ok(RingWatch { inner, outer, is_muted: true, armed: None })
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<DmaFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let held = options.clone().create_new(mode == OpenMode::CreateNew).buffered_open(path).await;
        let held = held.map_err(to_io_error)?;
        if mode == OpenMode::Durable {
            options.custom_flags(OFlags::DSYNC.bits().cast_signed());
        }
        // `dma_open` panics if its path disappears while it runs, so it gets the path of an open descriptor.
        let reopened = async { options.dma_open(descriptor_path(&held)?).await }.await;
        let _ = held.close().await;
        match reopened {
            Ok(file) => Ok(file),
            // /proc may be inaccessible, or there was no second descriptor left.
            Err(_) => options.dma_open(path).await.map_err(to_io_error),
        }
    }

    async fn write_at(&self, file: &DmaFile, bytes: &[u8], offset: u64) -> io::Result<usize> {
        // Each write gets its own buffer, because glommio has a pool of registered memory for small ones.
        let mut buffer = file.alloc_dma_buffer(bytes.len());
        buffer.as_bytes_mut().copy_from_slice(bytes);
        file.write_rc_at(Rc::new(buffer), offset).await.map_err(to_io_error)
    }

    async fn read_at(&self, file: &DmaFile, length: usize, offset: u64) -> io::Result<Vec<u8>> {
        Ok(file.read_at_aligned(offset, length).await.map_err(to_io_error)?.to_vec())
    }

    async fn sync_data(&self, file: &DmaFile) -> io::Result<()> {
        file.fdatasync().await.map_err(to_io_error)
    }

    async fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let directory = Directory::open(path).await.map_err(to_io_error)?;
        let synced = directory.sync().await.map_err(to_io_error);
        let _ = directory.close().await;
        synced
    }

    async fn close(&self, file: DmaFile) {
        // All writes that matter are durable already, so a failed close loses nothing.
        let _ = file.close().await;
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        glommio::io::remove(path).await.map_err(to_io_error)
    }
}

fn builder() -> LocalExecutorBuilder {
    LocalExecutorBuilder::default().ring_depth(128).io_memory(64 * 1024).preempt_timer(PREEMPT_NEVER)
}

/// Returns the path of a descriptor in /proc. It contains the process id, because io_uring cannot resolve /proc/self
/// before Linux 5.12.
fn descriptor_path(file: &impl AsRawFd) -> io::Result<PathBuf> {
    Ok(fs::canonicalize("/proc/self/fd")?.join(file.as_raw_fd().to_string()))
}

fn to_io_error(error: GlommioError<()>) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => error.into(),
    }
}

/// Waits for a worker's epoll set through the executor's io_uring.
///
/// The executor polls an outer epoll set that contains the worker's. Before the worker blocks in `epoll_wait`, it mutes
/// the inner set and leaves the poll in the ring, because cancelling it would take three more system calls.
#[derive(Debug)]
pub(crate) struct RingWatch {
    inner: OwnedFd,
    outer: OwnedFd,
    is_muted: bool,
    armed: Option<TcpStream>,
}

impl Watch for RingWatch {
    async fn ready(&mut self, interrupt: &Signal) -> io::Result<bool> {
        self.set_muted(false);
        // Handle a completed poll left over from an earlier wait. Otherwise this wait would return immediately, and no
        // other task would run.
        poll_fn(|context| {
            self.armed.take_if(|armed| has_completed(armed, context));
            Poll::Ready(())
        })
        .await;
        let mut armed = match self.armed.take() {
            Some(armed) => armed,
            None => as_pollable(&self.outer)?,
        };
        let has_events = poll_fn(|context| {
            if interrupt.poll_raised(context) {
                Poll::Ready(false)
            } else if has_completed(&mut armed, context) {
                Poll::Ready(true)
            } else {
                Poll::Pending
            }
        })
        .await;
        if !has_events {
            self.armed = Some(armed);
        }
        Ok(has_events)
    }

    /// Mutes the inner set, so that its events do not wake the executor while the worker blocks in `epoll_wait`.
    fn mute(&mut self) {
        self.set_muted(true);
    }
}

impl RingWatch {
    fn set_muted(&mut self, is_muted: bool) {
        if std::mem::replace(&mut self.is_muted, is_muted) != is_muted {
            let events = if is_muted { EventFlags::empty() } else { EventFlags::IN };
            let changed = epoll::modify(&self.outer, &self.inner, EventData::new_u64(0), events);
            changed.expect("the outer set contains the inner one");
        }
    }
}

/// Wraps a descriptor in a stream: glommio cannot wait for a plain descriptor, but its streams poll before they read.
fn as_pollable(descriptor: &OwnedFd) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::from(descriptor.try_clone()?);
    Ok(TcpStream::from(socket2::Socket::from(stream)))
}

/// Returns whether the poll has completed. The descriptor is not a socket, so from then on reads fail immediately.
fn has_completed(armed: &mut TcpStream, context: &mut Context) -> bool {
    Pin::new(armed).poll_read(context, &mut []).is_ready()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::thread::JoinHandle;

    use metrics::Counter;
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;
    use crate::clock::Clock;
    use crate::metrics::heartbeat::Heartbeats;

    const CORE: CoreId = CoreId(0);

    /// Three threads that spin on one CPU until dropped, so that an executor on that CPU is descheduled for more than
    /// one time slice.
    struct CpuHogs {
        cpu: CpuSet,
        done: Arc<AtomicBool>,
        threads: Vec<JoinHandle<()>>,
    }

    impl CpuHogs {
        fn start() -> CpuHogs {
            let mut cpu = CpuSet::new();
            cpu.set(sched_getcpu());
            let done = Arc::new(AtomicBool::new(false));
            let threads = std::iter::repeat_with(|| Arc::clone(&done)).take(3).map(|done| {
                let spin = move || {
                    sched_setaffinity(None, &cpu).unwrap();
                    while !done.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                };
                std::thread::Builder::new().name("cpu-hog".to_owned()).spawn(spin).unwrap()
            });
            CpuHogs { cpu, threads: threads.collect(), done }
        }
    }

    impl Drop for CpuHogs {
        fn drop(&mut self) {
            self.done.store(true, Ordering::Relaxed);
            for thread in self.threads.drain(..) {
                thread.join().unwrap();
            }
        }
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn executor_makes_progress_on_a_contended_cpu() {
        let hogs = CpuHogs::start();
        let (step, steps) = flume::unbounded();
        let cpu = hogs.cpu;
        let work = move || async move {
            sched_setaffinity(None, &cpu).unwrap();
            for _ in 0..20 {
                for _ in 0..1_000 {
                    Uring::yield_to_io().await;
                }
                step.send(()).unwrap();
            }
        };
        let executor = builder().spawn(work).unwrap();
        let taken = (0..20).take_while(|_| steps.recv_timeout(Duration::from_secs(5)).is_ok()).count();
        drop(hogs);
        assert_eq!(taken, 20, "the executor sleeps with work to do");
        executor.join().unwrap();
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn watchdog_wakes_a_stalled_executor() {
        let hogs = CpuHogs::start();
        let (heartbeats, stalls) = (Arc::new(Heartbeats::new(1)), Arc::<AtomicU64>::default());
        let (exited, has_exited) = flume::bounded(1);
        let (worker_heartbeats, worker_stalls) = (Arc::clone(&heartbeats), Arc::clone(&stalls));
        let cpu = hogs.cpu;
        let work = move || async move {
            sched_setaffinity(None, &cpu).unwrap();
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            worker_heartbeats.record_heartbeat(CORE);
            worker_heartbeats.register_waker(CORE, waker, Counter::from_arc(Arc::clone(&worker_stalls)));
            while worker_stalls.load(Ordering::Relaxed) == 0 {
                worker_heartbeats.record_heartbeat(CORE);
                Uring::yield_to_io().await;
            }
            exited.send(()).unwrap();
        };
        // With this preemption timer, an executor on a contended CPU stalls within seconds.
        let executor = builder().preempt_timer(Duration::from_millis(5)).spawn(work).unwrap();
        let is_woken = (0..1_000).any(|_| {
            heartbeats.wake_stalled();
            has_exited.recv_timeout(Duration::from_millis(20)).is_ok()
        });
        drop(hogs);
        assert!(is_woken, "the executor was not woken, or never stalled: {stalls:?} stalls");
        executor.join().unwrap();
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn directory_may_move_at_any_step_of_an_open() {
        let executor = builder().make().unwrap();
        for mode in [OpenMode::Durable, OpenMode::CreateNew] {
            for step in 0.. {
                let parent = tempfile::tempdir().unwrap();
                let directory = parent.path().join("wal");
                let path = directory.join("segment");
                fs::create_dir(&directory).unwrap();
                if matches!(mode, OpenMode::Durable) {
                    fs::write(&path, [0; 4_096]).unwrap();
                }
                let mut open = std::pin::pin!(Uring.open(&path, mode));
                let mut polls = 0;
                let opened = executor.run(poll_fn(|context| {
                    if polls == step {
                        fs::rename(&directory, parent.path().join("moved")).unwrap();
                    }
                    polls += 1;
                    open.as_mut().poll(context)
                }));
                match opened {
                    Ok(file) => executor.run(Uring.close(file)),
                    Err(error) => assert!(polls > step && error.kind() == io::ErrorKind::NotFound, "{error}"),
                }
                if polls <= step {
                    break;
                }
            }
        }
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn yield_polls_io_despite_a_pending_wakeup() {
        let executor = builder().make().unwrap();
        executor.run(async {
            // Like a WAL write, this timer completes only when the executor polls for I/O.
            let (has_passed, timer) = (Rc::new(Cell::new(false)), Duration::from_millis(20));
            let passed = Rc::clone(&has_passed);
            let task = glommio::spawn_local(async move {
                Timer::new(timer).await;
                passed.set(true);
            });
            futures_lite::future::yield_now().await;
            let clock = Clock::start();
            while clock.instant().since(Default::default()) <= timer {}

            poll_fn(|context| Poll::Ready(context.waker().clone())).await.wake();
            Uring::yield_to_io().await;
            assert!(has_passed.get());
            task.await;
        });
    }
}
