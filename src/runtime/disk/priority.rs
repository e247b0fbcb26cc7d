//! Priorities of threads, for machines with more busy threads than CPUs.
//!
//! If a core shares its CPU with compaction and flushes, the scheduler interrupts it for several milliseconds at a
//! time, which determines p99 (docs/RESULTS.md). Linux has a nice value for each thread, and any thread may
//! raise its own. Background work is not starved: when unflushed data fills its memory, the core slows down
//! writes ([`Engine::strain`](sloop_store::Engine::strain)), which leaves time for it.

use rustix::process::nice;

/// The nice value of a store thread, which also serves cold reads. It gets a tenth of a CPU that a core keeps busy.
pub const STORE: i32 = 10;

/// The nice value of fjall's compaction worker, and of the thread that reclaims disk space.
pub const COMPACTION: i32 = 19;

/// Raises the nice value of this thread, and of threads that it starts later.
pub fn be_nice(by: i32) {
    if let Err(error) = nice(by) {
        tracing::warn!(%error, "cannot lower the priority of background work: it may slow down requests");
    }
}

/// Runs `open` so that the threads which it starts have the nice value of compaction.
pub fn with_nice_workers<T: Send>(open: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    std::thread::scope(|scope| {
        let opening = std::thread::Builder::new().name("open".to_owned()).spawn_scoped(scope, || {
            be_nice(COMPACTION);
            open()
        })?;
        Ok(opening.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
