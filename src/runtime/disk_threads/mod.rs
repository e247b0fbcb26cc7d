//! Background threads that read, flush, compact and scrub the LSM tree.

pub mod priority;
mod read_errors;
mod readers;
pub mod change_log;
pub mod io_thread;
pub mod maintenance;
pub(crate) mod monitor;
pub mod compaction;
pub mod rebuilder;
mod scrub;
pub use scrub::ScrubProgress;
pub mod merkle_snapshot;

use std::time::Duration;

/// How long a shutdown waits for a running merge or maintenance step. Neither can be cancelled, but exiting is safe.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
