//! The settings that both stores share.

use serde::Serialize;

use crate::interrupt::Interrupt;

/// Size of a key in bytes.
pub(crate) const KEY_BYTES: u64 = sloop_loadgen::workload::KEY_BYTES as u64;

/// Number of concurrent writers, and of concurrent readers.
pub(crate) const CLIENTS: u64 = 16;

/// Number of writes that each writer has in flight.
pub(crate) const WRITES_PER_CLIENT: u64 = 64;

/// Minimum ratio of data to the memory limit.
pub(crate) const MIN_DATA_RATIO: u64 = 25;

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
    #[serde(skip)]
    pub interrupt: Interrupt,
}

impl Config {
    /// Returns the total size of the keys and values.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes)
    }
}
