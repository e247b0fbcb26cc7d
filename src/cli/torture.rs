//! `sloop torture`: injects faults into a cluster of real processes, and checks the history of its clients.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_harness::{IncrementalBackups, MAX_NODES, MIN_NODES, OpCounts, TortureConfig, TortureReport, torture};
use sloop_runtime::entropy;

use super::command::{CliError, CommandOutput, PROGRESS_INTERVAL, block_on, print_stderr};
use super::options::parse_bounded_duration;
use super::signals::until_signal;

const MAX_DURATION: Duration = Duration::from_secs(7 * 86_400);

/// Maximum number of violations in the text output. The JSON output has all of them.
const MAX_PRINTED_VIOLATIONS: usize = 10;

/// Run real nodes under random faults, and check their guarantees. The faults are crashes, pauses, network splits,
/// disk loss and membership changes.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "torture", help_triggers("-h", "--help"))]
pub(crate) struct Torture {
    /// how long to inject faults; recovery adds a few seconds (default: 1m)
    #[argh(option, default = "String::from(\"1m\")")]
    duration: String,
    /// initial number of nodes, from 3 to 30 (default: 5)
    #[argh(option, default = "5")]
    nodes: usize,
    /// random seed; the same seed reproduces the same faults and numbers of cores (default: random)
    #[argh(option)]
    seed: Option<u64>,
    /// file in which to record all operations for `sloop check`
    #[argh(option, from_str_fn(crate::options::parse_path))]
    history: Option<PathBuf>,
    /// also use ordinary keys as registers, to show that a linearizability checker rejects those
    #[argh(switch)]
    control: bool,
    /// empty directory for data and logs (default: a temporary directory)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    data_dir: Option<PathBuf>,
    /// keep data and logs even if there are no violations
    #[argh(switch)]
    keep: bool,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

impl Torture {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let duration = parse_bounded_duration("--duration", &self.duration, MAX_DURATION)?;
        if !(MIN_NODES..=MAX_NODES).contains(&self.nodes) {
            let nodes = self.nodes;
            return Err(CliError::usage(format!("--nodes {nodes}: from {MIN_NODES} to {MAX_NODES} nodes")));
        }
        let mut dir = WorkDir::create(self.data_dir)?;
        let config = TortureConfig {
            program: std::env::current_exe()?,
            dir: dir.path.clone(),
            duration,
            nodes: self.nodes,
            // A 32-bit seed is short enough to type.
            seed: self.seed.unwrap_or_else(|| entropy::random_u64() >> 32),
            has_control: self.control,
            progress_interval: PROGRESS_INTERVAL,
        };
        dir.is_kept = self.keep;
        let run = torture::run(&config, &print_stderr);
        let report = block_on(until_signal(run, "stopped early: nothing was checked"))?;
        if let Some(file) = &self.history {
            fs::copy(config.history_path(), file).map_err(CliError::for_path(file))?;
        }
        let mut error = None;
        if !report.failures.is_empty() {
            dir.is_kept = true;
            error = Some(CliError::negative(failure_message(&config, &report)));
        }
        let output = if self.json {
            CommandOutput::json(&to_json(&config, &report, dir.is_kept.then_some(&*dir.path)))
        } else {
            CommandOutput::from(summary(&report))
        };
        output.or_fail(error)
    }
}

/// The directory for data and logs, which is removed on drop unless it is kept.
#[derive(Debug)]
struct WorkDir {
    path: PathBuf,
    is_kept: bool,
}

impl WorkDir {
    /// Creates the directory `path`, or a temporary one. If it exists, it must be empty.
    fn create(path: Option<PathBuf>) -> Result<WorkDir, CliError> {
        let path = path.unwrap_or_else(|| std::env::temp_dir().join(format!("sloop-torture-{}", std::process::id())));
        fs::create_dir_all(&path).map_err(CliError::for_path(&path))?;
        if fs::read_dir(&path).map_err(CliError::for_path(&path))?.next().is_some() {
            let path = path.display();
            return Err(CliError::failure(format!("{path} is not empty: choose another --data-dir")));
        }
        Ok(WorkDir { path: path.canonicalize().map_err(CliError::for_path(&path))?, is_kept: false })
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if !self.is_kept {
            // The result of the run matters more than leftover files.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

fn summary(report: &TortureReport) -> String {
    let TortureReport {
        faults,
        cores,
        delayed_messages,
        quiescent_checks,
        checked_backups,
        failed_backups,
        incremental_backups,
        counts,
        failures,
        elapsed,
    } = report;
    let OpCounts { reads, writes, failed, unknown, slowest, .. } = counts;
    let mut text = format!("{:.0} s\n", elapsed.as_secs_f64());
    for (kind, count) in faults {
        text += &format!("  {kind:<16} {count:>6}\n");
    }
    text += &format!("  {:<16} {delayed_messages:>6}\n", "delayed messages");
    text += "cores at each start:\n";
    for (node, counts) in cores {
        let counts: Vec<String> = counts.iter().map(ToString::to_string).collect();
        text += &format!("  {node:<4} {}\n", counts.join(" "));
    }
    text += &format!(
        "{} operations: {reads} reads, {writes} writes, {failed} failed, {unknown} unknown; slowest {:.1} s\n",
        counts.total(),
        slowest.as_secs_f64()
    );
    text += &format!("checked {checked_backups} complete backups; {failed_backups} others reported an error\n");
    let IncrementalBackups { attempts, complete, mild_attempts, mild_complete, slowest, sloppy_writes } =
        incremental_backups;
    text += &format!(
        "checked {complete} of {attempts} incremental backups, with {sloppy_writes} sloppy writes; {mild_complete} of \
         {mild_attempts} succeeded while at most one node was faulty; slowest {:.1} s\n",
        slowest.as_secs_f64()
    );
    text += &format!("quiesced {quiescent_checks} times; {} violations\n", failures.len());
    for failure in failures.iter().take(MAX_PRINTED_VIOLATIONS) {
        text += &format!("  {failure}\n");
    }
    if failures.len() > MAX_PRINTED_VIOLATIONS {
        text += &format!("  and {} more\n", failures.len() - MAX_PRINTED_VIOLATIONS);
    }
    text
}

fn to_json(config: &TortureConfig, report: &TortureReport, kept_dir: Option<&Path>) -> Json {
    let OpCounts { reads, writes, failed, unknown, slowest, .. } = &report.counts;
    json!({
        "seed": config.seed,
        "nodes": config.nodes,
        "cores": report.cores.iter().cloned().collect::<BTreeMap<_, _>>(),
        "seconds": report.elapsed.as_secs_f64(),
        "faults": report.faults,
        "delayed_messages": report.delayed_messages,
        "quiescent_checks": report.quiescent_checks,
        "backups": {"checked": report.checked_backups, "failed": report.failed_backups},
        "incremental_backups": {
            "attempts": report.incremental_backups.attempts,
            "checked": report.incremental_backups.complete,
            "attempts_with_at_most_one_fault": report.incremental_backups.mild_attempts,
            "checked_with_at_most_one_fault": report.incremental_backups.mild_complete,
        },
        "operations": {"reads": reads, "writes": writes, "failed": failed, "unknown": unknown},
        "slowest_ms": u64::try_from(slowest.as_millis()).unwrap_or(u64::MAX),
        "violations": report.failures,
        "directory": kept_dir,
    })
}

/// Says where the logs are, and how to reproduce the faults.
fn failure_message(config: &TortureConfig, report: &TortureReport) -> String {
    let TortureConfig { dir, duration, nodes, seed, .. } = config;
    format!(
        "{} violations. Logs, faults (faults.log) and the history are in {}. Repeat the faults: sloop torture \
         --seed {seed} --nodes {nodes} --duration {}ms",
        report.failures.len(),
        dir.display(),
        duration.as_millis()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_dir_is_removed_unless_kept() {
        let outer = tempfile::tempdir().unwrap();
        let path = outer.path().join("a/b");
        let dir = WorkDir::create(Some(path.clone())).unwrap();
        fs::write(dir.path.join("file"), "text").unwrap();
        assert!(WorkDir::create(Some(path.clone())).unwrap_err().message.contains("is not empty"));
        drop(dir);
        assert!(!path.exists());

        let mut dir = WorkDir::create(Some(path.clone())).unwrap();
        dir.is_kept = true;
        drop(dir);
        assert!(path.exists());
    }
}
