//! Runs an experiment. Each case gets a cluster of real processes, clients, a fault schedule and a consistency check.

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

use sloop_harness::Result;
use sloop_loadgen::now;
use sloop_loadgen::samples::Sample;
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;

use self::cluster::ExperimentCluster;
pub use self::metrics::METRICS;
use super::experiment::{Case, Experiment, Rate};

/// Options that are not part of the experiment file.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// The results directory. During the run, it also contains the data and logs of the nodes.
    pub directory: PathBuf,
    /// The addresses of an existing cluster, or empty to start a local one.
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
    /// The number of the repetition, starting at 0.
    pub repeat: u32,
    pub groups: Vec<GroupResult>,
    /// Faults and layout changes.
    pub faults: Vec<FaultSpan>,
    pub metrics: Vec<MetricSample>,
    /// Sorted by time. Empty unless the nodes have zones.
    pub traffic: Vec<TrafficSample>,
    /// The violations that the history checker found.
    pub violations: Vec<String>,
    /// The time from the last fault and the last request until all replicas had converged.
    pub recovery: Option<Duration>,
    /// Why the run was aborted, if it was.
    pub abort_reason: Option<String>,
}

/// The results of a group of clients in one run.
#[derive(Clone, Debug, Default)]
pub struct GroupResult {
    /// Sorted by time.
    pub samples: Vec<Sample>,
    /// Duration of the measurement.
    pub seconds: f64,
    /// The closed-loop throughput in operations per second, if it was measured.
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
    pub seconds: f64,
    pub node: String,
    pub metric: String,
    /// The sum over all labels.
    pub value: f64,
}

/// Counters of the traffic between regions, and of the writes that cause it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TrafficSample {
    /// Seconds from the end of the warm-up.
    pub seconds: f64,
    pub bytes_between_regions: u64,
    /// Acknowledged writes of all groups that use the client library.
    pub writes: u64,
}

/// Runs all repetitions of all cases of an experiment.
///
/// # Errors
/// Fails on errors of the host or of an existing cluster. Consistency violations are part of the result instead.
pub async fn run(experiment: &Experiment, options: &RunOptions, progress: &dyn Fn(&str)) -> Result<ExperimentResult> {
    let cases = dedup_cases(experiment.cases(), !options.addresses.is_empty());
    let start = now();
    let repeats = experiment.run.repeats;
    let mut runs = vec![];
    let mut cluster: Option<ExperimentCluster<'_>> = None;
    let mut capacities = BTreeMap::new();
    for (repeat, i) in (0..repeats).flat_map(|repeat| (0..cases.len()).map(move |i| (repeat, i))) {
        let case = &cases[i];
        let done = runs.len() as u32;
        let total = cases.len() as u32 * repeats;
        let remaining = start.elapsed().checked_div(done).unwrap_or(estimated_run_time(experiment)) * (total - done);
        let label = case.label(&cases);
        let suffix = if label.is_empty() { label } else { format!(": {label}") };
        progress(&format!("run {} of {total}{suffix}; about {} s left", done + 1, remaining.as_secs()));
        cluster = match cluster {
            Some(cluster) if experiment.faults.is_empty() && cluster.can_reuse_for(case) => Some(cluster),
            unusable => {
                kill_nodes(unusable).await?;
                capacities.clear();
                Some(ExperimentCluster::start(experiment, case, options, runs.len(), progress).await?)
            }
        };
        let cluster = cluster.as_mut().expect("the cluster was started above");
        let result = case::run(experiment, case, cluster, options, &mut capacities, runs.len()).await?;
        // Keeps the logs of an aborted run, and stops, because further runs would probably fail too.
        cluster.directory.keep_logs = result.abort_reason.is_some();
        runs.push(RunResult { case: i, repeat, ..result });
        if cluster.directory.keep_logs {
            break;
        }
    }
    kill_nodes(cluster).await?;
    Ok(ExperimentResult { experiment: experiment.clone(), cases, runs, elapsed: start.elapsed() })
}

/// Kills the nodes. Their data is removed when the value is dropped.
async fn kill_nodes(cluster: Option<ExperimentCluster<'_>>) -> Result<()> {
    if let Some(cluster) = &cluster {
        cluster.test_run.kill_nodes().await?;
    }
    Ok(())
}

/// For an existing cluster, drops the cases that differ only in node settings.
fn dedup_cases(cases: Vec<Case>, is_existing: bool) -> Vec<Case> {
    let mut kept: Vec<Case> = vec![];
    for case in cases {
        let is_known = |other: &Case| {
            let quorum = |case: &Case| (case.cluster.quorum.r, case.cluster.quorum.w);
            other.clients == case.clients && quorum(other) == quorum(&case)
        };
        if !is_existing || !kept.iter().any(is_known) {
            kept.push(case);
        }
    }
    kept
}

/// Roughly estimates the duration of one run.
fn estimated_run_time(experiment: &Experiment) -> Duration {
    let is_percent = |rate: &Rate| matches!(rate, Rate::Percent(_));
    let mut rates = experiment.clients.iter().filter_map(|clients| clients.get_ref().rate.as_ref());
    let passes = if rates.any(|rates| rates.0.iter().any(is_percent)) { 2 } else { 1 };
    let recovery = Duration::from_secs(if experiment.faults.is_empty() { 0 } else { 8 });
    (experiment.run.warmup.0 + experiment.run.duration.0) * passes + recovery
}
