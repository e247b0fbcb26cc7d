//! Checks that the status of a cluster agrees with what its requests do.
//!
//! The nemesis of `sloop torture` injects a few faults, often in the middle of a topology change, and holds them. Each
//! node that still runs then gets every kind of request for every partition, and must report as many partitions without
//! a quorum as have failed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use sloop_admin_api::client::{Endpoint, Request, StatusCode};
use sloop_admin_api::cluster::ClusterStatus;
use sloop_admin_api::health::NoQuorum;
use sloop_loadgen::workload::Rng;
use sloop_wire::ring::Ring;
use sloop_wire::types::Key;
use tokio::time::sleep;

use crate::clients::HistoryRecorder;
use crate::event_log::EventLog;
use crate::faults::{FAULTS, Fault, ShuffleBag, TOPOLOGY_CHANGES, TopologyChange, random_millis};
use crate::torture::cluster_config;
use crate::{Error, POLL_INTERVAL, Result, TestRun, try_join_all};

const PARTITIONS: u16 = 16;

/// Time for failure detection and link probes to notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(4);

/// Maximum time that a node's status may lag behind a state that is still changing.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

const REQUEST_DEADLINE: Duration = Duration::from_secs(3);

/// Starts `nodes` nodes in the empty directory `dir`, and checks their status in `states` random states.
///
/// # Errors
/// Returns [`Error::Failed`] if a status is wrong, or if the cluster does not recover from a state.
pub async fn run(
    program: PathBuf,
    dir: &Path,
    nodes: usize,
    states: usize,
    seed: u64,
    progress: &dyn Fn(&str),
) -> Result<()> {
    let mut config = cluster_config(program, dir, seed);
    config.flags.extend(["--cores", "1", "--memory", "96MiB"].map(str::to_owned));
    config.flags.extend(["--partitions".to_owned(), PARTITIONS.to_string()]);
    let run = TestRun::new(config, HistoryRecorder::new(seed), EventLog::create(dir, std::iter::empty(), progress)?);
    run.add_nodes(nodes).await?;
    // A cluster without data changes its layout without a commit.
    run.count_failures(0).await;

    let mut rng = Rng::new(seed);
    let mut faults = ShuffleBag::new(FAULTS.map(|(fault, _)| fault));
    let mut changes = ShuffleBag::new(TOPOLOGY_CHANGES.map(|(change, _)| change));
    for state in 0..states {
        run.wait_until_ready().await?;
        run.wait_until_converged().await?;
        run.log.progress(&format!("state {} of {states}", state + 1))?;
        let active = run.active_nodes();
        let target = active[rng.index(active.len())];
        let weight = 1 + rng.below(3) as u32;
        let change = (state % 2 == 1).then(|| changes.draw(&mut rng));
        // A smaller cluster would mostly be unavailable altogether, and might have no node left to check.
        let is_too_small =
            active.len() <= nodes && matches!(change, Some(TopologyChange::Leave | TopologyChange::Remove));
        let changing = async {
            match change.filter(|change| !is_too_small && change.is_possible(active.len(), nodes)) {
                Some(change) => run.change(change, target, weight).await,
                None => Ok(()),
            }
        };
        let held: Vec<Fault> = (0..2 + rng.below(2)).map(|_| faults.draw(&mut rng)).collect();
        tokio::try_join!(changing, run.hold_and_check(&held, &mut rng))?;
    }
    Ok(())
}

impl TestRun<'_> {
    async fn hold_and_check(&self, faults: &[Fault], rng: &mut Rng) -> Result<()> {
        sleep(random_millis(rng, 0, 1_000)).await;
        self.are_faults_held.set(true);
        let injections = faults.iter().map(|fault| {
            let mut rng = rng.split();
            async move { self.inject(*fault, &mut rng).await }
        });
        let checks = async {
            sleep(DETECTION_TIME).await;
            for index in self.nodes_where(|_| true) {
                self.check_status(index).await?;
            }
            self.are_faults_held.set(false);
            Ok(())
        };
        tokio::try_join!(try_join_all(injections), checks).map(drop)
    }

    /// Waits until a node reports the failures of its requests both before and after them, unless the node is down.
    async fn check_status(&self, index: usize) -> Result<()> {
        let name = self.name(index);
        let deadline = self.log.elapsed() + SETTLE_TIMEOUT;
        while self.cluster.borrow().nodes[index].is_available() {
            let before = self.reported_failures(index).await?;
            let failed = self.count_failures(index).await;
            let after = self.reported_failures(index).await?;
            if [before, after] == [failed; 2] {
                return Ok(self.log.progress(&format!("{name} correctly reports {failed:?}"))?);
            }
            let mismatch = format!("{name} reports {before:?} and then {after:?}, but its requests show {failed:?}");
            if self.log.elapsed() > deadline {
                let status = self.run_cli(index, &["cluster", "status"]).await?;
                return Err(Error::Failed(format!("{mismatch}\n{status}")));
            }
            self.log.progress(&mismatch)?;
            sleep(POLL_INTERVAL).await;
            self.check()?;
        }
        Ok(())
    }

    /// Returns what a node reports. One that has no status, such as a node that cannot join, must serve no requests.
    async fn reported_failures(&self, index: usize) -> Result<NoQuorum> {
        match self.query::<ClusterStatus>(index, "status").await {
            Ok(status) => Ok(status.health.partitions.no_quorum),
            Err(Error::Retryable(_)) => Ok(count(&[[true; 4]; PARTITIONS as usize])),
            Err(error) => Err(error),
        }
    }

    /// Reads and writes an ordinary and a linearizable key of every partition through a node.
    async fn count_failures(&self, index: usize) -> NoQuorum {
        let node = &Endpoint::new(self.cluster.borrow().nodes[index].addrs.http);
        let keys = key_per_partition("probe").zip(key_per_partition("=probe"));
        let probes = keys.map(async |(ordinary, linearizable)| {
            tokio::join!(
                fails(node, "GET", &ordinary),
                fails(node, "PUT", &ordinary),
                fails(node, "GET", &linearizable),
                fails(node, "PUT", &linearizable),
            )
            .into()
        });
        count(&join_all(probes).await)
    }
}

/// Sums the failures of all partitions, each in the order of the fields of [`NoQuorum`].
fn count(failures: &[[bool; 4]]) -> NoQuorum {
    let [reads, writes, linearizable_reads, linearizable_writes] =
        [0, 1, 2, 3].map(|kind| failures.iter().map(|partition| u32::from(partition[kind])).sum());
    let any = failures.iter().map(|partition| u32::from(partition.contains(&true))).sum();
    NoQuorum { any, reads, writes, linearizable_reads, linearizable_writes }
}

async fn fails(node: &Endpoint, method: &str, key: &str) -> bool {
    let path = format!("/kv/{key}?deadline_ms={}", REQUEST_DEADLINE.as_millis());
    let request = Request::builder().method(method).uri(path).header("Content-Type", "application/octet-stream");
    let body = if method == "PUT" { "value" } else { "" };
    let response = node.send(request, body.into(), 2 * REQUEST_DEADLINE).await;
    !response.is_ok_and(|response| [StatusCode::OK, StatusCode::NOT_FOUND].contains(&response.status))
}

/// Returns one key of each partition, in order.
fn key_per_partition(prefix: &str) -> impl Iterator<Item = String> {
    let ring = Ring::new(PARTITIONS);
    let mut keys = BTreeMap::new();
    for i in 0.. {
        let key = format!("{prefix}{i}");
        keys.insert(ring.partition(&Key::new(key.clone()).expect("the key is short")), key);
        if keys.len() == usize::from(PARTITIONS) {
            break;
        }
    }
    keys.into_values()
}
