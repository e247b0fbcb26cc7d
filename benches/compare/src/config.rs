//! The settings of a comparison.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::thread::CpuSet;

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
    /// Set by Ctrl-C.
    pub stop: Arc<AtomicBool>,
}

impl RunConfig {
    pub(crate) fn check_interrupted(&self) -> io::Result<()> {
        if self.stop.load(Ordering::Relaxed) { Err(io::Error::other("stopped")) } else { Ok(()) }
    }
}
