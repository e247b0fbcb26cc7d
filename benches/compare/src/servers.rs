//! The servers that can be compared. Each of them fsyncs a write before it responds.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value as Json;
use sloop_admin_api::metrics::Metrics;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::local::{ClusterConfig, LocalCluster};
use sloop_loadgen::driver::{self, Limit, LoadConfig};
use sloop_loadgen::now;
use sloop_loadgen::ring_watcher;
use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{OpGenerator, Workload};
use sloop_wire::handshake::Token;

use crate::config::RunConfig;
use crate::http;
use crate::process::{Process, ResourceUsage, check_nodes_running, on_cpus, usage};
use crate::resp::RespCodec;

/// Maximum time for a server to start accepting requests.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Counts the rounds of consensus that a node of sloop has led.
const ROUNDS_METRIC: &str = "sloop_paxos_rounds_total";

/// The database size at which etcd stops accepting writes. The default of 2 GiB would end a long comparison, because
/// nothing is compacted.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

/// A build and configuration of sloop.
#[derive(Clone, Debug)]
pub(crate) struct SloopConfig {
    pub binary: PathBuf,
    /// Data cores of each node.
    pub cores: usize,
    pub nodes: usize,
    pub requests: RequestConfig,
}

enum Protocol {
    Sloop(Box<SloopCodec>),
    Resp,
    Etcd,
}

/// A running server with one or more nodes. Dropping it kills them.
pub(crate) struct Server {
    protocol: Protocol,
    addrs: Vec<NodeAddrs>,
    /// The nodes of sloop.
    cluster: Option<LocalCluster>,
    /// The nodes of any other server.
    processes: Vec<Process>,
    /// The working directory of `processes`.
    directory: PathBuf,
    /// The node that has been killed or paused, and the signal that it got.
    failed: Option<(usize, Signal)>,
}

impl Server {
    /// Starts a sloop cluster, one node after the other.
    pub(crate) fn sloop(sloop: &SloopConfig, directory: &Path, config: &RunConfig) -> io::Result<Server> {
        // Without --no-pin, only the first node on the machine would pin its cores, which would skew the comparison.
        let flags = ["--log-level", "warn", "--no-pin", "--cores", &sloop.cores.to_string()].map(str::to_owned);
        let mut cluster_config = ClusterConfig::new(sloop.binary.clone(), directory.to_owned(), flags.into());
        // Let the nodes inherit sloop settings from the environment.
        cluster_config.env_filter = |_| true;
        let codec = SloopCodec::new(Token::default(), sloop.requests)?;
        let mut server = Server::new(Protocol::Sloop(Box::new(codec)), vec![]);
        for _ in 0..sloop.nodes {
            let cluster = server.cluster.get_or_insert_with(|| LocalCluster::new(cluster_config.clone()));
            let index = on_cpus(&config.server_cpus, || cluster.add_and_start())?;
            server.addrs.push(cluster.nodes[index].addrs);
            server.wait_until_ready(config)?;
        }
        Ok(server)
    }

    /// Starts a single Redis node that takes no snapshots.
    pub(crate) fn redis(directory: &Path, config: &RunConfig) -> io::Result<Server> {
        let addrs = NodeAddrs::allocate()?;
        let mut command = Command::new("redis-server");
        command.args(["--bind", &addrs.listen.ip().to_string(), "--port", &addrs.listen.port().to_string()]);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir", "."]);
        Server::new(Protocol::Resp, vec![addrs]).spawn(vec![command], directory, config)
    }

    /// Starts etcd with its default settings: a majority fsyncs each write, and reads are linearizable.
    pub(crate) fn etcd(nodes: usize, directory: &Path, config: &RunConfig) -> io::Result<Server> {
        let members = (0..nodes).map(|_| NodeAddrs::allocate()).collect::<io::Result<Vec<_>>>()?;
        let commands = (0..nodes).map(|index| etcd_command(&members, index)).collect();
        Server::new(Protocol::Etcd, members).spawn(commands, directory, config)
    }

    fn new(protocol: Protocol, addrs: Vec<NodeAddrs>) -> Server {
        Server { protocol, addrs, cluster: None, processes: vec![], directory: PathBuf::new(), failed: None }
    }

    /// Runs the commands in `directory`, and waits until all nodes accept requests.
    fn spawn(mut self, commands: Vec<Command>, directory: &Path, config: &RunConfig) -> io::Result<Server> {
        directory.clone_into(&mut self.directory);
        for command in commands {
            self.processes.push(self.start_process(command, config)?);
        }
        self.wait_until_ready(config)?;
        Ok(self)
    }

    fn start_process(&self, mut command: Command, config: &RunConfig) -> io::Result<Process> {
        command.current_dir(&self.directory).stdout(Stdio::null());
        on_cpus(&config.server_cpus, || Process::start(&mut command))
    }

    fn wait_until_ready(&mut self, config: &RunConfig) -> io::Result<()> {
        self.wait_until(config, |server| server.addrs.iter().try_for_each(|addrs| server.probe(*addrs)))
    }

    /// Polls until `check` succeeds.
    pub(crate) fn wait_until<T>(
        &mut self,
        config: &RunConfig,
        check: impl Fn(&Server) -> Result<T, String>,
    ) -> io::Result<T> {
        let start = now();
        config.interrupt.wait_for(|| {
            let reason = match check(self) {
                Ok(value) => return Ok(Some(value)),
                Err(reason) => reason,
            };
            if self.failed.is_none() {
                self.check_running()?;
            }
            if start.elapsed() > STARTUP_TIMEOUT {
                return Err(io::Error::other(format!("not ready after {STARTUP_TIMEOUT:?}: {reason}")));
            }
            Ok(None)
        })
    }

    /// Returns the leader of etcd, or the only node of sloop that is proposing.
    pub(crate) fn leader(&self) -> Result<usize, String> {
        let scrape = |name: &str| -> Result<Vec<f64>, String> {
            let addresses = self.addrs.iter().map(|addrs| if self.is_etcd() { addrs.listen } else { addrs.http });
            addresses.map(|address| Ok(Metrics::new(http::get(address, "/metrics")?).sum(name))).collect()
        };
        let (before, after) = if self.is_etcd() {
            (vec![0.0; self.nodes()], scrape("etcd_server_is_leader")?)
        } else {
            (scrape(ROUNDS_METRIC)?, scrape(ROUNDS_METRIC)?)
        };
        match (0..self.nodes()).filter(|node| after[*node] > before[*node]).collect::<Vec<_>>()[..] {
            [leader] => Ok(leader),
            ref leaders => Err(format!("the leaders are {leaders:?}")),
        }
    }

    /// Kills or pauses a node of sloop or etcd.
    pub(crate) fn fail(&mut self, node: usize, signal: Signal) {
        self.failed = Some((node, signal));
        self.signal(node, signal);
    }

    fn signal(&self, node: usize, signal: Signal) {
        match &self.cluster {
            Some(cluster) => cluster.nodes[node].signal(signal),
            None => self.processes[node].signal(signal),
        }
    }

    /// Restarts or resumes the node that has [failed](Server::fail), and waits until all nodes are ready.
    pub(crate) fn recover(&mut self, config: &RunConfig) -> io::Result<()> {
        match (self.failed.take(), &mut self.cluster) {
            (None, _) => {}
            (Some((node, Signal::STOP)), _) => self.signal(node, Signal::CONT),
            (Some((node, _)), Some(cluster)) => {
                // Dropping a process waits until it has released its ports.
                cluster.nodes[node].process = None;
                on_cpus(&config.server_cpus, || cluster.start(node).map(drop))?;
            }
            (Some((node, _)), None) => {
                self.processes.remove(node);
                self.processes.insert(node, self.start_process(etcd_command(&self.addrs, node), config)?);
            }
        }
        self.wait_until_ready(config)
    }

    /// Checks that a node accepts requests and has found the other nodes.
    fn probe(&self, NodeAddrs { listen, http, .. }: NodeAddrs) -> Result<(), String> {
        match &self.protocol {
            Protocol::Sloop(codec) => {
                driver::probe(listen, None, &**codec)?;
                probe_sloop_status(http, self.nodes())
            }
            Protocol::Resp => driver::probe(listen, None, &RespCodec::default()),
            Protocol::Etcd => {
                // The health check is a linearizable read, which needs a majority.
                let health = http::get(listen, "/health")?;
                if health.contains("\"true\"") { Ok(()) } else { Err(format!("/health: {health}")) }
            }
        }
    }

    fn check_running(&mut self) -> io::Result<()> {
        if let Some(cluster) = &mut self.cluster {
            check_nodes_running(cluster)?;
        }
        for process in &mut self.processes {
            if let Some(status) = process.try_wait()? {
                return Err(io::Error::other(format!("a node exited ({status})")));
            }
        }
        Ok(())
    }

    pub(crate) fn nodes(&self) -> usize {
        self.addrs.len()
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addrs.iter().map(|addrs| addrs.listen).collect()
    }

    pub(crate) fn is_etcd(&self) -> bool {
        matches!(self.protocol, Protocol::Etcd)
    }

    /// Returns whether this is sloop or etcd.
    pub(crate) fn has_consensus(&self) -> bool {
        self.cluster.is_some() || self.is_etcd()
    }

    /// Runs a closed loop. Requests to sloop are routed as its clients route them. Those of a linearizable workload go
    /// to etcd's leader, and all others are distributed over the nodes.
    pub(crate) fn run_load(
        &mut self,
        workload: &Workload,
        (connections, pipeline): (usize, u16),
        limit: Limit,
        generators: Vec<OpGenerator>,
        config: &RunConfig,
    ) -> io::Result<RunStats> {
        let addresses = if self.is_etcd() && workload.is_linearizable() {
            vec![self.addresses()[self.wait_until(config, Server::leader)?]]
        } else {
            self.addresses()
        };
        let mut load = LoadConfig { pipeline, ..LoadConfig::new(addresses, connections, limit) };
        if let Protocol::Sloop(codec) = &self.protocol {
            load.router = Some(ring_watcher::start(&load.addresses, None, codec)?);
        }
        let handle = match &self.protocol {
            Protocol::Sloop(codec) => driver::start(&load, generators, &**codec, None)?,
            Protocol::Resp => driver::start(&load, generators, &RespCodec::default(), None)?,
            #[cfg(feature = "etcd")]
            Protocol::Etcd => {
                let generator = generators.into_iter().next().expect("there is one thread");
                let stats = crate::etcd::run_load(&load, workload, generator, &config.interrupt)?;
                self.check_running()?;
                return Ok(stats);
            }
            #[cfg(not(feature = "etcd"))]
            Protocol::Etcd => return Err(io::Error::other("this build has no etcd client: use --features etcd")),
        };
        if let Err(error) = config.interrupt.wait_for(|| Ok(handle.is_finished().then_some(()))) {
            handle.stop();
            return Err(error);
        }
        self.check_running()?;
        handle.join()
    }

    /// Returns the resource usage of all nodes together.
    pub(crate) fn usage(&self) -> ResourceUsage {
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        let sloop_pids = nodes.filter_map(|node| Some(node.process.as_ref()?.id()));
        usage(sloop_pids.chain(self.processes.iter().map(Process::pid)))
    }
}

/// Checks that a sloop node is ready, and sees this many members that are up.
fn probe_sloop_status(http: SocketAddr, nodes: usize) -> Result<(), String> {
    http::get(http, "/health/ready")?;
    if nodes > 1 {
        let response = http::get(http, "/admin/cluster")?;
        if members_up(&response) != Some(nodes) {
            return Err(format!("/admin/cluster does not show {nodes} nodes that are up: {response}"));
        }
    }
    Ok(())
}

/// Counts the members that are up in a response from `/admin/cluster`. Only the necessary fields are parsed, because
/// the response may come from another version of sloop.
fn members_up(response: &str) -> Option<usize> {
    let cluster: Json = serde_json::from_str(response).ok()?;
    cluster["layout"]["number"].as_u64()?;
    let is_up = |node: &&Json| node["state"] == "member" && node["liveness"] == "up";
    Some(cluster["nodes"].as_array()?.iter().filter(is_up).count())
}

/// Returns the command for the etcd member at `index`. Its `http` address serves as the peer address.
fn etcd_command(members: &[NodeAddrs], index: usize) -> Command {
    let name = format!("n{}", index + 1);
    let client_url = format!("http://{}", members[index].listen);
    let peer_url = format!("http://{}", members[index].http);
    let cluster: Vec<_> = members.iter().zip(1..).map(|(addrs, n)| format!("n{n}=http://{}", addrs.http)).collect();
    let mut command = Command::new("etcd");
    command.args(["--name", &name, "--data-dir", &name]);
    command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
    command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
    command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
    command.args(["--quota-backend-bytes", &ETCD_QUOTA_BYTES.to_string()]);
    command.args(["--logger", "zap", "--log-level", "error"]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_are_up_count() {
        let node = r#"{"name":"n1","state":"member","liveness":"up"}"#;
        let response = format!(r#"{{"layout":{{"number":3}},"nodes":[{node},{node}]}}"#);
        assert_eq!(members_up(&response), Some(2));
        assert_eq!(members_up(&response.replacen("up", "down", 1)), Some(1));
        assert_eq!(members_up(&response.replacen("member", "staged", 1)), Some(1));
        assert_eq!(members_up(r#"{"nodes":[]}"#), None);
        assert_eq!(members_up("busy"), None);
    }

    #[test]
    fn etcd_members_know_each_other() {
        let members = [1, 2].map(|host| NodeAddrs::on([127, 0, 0, host].into()));
        let line = format!("{:?}", etcd_command(&members, 1)).replace('"', "");
        let all = "--initial-cluster n1=http://127.0.0.1:7601,n2=http://127.0.0.2:7601 ";
        assert!(line.contains("--name n2 ") && line.contains(all), "{line}");
    }
}
