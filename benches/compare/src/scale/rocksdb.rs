//! Measures RocksDB with its own benchmark, `db_bench`.
//!
//! The settings follow sloop's where RocksDB's defaults differ: Bloom filters, LZ4, partitioned filters and indexes
//! in the block cache, and an fsync for each group commit. `db_bench` is a library call rather than a server, and it
//! does not read a key before writing it.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use super::cgroup::Cgroup;
use super::config::{CLIENTS, Config, KEY_BYTES, WRITES_PER_CLIENT};
use super::process::{self, Generator};
use super::run::{ColdReads, Run, Sample, sample_until_exit};

/// Number of possible keys, which is so large that practically every random key is new.
const KEY_SPACE: u64 = 1_000_000_000_000_000;

pub(crate) fn check_installed() -> io::Result<()> {
    let advice = "install it (Debian: rocksdb-tools), or pass --no-rocksdb";
    let missing = |error| io::Error::other(format!("cannot run db_bench: {error}: {advice}"));
    Command::new("db_bench").arg("--version").output().map(drop).map_err(missing)
}

/// Fills a database, reopens it, and reads random keys.
pub(crate) fn measure(config: &Config, cgroup: &Cgroup, directory: &Path) -> io::Result<Run> {
    let writes = config.keys.div_ceil(CLIENTS);
    let fill = format!(
        "--benchmarks=fillrandom --writes={writes} --batch_size={WRITES_PER_CLIENT} --sync=1 \
         --report_interval_seconds=1 --report_file=report.csv"
    );
    let generator = db_bench(config, cgroup, directory, &fill)?;
    let process = process::open(generator.id())?;
    let mut samples = sample_until_exit(config, generator, || Sample::of(&process, directory))?;
    add_writes(&mut samples, &fs::read_to_string(directory.join("report.csv"))?);
    if samples.is_empty() {
        return Err(io::Error::other("db_bench reported no writes: increase --data"));
    }

    // With the same seed, each thread draws the keys that it wrote first, and one missing key per batch.
    let reads = config.reads.div_ceil(CLIENTS).min(writes);
    let read = format!("--benchmarks=readrandom --use_existing_db=1 --reads={reads} --perf_level=2 --histogram=1");
    let mut generator = db_bench(config, cgroup, directory, &read)?;
    let output = config.interrupt.wait_for(|| generator.try_output())?;
    let reads = parse_reads(&output).ok_or_else(|| io::Error::other(format!("unknown db_bench output: {output}")))?;
    Ok(Run { name: "RocksDB", samples, reads, restarts: None })
}

fn db_bench(config: &Config, cgroup: &Cgroup, directory: &Path, options: &str) -> io::Result<Generator> {
    // There are two write buffers. Together with the block cache, they take about the same share as in sloop.
    let quarter = config.memory / 4;
    let value_bytes = config.value_bytes;
    let line = format!(
        "db_bench --db=db --threads={CLIENTS} --seed=1 --num={KEY_SPACE} --key_size={KEY_BYTES} \
         --value_size={value_bytes} --compression_ratio=1 --compression_type=lz4 --bloom_bits=10 \
         --partition_index_and_filters=1 --cache_index_and_filter_blocks=1 --cache_size={quarter} \
         --write_buffer_size={quarter} {options}"
    );
    let wrapper = cgroup.wrapper();
    Generator::start(Command::new(&wrapper[0]).args(&wrapper[1..]).args(line.split(' ')).current_dir(directory))
}

/// Fills in the writes from `db_bench`'s report, which has a line for each second. Drops the samples after its end,
/// when `db_bench` was closing the database.
fn add_writes(samples: &mut Vec<Sample>, report: &str) {
    let counts: Vec<u64> = report.lines().filter_map(|line| line.split_once(',')?.1.parse().ok()).collect();
    samples.truncate(counts.len());
    let mut writes = 0;
    for (sample, count) in samples.iter_mut().zip(counts) {
        writes += count;
        sample.writes = writes;
    }
}

/// Parses the output of `readrandom`. It counts the keys and bytes of only one thread.
fn parse_reads(output: &str) -> Option<ColdReads> {
    let (_, output) = output.split_once("readrandom ")?;
    let after = |marker: &str| output.split_once(marker)?.1.split([' ', ',']).next()?.parse::<f64>().ok();
    let reads = after(" of ")?;
    Some(ColdReads {
        per_second: after("micros/op ")?,
        p99_us: after("P99: ")?,
        bytes_per_read: after("block_read_byte = ")? / reads,
        found: after("(")? / reads,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_results_are_parsed() {
        let output = "Keys: 16 bytes each (+ 0 bytes)\n\
                      readrandom   :  31.3 micros/op 119362 ops/sec 0.027 seconds; 13.0 MB/s (150 of 200 found)\n\
                      block_read_count = 24, block_read_byte = 9000, block_read_time = 0\n\
                      Percentiles: P50: 10.05 P99: 71.00 P99.9: 18480.00\n";
        let ColdReads { per_second, p99_us, bytes_per_read, found } = parse_reads(output).unwrap();
        assert_eq!([per_second, p99_us, bytes_per_read, found], [119_362.0, 71.0, 45.0, 0.75]);
    }
}
