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

/// Directory and addresses of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    /// Directory of the node, which exists.
    pub directory: PathBuf,
    /// Address for requests.
    pub address: SocketAddr,
    /// Second address: HTTP for sloop, and traffic between members for etcd.
    pub secondary_address: SocketAddr,
}

/// A server that stores keys durably. Implement this trait to compare another one.
pub(crate) trait Server {
    /// Name in the report.
    fn name(&self) -> &str;

    /// Number of nodes.
    fn nodes(&self) -> usize;

    /// Returns the command that starts node `at` in the foreground. The node must sync writes before it responds, and
    /// keep all its files in its directory.
    fn command(&self, places: &[NodeConfig], at: usize) -> Command;

    /// Checks the nodes that were `started` so far. If some are still missing, returns whether the next one can be
    /// started. After the last one, returns whether each node accepts requests.
    ///
    /// # Errors
    /// The reason, as a sentence.
    fn probe(&self, started: &[NodeConfig]) -> Result<(), String>;

    /// Starts the load generator against this server.
    ///
    /// # Errors
    /// An error of the kernel.
    fn start_load(&self, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle>;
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

/// Redis with one node. It syncs every write before its reply, and takes no snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RedisServer;

/// The bare server of [`floor`](crate::floor), as a second process of this program.
#[derive(Clone, Debug)]
pub(crate) struct BaselineServer {
    /// Path of this program.
    pub binary: PathBuf,
}

/// etcd with default settings. A majority syncs a write before its reply, and reads are linearizable.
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

    fn command(&self, places: &[NodeConfig], at: usize) -> Command {
        let NodeConfig { directory: home, address, secondary_address: other_address } = &places[at];
        let mut command = Command::new(&self.binary);
        command.args(["serve", "--name", &node_name(at), "--log-level", "warn", "--cores", &self.cores.to_string()]);
        command.args(["--listen", &address.to_string(), "--http", &other_address.to_string()]);
        command.arg("--data-dir").arg(home.join("data"));
        // Otherwise only the first node of the machine pins its cores, and the comparison is unfair.
        command.arg("--no-pin");
        if at > 0 {
            command.args(["--join", &places[0].address.to_string()]);
        }
        quiet(command, home)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        for place in started {
            probe_sloop(place)?;
            http::get(place.secondary_address, "/health/ready")?;
        }
        if self.nodes == 1 { Ok(()) } else { started.iter().try_for_each(|place| sees(place, started.len())) }
    }

    fn start_load(&self, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(plan, sources, &SloopCodec::new(Token::default(), self.requests)?)
    }
}

/// Checks that a node sees this many nodes that are up.
fn sees(place: &NodeConfig, nodes: usize) -> Result<(), String> {
    let response = http::get(place.secondary_address, "/admin/cluster")?;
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

/// Name of the node with this index.
fn node_name(at: usize) -> String {
    format!("n{}", at + 1)
}

/// Checks that a server of sloop's protocol completes a handshake.
fn probe_sloop(place: &NodeConfig) -> Result<(), String> {
    let dialect = SloopCodec::new(Token::default(), RequestConfig::default()).map_err(|error| error.to_string())?;
    driver::probe(place.address, None, &dialect)
}

impl Server for RedisServer {
    fn name(&self) -> &str {
        "redis"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn command(&self, places: &[NodeConfig], at: usize) -> Command {
        let NodeConfig { directory: home, address, .. } = &places[at];
        let mut command = Command::new("redis-server");
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]).arg("--dir").arg(home);
        quiet(command, home)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        started.iter().try_for_each(|place| driver::probe(place.address, None, &RespCodec::default()))
    }

    fn start_load(&self, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(plan, sources, &RespCodec::default())
    }
}

impl Server for BaselineServer {
    fn name(&self) -> &str {
        "floor"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn command(&self, places: &[NodeConfig], at: usize) -> Command {
        let NodeConfig { directory: home, address, .. } = &places[at];
        let mut command = Command::new(&self.binary);
        command.args(["--serve-floor", &address.to_string()]).arg("--dir").arg(home);
        quiet(command, home)
    }

    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        started.iter().try_for_each(probe_sloop)
    }

    fn start_load(&self, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(plan, sources, &SloopCodec::new(Token::default(), RequestConfig::default())?)
    }
}

/// Size at which etcd stops accepting writes. Its default of 2 GiB would end a long comparison, because nothing is
/// compacted.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

impl Server for EtcdServer {
    fn name(&self) -> &str {
        "etcd"
    }

    fn nodes(&self) -> usize {
        self.nodes
    }

    fn command(&self, places: &[NodeConfig], at: usize) -> Command {
        let NodeConfig { directory: home, address, secondary_address: other_address } = &places[at];
        let (clients, members) = (format!("http://{address}"), format!("http://{other_address}"));
        let member =
            |(at, place): (usize, &NodeConfig)| format!("{}=http://{}", node_name(at), place.secondary_address);
        let cluster: Vec<String> = places.iter().enumerate().map(member).collect();
        let mut command = Command::new("etcd");
        command.args(["--name", &node_name(at)]).arg("--data-dir").arg(home.join("data"));
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--listen-peer-urls", &members, "--initial-advertise-peer-urls", &members]);
        command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
        command.args(["--quota-backend-bytes", &ETCD_QUOTA_BYTES.to_string()]);
        command.args(["--logger", "zap", "--log-level", "error"]);
        quiet(command, home)
    }

    /// No member responds before a majority runs. After that, a linearizable read shows that a member is ready.
    fn probe(&self, started: &[NodeConfig]) -> Result<(), String> {
        if started.len() < self.nodes {
            return Ok(());
        }
        for place in started {
            driver::probe(place.address, None, &EtcdCodec::new())?;
            let health = http::get(place.address, "/health")?;
            if !health.contains("\"true\"") {
                return Err(format!("/health: {health}"));
            }
        }
        Ok(())
    }

    fn start_load(&self, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        driver::start(plan, sources, &EtcdCodec::new())
    }
}

/// Hides the output of a server, except errors.
fn quiet(mut command: Command, home: &Path) -> Command {
    command.current_dir(home).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::inherit());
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
        let place = |port| NodeConfig {
            directory: PathBuf::from("/nowhere"),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            secondary_address: SocketAddr::from(([127, 0, 0, 1], port + 1)),
        };
        let places = [place(10), place(20), place(30)];
        let line = |command: Command| format!("{command:?}").replace('"', "");
        let etcd = line(EtcdServer { nodes: 3 }.command(&places, 1));
        let all = "--initial-cluster n1=http://127.0.0.1:11,n2=http://127.0.0.1:21,n3=http://127.0.0.1:31 ";
        assert!(etcd.contains("--name n2 ") && etcd.contains(all), "{etcd}");

        let sloop = SloopServer {
            name: "sloop".to_owned(),
            binary: PathBuf::from("sloop"),
            cores: 1,
            nodes: 3,
            requests: RequestConfig::default(),
        };
        assert!(!line(sloop.command(&places, 0)).contains("--join"));
        assert!(line(sloop.command(&places, 2)).contains("--join 127.0.0.1:10"));
    }
}
