//! `sloop torture`: injects random faults into a cluster of real processes, and checks all responses to clients.
//!
//! There are up to two transient faults and one layout change at the same time. A seed repeats the faults, but not the
//! timing of the processes. At the end, the cluster recovers, all keys are read through every node, and the history is
//! checked.
//!
//! A node loses its disk only while all copies are in sync. So with W = 2, at least one copy of each write remains.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use sloop_checker::consistency::Violation;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use super::clients::{HistoryRecorder, OpCounts};
use super::event_log::EventLog;
use super::faults::{CHANGES, FAULTS};
use super::local::ClusterConfig;
use super::proxy::Delays;
use super::{Error, POLL_INTERVAL, Result, TestRun};

/// Settings of all nodes. Many nodes share a machine. Copies are compared often, and tombstones are collected within a
/// short run, but not before the last retry of a request.
const SETTINGS: &str = "--cores 1 --no-pin --memory 96MiB --anti-entropy-interval 1s --tombstone-grace 30s \
                        --log-level info --cluster-secret torture";

/// Number of clients.
const CLIENTS: u32 = 12;

/// Number of keys that are written once, before the run, and the size of their values.
const STILL_KEYS: u64 = 300;
const STILL_BYTES: usize = 64;

/// How often the progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// How often clients begin to write other hot keys. This keeps the history of each key short.
const GENERATION_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct TortureConfig {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// An empty directory for data and logs.
    pub dir: PathBuf,
    /// Duration of the faults. The recovery and the final check take additional time.
    pub duration: Duration,
    /// Nodes at first: from [`MIN_NODES`](super::NODES_MIN) to [`NODES_MAX`](super::NODES_MAX).
    pub nodes: usize,
    /// The seed of all random choices.
    pub seed: u64,
}

#[derive(Debug)]
pub struct TortureReport {
    /// Number of faults of each kind, also of those that never happened.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of delayed messages between nodes.
    pub delayed: u64,
    /// How often the cluster was idle, and all keys were read.
    pub rests: u64,
    /// Counts of the clients' requests.
    pub tally: OpCounts,
    /// Why the run ended early, if it did.
    broken: Option<String>,
    /// Broken promises to clients.
    violations: Vec<Violation>,
    pub took: Duration,
}

impl TortureConfig {
    /// The file with all requests of the clients and their responses (docs/HISTORY.md).
    pub fn history(&self) -> PathBuf {
        self.dir.join("history")
    }
}

impl TortureReport {
    /// Descriptions of all errors and violations.
    pub fn failures(&self) -> Vec<String> {
        self.broken.iter().cloned().chain(self.violations.iter().map(Violation::to_string)).collect()
    }
}

/// Injects faults into a cluster, and checks it.
///
/// # Errors
/// An error of the machine, such as a full disk. Violations are in the report.
pub async fn run(plan: &TortureConfig, progress: &dyn Fn(&str)) -> Result<TortureReport> {
    let mut random = Rng::new(plan.seed);
    let kinds = FAULTS.iter().map(|(_, name)| *name).chain(CHANGES.iter().map(|(_, name)| *name));
    let setup = ClusterConfig {
        program: plan.program.clone(),
        dir: plan.dir.clone(),
        flags: SETTINGS.split(' ').map(str::to_owned).collect(),
        zones: vec![],
        link_delays: Delays::NONE,
        has_slow_disks: true,
    };
    let record = HistoryRecorder::with_file(plan.seed, &plan.history())?;
    let trial = TestRun::new(setup, record, EventLog::create(&plan.dir, kinds, progress)?, random.split());
    let ended = work(&trial, plan, random).await;
    let broken = trial.failure_reason(ended).await?;
    trial.log.line("checking the history")?;
    let (faults, took, delayed) = (trial.log.faults(), trial.log.time(), trial.fleet.borrow().delayed());
    trial.stop_clients()?;
    let record = trial.recorder.borrow();
    let (violations, tally) = (record.check(), record.counts().clone());
    Ok(TortureReport { faults, delayed, rests: trial.rests.get(), tally, broken, violations, took })
}

async fn work(trial: &TestRun<'_>, plan: &TortureConfig, mut random: Rng) -> Result<()> {
    begin(trial, plan).await?;
    trial.start_timer(plan.duration);
    let [first, second] = [random.split(), random.split()].map(|random| trial.inject_faults(random));
    tokio::try_join!(first, second, trial.inject_changes(plan.nodes, random.split()), monitor(trial))?;
    trial.log.say("no more faults, the cluster recovers")?;
    trial.wait_until_idle().await
}

/// Starts the nodes, writes keys, and starts the clients.
async fn begin(trial: &TestRun<'_>, plan: &TortureConfig) -> Result<()> {
    trial.log.say(&format!("{} nodes start, seed {}", plan.nodes, plan.seed))?;
    trial.add_nodes(plan.nodes).await?;
    // Nothing else uses the record before there are clients.
    let mut record = trial.recorder.replace(HistoryRecorder::new(plan.seed));
    record.preload(&trial.addresses(), STILL_KEYS, STILL_BYTES).await?;
    if record.counts().writes < STILL_KEYS {
        let why = record.counts().first_error.clone().unwrap_or_default();
        return Err(Error::Failed(format!("a write failed before there was any fault: {why}")));
    }
    let clients = record.start_clients(&trial.addresses(), CLIENTS)?;
    trial.recorder.replace(record);
    trial.client_groups.replace(vec![clients]);
    trial.log.say(&format!("{} nodes serve {CLIENTS} clients, faults begin", plan.nodes))?;
    Ok(())
}

/// Checks clients and nodes, and shows the progress, until the run is over.
async fn monitor(trial: &TestRun<'_>) -> Result<()> {
    let begun = trial.log.time();
    let (mut progress_at, mut generation_at) = (begun + PROGRESS_INTERVAL, begun + GENERATION_INTERVAL);
    while !trial.is_over() {
        sleep(POLL_INTERVAL).await;
        trial.check()?;
        let now = trial.log.time();
        if progress_at <= now {
            progress_at = now + PROGRESS_INTERVAL;
            trial.log.say(&progress(trial))?;
        }
        if generation_at <= now {
            generation_at = now + GENERATION_INTERVAL;
            trial
                .client_groups
                .borrow()
                .iter()
                .for_each(|clients| trial.recorder.borrow_mut().begin_generation(clients));
        }
    }
    Ok(())
}

fn progress(trial: &TestRun<'_>) -> String {
    let record = trial.recorder.borrow();
    let OpCounts { reads, writes, failed, unknown, .. } = record.counts();
    let faults = trial.log.faults().into_iter().filter(|(_, count)| 0 < *count);
    let faults: Vec<String> = faults.map(|(kind, count)| format!("{kind} {count}")).collect();
    format!("{reads} reads, {writes} writes, {failed} failed, {unknown} unknown; {}", faults.join(", "))
}
