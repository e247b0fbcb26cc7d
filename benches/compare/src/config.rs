//! The settings of a comparison.

use std::time::Duration;

use rustix::thread::CpuSet;

use crate::interrupt::Interrupt;

/// Settings that apply to all targets.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    /// Number of keys to preload and use.
    pub keys: u64,
    pub value_bytes: usize,
    /// Duration of each measurement.
    pub duration: Duration,
    /// Duration of the warm-up before each measurement.
    pub warmup: Duration,
    pub server_cpus: CpuSet,
    pub interrupt: Interrupt,
}
