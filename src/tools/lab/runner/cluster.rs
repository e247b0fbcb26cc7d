//! The cluster that a case runs on: either a new local one, or an existing one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sloop_harness::clients::HistoryRecorder;
use sloop_harness::event_log::EventLog;
use sloop_harness::local::ClusterConfig;
use sloop_harness::network::Delays;
use sloop_harness::{Error, Result, TestRun};

use super::RunOptions;
use crate::experiment::{Case, ClusterCase, ClusterSpec, Delay, Experiment, RepairOrder, Setting};

/// The cluster of a case. Cases with the same node settings can share it.
pub(super) struct ExperimentCluster<'a> {
    pub(super) test_run: TestRun<'a>,
    case: ClusterCase,
    /// The addresses of an existing cluster. Empty for a local cluster.
    existing_addresses: Vec<SocketAddr>,
    /// The data sets that raw client groups (`raw = true`) have preloaded, as the number of keys and the value size in
    /// bytes.
    pub(super) preloaded: Vec<(u64, usize)>,
    /// Declared after `test_run`, so that the nodes are killed before their files are removed.
    pub(super) directory: NodesDirectory,
}

/// The directory for the data and logs of the nodes, which is removed on drop.
pub(super) struct NodesDirectory {
    path: PathBuf,
    /// Whether to remove only the data and keep the logs.
    pub(super) keep_logs: bool,
}

impl<'a> ExperimentCluster<'a> {
    /// Starts the nodes of a case, and waits until they have formed a cluster.
    pub(super) async fn start(
        experiment: &Experiment,
        case: &Case,
        options: &RunOptions,
        index: usize,
        progress: &'a dyn Fn(&str),
    ) -> Result<ExperimentCluster<'a>> {
        let path = options.directory.join(format!("nodes-{}", index + 1));
        fs::create_dir_all(&path)?;
        let config = ClusterConfig {
            zones: experiment.cluster.zones.clone(),
            region_rtt: experiment.cluster.region_rtt.0,
            link_delays: experiment.needs_proxies().then(|| delays(case.cluster.links, 100.0)),
            seed: experiment.run.seed,
            has_slow_disks: experiment
                .faults
                .iter()
                .any(|fault| fault.get_ref().slow_disk.is_some() || fault.get_ref().random),
            ..ClusterConfig::new(options.program.clone(), path.clone(), flags(&experiment.cluster, &case.cluster))
        };
        let log = EventLog::create(&path, std::iter::empty(), progress)?;
        let test_run = TestRun::new(config, HistoryRecorder::new(experiment.run.seed), log);
        let existing_addresses = options.addresses.clone();
        let directory = NodesDirectory { path, keep_logs: false };
        let cluster = ExperimentCluster {
            test_run,
            case: case.cluster.clone(),
            existing_addresses,
            preloaded: vec![],
            directory,
        };
        if cluster.existing_addresses.is_empty() {
            cluster.test_run.add_nodes(case.cluster.nodes.into()).await?;
        }
        Ok(cluster)
    }

    pub(super) fn can_reuse_for(&self, case: &Case) -> bool {
        !self.existing_addresses.is_empty() || self.case.can_reuse_for(&case.cluster)
    }

    /// Returns whether requests use the default quorums of an existing cluster, which they do unless quorums are swept.
    pub(super) fn uses_default_quorums(&self, experiment: &Experiment) -> bool {
        !self.existing_addresses.is_empty() && experiment.cluster.quorum.0.len() == 1
    }

    pub(super) fn can_inject_faults(&self) -> bool {
        self.existing_addresses.is_empty()
    }

    /// Returns the client addresses of the named nodes, or of all nodes if `names` is empty.
    pub(super) fn addresses(&self, names: &[String]) -> Result<Vec<SocketAddr>> {
        if !self.existing_addresses.is_empty() {
            return Ok(self.existing_addresses.clone());
        }
        if names.is_empty() {
            return Ok(self.test_run.addresses());
        }
        let address = |name: &String| {
            let unknown = || Error::Failed(format!("via = {name:?}: there is no such node"));
            Ok(self.test_run.address(self.test_run.node_index(name).ok_or_else(unknown)?))
        };
        names.iter().map(address).collect()
    }
}

impl Drop for NodesDirectory {
    fn drop(&mut self) {
        // After an error, the logs stay with the results.
        let remove = || if self.keep_logs { remove_data(&self.path) } else { fs::remove_dir_all(&self.path) };
        // Retries once, because a node that was just killed may still have been creating a file.
        let _ = remove().or_else(|_| remove());
    }
}

/// Removes the data directories of all nodes, and keeps the logs.
fn remove_data(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}

/// Returns the `sloop serve` options for all nodes.
fn flags(spec: &ClusterSpec, case: &ClusterCase) -> Vec<String> {
    let quorum = case.quorum;
    let mut flags = vec!["--no-pin".to_owned()];
    let values = [
        ("--cores", spec.cores.to_string()),
        ("--memory", spec.memory.clone()),
        ("--cluster-secret", "lab".to_owned()),
        ("--replicas", quorum.n.to_string()),
        ("--read-quorum", quorum.r.to_string()),
        ("--write-quorum", quorum.w.to_string()),
    ];
    flags.extend(values.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
    for Setting { name, value, .. } in &case.settings {
        let name = name.replace('_', "-");
        match value.as_str() {
            "true" => flags.push(format!("--{name}")),
            "false" => flags.push(format!("--no-{name}")),
            value => flags.extend([format!("--{name}"), value.to_owned()]),
        }
    }
    if !case.hints {
        flags.push("--no-hints".to_owned());
    }
    if !case.sac {
        flags.push("--no-sac".to_owned());
    }
    if case.repairs == RepairOrder::Fifo {
        flags.push("--fifo-repairs".to_owned());
    }
    flags
}

/// Returns the proxy settings that delay this percentage of all messages.
pub(super) fn delays(Delay { min, max }: Delay, percent: f64) -> Delays {
    let per_thousand = if max.0.is_zero() { 0 } else { (10.0 * percent).round() as u64 };
    Delays { per_thousand, min: min.0, jitter: max.0.saturating_sub(min.0) }
}
