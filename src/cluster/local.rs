//! The nodes of a cluster. Each has its own process, proxy, IP address and data directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use sloop_loadgen::workload::Rng;
use tokio::process::Command;

use super::addrs::NodeAddrs;
use super::network::Network;
use super::process::NodeProcess;
use super::proxy::{Delays, Proxy};

/// If a node exits by itself, this many bytes from the end of its log are shown.
const LOG_END_BYTES: u64 = 1_500;

/// The state that a node should have in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    /// The node is a member, or is joining.
    Present,
    /// The node is handing over its data. It may exit then.
    Leaving,
    /// The node has left, or was removed.
    Gone,
}

/// A node, whether it is running or not.
#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) name: String,
    pub(super) membership: Membership,
    /// Whether a fault or a layout change controls the process. No other one may touch it then.
    pub(super) is_locked: bool,
    pub(super) place: NodeAddrs,
    proxy: Proxy,
    /// `None` while the node is down.
    pub(super) process: Option<NodeProcess>,
}

/// The settings of all nodes.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The binary that the nodes run.
    pub program: PathBuf,
    /// A folder for data and logs.
    pub dir: PathBuf,
    /// Options of `sloop serve`.
    pub flags: Vec<String>,
    /// Nodes are distributed over these zones; empty for no zones.
    pub zones: Vec<String>,
    /// Delays of messages between nodes.
    pub link_delays: Delays,
    /// Whether slow disks can be simulated. It costs the nodes a system call for each write.
    pub has_slow_disks: bool,
}

/// All nodes, including those that have left.
#[derive(Debug)]
pub(super) struct LocalCluster {
    setup: ClusterConfig,
    pub(super) network: Network,
    pub(super) slots: Vec<LocalNode>,
    random: Rng,
}

impl LocalCluster {
    pub(super) fn new(setup: ClusterConfig, random: Rng) -> LocalCluster {
        LocalCluster { setup, network: Network::default(), slots: vec![], random }
    }

    /// Starts a new node, which joins the others. Returns its index.
    pub(super) fn add(&mut self) -> io::Result<usize> {
        let (at, place) = (self.slots.len(), NodeAddrs::find()?);
        let name = format!("n{}", at + 1);
        let proxy = Proxy::begin(place, &name, &self.network, self.setup.link_delays, self.random.split())?;
        let membership = Membership::Present;
        self.slots.push(LocalNode { name, membership, is_locked: false, place, proxy, process: None });
        self.start(at)?;
        Ok(at)
    }

    /// Starts a node that is down. It keeps its data.
    pub(super) fn start(&mut self, at: usize) -> io::Result<()> {
        let log_file = OpenOptions::new().create(true).append(true).open(self.path(at, ".log"))?;
        // The I/O backend is a property of the host, so the nodes inherit it.
        let dropped = |name: &str| name.starts_with("SLOOP_") && name != "SLOOP_IO_BACKEND";
        self.slots[at].process =
            Some(NodeProcess::start(&self.setup.program, self.flags(at), dropped, Some(log_file))?);
        Ok(())
    }

    fn flags(&self, at: usize) -> Vec<String> {
        let LocalNode { name, place, proxy, .. } = &self.slots[at];
        // The first node has no others to join, so it founds the cluster.
        let others = self.slots.iter().filter(|other| other.name != *name && other.membership != Membership::Gone);
        let join: Vec<String> = others.map(|other| other.proxy.address.to_string()).collect();
        let mut flags = self.setup.flags.clone();
        let mut flag = |flag: &str, value: String| flags.extend([flag.to_owned(), value]);
        flag("--name", name.clone());
        flag("--data-dir", self.data_directory(at).display().to_string());
        flag("--listen", place.node().to_string());
        flag("--http", place.http().to_string());
        flag("--advertise", proxy.address.to_string());
        if self.setup.has_slow_disks {
            flag("--disk-delay", self.path(at, ".delay").display().to_string());
        }
        if !join.is_empty() {
            flag("--join", join.join(","));
        }
        if let Some(zone) = self.setup.zones.get(at % self.setup.zones.len().max(1)) {
            flag("--zone", zone.clone());
        }
        flags
    }

    /// Path of a file of the node: its log ends with `.log`, and the delay of its disk with `.delay`. The data
    /// directory has no ending.
    fn path(&self, at: usize, ending: &str) -> PathBuf {
        self.setup.dir.join(format!("{}{ending}", self.slots[at].name))
    }

    pub(super) fn data_directory(&self, at: usize) -> PathBuf {
        self.path(at, "")
    }

    /// Deletes the data of a node that is down.
    pub(super) fn wipe(&self, at: usize) -> io::Result<()> {
        match fs::remove_dir_all(self.data_directory(at)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            end => end,
        }
    }

    /// Sends a signal to a node. This does nothing if the node is down.
    pub(super) fn signal(&self, at: usize, signal: Signal) {
        self.slots[at].process.iter().for_each(|process| process.signal(signal));
    }

    /// Changes the delays of messages to these nodes; `None` restores those of the setup.
    pub(super) fn delay(&self, is_slow: impl Fn(usize) -> bool, delays: Option<Delays>) {
        let slow = self.slots.iter().enumerate().filter(|(at, _)| is_slow(*at));
        slow.for_each(|(_, slot)| slot.proxy.delay(delays.unwrap_or(self.setup.link_delays)));
    }

    /// Makes each write to the log of a node slower.
    pub(super) fn slow_disk(&self, at: usize, delay: Duration) -> io::Result<()> {
        fs::write(self.path(at, ".delay"), delay.as_millis().to_string())
    }

    /// Number of delayed messages between nodes.
    pub(super) fn delayed(&self) -> u64 {
        self.slots.iter().map(|slot| slot.proxy.delayed()).sum()
    }

    /// Finds a member that has exited by itself. Returns a description with the end of its log.
    pub(super) fn find_exited(&mut self) -> io::Result<Option<String>> {
        for at in 0..self.slots.len() {
            let Some(status) = self.slots[at].process.as_mut().map(NodeProcess::ended).transpose()?.flatten() else {
                continue;
            };
            self.slots[at].process = None;
            if self.slots[at].membership == Membership::Present {
                let (name, words) = (&self.slots[at].name, end_of_log(&self.path(at, ".log"))?);
                return Ok(Some(format!("{name} exited by itself ({status}). The end of its log:\n{words}")));
            }
        }
        Ok(None)
    }

    /// Describes the threads of a node: name, state, CPU time in ticks (user and system), and kernel function.
    pub(super) fn threads(&self, at: usize) -> Vec<String> {
        let Some(id) = self.slots[at].process.as_ref().and_then(NodeProcess::id) else { return vec![] };
        let tasks = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
        // Files of a thread that has just ended cannot be read.
        let part = |task: &Path, file: &str| fs::read_to_string(task.join(file)).unwrap_or_default();
        let words = |task: PathBuf| {
            let (stat, name) = (part(&task, "stat"), part(&task, "comm"));
            let behind_name: Vec<&str> = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ').collect();
            let field = |at: usize| behind_name.get(at).copied().unwrap_or("?");
            let (state, user, system) = (field(0), field(11), field(12));
            format!("{} {state} {user}+{system} {}", name.trim(), part(&task, "wchan"))
        };
        tasks.map(|task| words(task.path())).collect()
    }

    /// Prepares a `sloop` command that uses the HTTP API of a node.
    pub(super) fn command(&self, at: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.setup.program);
        command.args(arguments).env("SLOOP_HTTP_ADDR", self.slots[at].place.http().to_string());
        command.env_remove("SLOOP_TOKEN").env_remove("SLOOP_TOKEN_FILE").env_remove("SLOOP_TLS_CA");
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }
}

impl LocalNode {
    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the node can serve a command, and a new fault may affect it.
    pub(super) fn is_available(&self) -> bool {
        self.is_running() && !self.is_locked && self.membership != Membership::Gone
    }
}

/// Returns the standard output of a successful command, or the standard error of a failed one.
pub(super) fn command_result(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn end_of_log(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let end = file.metadata()?.len();
    file.seek(SeekFrom::Start(end.saturating_sub(LOG_END_BYTES)))?;
    let mut words = vec![];
    file.read_to_end(&mut words)?;
    Ok(String::from_utf8_lossy(&words).into_owned())
}
