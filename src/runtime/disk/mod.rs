//! Background threads that read, flush, compact and scrub the LSM tree.

pub mod priority;
pub mod io_thread;
pub mod maintenance;
mod scrub;
pub use scrub::ScrubProgress;
pub mod merkle_snapshot;
