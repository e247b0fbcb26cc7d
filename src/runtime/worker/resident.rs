//! Measures how much memory the process really uses, so that the cache can give way to everything else.
//!
//! Estimates would miss fragmentation, the buffers of libraries, and whatever the allocator keeps for later.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use sloop_wire::types::Instant;

/// Interval between two measurements, each of which takes a few microseconds.
const INTERVAL: Duration = Duration::from_millis(20);

/// Compares the process's anonymous resident memory with a target.
#[derive(Default)]
pub(super) struct ResidentMemory {
    /// `None` if /proc is not mounted, in which case only the fixed budgets apply.
    statm: Option<File>,
    target_bytes: u64,
    used_bytes: u64,
    measured_at: Instant,
}

impl ResidentMemory {
    pub(super) fn new(target_bytes: u64) -> ResidentMemory {
        ResidentMemory { statm: File::open("/proc/self/statm").ok(), target_bytes, ..ResidentMemory::default() }
    }

    /// Returns by how many bytes the process is below its target, or `None` if no measurement is due.
    pub(super) fn poll_spare_bytes(&mut self, now: Instant) -> Option<i64> {
        if now.since(self.measured_at) < INTERVAL {
            return None;
        }
        self.measured_at = now;
        let mut buffer = [0; 128];
        let length = self.statm.as_ref()?.read_at(&mut buffer, 0).ok()?;
        let mut pages = str::from_utf8(&buffer[..length]).ok()?.split(' ').map(|field| field.parse::<u64>().ok());
        let resident = pages.nth(1)??;
        let file_backed = pages.next()??;
        self.used_bytes = resident.saturating_sub(file_backed) * rustix::param::page_size() as u64;
        self.target_bytes.checked_signed_diff(self.used_bytes)
    }

    /// Returns the last measurement.
    pub(super) fn bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Returns whether the cache has not given way fast enough, or has nothing left to give.
    pub(super) fn is_exhausted(&self) -> bool {
        self.used_bytes > self.target_bytes + self.target_bytes / 16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_in_use_is_not_spare() {
        let _used = std::hint::black_box(vec![1_u8; 32 << 20]);
        let mut memory = ResidentMemory::new(16 << 20);
        let now = Instant::default() + INTERVAL;
        assert!(memory.poll_spare_bytes(now).unwrap() < -(8 << 20));
        assert_eq!(memory.poll_spare_bytes(now), None);
    }
}
