//! The settings that both stores share.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::Serialize;

/// Size of a key in bytes.
pub(crate) const KEY_BYTES: u64 = sloop_loadgen::workload::KEY_BYTES as u64;

/// Number of concurrent writers, and of concurrent readers.
pub(crate) const CLIENTS: u64 = 16;

/// Number of writes that each writer has in flight.
pub(crate) const WRITES_PER_CLIENT: u64 = 64;

/// Minimum ratio of data to the memory limit.
pub(crate) const MIN_DATA_RATIO: u64 = 25;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The settings of a benchmark. Sizes are in bytes.
#[derive(Debug, Serialize)]
pub(crate) struct Config {
    /// The memory limit of the control group.
    pub limit: u64,
    /// The memory that a store may use for its own buffers and caches.
    pub memory: u64,
    pub keys: u64,
    pub value_bytes: u64,
    /// Number of cold reads.
    pub reads: u64,
    /// Set by Ctrl-C.
    #[serde(skip)]
    pub stop: Arc<AtomicBool>,
}

impl Config {
    /// Returns the total size of the keys and values.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes)
    }

    /// Calls `poll` until it returns a value or fails, or the benchmark is interrupted.
    pub(crate) fn wait_for<T>(&self, mut poll: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
        while !self.stop.load(Ordering::Relaxed) {
            if let Some(value) = poll()? {
                return Ok(value);
            }
            #[expect(clippy::disallowed_methods, reason = "polls with a pause")]
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::other("stopped"))
    }
}
