//! The compaction threads, and the scheduler that assigns merges to them, deepest debt first.
//!
//! There are two pools of equal size. One runs at low priority, so that compaction does not delay requests. On a busy
//! machine it may fall behind, and an unprivileged thread cannot raise its priority again, so the other pool keeps the
//! normal priority and works only while a merge is urgent. If both together cannot keep up, the scheduler slows down
//! writes. It also watches the disk space.

mod reclaim;
mod scheduler;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::thread::Builder;

use sloop_lsm::Lsm;

use self::scheduler::{Event, Job, Scheduler};
use super::STOP_TIMEOUT;
use super::maintenance::MaintenanceCommand;
use super::priority::{COMPACTION_NICE, run_with_priority};
use crate::clock::Clock;

/// What the compaction threads need to know.
pub struct CompactorConfig {
    pub lsm: Lsm,
    pub clock: Clock,
    pub data_dir: PathBuf,
    /// Number of workers. Each pool has one thread for every two.
    pub cores: u16,
    /// Returns whether request latency is within its objective. If not, garbage is reclaimed more slowly.
    pub has_spare_capacity: Box<dyn Fn() -> bool + Send>,
    /// Receives reports of corruption.
    pub maintenance: flume::Sender<MaintenanceCommand>,
}

/// A handle to the compaction threads. They exit when it is dropped.
pub struct Compactor {
    events: flume::Sender<Event>,
    /// Disconnects once all threads have exited.
    exit_signal: flume::Receiver<Infallible>,
}

impl Compactor {
    /// Starts the scheduler and both pools.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn start(config: CompactorConfig) -> io::Result<Compactor> {
        let (events, receiver) = flume::unbounded();
        let (exit_guard, exit_signal) = flume::bounded(0);
        let pool_size = usize::from(config.cores.div_ceil(2));
        let start_pool = |first_index: usize, nice: i32| -> io::Result<flume::Sender<Job>> {
            let (sender, jobs) = flume::unbounded::<Job>();
            for index in first_index..first_index + pool_size {
                let (jobs, events, exit_guard, clock) =
                    (jobs.clone(), events.clone(), exit_guard.clone(), config.clock);
                Builder::new().name(format!("compaction-{index}")).spawn(move || {
                    for job in jobs {
                        // The scheduler has exited if the node is shutting down.
                        run_with_priority(nice, || _ = events.send(job.run(clock)));
                    }
                    drop(exit_guard);
                })?;
            }
            Ok(sender)
        };
        let background = start_pool(0, COMPACTION_NICE)?;
        let urgent = start_pool(pool_size, 0)?;
        let scheduler = Scheduler::new(config, pool_size, background, urgent);
        Builder::new().name("scheduler".to_owned()).spawn(move || {
            scheduler.run(&receiver);
            drop(exit_guard);
        })?;
        Ok(Compactor { events, exit_signal })
    }

    /// Stops the threads, and waits up to 5 s for their merges.
    pub fn stop(self) {
        let exit_signal = self.exit_signal.clone();
        drop(self);
        if exit_signal.recv_timeout(STOP_TIMEOUT) == Err(flume::RecvTimeoutError::Timeout) {
            tracing::warn!("a compaction is still running: exiting without waiting for it");
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        // The scheduler exits only on this event.
        let _ = self.events.send(Event::Stop);
    }
}

#[cfg(test)]
mod tests;
