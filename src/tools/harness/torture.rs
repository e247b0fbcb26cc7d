//! `sloop torture`: injects random faults into a local cluster, and checks the history of its clients.
//!
//! Up to two transient faults and one topology change overlap. The seed determines the faults and the numbers of cores,
//! but not the timing of the processes. Full and incremental backups are taken meanwhile, and a consumer follows the
//! changes. At the end, the cluster recovers, all keys are read through every node and backed up once more, and the
//! history and the consumer's copy are checked.
//!
//! A node loses its disk only after all replicas have converged, so with W = 2 every write survives on some replica.
//! Only one disk is lost at a time, so a majority of the replicas of each linearizable key keep theirs. The
//! consumer gets a complete page between two topology changes, so its cursor must never expire.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use crate::clients::{GroupConfig, HistoryRecorder, OpCounts, RequestOptions};
use crate::consumer::Consumer;
use crate::cores::RandomCores;
use crate::event_log::EventLog;
use crate::faults::{FAULTS, TOPOLOGY_CHANGES};
use crate::ledger::{IncrementalBackups, Ledger};
use crate::local::ClusterConfig;
use crate::network::Delays;
use crate::workloads::{ClientWorkload, RedisKeys};
use crate::{Error, POLL_INTERVAL, Result, TestRun};

/// The options of all nodes, which share one machine. Anti-entropy runs often, and tombstones are garbage-collected
/// even within a short run, though not before the last retry of a request.
const NODE_FLAGS: &str = "--no-pin --anti-entropy-interval 1s --tombstone-grace 30s --change-retention 1h \
                          --log-level info --cluster-secret torture";

/// Number of clients for ordinary keys.
const CLIENTS: u32 = 12;

/// Number of clients for linearizable keys, in each protocol. The cost of checking a key grows exponentially with its
/// concurrency.
const REGISTER_CLIENTS: u32 = 8;

/// Number of clients for each of hashes, leases and ordinary keys with TTLs.
const FEATURE_CLIENTS: u32 = 4;

/// Number of keys that are written once, before the run, and the size of their values.
const PRELOADED_KEYS: u64 = 300;
const PRELOADED_VALUE_BYTES: usize = 64;

/// How often clients move on to new hot keys, which keeps the history of each key short enough to check.
const GENERATION_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct TortureConfig {
    /// The sloop binary.
    pub program: PathBuf,
    /// An empty directory for data and logs.
    pub dir: PathBuf,
    /// How long faults are injected. Recovery and the final check take additional time.
    pub duration: Duration,
    /// The initial number of nodes, from [`MIN_NODES`](crate::MIN_NODES) to [`MAX_NODES`](crate::MAX_NODES).
    pub nodes: usize,
    /// The seed of all random choices.
    pub seed: u64,
    /// Whether to use ordinary keys as registers too. Their operations are recorded but not checked.
    pub has_control: bool,
    /// How often progress is reported.
    pub progress_interval: Duration,
}

#[derive(Debug)]
pub struct TortureReport {
    /// Number of faults of each kind, including kinds that never occurred.
    pub faults: BTreeMap<&'static str, u64>,
    /// The name of each node, and its number of cores at each of its starts.
    pub cores: Vec<(String, Vec<u64>)>,
    /// Number of messages between nodes that were delayed.
    pub delayed_messages: u64,
    /// Number of times that the cluster was quiesced and all keys were read.
    pub quiescent_checks: u64,
    /// Number of backups that were complete, and were checked. The last one is of the recovered cluster.
    pub checked_backups: u64,
    /// Number of backups that reported an error, which they may during faults.
    pub failed_backups: u64,
    /// The backups of a chain, which are taken every few seconds.
    pub incremental_backups: IncrementalBackups,
    pub counts: OpCounts,
    /// The error that ended the run early, if any, followed by the violations in the history.
    pub failures: Vec<String>,
    pub elapsed: Duration,
}

impl TortureConfig {
    /// Returns the file that the history is written to (docs/reference/history-format.md).
    pub fn history_path(&self) -> PathBuf {
        self.dir.join("history")
    }
}

/// Starts a cluster, injects faults, and checks the history.
///
/// # Errors
/// Returns [`Error::Io`] for a problem of this machine, such as a full disk. Failures of the cluster are in the report.
pub async fn run(config: &TortureConfig, progress: &dyn Fn(&str)) -> Result<TortureReport> {
    let mut rng = Rng::new(config.seed);
    let mut cluster_config = cluster_config(config.program.clone(), &config.dir, config.seed);
    let cores = RandomCores::new(config.nodes, rng.split());
    let announcement = format!("starting {} nodes with {cores}, seed {}", config.nodes, config.seed);
    cluster_config.random_cores = Some(cores);
    let recorder = HistoryRecorder::with_file(config.seed, &config.history_path())?;
    let kinds = FAULTS.map(|(_, name)| name).into_iter().chain(TOPOLOGY_CHANGES.map(|(_, name)| name));
    let run = TestRun::new(cluster_config, recorder, EventLog::create(&config.dir, kinds, progress)?);
    run.log.progress(&announcement)?;

    let ledger = Ledger::new(&config.dir);
    let result = inject_and_recover(&run, config, &ledger, &mut rng).await;
    let mut failures = Vec::from_iter(run.failure_reason(result).await?);
    let incremental_backups @ IncrementalBackups { mild_attempts, mild_complete, .. } = ledger.results.take();
    if mild_attempts >= 10 && 10 * mild_complete < 9 * mild_attempts {
        failures.push(format!("only {mild_complete} of {mild_attempts} incremental backups tolerated one faulty node"));
    }
    run.log.event("checking the history")?;
    let elapsed = run.log.elapsed();
    run.stop_clients()?;
    let recorder = run.recorder.borrow();
    failures.extend(recorder.check().iter().map(ToString::to_string));
    Ok(TortureReport {
        faults: run.log.fault_counts(),
        cores: run.cluster.borrow().nodes.iter().map(|node| (node.name.clone(), node.cores.clone())).collect(),
        delayed_messages: run.cluster.borrow().delayed_messages(),
        quiescent_checks: run.quiescent_checks.get(),
        checked_backups: run.checked_backups.get(),
        failed_backups: run.failed_backups.get(),
        incremental_backups,
        counts: recorder.counts().clone(),
        failures,
        elapsed,
    })
}

/// Configures a cluster in which every kind of fault can be injected.
pub(crate) fn cluster_config(program: PathBuf, dir: &Path, seed: u64) -> ClusterConfig {
    let flags = NODE_FLAGS.split(' ').map(str::to_owned).collect();
    ClusterConfig {
        link_delays: Some(Delays::NONE),
        seed,
        has_slow_disks: true,
        has_redis: true,
        ..ClusterConfig::new(program, dir.to_owned(), flags)
    }
}

async fn inject_and_recover(run: &TestRun<'_>, config: &TortureConfig, ledger: &Ledger, rng: &mut Rng) -> Result<()> {
    start_nodes_and_clients(run, config).await?;
    let consumer = Consumer::new(&config.dir);
    consumer.catch_up(run).await?;
    run.start_timer(config.duration);
    tokio::try_join!(
        run.inject_faults(rng.split()),
        run.inject_faults(rng.split()),
        run.inject_changes(config.nodes, rng.split(), async || consumer.wait_for_complete_page(run).await),
        run.take_backups(&config.dir, ledger),
        ledger.run(run),
        consumer.follow(run, rng.split()),
        monitor(run, config.progress_interval),
    )?;
    run.log.progress("faults have ended, waiting for the cluster to recover")?;
    run.quiesce().await?;
    let keys = consumer.check(run).await?;
    run.log.progress(&format!("the copy of a consumer of changes equals a dump in {keys} keys"))?;
    match run.take_backup(&config.dir, ledger).await {
        Err(Error::Retryable(reason)) => {
            Err(Error::Failed(format!("the cluster is idle, but a backup failed: {reason}")))
        }
        result => result,
    }
}

async fn start_nodes_and_clients(run: &TestRun<'_>, config: &TortureConfig) -> Result<()> {
    run.add_nodes(config.nodes).await?;
    // The recorder is moved out, so that it is not borrowed across an `await`. Nothing else uses it yet.
    let mut recorder = run.recorder.replace(HistoryRecorder::new(config.seed));
    recorder.preload(&run.addresses(), PRELOADED_KEYS, PRELOADED_VALUE_BYTES).await?;
    if recorder.counts().writes < PRELOADED_KEYS {
        let error = recorder.counts().first_error.clone().unwrap_or_default();
        return Err(Error::Failed(format!("a write failed before the first fault: {error}")));
    }
    let mut groups = vec![recorder.start_hot_keys(&run.addresses(), CLIENTS)?];
    let mut clients = CLIENTS;
    let mut workloads = vec![
        (ClientWorkload::Registers("="), REGISTER_CLIENTS),
        (ClientWorkload::Redis(RedisKeys::Strings), REGISTER_CLIENTS),
        (ClientWorkload::Redis(RedisKeys::Hashes), FEATURE_CLIENTS),
        (ClientWorkload::HttpPatches, FEATURE_CLIENTS / 2),
        (ClientWorkload::Redis(RedisKeys::Leases), FEATURE_CLIENTS),
        (ClientWorkload::Expiring, FEATURE_CLIENTS),
        (ClientWorkload::Fields(Default::default()), FEATURE_CLIENTS),
    ];
    if config.has_control {
        workloads.push((ClientWorkload::Registers("control-"), REGISTER_CLIENTS));
    }
    for (workload, count) in workloads {
        let options = RequestOptions::default();
        let group = GroupConfig { id: 0, clients: count, workload, options, schedule: None };
        groups.push(recorder.start(&run.addresses(), &group)?);
        clients += count;
    }
    run.recorder.replace(recorder);
    run.client_groups.replace(groups);
    Ok(run.log.progress(&format!("{} nodes are serving {clients} clients, injecting faults", config.nodes))?)
}

/// Monitors clients and nodes for failures, and reports progress, until the run is over.
async fn monitor(run: &TestRun<'_>, interval: Duration) -> Result<()> {
    let mut next_progress = run.log.elapsed() + interval;
    let mut next_generation = run.log.elapsed() + GENERATION_INTERVAL;
    while !run.is_over() {
        sleep(POLL_INTERVAL).await;
        run.check()?;
        let now = run.log.elapsed();
        if now >= next_progress {
            next_progress = now + interval;
            run.log.progress(&progress_line(run))?;
        }
        if now >= next_generation {
            next_generation = now + GENERATION_INTERVAL;
            for group in run.client_groups.borrow().iter() {
                group.next_generation();
            }
        }
    }
    Ok(())
}

fn progress_line(run: &TestRun<'_>) -> String {
    let recorder = run.recorder.borrow();
    let OpCounts { reads, writes, failed, unknown, .. } = recorder.counts();
    let faults = run.log.fault_counts().into_iter().filter(|(_, count)| *count > 0);
    let faults: Vec<String> = faults.map(|(kind, count)| format!("{kind} {count}")).collect();
    format!("{reads} reads, {writes} writes, {failed} failed, {unknown} unknown; {}", faults.join(", "))
}
