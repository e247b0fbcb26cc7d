//! The bare limit: group commit alone, without network, index or protocol. It shows what the disk and the kernel take
//! for a durable write. A server's share of this limit shows how much its own work costs.

use std::io;
use std::time::{Duration, Instant};

use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{KEY_BYTES, OpGenerator, OpKind};

use crate::log::Log;

/// Measures group commit for this time. Each write to the log has one record of each writer. The next write begins when
/// the last one is durable.
///
/// # Errors
/// An error of the kernel.
#[expect(clippy::disallowed_methods, reason = "latencies are what this is about")]
pub(crate) fn measure_group_commit(
    log: &mut Log,
    writers: usize,
    source: &mut OpGenerator,
    time: Duration,
) -> io::Result<RunStats> {
    let record_bytes = KEY_BYTES + source.value().len();
    let mut tally = RunStats::new();
    let begun = Instant::now();
    while tally.elapsed < time {
        let from = Instant::now();
        log.write(writers * record_bytes, |buffer| {
            for record in buffer.chunks_exact_mut(record_bytes).take(writers) {
                record[KEY_BYTES..].copy_from_slice(source.value());
            }
        })?;
        let latency = from.elapsed();
        (0..writers).for_each(|_| tally.record_success(OpKind::Put, latency));
        tally.elapsed = begun.elapsed();
    }
    Ok(tally)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
mod tests {
    use sloop_loadgen::workload::Workload;

    use super::*;

    #[test]
    fn each_commit_has_one_record_per_writer() {
        let home = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut source = Workload::named("put", 1, 100).unwrap().generators(0, 1).remove(0);
        let mut log = Log::new(home.path()).unwrap();
        let tally = measure_group_commit(&mut log, 64, &mut source, Duration::from_millis(50)).unwrap();
        assert_eq!(tally.operations() % 64, 0);
        assert!(tally.operations() > 0 && tally.elapsed >= Duration::from_millis(50));
    }
}
