//! Selects the I/O backend, and spawns the worker threads with their executors.
//!
//! All executors start before any of them gets its [`WorkerSetup`]. So if io_uring fails for one worker, for example
//! because the user has run out of locked memory, the whole node can still fall back to the blocking backend.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_lite::future::or;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use sloop_store::driver::BUSY_TICK;
use sloop_wire::types::CoreId;

use super::config::{NodeConfig, StartError};
use crate::data_dir::ShutdownState;
use crate::io::probe::{self, UringError};
use crate::io::{Backend, Blocking, IoBackend, Uring};
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::wal_writer::{self, WalIoError};
use crate::worker::event_loop::{self, Inbox, WorkerSetup};

/// Number of attempts to start an executor while locked memory is exhausted. The kernel frees a process's locked memory
/// some time after it exits, so after a quick restart the old process may still count against the limit.
const URING_ATTEMPTS: u32 = 20;
const URING_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum time for an executor to start and test the disk.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A worker thread. It returns `None` if it never got a [`WorkerSetup`].
pub(super) type WorkerThread = JoinHandle<Option<ShutdownState>>;

/// An executor that has started and waits for its [`WorkerSetup`]. Dropping it stops its thread.
pub(super) struct Executor {
    setup: flume::Sender<WorkerSetup>,
    thread: WorkerThread,
}

impl Executor {
    /// Starts the worker's event loop.
    pub(super) fn serve(self, setup: WorkerSetup) -> WorkerThread {
        assert!(self.setup.send(setup).is_ok(), "an executor that has started waits for its setup");
        self.thread
    }
}

/// Starts one executor for each inbox, on the configured backend or else on the best one that works.
pub(super) fn start_executors(
    config: &NodeConfig,
    wal_dir: &Path,
    inboxes: &[Inbox],
) -> Result<(IoBackend, Vec<Executor>), StartError> {
    let launcher = Launcher { pin: config.pin, wal_dir, inboxes };
    let backend = config.io_backend.unwrap_or(IoBackend::Uring);
    let reason = match launcher.start(backend) {
        Ok(executors) => {
            tracing::info!(%backend, "selected the I/O backend");
            return Ok((backend, executors));
        }
        Err(StartError::Uring(reason)) if config.io_backend.is_none() => reason.to_string(),
        Err(StartError::Wal(reason @ WalIoError::NoDirectIo { .. })) if config.io_backend.is_none() => {
            reason.to_string()
        }
        Err(error) => return Err(error),
    };
    let backend = IoBackend::Blocking;
    let executors = launcher.start(backend)?;
    tracing::info!(%backend, %reason, "selected the I/O backend: io_uring is unavailable");
    Ok((backend, executors))
}

struct Launcher<'a> {
    pin: bool,
    wal_dir: &'a Path,
    inboxes: &'a [Inbox],
}

impl Launcher<'_> {
    fn start(&self, backend: IoBackend) -> Result<Vec<Executor>, StartError> {
        let cores = (0..).map(CoreId).take(self.inboxes.len());
        match backend {
            IoBackend::Uring => {
                probe::block_device(self.wal_dir).map_err(StartError::Uring)?;
                cores.map(|core| self.start_uring(core)).collect()
            }
            IoBackend::Blocking => {
                cores.map(|core| self.start_executor::<Blocking>(core, StartError::Thread)).collect()
            }
        }
    }

    fn start_uring(&self, core: CoreId) -> Result<Executor, StartError> {
        let mut attempts = 1;
        loop {
            match self.start_executor::<Uring>(core, StartError::Uring) {
                Err(StartError::Uring(UringError::Memlock { .. })) if attempts < URING_ATTEMPTS => attempts += 1,
                result => return result,
            }
            #[expect(clippy::disallowed_methods, reason = "the kernel does not report when it has freed the memory")]
            thread::sleep(URING_RETRY_DELAY);
        }
    }

    fn start_executor<B: Backend>(
        &self,
        core: CoreId,
        start_error: fn(B::Error) -> StartError,
    ) -> Result<Executor, StartError> {
        let (report, started) = flume::bounded(1);
        let (setup, setups) = flume::bounded(1);
        let (pin, wal_dir) = (self.pin, self.wal_dir.to_owned());
        let notifier = Arc::clone(&self.inboxes[core.index()].notifier);
        let run = move || {
            let main = async |backend: B| {
                if pin {
                    pin_to_cpu(core);
                }
                let poller = with_timer::<B, _>(prepare(&backend, &wal_dir, core, &notifier)).await?;
                // After a timeout the receiver is gone, and no setup will arrive.
                let _ = report.send(Ok(()));
                match with_timer::<B, _>(setups.recv_async()).await {
                    Ok(setup) => Ok(Some(event_loop::run(backend, setup, poller).await)),
                    Err(flume::RecvError::Disconnected) => Ok(None),
                }
            };
            let result = B::run(core, main).unwrap_or_else(|error| Err(start_error(error)));
            result.unwrap_or_else(|error| {
                let _ = report.send(Err(error));
                None
            })
        };
        let thread = thread::Builder::new().name(format!("core-{core}")).spawn(run).map_err(StartError::Thread)?;
        match started.recv_timeout(START_TIMEOUT) {
            Ok(result) => result.map(|()| Executor { setup, thread }),
            Err(flume::RecvTimeoutError::Disconnected) => {
                Err(StartError::Executor { core, reason: "its thread has panicked".to_owned() })
            }
            Err(flume::RecvTimeoutError::Timeout) => {
                let reason = format!("not started after {} s: is the disk stuck?", START_TIMEOUT.as_secs());
                Err(StartError::Executor { core, reason })
            }
        }
    }
}

/// Tests the disk the way the WAL will use it, and creates the poller.
async fn prepare<B: Backend>(
    backend: &B,
    wal_dir: &Path,
    core: CoreId,
    notifier: &Notifier,
) -> Result<Poller, StartError> {
    wal_writer::probe_direct_io(backend, wal_dir, core).await.map_err(StartError::Wal)?;
    let failed = |error: io::Error| StartError::Executor { core, reason: format!("cannot poll sockets: {error}") };
    let poller = Poller::new(notifier).map_err(failed)?;
    backend.completion_queues(|queue| poller.add_completion_queue(queue)).map_err(failed)?;
    Ok(poller)
}

/// Runs `work` alongside a periodic timer that keeps the executor awake. glommio 0.9 can sleep with runnable tasks
/// (docs/internals/architecture.md, threads), and the watchdog only wakes workers that have started serving.
async fn with_timer<B: Backend, T>(work: impl Future<Output = T>) -> T {
    let ticker = async {
        loop {
            B::sleep(BUSY_TICK).await;
        }
    };
    or(work, ticker).await
}

/// Pins the current thread. Workers are assigned round-robin to the CPUs that this process may use.
fn pin_to_cpu(core: CoreId) {
    let pinned = sched_getaffinity(None).and_then(|allowed| {
        let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).collect();
        let mut own = CpuSet::new();
        own.set(cpus[core.index() % cpus.len()]);
        sched_setaffinity(None, &own)
    });
    if let Err(error) = pinned {
        tracing::warn!(%core, %error, "cannot pin the core to a CPU: it runs unpinned");
    }
}
