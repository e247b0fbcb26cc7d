//! Runs a job. Each case has a cluster of real processes, clients, a timetable of faults, and a check of the history.

mod cluster;
mod case;
mod groups;
mod raw_clients;
mod fault_schedule;
mod metrics;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use sloop_cluster::Result;
use sloop_loadgen::now;
use sloop_loadgen::samples::Sample;
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;

use self::cluster::ExperimentCluster;
pub use self::metrics::METRICS;
use super::experiment::{Case, Experiment, Rate};

/// Options of a run that are not part of the job.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// The directory of the results. During the run, it also has the data and logs of the nodes.
    pub directory: PathBuf,
    /// Addresses of a cluster that exists already; empty to start a new cluster.
    pub addresses: Vec<SocketAddr>,
    /// The CA of that cluster, if connections use TLS.
    pub tls: Option<ClientTls>,
    pub token: Token,
}

#[derive(Clone, Debug)]
pub struct ExperimentResult {
    pub experiment: Experiment,
    /// All combinations of the swept values.
    pub cases: Vec<Case>,
    /// All repeats of all cases.
    pub runs: Vec<RunResult>,
    pub elapsed: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct RunResult {
    /// Index of the case.
    pub case: usize,
    /// Number of the repeat, from 0.
    pub repeat: u32,
    pub groups: Vec<GroupResult>,
    /// Faults and layout changes.
    pub faults: Vec<FaultSpan>,
    pub metrics: Vec<MetricSample>,
    /// Broken promises to clients.
    pub violations: Vec<String>,
    /// Time from the last fault and the last request until all copies were in sync.
    pub recovery: Option<Duration>,
    /// Why the run ended early, if it did.
    pub abort_reason: Option<String>,
}

/// The results of a group of clients in one run.
#[derive(Clone, Debug, Default)]
pub struct GroupResult {
    /// Sorted by time.
    pub samples: Vec<Sample>,
    /// Duration of the measurement.
    pub seconds: f64,
    /// Operations a second in a closed loop, if this was measured.
    pub capacity: Option<f64>,
}

/// A fault, or a layout change. Times are seconds from the end of the warm-up.
#[derive(Clone, Debug, PartialEq)]
pub struct FaultSpan {
    pub from: f64,
    pub until: f64,
    /// The label in plots.
    pub label: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct MetricSample {
    /// Seconds from the end of the warm-up.
    pub at: f64,
    pub node: String,
    pub metric: String,
    /// The sum over all labels.
    pub value: f64,
}

/// Runs all cases of a job, with all repeats.
///
/// # Errors
/// An error of the machine or of the given cluster. Violations are in the outcome.
pub async fn run(job: &Experiment, options: &RunOptions, progress: &dyn Fn(&str)) -> Result<ExperimentResult> {
    let cases = dedup_cases(job.cases(), !options.addresses.is_empty());
    let (begun, repeats) = (now(), job.run.repeats);
    let (mut runs, mut nodes) = (vec![], None::<ExperimentCluster<'_>>);
    let mut capacities = BTreeMap::new();
    for (repeat, number) in (0..repeats).flat_map(|repeat| (0..cases.len()).map(move |number| (repeat, number))) {
        let case = &cases[number];
        let (done, all) = (runs.len() as u32, cases.len() as u32 * repeats);
        let left = begun.elapsed().checked_div(done).unwrap_or(estimated_run_time(job)) * (all - done);
        let label = case.label(&cases);
        let what = if label.is_empty() { label } else { format!(": {label}") };
        progress(&format!("run {} of {all}{what}; about {} s left", done + 1, left.as_secs()));
        nodes = match nodes {
            Some(nodes) if job.faults.is_empty() && nodes.can_reuse_for(case) => Some(nodes),
            unusable => {
                kill_nodes(unusable).await?;
                capacities.clear();
                Some(ExperimentCluster::start(job, case, options, runs.len(), progress).await?)
            }
        };
        let nodes = nodes.as_mut().expect("they were started");
        let outcome = case::run(job, case, nodes, options, &mut capacities, runs.len()).await?;
        // The logs show the reason. More runs would probably fail, too.
        nodes.directory.keep_logs = outcome.abort_reason.is_some();
        runs.push(RunResult { case: number, repeat, ..outcome });
        if nodes.directory.keep_logs {
            break;
        }
    }
    kill_nodes(nodes).await?;
    Ok(ExperimentResult { experiment: job.clone(), cases, runs, elapsed: begun.elapsed() })
}

/// Kills the nodes. Their data is removed when the value is dropped.
async fn kill_nodes(nodes: Option<ExperimentCluster<'_>>) -> Result<()> {
    if let Some(nodes) = &nodes {
        nodes.test_run.kill_nodes().await?;
    }
    Ok(())
}

/// For a cluster that exists already, drops cases that differ only in the settings of the nodes.
fn dedup_cases(cases: Vec<Case>, is_given: bool) -> Vec<Case> {
    let mut kept: Vec<Case> = vec![];
    for case in cases {
        let is_known = |other: &Case| {
            let quorum = |case: &Case| (case.cluster.quorum.r, case.cluster.quorum.w);
            other.clients == case.clients && quorum(other) == quorum(&case)
        };
        if !is_given || !kept.iter().any(is_known) {
            kept.push(case);
        }
    }
    kept
}

/// A rough estimate of the duration of a run.
fn estimated_run_time(job: &Experiment) -> Duration {
    let is_percent = |rate: &Rate| matches!(rate, Rate::Percent(_));
    let mut rates = job.clients.iter().filter_map(|clients| clients.get_ref().rate.as_ref());
    let passes = if rates.any(|rates| rates.0.iter().any(is_percent)) { 2 } else { 1 };
    let recovery = Duration::from_secs(if job.faults.is_empty() { 0 } else { 8 });
    (job.run.warmup.0 + job.run.duration.0) * passes + recovery
}
