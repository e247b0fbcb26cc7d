//! [`LocalCluster`] supervises the node processes of `sloop dev`, `sloop torture`, `sloop lab`, tests and benchmarks.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;
use std::{fs, io};

use rustix::process::Signal;
use sloop_wire::ring::region_of;

use crate::addrs::NodeAddrs;
use crate::cores::RandomCores;
use crate::network::{Delays, Network};
use crate::process::{self, EnvFilter, NodeCommand, NodeProcess, is_host_variable};
use crate::proxy::Proxy;

/// The memory of a node with [`ClusterConfig::random_cores`], which is the minimum.
const MIB_PER_CORE: u64 = 96;

/// The settings that all nodes share. A change applies to the nodes that start afterwards.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The sloop binary.
    pub program: PathBuf,
    /// The parent of the data directories and log files.
    pub dir: PathBuf,
    /// Options of `sloop serve`.
    pub flags: Vec<String>,
    /// If set, chooses `--cores` and `--memory` whenever a node starts.
    pub random_cores: Option<RandomCores>,
    /// The seed nodes (`--join`). `None` stands for all nodes of the cluster.
    pub seeds: Option<Vec<String>>,
    /// Zones, which are assigned to the nodes round-robin.
    pub zones: Vec<String>,
    /// If set, each node runs behind a [`Proxy`] that can cut links and initially applies these delays.
    pub link_delays: Option<Delays>,
    /// The random seed of those delays.
    pub seed: u64,
    /// The round-trip time that the proxies add between the regions of `zones`. Later changes have no effect.
    pub region_rtt: Duration,
    /// Enables [`LocalNode::set_disk_delay`], at the cost of one system call per WAL write.
    pub has_slow_disks: bool,
    /// Whether the nodes of [`LocalCluster::add_and_start`] serve the Redis protocol.
    pub has_redis: bool,
    pub env_filter: EnvFilter,
}

impl ClusterConfig {
    /// Creates the configuration of a cluster without proxies, zones or slow disks.
    pub fn new(program: PathBuf, dir: PathBuf, flags: Vec<String>) -> ClusterConfig {
        ClusterConfig {
            program,
            dir,
            flags,
            random_cores: None,
            seeds: None,
            zones: vec![],
            link_delays: None,
            seed: 0,
            region_rtt: Duration::ZERO,
            has_slow_disks: false,
            has_redis: false,
            env_filter: is_host_variable,
        }
    }

    /// Returns the zone of the node with this index, if there are zones.
    fn zone(&self, index: usize) -> Option<&str> {
        index.checked_rem(self.zones.len()).map(|i| self.zones[i].as_str())
    }
}

/// The role that a node is meant to have in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    /// The node is a member, or is joining.
    Active,
    /// The node is being decommissioned, and may exit once it has transferred its data.
    Leaving,
    /// The node has left or was removed.
    Gone,
}

/// A node of a [`LocalCluster`], whether it is running or not.
#[derive(Debug)]
pub struct LocalNode {
    pub name: String,
    pub addrs: NodeAddrs,
    pub data_dir: PathBuf,
    /// The file that standard error is appended to; `None` for a pipe.
    pub log_path: Option<PathBuf>,
    /// See [`NodeCommand::wrapper`].
    pub wrapper: Vec<String>,
    /// Options of `sloop serve` for this node only.
    pub flags: Vec<String>,
    /// What [`ClusterConfig::random_cores`] has drawn for each start of this node.
    pub(crate) cores: Vec<u64>,
    pub proxy: Option<Proxy>,
    /// `None` while the node is down.
    pub process: Option<NodeProcess>,
    pub(crate) membership: Membership,
    /// Whether a fault or a topology change has exclusive control of the process.
    pub(crate) is_locked: bool,
}

/// A cluster of processes on this machine. Dropping it kills them.
#[derive(Debug)]
pub struct LocalCluster {
    pub config: ClusterConfig,
    pub network: Network,
    /// All nodes in the order in which they were added, including those that have left.
    pub nodes: Vec<LocalNode>,
}

impl LocalCluster {
    /// Creates a cluster without nodes.
    pub fn new(config: ClusterConfig) -> LocalCluster {
        LocalCluster { network: Network::with_region_rtt(config.region_rtt), config, nodes: vec![] }
    }

    /// Adds a node without starting it, and returns its index.
    ///
    /// # Errors
    /// Fails if the node's proxy cannot be started.
    pub fn add(&mut self, name: String, addrs: NodeAddrs) -> io::Result<usize> {
        let index = self.nodes.len();
        if let Some(zone) = self.config.zone(index) {
            self.network.set_region(&name, region_of(zone));
        }
        let mut proxy = None;
        if let Some(delays) = self.config.link_delays {
            let seed = self.config.seed.wrapping_add(index as u64);
            proxy = Some(Proxy::start(addrs, &name, &self.network, delays, seed)?);
        }
        let data_dir = self.config.dir.join(&name);
        self.nodes.push(LocalNode {
            name,
            addrs,
            log_path: Some(data_dir.with_extension("log")),
            data_dir,
            wrapper: vec![],
            flags: vec![],
            cores: vec![],
            proxy,
            process: None,
            membership: Membership::Active,
            is_locked: false,
        });
        Ok(index)
    }

    /// Adds the next of the nodes `n1`, `n2`, ... on an IP address of its own, starts it, and returns its index.
    ///
    /// The first node has no seeds, so it bootstraps the cluster.
    pub fn add_and_start(&mut self) -> io::Result<usize> {
        let addrs = NodeAddrs::allocate()?;
        let addrs = if self.config.has_redis { addrs.with_redis() } else { addrs };
        let index = self.add(format!("n{}", self.nodes.len() + 1), addrs)?;
        self.start(index)?;
        Ok(index)
    }

    /// Starts a node that is down, on its existing data. Does not wait until it is ready.
    pub fn start(&mut self, index: usize) -> io::Result<&mut NodeProcess> {
        if let Some(random) = &mut self.config.random_cores {
            let cores = &mut self.nodes[index].cores;
            cores.push(random.draw(!cores.is_empty()));
        }
        let command = self.node_command(index);
        let node = &mut self.nodes[index];
        Ok(node.process.insert(NodeProcess::spawn(&command, node.log_path.as_deref())?))
    }

    /// Returns the command line that starts a node.
    pub fn node_command(&self, index: usize) -> NodeCommand {
        let (config, node) = (&self.config, &self.nodes[index]);
        let mut options = vec![
            ("--name", node.name.clone()),
            ("--data-dir", node.data_dir.display().to_string()),
            ("--listen", node.addrs.listen.to_string()),
            ("--http", node.addrs.http.to_string()),
        ];
        options.extend(node.addrs.redis.map(|redis| ("--redis", redis.to_string())));
        if node.proxy.is_some() {
            options.push(("--advertise", node.advertised_address().to_string()));
        }
        let seeds = self.seeds();
        if !seeds.is_empty() {
            options.push(("--join", seeds.join(",")));
        }
        if let Some(zone) = config.zone(index) {
            options.push(("--zone", zone.to_owned()));
        }
        if let Some(cores) = node.cores.last() {
            options.push(("--cores", cores.to_string()));
            options.push(("--memory", format!("{}MiB", cores * MIB_PER_CORE)));
        }
        if config.has_slow_disks {
            options.push(("--disk-delay", node.disk_delay_path().display().to_string()));
        }
        let mut args: Vec<String> = options.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
        args.extend_from_slice(&node.flags);
        args.extend_from_slice(&config.flags);
        let wrapper = node.wrapper.clone();
        NodeCommand { wrapper, program: config.program.clone(), args, env_filter: config.env_filter }
    }

    fn seeds(&self) -> Vec<String> {
        match &self.config.seeds {
            Some(seeds) => seeds.clone(),
            None if self.nodes.len() == 1 => vec![],
            None => {
                let nodes = self.nodes.iter().filter(|node| node.membership != Membership::Gone);
                nodes.map(|node| node.advertised_address().to_string()).collect()
            }
        }
    }

    /// Finds a node whose process has exited, and marks it as down. Returns its index, exit status and process.
    pub fn reap(&mut self) -> io::Result<Option<(usize, ExitStatus, NodeProcess)>> {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if let Some(process) = &mut node.process
                && let Some(status) = process.try_wait()?
            {
                return Ok(node.process.take().map(|process| (index, status, process)));
            }
        }
        Ok(None)
    }

    /// Creates a `sloop` command, such as `sloop cluster status`, that talks to the node with this index.
    pub fn cli(&self, index: usize, args: &[&str]) -> Command {
        let NodeAddrs { listen, http, .. } = self.nodes[index].addrs;
        let mut command = process::command(&[], &self.config.program, self.config.env_filter);
        command.args(args).env("SLOOP_ADDR", listen.to_string()).env("SLOOP_HTTP_ADDR", http.to_string());
        command
    }

    /// Returns the proxies of all nodes.
    pub fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.nodes.iter().filter_map(|node| node.proxy.as_ref())
    }

    /// Returns the number of messages that the proxies have delayed so far.
    pub fn delayed_messages(&self) -> u64 {
        self.proxies().map(Proxy::delayed_frames).sum()
    }
}

impl LocalNode {
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the node can serve an admin command, or be the target of a new fault.
    pub(crate) fn is_available(&self) -> bool {
        self.is_running() && !self.is_locked && self.membership != Membership::Gone
    }

    /// Returns the address that other nodes connect to.
    pub fn advertised_address(&self) -> SocketAddr {
        if self.proxy.is_some() { self.addrs.proxy() } else { self.addrs.listen }
    }

    /// Sends a signal to the node, unless it is down.
    pub fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            process.signal(signal);
        }
    }

    /// Deletes the data directory of a node that is down.
    pub fn wipe(&self) -> io::Result<()> {
        assert!(!self.is_running(), "only the data of a stopped node may be deleted");
        match fs::remove_dir_all(&self.data_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Adds `delay` to each WAL write of the node. Requires [`ClusterConfig::has_slow_disks`].
    pub fn set_disk_delay(&self, delay: Duration) -> io::Result<()> {
        fs::write(self.disk_delay_path(), delay.as_millis().to_string())
    }

    fn disk_delay_path(&self) -> PathBuf {
        self.data_dir.with_extension("delay")
    }

    /// Describes each thread of the node: its name, state, user and system CPU ticks, and wait channel.
    pub(crate) fn describe_threads(&self) -> Vec<String> {
        let Some(Ok(process)) = self.process.as_ref().map(NodeProcess::procfs) else { return vec![] };
        let mut lines = vec![];
        // Threads that exit in the meantime are skipped.
        for stat in process.tasks().into_iter().flatten().flatten().flat_map(|task| task.stat()) {
            let wchan = procfs::process::Process::new(stat.pid).and_then(|thread| thread.wchan()).unwrap_or_default();
            lines.push(format!("{} {} {}+{} {wchan}", stat.comm, stat.state, stat.utime, stat.stime));
        }
        lines
    }
}
