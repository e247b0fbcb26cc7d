//! The default backend: a glommio executor, which does file I/O through io_uring.
//!
//! glommio calls `membarrier` before it sleeps, which interrupts every CPU that runs the process. So a worker sleeps in
//! `epoll_wait` instead, with glommio's rings in its epoll set. See docs/internals/workarounds.md.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};
use std::{fs, io};

use glommio::io::{Directory, DmaFile, OpenOptions};
use glommio::timer::Timer;
use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder};
use rustix::fs::OFlags;
use sloop_wire::types::CoreId;
use socket2_raw::SockRef;
use tokio::sync::oneshot;

use super::probe::{self, UringError};
use super::{Backend, IoState, OpenMode};
use crate::signal::Signal;

/// A timer period long enough to disable glommio's preemption, which is unnecessary because it only acts between tasks
/// and a worker's tasks yield voluntarily. It is also harmful: if a thread is descheduled until the timer fires,
/// glommio considers it idle and puts it to sleep although it has runnable tasks.
const PREEMPT_NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The number of rings that glommio creates for an executor.
const RINGS: usize = 3;

#[derive(Clone, Debug)]
pub(crate) struct Uring(Rc<State>);

#[derive(Debug)]
struct State {
    /// The descriptors of the rings, which the executor owns.
    rings: Vec<RawFd>,
    /// The number of file operations in progress.
    operations: Cell<usize>,
    /// Whether an operation may have been queued since the last [`Backend::poll_io`].
    has_queued: Cell<bool>,
    /// Wakes the caller of [`Backend::poll_io`].
    polled: Signal,
    after_submit: Waker,
}

impl Backend for Uring {
    type File = DmaFile;
    type Error = UringError;

    fn run<T>(_: CoreId, main: impl AsyncFnOnce(Uring) -> T) -> Result<T, UringError> {
        let (executor, backend) = create(builder())?;
        let result = executor.run(main(backend));
        let _lock = lock_rings();
        drop(executor);
        Ok(result)
    }

    fn spawn(task: impl Future<Output = ()> + 'static) {
        glommio::spawn_local(task).detach();
    }

    async fn sleep(duration: Duration) {
        glommio::timer::sleep(duration).await;
    }

    fn completion_queues(&self, mut add: impl FnMut(BorrowedFd) -> io::Result<()>) -> io::Result<()> {
        let _lock = lock_rings();
        for ring in &self.0.rings {
            // `SockRef` borrows any raw descriptor, and these are open for as long as the executor runs.
            let duplicate = std::net::TcpStream::from(SockRef::from(ring).try_clone()?);
            add(duplicate.as_fd())?;
        }
        Ok(())
    }

    fn io_state(&self) -> IoState {
        if self.0.has_queued.get() {
            IoState::Queued
        } else if self.0.operations.get() > 0 {
            IoState::Submitted
        } else {
            IoState::Idle
        }
    }

    /// When no task is runnable, glommio submits I/O and fires the expired timers. If one has fired, it does not sleep,
    /// but collects completions and starts over, at the price of three system calls. So `wait` runs in the waker of an
    /// expired timer, and a write pays that price once rather than for both its submission and its completion.
    async fn poll_io(&self, wait: impl FnOnce() + 'static) {
        let state = Rc::clone(&self.0);
        AFTER_SUBMIT.set(Some(Box::new(move || {
            // If glommio has been preempted, it fires the timers first, and submits I/O afterwards.
            if !glommio::executor().need_preempt() {
                wait();
            }
            state.has_queued.set(false);
            state.polled.raise();
        })));
        let _timer = expired_timer(&self.0.after_submit);
        self.0.polled.wait().await;
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<DmaFile> {
        self.track(open(path, mode)).await
    }

    async fn write_at(&self, file: &DmaFile, bytes: &[u8], offset: u64) -> io::Result<usize> {
        // Each write gets its own buffer, because glommio has a pool of registered memory for small ones.
        let mut buffer = file.alloc_dma_buffer(bytes.len());
        buffer.as_bytes_mut().copy_from_slice(bytes);
        self.track(file.write_rc_at(Rc::new(buffer), offset)).await.map_err(to_io_error)
    }

    async fn sync_data(&self, file: &DmaFile) -> io::Result<()> {
        self.track(file.fdatasync()).await.map_err(to_io_error)
    }

    async fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let directory = self.track(Directory::open(path)).await.map_err(to_io_error)?;
        let synced = self.track(directory.sync()).await.map_err(to_io_error);
        let _ = self.track(directory.close()).await;
        synced
    }

    async fn close(&self, file: DmaFile) {
        // All writes that matter are durable already, so a failed close loses nothing.
        let _ = self.track(file.close()).await;
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        // glommio's blocking thread only wakes an executor that sleeps, so the result takes a channel of its own.
        let (sender, result) = oneshot::channel();
        let path = path.to_owned();
        Uring::spawn(glommio::executor().spawn_blocking(move || {
            // The worker may have exited in the meantime.
            let _ = sender.send(fs::remove_file(path));
        }));
        result.await.map_err(io::Error::other)?
    }
}

impl Uring {
    /// Runs an operation that uses the rings, and reflects it in the [`IoState`].
    async fn track<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = pin!(operation);
        self.0.operations.update(|count| count + 1);
        let result = poll_fn(|context| {
            let polled = operation.as_mut().poll(context);
            if polled.is_pending() {
                self.0.has_queued.set(true);
            }
            polled
        })
        .await;
        self.0.operations.update(|count| count - 1);
        result
    }
}

thread_local! {
    /// What [`AfterSubmit`] calls. A waker cannot hold it, because wakers are `Send`.
    static AFTER_SUBMIT: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// The waker of the timer in [`Backend::poll_io`].
struct AfterSubmit;

impl Wake for AfterSubmit {
    fn wake(self: Arc<Self>) {
        if let Some(call) = AFTER_SUBMIT.take() {
            call();
        }
    }
}

/// Returns a timer that calls `waker` as soon as glommio checks its timers. It never reaches the kernel.
#[expect(clippy::disallowed_methods, reason = "this is the clock of glommio's timers")]
fn expired_timer(waker: &Waker) -> Timer {
    let mut duration = Duration::from_nanos(250);
    loop {
        let mut timer = Timer::new(duration);
        let expires_by = Instant::now() + duration;
        // A timer registers its waker only if it has not expired yet.
        if Pin::new(&mut timer).poll(&mut Context::from_waker(waker)).is_pending() {
            while Instant::now() <= expires_by {
                std::hint::spin_loop();
            }
            return timer;
        }
        duration *= 2;
    }
}

/// Creates an executor, and finds its rings by listing the rings of the process before and after.
fn create(builder: LocalExecutorBuilder) -> Result<(LocalExecutor, Uring), UringError> {
    let _lock = lock_rings();
    probe::io_uring()?;
    let before = open_rings().map_err(UringError::Rings)?;
    let executor = builder.make().map_err(|error| UringError::from_io(to_io_error(error)))?;
    let rings: Vec<RawFd> = open_rings().map_err(UringError::Rings)?.difference(&before).copied().collect();
    if rings.len() != RINGS {
        return Err(UringError::Rings(io::Error::other(format!("it lists {} instead of {RINGS}", rings.len()))));
    }
    let state = State {
        rings,
        operations: Cell::new(0),
        has_queued: Cell::new(false),
        polled: Signal::default(),
        after_submit: Waker::from(Arc::new(AfterSubmit)),
    };
    Ok((executor, Uring(Rc::new(state))))
}

/// Keeps other threads from opening or closing the descriptor of a ring.
#[expect(clippy::disallowed_types, reason = "it is only taken when an executor starts or exits")]
fn lock_rings() -> MutexGuard<'static, ()> {
    static LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn open_rings() -> io::Result<BTreeSet<RawFd>> {
    let mut rings = BTreeSet::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        // Other descriptors may be closed in the meantime.
        if fs::read_link(entry.path()).is_ok_and(|target| target == Path::new("anon_inode:[io_uring]")) {
            rings.extend(entry.file_name().to_string_lossy().parse::<RawFd>());
        }
    }
    Ok(rings)
}

async fn open(path: &Path, mode: OpenMode) -> io::Result<DmaFile> {
    let mut options = OpenOptions::new();
    // glommio uses polled I/O if a test read succeeds. epoll would not report those completions, so the read must fail.
    options.read(false).write(true);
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
        // There may have been no second descriptor left.
        Err(_) => options.dma_open(path).await.map_err(to_io_error),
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Poll;
    use std::thread::JoinHandle;

    use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
    use sloop_replication::pause::MIN_PAUSE;

    use super::*;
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

    /// Runs `main` on an executor from `builder`, as [`Backend::run`] does.
    fn run(builder: LocalExecutorBuilder, main: impl AsyncFnOnce(Uring)) {
        let (executor, backend) = create(builder).unwrap();
        executor.run(main(backend));
        let _lock = lock_rings();
        drop(executor);
    }

    fn spawn_thread(work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
        std::thread::Builder::new().name("executor".to_owned()).spawn(work).unwrap()
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn executor_makes_progress_on_a_contended_cpu() {
        let hogs = CpuHogs::start();
        let (step, steps) = flume::unbounded();
        let cpu = hogs.cpu;
        let work = async move |backend: Uring| {
            sched_setaffinity(None, &cpu).unwrap();
            for _ in 0..20 {
                for _ in 0..1_000 {
                    backend.poll_io(|| {}).await;
                }
                step.send(()).unwrap();
            }
        };
        let executor = spawn_thread(|| run(builder(), work));
        let taken = (0..20).take_while(|_| steps.recv_timeout(Duration::from_secs(5)).is_ok()).count();
        drop(hogs);
        assert_eq!(taken, 20, "the executor sleeps with work to do");
        executor.join().unwrap();
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn watchdog_wakes_a_stalled_executor() {
        let hogs = CpuHogs::start();
        let heartbeats = Arc::new(Heartbeats::new(1));
        let (exited, has_exited) = flume::bounded(1);
        let worker_heartbeats = Arc::clone(&heartbeats);
        let cpu = hogs.cpu;
        let work = async move |backend: Uring| {
            sched_setaffinity(None, &cpu).unwrap();
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            worker_heartbeats.record_heartbeat(CORE);
            worker_heartbeats.register_waker(CORE, waker);
            let mut polled_at_ms = worker_heartbeats.uptime_ms();
            while Duration::from_millis(worker_heartbeats.uptime_ms() - polled_at_ms) <= MIN_PAUSE {
                polled_at_ms = worker_heartbeats.uptime_ms();
                worker_heartbeats.record_heartbeat(CORE);
                backend.poll_io(|| {}).await;
            }
            exited.send(()).unwrap();
        };
        // With this preemption timer, an executor on a contended CPU stalls within seconds.
        let executor = spawn_thread(|| run(builder().preempt_timer(Duration::from_millis(5)), work));
        let is_woken = (0..1_000).any(|_| {
            heartbeats.wake_stalled();
            has_exited.recv_timeout(Duration::from_millis(20)).is_ok()
        });
        drop(hogs);
        assert!(is_woken, "the executor was not woken, or never stalled");
        executor.join().unwrap();
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn directory_may_move_at_any_step_of_an_open() {
        run(builder(), async |backend| {
            for mode in [OpenMode::Durable, OpenMode::CreateNew] {
                for step in 0.. {
                    let parent = tempfile::tempdir().unwrap();
                    let directory = parent.path().join("wal");
                    let path = directory.join("segment");
                    fs::create_dir(&directory).unwrap();
                    if matches!(mode, OpenMode::Durable) {
                        fs::write(&path, [0; 4_096]).unwrap();
                    }
                    let mut open = pin!(backend.open(&path, mode));
                    let mut polls = 0;
                    let opened = poll_fn(|context| {
                        if polls == step {
                            fs::rename(&directory, parent.path().join("moved")).unwrap();
                        }
                        polls += 1;
                        open.as_mut().poll(context)
                    })
                    .await;
                    match opened {
                        Ok(file) => backend.close(file).await,
                        Err(error) => assert!(polls > step && error.kind() == io::ErrorKind::NotFound, "{error}"),
                    }
                    if polls <= step {
                        break;
                    }
                }
            }
        });
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn write_is_submitted_before_the_wait_and_collected_after_it() {
        let directory = tempfile::tempdir().unwrap();
        run(builder(), async |backend| {
            let epoll = Rc::new(epoll::create(CreateFlags::CLOEXEC).unwrap());
            let add = |queue: BorrowedFd| Ok(epoll::add(&*epoll, queue, EventData::new_u64(0), EventFlags::IN)?);
            backend.completion_queues(add).unwrap();
            let file = Rc::new(backend.open(&directory.path().join("segment"), OpenMode::CreateNew).await.unwrap());
            for block in 0..100 {
                let (writer, file) = (backend.clone(), Rc::clone(&file));
                let mut write = pin!(writer.write_at(&file, &[7; 4_096], block * 4_096));
                let is_woken = Arc::new(Flag::default());
                let waker = Waker::from(Arc::clone(&is_woken));
                assert!(write.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
                assert_eq!(backend.io_state(), IoState::Queued);

                let (epoll, has_completed) = (Rc::clone(&epoll), Arc::clone(&is_woken));
                let wait = move || {
                    let timeout = Timespec { tv_sec: 60, tv_nsec: 0 };
                    // The write may have completed during its submission.
                    while !has_completed.0.load(Ordering::Relaxed) {
                        match poll(&mut [PollFd::new(&*epoll, PollFlags::IN)], Some(&timeout)) {
                            Err(rustix::io::Errno::INTR) => {}
                            _ => break,
                        }
                    }
                };
                backend.poll_io(wait).await;
                assert!(is_woken.0.load(Ordering::Relaxed), "write {block} has not completed");
                assert_eq!(backend.io_state(), IoState::Submitted);
                assert_eq!(write.await.unwrap(), 4_096);
                assert_eq!(backend.io_state(), IoState::Idle);
            }
        });
    }

    /// A waker that sets a flag.
    #[derive(Default)]
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}
