//! Fault injection on a cluster of real processes, for `sloop torture` and `sloop lab`.
//!
//! Nodes reach each other through [proxies](proxy), which cut and delay links. [Clients](clients) record all requests
//! and responses, and a checker then looks for violations. Faults are random, or follow the timetable of a job.

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

pub mod faults;
pub mod event_log;
pub mod addrs;
pub mod network;
pub mod proxy;
pub mod process;
mod worker;
mod workloads;
pub mod clients;
pub mod local;
mod nemesis;
mod quiesce;
mod topology;
pub mod torture;

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use sloop_loadgen::workload::Rng;

pub use self::clients::OpCounts;
use self::clients::{ClientGroup, HistoryRecorder};
use self::event_log::EventLog;
use self::local::{ClusterConfig, LocalCluster, LocalNode, Membership, command_result};
use self::process::is_clean;
pub use self::torture::{TortureConfig, TortureReport};
pub use self::workloads::{Carts, ClientWorkload, KeySpace, ReadAfterWrite, Script, Step, Verb, Ycsb};

/// Minimum number of nodes of `sloop torture`, for three copies of each key.
pub const MIN_NODES: usize = 3;
/// Maximum number of nodes. A higher number is probably a mistake.
pub const MAX_NODES: usize = 30;

/// How often processes and clients are checked.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long nodes may still retry requests after a fault has broken their connections.
const LINK_FAULT_EFFECT: Duration = Duration::from_secs(1);

/// Longest time of a clean stop.
const STOP_MAX: Duration = Duration::from_secs(60);

/// Why a run ends early.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A promise is broken, or the cluster does not work.
    #[error("{0}")]
    Failed(String),
    /// A node refuses a command, or has not reached the expected state yet. A retry can succeed.
    #[error("{0}")]
    Retryable(String),
    #[error("I/O error: {0}")]
    Io(#[from] io::Error),
}

pub type Result<T> = std::result::Result<T, Error>;

/// A future that borrows the trial.
pub type BoxFuture<'a> = Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

/// A cluster of real processes with its clients. All parts of a run share it, on one thread. So no part may hold a
/// borrow while it waits.
pub struct TestRun<'a> {
    fleet: RefCell<LocalCluster>,
    pub recorder: RefCell<HistoryRecorder>,
    pub client_groups: RefCell<Vec<ClientGroup>>,
    log: EventLog<'a>,
    /// Whether no new transient faults begin.
    are_faults_paused: Cell<bool>,
    /// Number of transient faults in progress.
    faults_in_progress: Cell<usize>,
    /// The end of the run, as a time of the log. No faults begin after it.
    ends_at: Cell<Duration>,
    /// How often the cluster was idle, and all keys were read.
    rests: Cell<u64>,
    /// Number of faults in progress that break connections between nodes.
    link_faults: Cell<usize>,
    /// When the last fault of this kind ended, as a time of the log.
    link_fault_ended: Cell<Duration>,
}

impl<'a> TestRun<'a> {
    /// A trial without nodes and clients.
    pub fn new(setup: ClusterConfig, record: HistoryRecorder, log: EventLog<'a>, random: Rng) -> TestRun<'a> {
        TestRun {
            fleet: RefCell::new(LocalCluster::new(setup, random)),
            recorder: RefCell::new(record),
            client_groups: RefCell::default(),
            log,
            are_faults_paused: Cell::default(),
            faults_in_progress: Cell::default(),
            ends_at: Cell::default(),
            rests: Cell::default(),
            link_faults: Cell::default(),
            link_fault_ended: Cell::default(),
        }
    }

    /// Starts nodes, and waits until they are one cluster.
    pub async fn add_nodes(&self, nodes: usize) -> Result<()> {
        for _ in 0..nodes {
            self.fleet.borrow_mut().add()?;
        }
        self.wait_until_ready().await
    }

    /// Begins a run that lasts for `time`.
    pub fn start_timer(&self, time: Duration) {
        self.ends_at.set(self.log.time() + time);
    }

    /// Time until the end of the run.
    pub fn remaining(&self) -> Duration {
        self.ends_at.get().saturating_sub(self.log.time())
    }

    pub fn is_over(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Returns why a run has failed, if it has. Logs the states of all nodes first.
    pub async fn failure_reason(&self, ended: Result<()>) -> Result<Option<String>> {
        let why = match ended {
            Ok(()) => return Ok(None),
            Err(error @ Error::Io(_)) => return Err(error),
            Err(error) => error.to_string(),
        };
        // The first error is more important than an error here.
        let _ = self.log_node_states(&why).await;
        Ok(Some(why))
    }

    /// Logs an error, and then the state and the threads of each running node.
    async fn log_node_states(&self, what: &str) -> Result<()> {
        self.log.line(what)?;
        for at in self.nodes_where(LocalNode::is_running) {
            let state = match self.run_command(at, &["wait", "--for", "ready", "--timeout", "1ms"]).await {
                Ok(_) => "ready".to_owned(),
                Err(Error::Retryable(why)) => why,
                Err(error) => return Err(error),
            };
            let lines = [vec![state], self.fleet.borrow().threads(at)].concat();
            lines.iter().try_for_each(|line| self.log.line(&format!("{}: {line}", self.name(at))))?;
        }
        Ok(())
    }

    /// Call this before a fault that breaks connections between nodes.
    fn begin_link_fault(&self) {
        self.link_faults.set(self.link_faults.get() + 1);
        self.client_groups.borrow().iter().for_each(|clients| clients.set_connections_break(true));
    }

    /// Call this after such a fault.
    fn end_link_fault(&self) {
        self.link_faults.set(self.link_faults.get() - 1);
        self.link_fault_ended.set(self.log.time());
    }

    /// Collects the reports of clients. Fails after a wrong response, or if a node has exited by itself.
    pub fn check(&self) -> Result<()> {
        if self.link_faults.get() == 0 && self.link_fault_ended.get() + LINK_FAULT_EFFECT < self.log.time() {
            self.client_groups.borrow().iter().for_each(|clients| clients.set_connections_break(false));
        }
        let mut record = self.recorder.borrow_mut();
        record.collect()?;
        if let Some(wrong) = record.counts().invalid_responses.first() {
            return Err(Error::Failed(wrong.clone()));
        }
        self.fleet.borrow_mut().find_exited()?.map_or(Ok(()), |ended| Err(Error::Failed(ended)))
    }

    /// Client addresses of all members, including those that are down.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes_where(|slot| slot.membership == Membership::Present).into_iter().map(|at| self.address(at)).collect()
    }

    /// The client address of a node.
    pub fn address(&self, at: usize) -> SocketAddr {
        self.fleet.borrow().slots[at].place.node()
    }

    pub fn name(&self, at: usize) -> String {
        self.fleet.borrow().slots[at].name.clone()
    }

    /// Names of all nodes that have not left.
    pub fn names(&self) -> Vec<String> {
        self.nodes_where(|slot| slot.membership != Membership::Gone).into_iter().map(|at| self.name(at)).collect()
    }

    /// The index of the node with this name.
    pub fn node_index(&self, name: &str) -> Option<usize> {
        self.nodes_where(|slot| slot.name == name).first().copied()
    }

    /// Names, HTTP addresses and data directories of the running nodes.
    pub fn running(&self) -> Vec<(String, SocketAddr, PathBuf)> {
        let fleet = self.fleet.borrow();
        let running = fleet.slots.iter().enumerate().filter(|(_, slot)| slot.is_running());
        running.map(|(at, slot)| (slot.name.clone(), slot.place.http(), fleet.data_directory(at))).collect()
    }

    /// Indexes of the nodes that meet a condition.
    fn nodes_where(&self, is_it: impl Fn(&LocalNode) -> bool) -> Vec<usize> {
        let fleet = self.fleet.borrow();
        (0..fleet.slots.len()).filter(|at| is_it(&fleet.slots[*at])).collect()
    }

    /// Makes clients use the current members.
    fn update_clients(&self) {
        self.client_groups.borrow().iter().for_each(|clients| clients.set_nodes(&self.addresses()));
    }

    /// Runs a `sloop` command against a node. Returns its output.
    async fn run_command(&self, at: usize, arguments: &[&str]) -> Result<String> {
        let mut command = self.fleet.borrow().command(at, arguments);
        let output = command.output().await?;
        command_result(&output).map_err(|reason| match output.status.code() {
            // Exit code 2 is wrong use: a retry cannot help.
            Some(2) => Error::Failed(format!("sloop {}: {reason}", arguments.join(" "))),
            _ => Error::Retryable(reason),
        })
    }

    /// Kills a node with SIGKILL.
    async fn kill(&self, at: usize) -> io::Result<()> {
        let process = self.fleet.borrow_mut().slots[at].process.take();
        match process {
            Some(mut process) => process.kill().await.map(drop),
            None => Ok(()),
        }
    }

    /// Stops a node with SIGTERM. Fails if the stop is not clean.
    async fn stop(&self, at: usize) -> Result<()> {
        let (name, process) = (self.name(at), self.fleet.borrow_mut().slots[at].process.take());
        let has_left = self.fleet.borrow().slots[at].membership != Membership::Present;
        let Some(process) = process else { return Ok(()) };
        Err(Error::Failed(match process.stop(STOP_MAX).await? {
            // A node that has left its cluster exits with code 3.
            Some(status) if is_clean(status) || has_left && status.code() == Some(3) => return Ok(()),
            Some(status) => format!("{name} stopped with {status} after SIGTERM"),
            None => format!("{name} did not stop within {STOP_MAX:?} after SIGTERM"),
        }))
    }

    pub async fn kill_nodes(&self) -> io::Result<()> {
        for at in self.nodes_where(LocalNode::is_running) {
            self.kill(at).await?;
        }
        Ok(())
    }

    /// Ends all clients, and adds their requests to the record. Blocks until the last request has ended.
    pub fn stop_clients(&self) -> io::Result<()> {
        let clients = self.client_groups.take();
        clients.into_iter().try_for_each(|clients| self.recorder.borrow_mut().stop(clients))
    }
}

/// Runs futures concurrently, until all have ended or one has failed.
pub async fn try_join_all(mut futures: Vec<BoxFuture<'_>>) -> Result<()> {
    std::future::poll_fn(|context| {
        let mut at = 0;
        while at < futures.len() {
            match futures[at].as_mut().poll(context) {
                Poll::Ready(Ok(())) => drop(futures.swap_remove(at)),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => at += 1,
            }
        }
        if futures.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

/// A random duration from `from` up to, but not including, `to` milliseconds.
fn millis(random: &mut Rng, from: u64, to: u64) -> Duration {
    Duration::from_millis(from + random.below(to - from))
}
