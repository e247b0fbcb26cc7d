//! Thread priorities, for machines with more busy threads than CPUs.
//!
//! If a worker shares its CPU with compaction and flushes, the scheduler preempts it for several milliseconds at a
//! time, which dominates p99 latency. Linux has a nice value per thread, and any thread may raise its own. Background
//! work is not starved: flushes and merges that have fallen behind run at the normal priority.
//!
//! Workers use neither `SCHED_BATCH` nor `sched_yield`, with which they would wait behind compaction.

use std::thread::{self, Builder};

use rustix::process::nice;

/// The nice value of the threads that flush and scan. Each still gets a tenth of the CPU when competing with a busy
/// worker. Reader threads keep the normal priority, because requests wait for them.
pub const IO_THREAD_NICE: i32 = 10;

/// The nice value of the compaction threads, other than those for urgent merges.
pub const COMPACTION_NICE: i32 = 10;

/// Raises the nice value of this thread, and of threads that it starts later.
pub fn lower_priority(by: i32) {
    if let Err(error) = nice(by) {
        tracing::warn!(%error, "cannot lower the priority of background work: it may slow down requests");
    }
}

/// Runs a job on a new thread whose nice value is higher by `nice`, and waits for it. The allocator returns the buffers
/// of a thread that exits, whereas it keeps those of an idle one. If no thread can be started, the job runs here.
pub fn run_with_priority(nice: i32, job: impl FnOnce() + Send) {
    let mut job = Some(job);
    thread::scope(|scope| {
        let _ = Builder::new().spawn_scoped(scope, || {
            lower_priority(nice);
            job.take().map(|job| job())
        });
    });
    if let Some(job) = job {
        job();
    }
}
