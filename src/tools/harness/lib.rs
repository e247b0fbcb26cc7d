//! Local clusters of real sloop processes, with recorded clients and fault injection in the style of Jepsen.
//!
//! A [`LocalCluster`] supervises the processes, which can reach each other through
//! [proxies](proxy) that cut and delay links. [Clients](clients) record a history of their operations, which is checked
//! at the end. A [`TestRun`] combines the two with faults, which are either random or scheduled by an experiment.

#![expect(missing_docs, reason = "this crate is internal, and most of its fields are self-explanatory")]

pub mod addrs;
pub mod network;
pub mod proxy;
pub mod process;
pub mod cores;
pub mod local;
mod redis_keys;
pub mod worker;
mod workloads;
pub mod clients;
pub mod faults;
pub mod event_log;
mod nemesis;
mod quiesce;
mod topology;
mod backup_file;
mod ledger;
mod backups;
mod consumer;
pub mod torture;
pub mod held_faults;

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use rustix::process::Signal;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

pub use self::clients::OpCounts;
use self::clients::{ClientGroup, HistoryRecorder};
use self::event_log::EventLog;
pub use self::ledger::IncrementalBackups;
use self::local::{ClusterConfig, LocalCluster, LocalNode, Membership};
use self::process::is_clean_exit;
use self::proxy::Proxy;
pub use self::torture::{TortureConfig, TortureReport};
pub use self::workloads::{Carts, ClientWorkload, KeySpace, ReadAfterWrite, RedisKeys, Script, Step, Verb, Ycsb};

/// Minimum number of nodes for `sloop torture`, which uses a replication factor of 3.
pub const MIN_NODES: usize = 3;
/// Maximum number of nodes. A higher number is probably a mistake.
pub const MAX_NODES: usize = 30;

/// How often processes and clients are polled.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum duration of a clean shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of bytes to show from the end of the log when a node exits unexpectedly.
const LOG_TAIL_BYTES: u64 = 1_500;

/// Why a test run, or one of its steps, failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster violated a guarantee or stopped working.
    #[error("{0}")]
    Failed(String),
    /// A node rejected a command, or has not reached the expected state yet.
    #[error("{0}")]
    Retryable(String),
    #[error("I/O error: {0}")]
    Io(#[from] io::Error),
}

pub type Result<T> = std::result::Result<T, Error>;

/// A future that borrows the test run.
pub type BoxFuture<'a> = LocalBoxFuture<'a, Result<()>>;

/// A local cluster with its clients and faults.
///
/// Concurrent futures share it on one thread, so none of them may hold a `RefCell` borrow across an `await`. All times
/// are relative to the start of the event log.
pub struct TestRun<'a> {
    cluster: RefCell<LocalCluster>,
    pub recorder: RefCell<HistoryRecorder>,
    pub client_groups: RefCell<Vec<ClientGroup>>,
    log: EventLog<'a>,
    /// While set, no new transient fault starts.
    are_faults_paused: Cell<bool>,
    /// While set, no transient fault ends.
    are_faults_held: Cell<bool>,
    /// Number of transient faults in progress.
    active_faults: Cell<usize>,
    /// Whether a topology change is in progress that restarts a node or destroys its disk.
    is_change_disruptive: Cell<bool>,
    /// The time after which no fault starts.
    deadline: Cell<Duration>,
    /// Number of times that the cluster was quiesced and all keys were read.
    quiescent_checks: Cell<u64>,
    /// Number of backups that were complete, and are part of the history.
    checked_backups: Cell<u64>,
    /// Number of backups that reported an error.
    failed_backups: Cell<u64>,
}

impl<'a> TestRun<'a> {
    /// Creates a test run without nodes or clients.
    pub fn new(config: ClusterConfig, recorder: HistoryRecorder, log: EventLog<'a>) -> TestRun<'a> {
        TestRun {
            cluster: RefCell::new(LocalCluster::new(config)),
            recorder: RefCell::new(recorder),
            client_groups: RefCell::default(),
            log,
            are_faults_paused: Cell::default(),
            are_faults_held: Cell::default(),
            active_faults: Cell::default(),
            is_change_disruptive: Cell::default(),
            deadline: Cell::default(),
            quiescent_checks: Cell::default(),
            checked_backups: Cell::default(),
            failed_backups: Cell::default(),
        }
    }

    /// Starts `count` nodes, and waits until they have formed a cluster.
    pub async fn add_nodes(&self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.cluster.borrow_mut().add_and_start()?;
        }
        self.wait_until_ready().await
    }

    /// Makes the run end after `duration`.
    pub fn start_timer(&self, duration: Duration) {
        self.deadline.set(self.log.elapsed() + duration);
    }

    /// Returns the time until the end of the run.
    pub fn remaining(&self) -> Duration {
        self.deadline.get().saturating_sub(self.log.elapsed())
    }

    pub fn is_over(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Returns the reason for a failed run after logging the state of every node, or `None` if `result` is `Ok`.
    ///
    /// # Errors
    /// Passes on [`Error::Io`], which is a problem of this machine rather than of the cluster.
    pub async fn failure_reason(&self, result: Result<()>) -> Result<Option<String>> {
        let reason = match result {
            Ok(()) => return Ok(None),
            Err(error @ Error::Io(_)) => return Err(error),
            Err(error) => error.to_string(),
        };
        // An error here must not hide the original one.
        let _ = self.log_diagnostics(&reason).await;
        Ok(Some(reason))
    }

    /// Logs a failure, followed by the readiness and the threads of each running node.
    async fn log_diagnostics(&self, failure: &str) -> Result<()> {
        self.log.event(failure)?;
        for index in self.nodes_where(LocalNode::is_running) {
            let readiness = match self.run_cli(index, &["wait", "--for", "ready", "--timeout", "1ms"]).await {
                Ok(_) => "ready".to_owned(),
                Err(Error::Retryable(reason)) => reason,
                Err(error) => return Err(error),
            };
            let node = &self.cluster.borrow().nodes[index];
            for line in [readiness].into_iter().chain(node.describe_threads()) {
                self.log.event(&format!("{}: {line}", node.name))?;
            }
        }
        Ok(())
    }

    /// Collects the reports of the clients, and checks that no node has exited unexpectedly.
    ///
    /// # Errors
    /// Returns [`Error::Failed`] if a client got an invalid response, or a node exited unexpectedly.
    pub fn check(&self) -> Result<()> {
        let mut recorder = self.recorder.borrow_mut();
        recorder.collect()?;
        if let Some(response) = recorder.counts().invalid_responses.first() {
            return Err(Error::Failed(response.clone()));
        }
        let mut cluster = self.cluster.borrow_mut();
        while let Some((index, status, process)) = cluster.reap()? {
            let LocalNode { name, membership, .. } = &cluster.nodes[index];
            if *membership == Membership::Active {
                let log = process.log_tail(LOG_TAIL_BYTES)?;
                return Err(Error::Failed(format!("{name} exited unexpectedly ({status}). Its log ends with:\n{log}")));
            }
        }
        Ok(())
    }

    /// Returns the client addresses of all members, including those that are down.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.active_nodes().into_iter().map(|index| self.address(index)).collect()
    }

    /// Returns the client address of a node.
    pub fn address(&self, index: usize) -> SocketAddr {
        self.cluster.borrow().nodes[index].addrs.listen
    }

    pub fn name(&self, index: usize) -> String {
        self.cluster.borrow().nodes[index].name.clone()
    }

    /// Returns the names of all nodes that have not left.
    pub fn names(&self) -> Vec<String> {
        self.nodes_where(|node| node.membership != Membership::Gone).into_iter().map(|index| self.name(index)).collect()
    }

    pub fn node_index(&self, name: &str) -> Option<usize> {
        self.cluster.borrow().nodes.iter().position(|node| node.name == name)
    }

    /// Returns the name, HTTP address and data directory of each running node.
    pub fn running(&self) -> Vec<(String, SocketAddr, PathBuf)> {
        let cluster = self.cluster.borrow();
        let running = cluster.nodes.iter().filter(|node| node.is_running());
        running.map(|node| (node.name.clone(), node.addrs.http, node.data_dir.clone())).collect()
    }

    /// Returns the bytes of all requests and responses that nodes have sent to other regions so far.
    pub fn bytes_between_regions(&self) -> u64 {
        self.cluster.borrow().proxies().map(Proxy::bytes_between_regions).sum()
    }

    /// Returns the indexes of the nodes that satisfy `predicate`.
    fn nodes_where(&self, predicate: impl Fn(&LocalNode) -> bool) -> Vec<usize> {
        let nodes = &self.cluster.borrow().nodes;
        (0..nodes.len()).filter(|&index| predicate(&nodes[index])).collect()
    }

    fn active_nodes(&self) -> Vec<usize> {
        self.nodes_where(|node| node.membership == Membership::Active)
    }

    /// Points the clients at the current members.
    fn update_clients(&self) {
        for group in self.client_groups.borrow().iter() {
            group.set_nodes(&self.addresses());
        }
    }

    /// Runs a `sloop` command against a node, and returns its standard output.
    async fn run_cli(&self, index: usize, args: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(self.cluster.borrow().cli(index, args));
        let output = command.kill_on_drop(true).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            // A usage error, which a retry cannot fix.
            Some(2) => Err(Error::Failed(format!("sloop {}: {stderr}", args.join(" ")))),
            _ => Err(Error::Retryable(stderr)),
        }
    }

    /// Kills a node with SIGKILL, unless it is down.
    async fn kill(&self, index: usize) -> io::Result<()> {
        let Some(mut process) = self.cluster.borrow_mut().nodes[index].process.take() else { return Ok(()) };
        process.signal(Signal::KILL);
        process.wait().await.map(drop)
    }

    /// Stops a node with SIGTERM, unless it is down. Fails if the shutdown is not clean.
    async fn stop(&self, index: usize) -> Result<()> {
        let Some(mut process) = self.cluster.borrow_mut().nodes[index].process.take() else { return Ok(()) };
        let name = self.name(index);
        let has_left = self.cluster.borrow().nodes[index].membership != Membership::Active;
        process.signal(Signal::TERM);
        let Ok(status) = timeout(SHUTDOWN_TIMEOUT, process.wait()).await else {
            return Err(Error::Failed(format!("{name} did not stop within {SHUTDOWN_TIMEOUT:?} after SIGTERM")));
        };
        match status? {
            // A node that has left its cluster exits with code 3.
            status if is_clean_exit(status) || has_left && status.code() == Some(3) => Ok(()),
            status => Err(Error::Failed(format!("{name} stopped with {status} after SIGTERM"))),
        }
    }

    pub async fn kill_nodes(&self) -> io::Result<()> {
        for index in self.nodes_where(LocalNode::is_running) {
            self.kill(index).await?;
        }
        Ok(())
    }

    /// Stops all clients, and adds their operations to the history. Blocks until the last one has completed.
    pub fn stop_clients(&self) -> io::Result<()> {
        for group in self.client_groups.take() {
            self.recorder.borrow_mut().stop(group)?;
        }
        Ok(())
    }
}

/// Creates a single-threaded Tokio runtime.
///
/// # Errors
/// Fails if the process has run out of file descriptors.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Runs futures concurrently until all have completed or one has failed.
pub async fn try_join_all(futures: impl IntoIterator<Item = impl Future<Output = Result<()>>>) -> Result<()> {
    FuturesUnordered::from_iter(futures).try_collect().await
}
