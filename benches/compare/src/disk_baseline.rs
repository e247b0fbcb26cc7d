//! The disk baseline (`bare`): group commit alone, without a network, an index or a protocol. It measures what the disk
//! and the kernel need for a durable write, so the gap to a server shows the cost of the server's own work.

use std::io;
use std::time::Duration;

use sloop_loadgen::now;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{KEY_BYTES, OpGenerator, OpKind};

use crate::log::Log;

/// Measures group commit for `duration`. Each commit contains one record per writer, and starts as soon as the previous
/// one is durable.
pub(crate) fn measure_group_commit(
    log: &mut Log,
    writers: usize,
    generator: &mut OpGenerator,
    duration: Duration,
) -> io::Result<RunStats> {
    let record_bytes = KEY_BYTES + generator.value().len();
    let mut stats = RunStats::default();
    let start = now();
    while stats.elapsed < duration {
        let commit_start = now();
        log.write(writers * record_bytes, |buffer| {
            for record in buffer.chunks_exact_mut(record_bytes).take(writers) {
                record[KEY_BYTES..].copy_from_slice(generator.value());
            }
        })?;
        let latency = commit_start.elapsed();
        for _ in 0..writers {
            stats.record_success(OpKind::Put, latency);
        }
        stats.elapsed = start.elapsed();
    }
    Ok(stats)
}

#[cfg(test)]
mod tests {
    use sloop_loadgen::workload::Workload;

    use super::*;

    #[test]
    fn each_commit_has_one_record_per_writer() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut generator = Workload::named("put", 1, 100).unwrap().generators(0, 1).remove(0);
        let mut log = Log::new(directory.path()).unwrap();
        let stats = measure_group_commit(&mut log, 64, &mut generator, Duration::from_millis(50)).unwrap();
        assert_eq!(stats.operations() % 64, 0);
        assert!(stats.operations() > 0 && stats.elapsed >= Duration::from_millis(50));
    }
}
