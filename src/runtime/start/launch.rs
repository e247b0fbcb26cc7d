//! Starts executors, and reports why one did not start.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use glommio::timer::sleep;
use glommio::{CpuSet, ExecutorJoinHandle, GlommioError, LocalExecutorBuilder, Placement};
use sloop_wire::types::CoreId;

use super::config::StartError;
use super::probe::Refused;
use crate::core::executor;
use crate::core::executor::Setup;
use crate::core::schedule::BEAT_BUSY;
use crate::sockets::notifier::Notifier;
use crate::sockets::poller::{Poller, Watch};
use crate::storage::home::Left;
use crate::storage::wal_writer::probe;

/// How often the start is tried again. The kernel frees the locked memory of a process some time after its end.
const RING_TRIES: u32 = 20;
const RING_WAIT: Duration = Duration::from_millis(100);
const UP_MAX: Duration = Duration::from_secs(10);

/// glommio's preemption timer only acts between two tasks, and the tasks of a core yield by themselves. If a thread
/// loses its CPU until that timer fires, glommio considers it idle and puts it to sleep with tasks to run. So the timer
/// never fires.
const PREEMPT_NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Starts the executor of a core. The executor reports that it runs before it gets the setup, so that a failed start
/// can be tried again.
pub fn start_executor(pin: bool, setup: Setup) -> Result<ExecutorJoinHandle<Result<Left, String>>, StartError> {
    let core = setup.parts.id;
    let mut failure = String::new();
    for _ in 0..RING_TRIES {
        let (up, is_up) = flume::bounded::<Result<(), String>>(1);
        let (hand, handed) = flume::bounded::<Setup>(1);
        let (wal, notifier) = (setup.wal.clone(), Arc::clone(&setup.inbox.notifier));
        let begin = move || async move {
            let (reported, sockets) = match turning(prepare(&wal, core, &notifier)).await {
                Ok(sockets) => (up.send(Ok(())), Some(sockets)),
                Err(reason) => (up.send(Err(reason)), None),
            };
            match (turning(handed.recv_async()).await, sockets) {
                (Ok(setup), Some((poller, watch))) if reported.is_ok() => {
                    Ok(executor::live(setup, poller, watch).await)
                }
                _ => Err("it was not needed".to_owned()),
            }
        };
        let executor = builder(core, pin)
            .spawn(begin)
            .map_err(|error| StartError::Executor { core, reason: error.to_string() })?;
        match is_up.recv_timeout(UP_MAX) {
            Ok(Ok(())) => {
                let handed = hand.send(setup);
                assert!(handed.is_ok(), "an executor that is up waits for its setup");
                return Ok(executor);
            }
            Ok(Err(reason)) => return Err(StartError::Executor { core, reason }),
            Err(flume::RecvTimeoutError::Disconnected) => failure = reason(executor.join()),
            // If it starts later, it ends at once, because its channel is closed.
            Err(flume::RecvTimeoutError::Timeout) => {
                let reason = format!("not started after {} s: is the disk stuck?", UP_MAX.as_secs());
                return Err(StartError::Executor { core, reason });
            }
        }
        #[expect(clippy::disallowed_methods, reason = "nothing tells when the kernel has taken the memory back")]
        std::thread::sleep(RING_WAIT);
    }
    Err(StartError::Executor { core, reason: failure })
}

/// Tests the disk as the log will use it, and creates the poller.
async fn prepare(wal: &Path, core: CoreId, notifier: &Notifier) -> Result<(Poller, Watch), String> {
    probe(wal, core).await.map_err(|error| error.to_string())?;
    let sockets = Poller::new(notifier).and_then(|poller| poller.watch().map(|watch| (poller, watch)));
    sockets.map_err(|error| format!("cannot poll sockets: {error}"))
}

/// Runs the work beside a timer. glommio 0.9 can sleep with tasks to run (docs/ARCHITECTURE.md, threads), and no other
/// thread wakes a core before it serves.
async fn turning<T>(work: impl Future<Output = T>) -> T {
    let beat = async {
        loop {
            sleep(BEAT_BUSY).await;
        }
    };
    or(work, beat).await
}

fn reason(joined: Result<Result<Left, String>, GlommioError<()>>) -> String {
    match joined {
        Ok(ended) => ended.err().unwrap_or_else(|| "the thread ended at once".to_owned()),
        Err(error) => match error.raw_os_error() {
            Some(code) => Refused::from_io(io::Error::from_raw_os_error(code)).to_string(),
            None => error.to_string(),
        },
    }
}

fn builder(core: CoreId, pin: bool) -> LocalExecutorBuilder {
    LocalExecutorBuilder::new(placement(core, pin))
        .name(&format!("core-{core}"))
        .ring_depth(128)
        .io_memory(64 * 1024)
        .preempt_timer(PREEMPT_NEVER)
}

/// Binds cores in turn to the CPUs that this process may use, and that glommio finds in `/sys`. A chroot may lack it.
fn placement(core: CoreId, pin: bool) -> Placement {
    let Some(allowed) = pin.then(|| rustix::thread::sched_getaffinity(None).ok()).flatten() else {
        return Placement::Unbound;
    };
    let processors: Vec<usize> = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect();
    let processor = processors.get(core.index() % processors.len().max(1)).copied();
    let is_found = |processor: &usize| {
        CpuSet::online().is_ok_and(|found| found.into_iter().any(|location| location.cpu == *processor))
    };
    processor.filter(is_found).map_or(Placement::Unbound, Placement::Fixed)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::task::Poll;
    use std::thread::JoinHandle;

    use metrics::Counter;
    use rustix::thread::{CpuSet, sched_setaffinity};

    use super::*;
    use crate::metrics::heartbeat::Heartbeats;
    use crate::sockets::poller::give_way;

    const CORE: CoreId = CoreId(0);

    /// Threads that share the CPU of core 0 until they are dropped. With three of them, an executor waits longer than
    /// one time slice.
    struct Rivals {
        done: Arc<AtomicBool>,
        threads: Vec<JoinHandle<()>>,
    }

    impl Rivals {
        fn begin() -> Rivals {
            let Placement::Fixed(processor) = placement(CORE, true) else { panic!("no processor is known") };
            let done = Arc::new(AtomicBool::new(false));
            let threads = std::iter::repeat_with(|| Arc::clone(&done)).take(3).map(|done| {
                let spin = move || {
                    let mut shared = CpuSet::new();
                    shared.set(processor);
                    sched_setaffinity(None, &shared).unwrap();
                    while !done.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                };
                std::thread::Builder::new().name("rival".to_owned()).spawn(spin).unwrap()
            });
            Rivals { threads: threads.collect(), done }
        }
    }

    impl Drop for Rivals {
        fn drop(&mut self) {
            self.done.store(true, Ordering::Relaxed);
            self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        }
    }

    #[test]
    fn an_executor_that_waits_for_its_processor_goes_on() {
        let rivals = Rivals::begin();
        let (step, steps) = flume::unbounded();
        let work = || async move {
            for _ in 0..20 {
                for _ in 0..1_000 {
                    give_way().await;
                }
                step.send(()).unwrap();
            }
        };
        let executor = builder(CORE, true).spawn(work).unwrap();
        let taken = (0..20).take_while(|_| steps.recv_timeout(Duration::from_secs(5)).is_ok()).count();
        drop(rivals);
        assert_eq!(taken, 20, "the executor sleeps with work to do");
        executor.join().unwrap();
    }

    #[test]
    fn an_executor_that_sleeps_with_work_to_do_is_woken_from_outside() {
        let rivals = Rivals::begin();
        let (heartbeats, stalls) = (Arc::new(Heartbeats::new(1)), Arc::<AtomicU64>::default());
        let (ended, has_ended) = flume::bounded(1);
        let (beating, counted) = (Arc::clone(&heartbeats), Arc::clone(&stalls));
        let work = move || async move {
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            beating.set_alarm(CORE, waker, Counter::from_arc(Arc::clone(&counted)));
            while counted.load(Ordering::Relaxed) == 0 {
                beating.beat(CORE);
                give_way().await;
            }
            ended.send(()).unwrap();
        };
        // With this timer, an executor beside such threads falls asleep within seconds.
        let executor = builder(CORE, true).preempt_timer(Duration::from_millis(5)).spawn(work).unwrap();
        let is_woken = (0..1_000).any(|_| {
            heartbeats.wake_late();
            has_ended.recv_timeout(Duration::from_millis(20)).is_ok()
        });
        drop(rivals);
        assert!(is_woken, "it sleeps, or never did: {stalls:?} stalls");
        executor.join().unwrap();
    }
}
