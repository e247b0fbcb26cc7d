//! `sloop torture`: injects faults into a cluster of real processes, and then checks what its clients saw.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_cluster::{MAX_NODES, MIN_NODES, OpCounts, TortureConfig, TortureReport, torture};
use sloop_runtime::entropy;

use super::command::{CliError, CommandOutput, block_on, print_stderr};
use super::options::parse_bounded_duration;
use super::signals::until_signal;

/// Longest torture: a week.
const DURATION_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Violations that are shown. The directory has all of them.
const SHOWN_MAX: usize = 10;

/// Start a cluster of real processes, inject faults, and check that no promise is broken. Nodes are killed, paused and
/// disconnected; they join, leave and lose their disks.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "torture", help_triggers("-h", "--help"))]
pub(crate) struct Torture {
    /// how long to inject faults (1m); recovery takes some seconds more
    #[argh(option, default = "String::from(\"1m\")")]
    duration: String,
    /// nodes at the start, from 3 to 30 (5)
    #[argh(option, default = "5")]
    nodes: usize,
    /// random seed: the same seed repeats the same faults (random)
    #[argh(option)]
    seed: Option<u64>,
    /// write all operations to this file, for `sloop check`
    #[argh(option)]
    history: Option<PathBuf>,
    /// empty directory for data and logs (a temporary one)
    #[argh(option)]
    data_dir: Option<PathBuf>,
    /// keep data and logs, also if no promise was broken
    #[argh(switch)]
    keep: bool,
    /// print JSON
    #[argh(switch)]
    json: bool,
}

impl Torture {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let time = parse_bounded_duration("--duration", &self.duration, DURATION_MAX)?;
        if !(MIN_NODES..=MAX_NODES).contains(&self.nodes) {
            let nodes = self.nodes;
            return Err(CliError::usage(format!("--nodes {nodes}: from {MIN_NODES} to {MAX_NODES} nodes")));
        }
        let mut folder = Folder::make(self.data_dir)?;
        let plan = TortureConfig {
            program: std::env::current_exe()?,
            dir: folder.path.clone(),
            duration: time,
            nodes: self.nodes,
            // A random seed is short enough to be typed.
            seed: self.seed.unwrap_or_else(|| entropy::random_u64() >> 32),
        };
        folder.is_kept = self.keep;
        let work = torture::run(&plan, &print_stderr);
        let report = block_on(until_signal(work, "stopped early: nothing was checked"))?;
        if let Some(file) = &self.history {
            fs::copy(plan.history(), file).map_err(CliError::for_path(file))?;
        }
        let is_broken = !report.failures().is_empty();
        folder.is_kept |= is_broken;
        let output = match self.json {
            true => CommandOutput::json(&as_json(&plan, &report, folder.is_kept.then_some(&*folder.path))),
            false => CommandOutput::from(summary(&report)),
        };
        output.or_fail(is_broken.then(|| CliError::failure(broken(&plan, &report))))
    }
}

/// The directory of a torture. It is removed at the end, unless it is kept.
#[derive(Debug)]
struct Folder {
    path: PathBuf,
    is_kept: bool,
}

impl Folder {
    /// Uses the named directory, which must be empty, or creates one for temporary files.
    fn make(named: Option<PathBuf>) -> Result<Folder, CliError> {
        let temporary = || std::env::temp_dir().join(format!("sloop-torture-{}", std::process::id()));
        let path = named.unwrap_or_else(temporary);
        fs::create_dir_all(&path).map_err(CliError::for_path(&path))?;
        if fs::read_dir(&path).map_err(CliError::for_path(&path))?.next().is_some() {
            let path = path.display();
            return Err(CliError::failure(format!("{path} is not empty: choose another --data-dir")));
        }
        Ok(Folder { path: path.canonicalize().map_err(CliError::for_path(&path))?, is_kept: false })
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !self.is_kept {
            // What cannot be removed stays among the temporary files.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// The result for people.
fn summary(report: &TortureReport) -> String {
    let TortureReport { faults, delayed, rests, tally, took, .. } = report;
    let violations = report.failures();
    let OpCounts { reads, writes, failed, unknown, slowest, .. } = tally;
    let mut words = format!("{:.0} s\n", took.as_secs_f64());
    for (kind, count) in faults {
        words += &format!("  {kind:<14} {count:>6}\n");
    }
    words += &format!("  {:<14} {delayed:>6}\n", "late messages");
    words += &format!(
        "{} operations: {reads} reads, {writes} writes, {failed} failed, {unknown} unknown; slowest {:.1} s\n",
        tally.total(),
        slowest.as_secs_f64()
    );
    words += &format!("at rest {rests} times; {} violations\n", violations.len());
    for violation in violations.iter().take(SHOWN_MAX) {
        words += &format!("  {violation}\n");
    }
    if SHOWN_MAX < violations.len() {
        words += &format!("  and {} more\n", violations.len() - SHOWN_MAX);
    }
    words
}

fn as_json(plan: &TortureConfig, report: &TortureReport, kept: Option<&Path>) -> Json {
    let TortureReport { faults, delayed, rests, tally, took, .. } = report;
    let violations = report.failures();
    let OpCounts { reads, writes, failed, unknown, slowest, .. } = tally;
    json!({
        "seed": plan.seed,
        "nodes": plan.nodes,
        "seconds": took.as_secs_f64(),
        "faults": faults,
        "late_messages": delayed,
        "rests": rests,
        "operations": {"reads": reads, "writes": writes, "failed": failed, "unknown": unknown},
        "slowest_ms": u64::try_from(slowest.as_millis()).unwrap_or(u64::MAX),
        "violations": violations,
        "folder": kept,
    })
}

/// Where to look, and how to repeat the faults.
fn broken(plan: &TortureConfig, report: &TortureReport) -> String {
    let TortureConfig { dir: folder, duration: time, nodes, seed, .. } = plan;
    format!(
        "{} violations. Logs, faults (faults.log) and the history are in {}. Repeat the faults: sloop torture \
         --seed {seed} --nodes {nodes} --duration {}ms",
        report.failures().len(),
        folder.display(),
        time.as_millis()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_removed_unless_it_is_kept_and_must_be_empty() {
        let outer = tempfile::tempdir().unwrap();
        let path = outer.path().join("a/b");
        let folder = Folder::make(Some(path.clone())).unwrap();
        fs::write(folder.path.join("file"), "text").unwrap();
        assert!(Folder::make(Some(path.clone())).unwrap_err().message.contains("is not empty"));
        drop(folder);
        assert!(!path.exists());

        let mut folder = Folder::make(Some(path.clone())).unwrap();
        folder.is_kept = true;
        drop(folder);
        assert!(path.exists());
    }
}
