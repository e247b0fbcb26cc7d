//! Thread priorities, for machines with more busy threads than CPUs.
//!
//! If a worker shares its CPU with compaction and flushes, the scheduler preempts it for several milliseconds at a
//! time, which dominates p99 latency (docs/internals/performance-log.md). Linux has a nice value per thread, and any
//! thread may raise its own. Background work is not starved: when unflushed data fills its memory, the worker slows
//! down writes ([`Engine::write_delay`](sloop_store::Engine::write_delay)), which frees CPU time.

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
