//! Scrapes the node metrics that assertions and plots use, and samples the traffic between regions.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use sloop_admin_api::client::Endpoint;
use sloop_harness::{POLL_INTERVAL, Result};
use sloop_loadgen::now;
use tokio::time::sleep;

use super::case::CaseRun;
use super::{MetricSample, TrafficSample};
use crate::csv_file::CsvWriter;

/// The name of the file with all metric samples. It is written during the run, so that it survives an interruption.
pub const METRICS: &str = "metrics.csv";

/// The disk space that a node's data directory takes. The lab measures this itself; nodes do not export it.
const DATA_DIRECTORY_BYTES: &str = "data_directory_bytes";

/// Minimum time between two scrapes.
const MIN_SCRAPE_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of samples of a metric per node and run. A plot cannot show more.
const MAX_SAMPLES: u32 = 900;

impl CaseRun<'_, '_> {
    /// Scrapes the metrics that the experiment uses from all running nodes, until the end of the run.
    pub(super) async fn collect_metrics(&self, samples: &mut Vec<MetricSample>) -> Result<()> {
        let test_run = &self.cluster.test_run;
        let names = self.experiment.metrics();
        if names.is_empty() {
            return Ok(());
        }
        let mut file = open_csv(&self.options.directory.join(METRICS))?;
        let interval = MIN_SCRAPE_INTERVAL.max(self.experiment.run.duration.0 / MAX_SAMPLES);
        while !test_run.is_over() {
            let start = now();
            for (node, http, directory) in test_run.running() {
                // A paused node does not respond.
                let Ok(metrics) = Endpoint::new(http).metrics(interval * 4 / 5).await else { continue };
                let seconds = now().saturating_duration_since(self.measure_start).as_secs_f64();
                for &metric in &names {
                    let value = match metric {
                        DATA_DIRECTORY_BYTES => Some(allocated_bytes(&directory) as f64),
                        _ => metrics.get(metric),
                    };
                    let Some(value) = value else { continue };
                    let run = (self.index + 1).to_string();
                    file.row([run.as_str(), &format!("{seconds:.3}"), &node, metric, &value.to_string()])?;
                    file.flush()?;
                    samples.push(MetricSample { seconds, node: node.clone(), metric: metric.to_owned(), value });
                }
            }
            sleep(interval.saturating_sub(start.elapsed())).await;
        }
        Ok(())
    }

    /// Samples the traffic between regions until the end of the run.
    pub(super) async fn collect_traffic(&self, samples: &mut Vec<TrafficSample>) -> Result<()> {
        let test_run = &self.cluster.test_run;
        if self.experiment.cluster.zones.is_empty() {
            return Ok(());
        }
        sleep(self.measure_start.saturating_duration_since(now())).await;
        while !test_run.is_over() {
            test_run.recorder.borrow_mut().collect()?;
            samples.push(TrafficSample {
                seconds: self.measure_start.elapsed().as_secs_f64(),
                bytes_between_regions: test_run.bytes_between_regions(),
                writes: test_run.recorder.borrow().counts().writes,
            });
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Opens [`METRICS`] for appending, and writes its header if the file is new.
fn open_csv(path: &Path) -> io::Result<CsvWriter<File>> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let is_new = file.metadata()?.len() == 0;
    let mut file = CsvWriter::new(file);
    if is_new {
        file.row(["run", "seconds", "node", "metric", "value"])?;
    }
    Ok(file)
}

/// Returns the disk space of all files below a directory, as `du` counts it. Files that vanish are skipped.
fn allocated_bytes(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { allocated_bytes(&entry.path()) } else { 512 * metadata.blocks() };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use sloop_loadgen::workload::Rng;

    use super::*;

    #[test]
    fn disk_use_includes_subdirectories_but_not_holes() {
        const MIB: u64 = 1 << 20;
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("lsm")).unwrap();
        // Random bytes, in case the file system compresses.
        let mut rng = Rng::new(1);
        let bytes: Vec<u8> = (0..MIB / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let mut table = File::create(directory.path().join("lsm/table")).unwrap();
        table.write_all(&bytes).unwrap();
        table.sync_all().unwrap();
        File::create(directory.path().join("sparse")).unwrap().set_len(100 * MIB).unwrap();
        let found = allocated_bytes(directory.path());
        assert!((MIB..10 * MIB).contains(&found), "{found}");
    }
}
