//! The measurements of one store.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;
use procfs::process::Process;
use serde::Serialize;
use sloop_loadgen::now;

use super::config::Config;
use super::process::{Generator, disk_usage};
use crate::process::from_ticks;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of samples between two progress messages.
const PROGRESS_SAMPLES: usize = 30;

/// The state of a store while it is being filled. Counts and CPU times are cumulative.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub seconds: f64,
    /// Number of acknowledged writes.
    pub writes: u64,
    pub resident_bytes: u64,
    /// Disk space of all files, including the write-ahead log.
    pub disk_bytes: u64,
    /// Compaction debt, which only sloop reports.
    pub debt_bytes: Option<u64>,
    pub cpu_seconds: f64,
    /// Bytes that the process has caused to be written to the disk.
    pub written_bytes: u64,
}

impl Sample {
    /// Measures a store from outside.
    pub(crate) fn of(process: &Process, directory: &Path) -> io::Result<Sample> {
        let stat = process.stat().map_err(io::Error::other)?;
        Ok(Sample {
            resident_bytes: stat.rss * procfs::page_size(),
            disk_bytes: disk_usage(directory),
            cpu_seconds: from_ticks(stat.utime + stat.stime).as_secs_f64(),
            written_bytes: process.io().map_err(io::Error::other)?.write_bytes,
            ..Sample::default()
        })
    }
}

/// Takes a sample every second until the generator has exited.
pub(crate) fn sample_until_exit(
    config: &Config,
    mut generator: Generator,
    mut sample: impl FnMut() -> io::Result<Sample>,
) -> io::Result<Vec<Sample>> {
    let start = now();
    let mut due = SAMPLE_INTERVAL;
    let mut samples = vec![];
    config.interrupt.wait_for(|| {
        let output = generator.try_output()?;
        if output.is_none() && start.elapsed() >= due {
            let sample = sample()?;
            let elapsed = start.elapsed();
            samples.push(Sample { seconds: elapsed.as_secs_f64(), ..sample });
            // After a slow sample, skip ahead instead of catching up with very short intervals.
            due = (due + SAMPLE_INTERVAL).max(elapsed + SAMPLE_INTERVAL / 2);
            if samples.len() % PROGRESS_SAMPLES == 0 {
                eprintln!("scale: {} on disk after {} s", ByteSize(sample.disk_bytes), elapsed.as_secs());
            }
        }
        Ok(output)
    })?;
    if samples.is_empty() {
        return Err(io::Error::other("the store was filled in less than a second: increase --data"));
    }
    Ok(samples)
}

/// The result of reading random keys.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct ColdReads {
    pub per_second: f64,
    pub p99_us: f64,
    /// Bytes read from files per read, whether from the disk or the page cache.
    pub bytes_per_read: f64,
    /// The fraction of reads that found a value.
    pub found: f64,
}

/// Seconds from the start of the process until it is ready.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Restarts {
    pub after_kill: f64,
    pub after_stop: f64,
}

/// All measurements of one store.
#[derive(Debug)]
pub(crate) struct Run {
    pub name: &'static str,
    /// A non-empty list.
    pub samples: Vec<Sample>,
    pub reads: ColdReads,
    pub restarts: Option<Restarts>,
}

/// The figures of a run. Those of the write phase end at its last sample.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub name: &'static str,
    pub seconds: f64,
    pub writes: u64,
    pub writes_per_second: f64,
    pub writes_per_second_in_second_tenth: f64,
    pub writes_per_second_in_last_tenth: f64,
    pub seconds_without_writes: usize,
    pub max_resident_bytes: u64,
    pub max_debt_bytes: Option<u64>,
    pub disk_bytes_per_key: f64,
    pub written_bytes_per_key: f64,
    pub cpu_us_per_write: f64,
    pub cold_reads: ColdReads,
    pub restart_seconds: Option<Restarts>,
}

impl Run {
    /// Returns each sample with the writes per second since the previous one.
    pub(crate) fn throughputs(&self) -> impl Iterator<Item = (Sample, f64)> {
        let previous = std::iter::once(Sample::default()).chain(self.samples.iter().copied());
        previous.zip(&self.samples).map(|(before, after)| (*after, throughput(&before, after)))
    }

    /// Returns the writes per second in one tenth of the run's duration. Tenths are numbered from 0.
    fn throughput_in_tenth(&self, tenth: usize) -> f64 {
        let from = self.samples.len() * tenth / 10;
        let to = (self.samples.len() * (tenth + 1) / 10).max(from + 1);
        let before = self.samples[..from].last().copied().unwrap_or_default();
        throughput(&before, &self.samples[to - 1])
    }

    pub(crate) fn summary(&self) -> Summary {
        let last = self.samples.last().expect("a run has samples");
        let writes = last.writes.max(1) as f64;
        Summary {
            name: self.name,
            seconds: last.seconds,
            writes: last.writes,
            writes_per_second: throughput(&Sample::default(), last),
            writes_per_second_in_second_tenth: self.throughput_in_tenth(1),
            writes_per_second_in_last_tenth: self.throughput_in_tenth(9),
            seconds_without_writes: self.throughputs().filter(|(_, throughput)| *throughput == 0.0).count(),
            max_resident_bytes: self.samples.iter().map(|sample| sample.resident_bytes).max().unwrap_or(0),
            max_debt_bytes: self.samples.iter().filter_map(|sample| sample.debt_bytes).max(),
            disk_bytes_per_key: last.disk_bytes as f64 / writes,
            written_bytes_per_key: last.written_bytes as f64 / writes,
            cpu_us_per_write: last.cpu_seconds * 1e6 / writes,
            cold_reads: self.reads,
            restart_seconds: self.restarts,
        }
    }

    pub(crate) fn summary_line(&self) -> String {
        let Summary { name, writes_per_second, seconds, written_bytes_per_key, .. } = self.summary();
        let ColdReads { per_second, bytes_per_read, .. } = self.reads;
        format!(
            "{name}: {writes_per_second:.0} writes/s for {seconds:.0} s, {written_bytes_per_key:.0} bytes written per \
             key; {per_second:.0} cold reads/s, {bytes_per_read:.0} bytes read per key"
        )
    }
}

fn throughput(before: &Sample, after: &Sample) -> f64 {
    after.writes.saturating_sub(before.writes) as f64 / (after.seconds - before.seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_stalls_and_slowdown() {
        let per_second = [[100; 10], [50, 50, 50, 0, 0, 50, 50, 50, 30, 10]].concat();
        let sample = |seconds: usize| {
            let writes = per_second[..seconds].iter().sum();
            Sample { seconds: seconds as f64, writes, ..Sample::default() }
        };
        let samples = (1..=20).map(sample).collect();
        let summary = Run { name: "a", samples, reads: ColdReads::default(), restarts: None }.summary();
        assert_eq!(summary.seconds_without_writes, 2);
        assert_eq!(summary.writes_per_second_in_second_tenth, 100.0);
        assert_eq!(summary.writes_per_second_in_last_tenth, 20.0);
    }
}
