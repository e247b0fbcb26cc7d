//! Priorities of threads, for machines with more busy threads than CPUs.
//!
//! If a core shares its CPU with compaction and flushes, the scheduler interrupts it for several milliseconds at a
//! time, which determines p99 (docs/RESULTS.md). Linux has a nice value for each thread, and any thread may
//! raise its own. Background work is not starved: when unflushed data fills its memory, the core slows down
//! writes ([`Engine::write_delay`](sloop_store::Engine::strain)), which leaves time for it.

use rustix::process::nice;

/// The nice value of a store thread, which also serves cold reads. It gets a tenth of a CPU that a core keeps busy.
pub const IO_THREAD_NICE: i32 = 10;

/// The nice value of the thread that compacts and scrubs.
pub const MAINTENANCE_NICE: i32 = 19;

/// Raises the nice value of this thread, and of threads that it starts later.
pub fn lower_priority(by: i32) {
    if let Err(error) = nice(by) {
        tracing::warn!(%error, "cannot lower the priority of background work: it may slow down requests");
    }
}
