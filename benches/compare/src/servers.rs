//! The servers that can be compared: how each is started, and which protocol it speaks.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value as Json;
use sloop_loadgen::driver;
use sloop_loadgen::driver::{LoadConfig, LoadHandle};
use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
use sloop_loadgen::workload::OpGenerator;
use sloop_wire::handshake::Token;

use crate::etcd::EtcdCodec;
use crate::http;
use crate::resp::RespCodec;

/// The directory and addresses of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    /// The directory of the node, which already exists.
    pub directory: PathBuf,
    /// The address for client requests.
    pub address: SocketAddr,
    /// The HTTP address for sloop, or the peer address for etcd.
    pub secondary_address: SocketAddr,
}

/// A server that stores keys durably. Implement this trait to compare another one.
pub(crate) trait Server {
    /// Returns the name in the report.
    fn name(&self) -> &str;

    fn nodes(&self) -> usize;

    /// Returns the command that runs the node at `index` in the foreground. The node must fsync writes before it
    /// responds, and store all its files in its directory.
    fn command(&self, nodes: &[NodeConfig], index: usize) -> Command;

    /// Checks the nodes that have been `started` so far. Succeeds once the next node can be started or, after the last
    /// one, once all of them accept requests.
    fn probe(&self, started: &[NodeConfig]) -> Result<(), String>;

    /// Starts the load generator against this server.
    fn start_load(&self, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle>;
}

/// sloop itself.
#[derive(Clone, Debug)]
pub(crate) struct SloopServer {
    /// Name in the report.
    pub name: String,
    /// Path of the binary.
    pub binary: PathBuf,
    /// Data cores of each node.
    pub cores: usize,
    /// Number of nodes.
    pub nodes: usize,
    /// The options of the generator's requests.
    pub requests: RequestConfig,
}

/// A single Redis node that fsyncs every write before it responds, and takes no snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RedisServer;

/// The [`baseline_server`](crate::baseline_server), which runs as a second process of this program.
#[derive(Clone, Debug)]
pub(crate) struct BaselineServer {
    /// Path of this program.
    pub binary: PathBuf,
}

/// etcd with its default settings: a majority fsyncs each write before the response, and reads are linearizable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EtcdServer {
    /// Number of members.
    pub nodes: usize,
}

impl Server for SloopServer {
    fn name(&self) -> &str {
        &self.name
    }

    fn nodes(&self) -> usize {
        self.nodes
    }

    fn command(&self, nodes: &[NodeConfig], index: usize) -> Command {
        let NodeConfig { directory, address, secondary_address } = &nodes[index];
        let mut command = Command::new(&self.binary);
        command.args(["serve", "--name", &node_name(index), "--log-level", "warn", "--cores", &self.cores.to_string()]);
        command.args(["--listen", &address.to_string(), "--http", &secondary_address.to_string()]);
        command.arg("--data-dir").arg(directory.join("data"));
        // Otherwise only the first node of the machine pins its cores, and the comparison is unfair.
        command.arg("--no-pin");
        if index > 0 {
            command.args(["--join", &nodes[0].address.to_string()]);
        }
        quiet(command, directory)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        for node in started {
            probe_sloop(node)?;
            http::get(node.secondary_address, "/health/ready")?;
        }
        if self.nodes == 1 { Ok(()) } else { started.iter().try_for_each(|node| sees(node, started.len())) }
    }

    fn start_load(&self, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(config, generators, &SloopCodec::new(Token::default(), self.requests)?, None)
    }
}

/// Checks that a node sees this many nodes that are up.
fn sees(node: &NodeConfig, nodes: usize) -> Result<(), String> {
    let response = http::get(node.secondary_address, "/admin/cluster")?;
    match nodes_up(&response) {
        Some(up) if up == nodes => Ok(()),
        _ => Err(format!("/admin/cluster does not show {nodes} nodes that are up: {response}")),
    }
}

/// Number of members in the layout that are up, according to `/admin/cluster`.
fn nodes_up(response: &str) -> Option<usize> {
    let cluster: Json = serde_json::from_str(response).ok()?;
    cluster["layout"]["number"].as_u64()?;
    let is_up = |node: &&Json| node["state"] == "member" && node["liveness"] == "up";
    Some(cluster["nodes"].as_array()?.iter().filter(is_up).count())
}

/// Returns the name of the node at `index`.
fn node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// Checks that a server completes the handshake of sloop's protocol.
fn probe_sloop(node: &NodeConfig) -> Result<(), String> {
    let codec = SloopCodec::new(Token::default(), RequestConfig::default()).map_err(|error| error.to_string())?;
    driver::probe(node.address, None, &codec)
}

impl Server for RedisServer {
    fn name(&self) -> &str {
        "redis"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn command(&self, nodes: &[NodeConfig], index: usize) -> Command {
        let NodeConfig { directory, address, .. } = &nodes[index];
        let mut command = Command::new("redis-server");
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]).arg("--dir").arg(directory);
        quiet(command, directory)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        started.iter().try_for_each(|node| driver::probe(node.address, None, &RespCodec::default()))
    }

    fn start_load(&self, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(config, generators, &RespCodec::default(), None)
    }
}

impl Server for BaselineServer {
    fn name(&self) -> &str {
        "floor"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn command(&self, nodes: &[NodeConfig], index: usize) -> Command {
        let NodeConfig { directory, address, .. } = &nodes[index];
        let mut command = Command::new(&self.binary);
        command.args(["--serve-floor", &address.to_string()]).arg("--dir").arg(directory);
        quiet(command, directory)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        started.iter().try_for_each(probe_sloop)
    }

    fn start_load(&self, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(config, generators, &SloopCodec::new(Token::default(), RequestConfig::default())?, None)
    }
}

/// The database size at which etcd stops accepting writes. The default of 2 GiB would end a long comparison, because
/// nothing is compacted.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

impl Server for EtcdServer {
    fn name(&self) -> &str {
        "etcd"
    }

    fn nodes(&self) -> usize {
        self.nodes
    }

    fn command(&self, nodes: &[NodeConfig], index: usize) -> Command {
        let NodeConfig { directory, address, secondary_address } = &nodes[index];
        let clients = format!("http://{address}");
        let members = format!("http://{secondary_address}");
        let member =
            |(index, node): (usize, &NodeConfig)| format!("{}=http://{}", node_name(index), node.secondary_address);
        let cluster: Vec<String> = nodes.iter().enumerate().map(member).collect();
        let mut command = Command::new("etcd");
        command.args(["--name", &node_name(index)]).arg("--data-dir").arg(directory.join("data"));
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--listen-peer-urls", &members, "--initial-advertise-peer-urls", &members]);
        command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
        command.args(["--quota-backend-bytes", &ETCD_QUOTA_BYTES.to_string()]);
        command.args(["--logger", "zap", "--log-level", "error"]);
        quiet(command, directory)
    }

    /// No member responds until a majority is running. After that, a linearizable read shows that a member is ready.
    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        if started.len() < self.nodes {
            return Ok(());
        }
        for node in started {
            driver::probe(node.address, None, &EtcdCodec::new())?;
            let health = http::get(node.address, "/health")?;
            if !health.contains("\"true\"") {
                return Err(format!("/health: {health}"));
            }
        }
        Ok(())
    }

    fn start_load(&self, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(config, generators, &EtcdCodec::new(), None)
    }
}

/// Runs a command in `directory`, and discards its output except for errors.
fn quiet(mut command: Command, directory: &Path) -> Command {
    command.current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::inherit());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_are_up_count() {
        let node = r#"{"name":"n1","state":"member","liveness":"up"}"#;
        let response = format!(r#"{{"layout":{{"number":3}},"nodes":[{node},{node}]}}"#);
        assert_eq!(nodes_up(&response), Some(2));
        assert_eq!(nodes_up(&response.replacen("up", "down", 1)), Some(1));
        assert_eq!(nodes_up(&response.replacen("member", "staged", 1)), Some(1));
        assert_eq!(nodes_up(r#"{"nodes":[]}"#), None);
        assert_eq!(nodes_up("busy"), None);
    }

    #[test]
    fn each_node_of_a_cluster_is_told_how_to_find_the_others() {
        let node = |port| NodeConfig {
            directory: PathBuf::from("/nowhere"),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            secondary_address: SocketAddr::from(([127, 0, 0, 1], port + 1)),
        };
        let nodes = [node(10), node(20), node(30)];
        let line = |command: Command| format!("{command:?}").replace('"', "");
        let etcd = line(EtcdServer { nodes: 3 }.command(&nodes, 1));
        let all = "--initial-cluster n1=http://127.0.0.1:11,n2=http://127.0.0.1:21,n3=http://127.0.0.1:31 ";
        assert!(etcd.contains("--name n2 ") && etcd.contains(all), "{etcd}");

        let sloop = SloopServer {
            name: "sloop".to_owned(),
            binary: PathBuf::from("sloop"),
            cores: 1,
            nodes: 3,
            requests: RequestConfig::default(),
        };
        assert!(!line(sloop.command(&nodes, 0)).contains("--join"));
        assert!(line(sloop.command(&nodes, 2)).contains("--join 127.0.0.1:10"));
    }
}
