//! The nodes of a case: a new cluster, or one that exists already.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fs, io};

use sloop_cluster::clients::HistoryRecorder;
use sloop_cluster::event_log::EventLog;
use sloop_cluster::local::ClusterConfig;
use sloop_cluster::proxy::Delays;
use sloop_cluster::{Error, Result, TestRun};
use sloop_loadgen::workload::Rng;

use super::RunOptions;
use crate::experiment::{Case, ClusterCase, ClusterSpec, Delay, Experiment, RepairOrder, Setting};

/// The nodes of a case. Similar cases can share them.
pub(super) struct ExperimentCluster<'a> {
    pub(super) test_run: TestRun<'a>,
    case: ClusterCase,
    /// Addresses of a cluster that exists already; empty for a new cluster.
    existing: Vec<SocketAddr>,
    /// Loads by bare connections: the number of keys, and the size of their values in bytes.
    pub(super) preloaded: Vec<(u64, usize)>,
    /// Declared after `trial`, so that the nodes are killed before their files are removed.
    pub(super) directory: NodesDirectory,
}

/// The directory for data and logs, which is removed when this is dropped.
pub(super) struct NodesDirectory {
    path: PathBuf,
    /// Whether the logs are kept when the nodes have ended.
    pub(super) keep_logs: bool,
}

impl<'a> ExperimentCluster<'a> {
    /// Starts the nodes of a case, and waits until they are one cluster.
    pub(super) async fn start(
        job: &Experiment,
        case: &Case,
        options: &RunOptions,
        number: usize,
        progress: &'a dyn Fn(&str),
    ) -> Result<ExperimentCluster<'a>> {
        let folder = options.directory.join(format!("nodes-{}", number + 1));
        fs::create_dir_all(&folder)?;
        let setup = ClusterConfig {
            program: options.program.clone(),
            dir: folder.clone(),
            flags: flags(&job.cluster, &case.cluster),
            zones: job.cluster.zones.clone(),
            link_delays: delays(case.cluster.links, 100.0),
            has_slow_disks: job
                .faults
                .iter()
                .any(|fault| fault.get_ref().slow_disk.is_some() || fault.get_ref().random),
        };
        let log = EventLog::create(&folder, std::iter::empty(), progress)?;
        let mut random = Rng::new(job.run.seed);
        let trial = TestRun::new(setup, HistoryRecorder::new(job.run.seed), log, random.split());
        let given = options.addresses.clone();
        let directory = NodesDirectory { path: folder, keep_logs: false };
        let nodes = ExperimentCluster {
            test_run: trial,
            case: case.cluster.clone(),
            existing: given,
            preloaded: vec![],
            directory,
        };
        if nodes.existing.is_empty() {
            nodes.test_run.add_nodes(case.cluster.nodes.into()).await?;
        }
        Ok(nodes)
    }

    pub(super) fn can_reuse_for(&self, case: &Case) -> bool {
        !self.existing.is_empty() || self.case.can_reuse_for(&case.cluster)
    }

    /// Whether requests use the quorums of the existing cluster. They do, unless the job compares quorums.
    pub(super) fn uses_default_quorums(&self, job: &Experiment) -> bool {
        !self.existing.is_empty() && job.cluster.quorum.0.len() == 1
    }

    /// Whether faults can be injected.
    pub(super) fn can_inject_faults(&self) -> bool {
        self.existing.is_empty()
    }

    /// Client addresses of these nodes; of all nodes if there are no names.
    pub(super) fn addresses(&self, names: &[String]) -> Result<Vec<SocketAddr>> {
        if !self.existing.is_empty() {
            return Ok(self.existing.clone());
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
        // After an error, the files stay with the results.
        let remove = || if self.keep_logs { remove_data(&self.path) } else { fs::remove_dir_all(&self.path) };
        // A node that was killed only just now may still have been creating a file.
        let _ = remove().or_else(|_| remove());
    }
}

/// Removes the data directories of all nodes, and keeps the logs.
fn remove_data(folder: &PathBuf) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}

/// Options of `sloop serve` for all nodes.
fn flags(job: &ClusterSpec, case: &ClusterCase) -> Vec<String> {
    let quorum = case.quorum;
    let mut flags = vec!["--no-pin".to_owned()];
    let values = [
        ("--cores", job.cores.to_string()),
        ("--memory", job.memory.clone()),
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
    flags.extend((!case.hints).then(|| "--no-hints".to_owned()));
    flags.extend((case.repairs == RepairOrder::Fifo).then(|| "--fifo-repairs".to_owned()));
    flags
}

/// Delays this percentage of all messages.
pub(super) fn delays(Delay { min: least, max: most }: Delay, percent: f64) -> Delays {
    let per_thousand = if most.0.is_zero() { 0 } else { (10.0 * percent).round() as u64 };
    Delays { per_thousand, min: least.0, jitter: most.0.saturating_sub(least.0) }
}
