//! Checks sloop's results, and saves the samples, the summaries and a plot.

use std::path::Path;
use std::{fs, io};

use bytesize::ByteSize;
use serde_json::json;
use sloop_lab::plot::{Axis, Figure, LegendEntry, Panel, Shape};

use super::config::{Config, MIN_DATA_RATIO};
use super::run::{Run, Sample};

const MAX_RESIDENT_RATIO: f64 = 1.2;
const MAX_RESTART_SECONDS: f64 = 10.0;

/// Maximum number of bytes that a cold read may load in addition to its value.
const MAX_READ_OVERHEAD_BYTES: f64 = 24_000.0;

const MIB: f64 = 1024.0 * 1024.0;

/// Returns whether a run meets each goal for a node with more data than memory, with a description.
pub(crate) fn checks(config: &Config, run: &Run) -> Vec<(bool, String)> {
    let summary = run.summary();
    let data_ratio = config.data_bytes() / config.limit;
    let stalls = summary.seconds_without_writes;
    let slowdown = summary.writes_per_second_in_last_tenth / summary.writes_per_second_in_second_tenth;
    let resident = summary.max_resident_bytes as f64 / config.memory as f64;
    let read_bytes = run.reads.bytes_per_read;
    let max_read_bytes = config.value_bytes as f64 + MAX_READ_OVERHEAD_BYTES;
    let mut checks = vec![
        (data_ratio >= MIN_DATA_RATIO, format!("the data is {data_ratio} times the limit (at least {MIN_DATA_RATIO})")),
        (stalls == 0, format!("{stalls} seconds had no write (none)")),
        (slowdown >= 0.5, format!("the last tenth had {slowdown:.2} of the throughput of the second (at least 0.5)")),
        (
            resident <= MAX_RESIDENT_RATIO,
            format!("resident memory peaked at {resident:.2} times the setting (at most {MAX_RESIDENT_RATIO})"),
        ),
        (run.reads.found == 1.0, format!("{}% of the cold reads found their key (all)", 100.0 * run.reads.found)),
        (
            (1.0..=max_read_bytes).contains(&read_bytes),
            format!("a cold read loaded {read_bytes:.0} bytes (at most {max_read_bytes})"),
        ),
    ];
    if let Some(restarts) = run.restarts {
        for (signal, seconds) in [("SIGKILL", restarts.after_kill), ("SIGTERM", restarts.after_stop)] {
            let description = format!("the restart after {signal} took {seconds:.1} s (at most {MAX_RESTART_SECONDS})");
            checks.push((seconds <= MAX_RESTART_SECONDS, description));
        }
    }
    checks
}

pub(crate) fn save(directory: &Path, config: &Config, runs: &[Run]) -> io::Result<()> {
    let path = |extension: &str| directory.join(format!("scale-{}.{extension}", config.value_bytes));
    let summaries: Vec<_> = runs.iter().map(Run::summary).collect();
    fs::write(path("csv"), csv(runs))?;
    fs::write(path("json"), format!("{:#}\n", json!({ "options": config, "runs": summaries })))?;
    fs::write(path("svg"), figure(config, runs).svg().map_err(io::Error::other)?)
}

fn csv(runs: &[Run]) -> String {
    let mut text =
        String::from("store,seconds,writes,resident_bytes,disk_bytes,debt_bytes,written_bytes,cpu_seconds\n");
    for Run { name, samples, .. } in runs {
        for sample in samples {
            let Sample { seconds, writes, resident_bytes, disk_bytes, written_bytes, cpu_seconds, .. } = sample;
            let debt = sample.debt_bytes.map(|bytes| bytes.to_string()).unwrap_or_default();
            text += &format!(
                "{name},{seconds:.2},{writes},{resident_bytes},{disk_bytes},{debt},{written_bytes},{cpu_seconds:.2}\n"
            );
        }
    }
    text
}

fn figure(config: &Config, runs: &[Run]) -> Figure {
    let [data, limit] = [config.data_bytes(), config.limit].map(ByteSize);
    let legend = runs.iter().enumerate().map(|(i, run)| LegendEntry { label: run.name.to_owned(), series: Some(i) });
    Figure {
        title: format!("Writing {data} with {limit} of memory"),
        subtitle: format!("New keys with {}-byte values. The limit includes the page cache.", config.value_bytes),
        legend: legend.collect(),
        panels: vec![
            panel("Writes per second", runs, |_, throughput| Some(throughput)),
            panel("Resident memory (MiB)", runs, |sample, _| Some(sample.resident_bytes as f64 / MIB)),
            panel("Disk space (GiB)", runs, |sample, _| Some(sample.disk_bytes as f64 / MIB / 1024.0)),
            panel("Compaction debt (MiB, sloop only)", runs, |sample, _| Some(sample.debt_bytes? as f64 / MIB)),
        ],
    }
}

/// Plots `value` over time. It receives each sample with its throughput.
fn panel(title: &str, runs: &[Run], value: fn(Sample, f64) -> Option<f64>) -> Panel {
    let point = |(sample, throughput): (Sample, f64)| Some((sample.seconds, value(sample, throughput)?));
    let lines: Vec<Vec<(f64, f64)>> = runs.iter().map(|run| run.throughputs().filter_map(point).collect()).collect();
    let x = Axis::linear(runs.iter().flat_map(|run| &run.samples).map(|sample| sample.seconds));
    let y = Axis::linear(lines.iter().flatten().map(|(_, y)| *y));
    let lines = lines.into_iter().enumerate().filter(|(_, points)| !points.is_empty());
    let shapes = lines.map(|(series, points)| Shape::Line { points, series }).collect();
    Panel { title: title.to_owned(), x, x_label: "seconds".to_owned(), y, shapes }
}
