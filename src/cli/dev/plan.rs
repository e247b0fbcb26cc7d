//! Plans the nodes of `sloop dev`: their number, their addresses, and their command lines.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use argh::FromArgs;
use sloop_protocol::membership::PersistedState;
use sloop_runtime::storage::data_dir::DataDir;
use sloop_runtime::storage::data_dir::cluster_file;
use sloop_wire::types::NodeId;

use crate::command::CliError;
use crate::config::{Config, Host, Layers, Setting};

/// The number of nodes, unless the options or the data say otherwise.
const NODES_DEFAULT: u16 = 3;

/// Maximum number of nodes. A higher number is probably a mistake.
const NODES_MAX: u16 = 64;

/// Distance between the ports of two nodes.
const PORTS_APART: u16 = 10;

/// The default memory for each core. Several nodes share the machine.
const MEMORY_MIB: u64 = 256;

/// Environment variables that the nodes do not get, because these settings differ between nodes, or come from the
/// flags.
pub(super) const VARIABLES_DROPPED: [&str; 7] =
    ["SLOOP_CONFIG", "SLOOP_JOIN", "SLOOP_FOUND", "SLOOP_ADVERTISE", "SLOOP_TLS_CERT", "SLOOP_TLS_KEY", "SLOOP_TLS_CA"];

/// Run a cluster on this machine, to try sloop out. Ctrl-C stops all nodes, and the same command starts them again.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "dev")]
pub(crate) struct Dev {
    /// number of nodes (as before, or 3)
    #[argh(option)]
    nodes: Option<u16>,
    /// port of n1 for clients; HTTP uses the next port, n2 ports 10 higher, and so on (7600)
    #[argh(option, default = "7600")]
    base_port: u16,
    /// directory for the data of all nodes (./sloop-dev)
    #[argh(option, default = "String::from(\"./sloop-dev\")")]
    data_dir: String,
    /// cores of each node (1)
    #[argh(option, default = "String::from(\"1\")")]
    cores: String,
    /// keep each core on one CPU
    #[argh(switch)]
    pin: bool,
    /// memory of each node (256MiB for each core)
    #[argh(option)]
    memory: Option<String>,
    /// log level of the nodes: error, warn, info, debug or trace (warn)
    #[argh(option, default = "String::from(\"warn\")")]
    log_level: String,
}

/// The cluster that `sloop dev` runs.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) data_dir: PathBuf,
    pub(super) nodes: Vec<Planned>,
    /// Indexes in `nodes` of the members that have lost their data directories.
    pub(super) lost: Vec<usize>,
    /// The authentication token of the nodes, from the environment.
    pub(super) token: Option<String>,
    /// Flags of all nodes.
    common: Vec<String>,
}

/// A node of the plan.
#[derive(Clone, Debug)]
pub(super) struct Planned {
    pub(super) name: String,
    pub(super) binary: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) data_dir: PathBuf,
}

impl Plan {
    /// Checks the options and the existing data. Changes nothing.
    pub(super) fn of(dev: Dev) -> Result<Plan, CliError> {
        // The commands that `sloop dev` prints must work in any directory.
        let data_dir =
            std::path::absolute(&dev.data_dir).map_err(|error| CliError::usage(format!("--data-dir: {error}")))?;
        let present = Present::of(&data_dir)?;
        let nodes = count(&dev, present.nodes)?;
        let most = u16::MAX - (nodes - 1) * PORTS_APART - 1;
        if !(1..=most).contains(&dev.base_port) {
            let port = dev.base_port;
            return Err(CliError::usage(format!(
                "--base-port {port}: for {nodes} nodes it is a port from 1 to {most}"
            )));
        }
        let planned = |at: u16| {
            let (name, port) = (name(at), dev.base_port + at * PORTS_APART);
            let on = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            Planned { data_dir: data_dir.join(&name), name, binary: on(port), http: on(port + 1) }
        };
        let nodes: Vec<Planned> = (0..nodes).map(planned).collect();
        let cores: u64 = dev.cores.parse().unwrap_or(1);
        let memory = dev.memory.unwrap_or_else(|| format!("{}MiB", MEMORY_MIB.saturating_mul(cores)));
        let settings = [
            ("cores", dev.cores),
            ("pin", dev.pin.to_string()),
            ("memory", memory),
            ("log_level", dev.log_level),
            ("auto_join", "true".to_owned()),
            ("experiments", "true".to_owned()),
        ];
        let token = config(&nodes[0], &settings)?.token.map(|token| token.reveal().to_owned());
        let words = |(name, value): &(&str, String)| Setting::named(name).expect("a setting").to_args(value);
        Ok(Plan { data_dir, nodes, lost: present.lost, token, common: settings.iter().flat_map(words).collect() })
    }

    /// Fails with the first port that is not free, before anything starts.
    pub(super) fn check_ports(&self) -> Result<(), CliError> {
        for node in &self.nodes {
            let refused = |what: &str, address: SocketAddr, error: std::io::Error| {
                let (name, port) = (&node.name, address.port());
                let in_use = error.kind() == std::io::ErrorKind::AddrInUse;
                let why = if in_use { "it is taken".to_owned() } else { error.to_string() };
                CliError::failure(format!(
                    "{name} needs port {port} for {what}, and {why}: stop the program that uses it (another sloop \
                     dev?), or choose other ports with --base-port"
                ))
            };
            TcpListener::bind(node.binary).map_err(|error| refused("clients", node.binary, error))?;
            UdpSocket::bind(node.binary).map_err(|error| refused("gossip (UDP)", node.binary, error))?;
            TcpListener::bind(node.http).map_err(|error| refused("HTTP", node.http, error))?;
        }
        Ok(())
    }

    /// The arguments of `sloop serve` that start a node.
    pub(super) fn arguments(&self, at: usize) -> Vec<String> {
        let Planned { name, binary, http, data_dir } = &self.nodes[at];
        let mut arguments = vec![];
        let mut flag = |flag: &str, value: String| arguments.extend([flag.to_owned(), value]);
        flag("--name", name.clone());
        flag("--data-dir", data_dir.display().to_string());
        flag("--listen", binary.to_string());
        flag("--http", http.to_string());
        if 1 < self.nodes.len() {
            let all: Vec<String> = self.nodes.iter().map(|node| node.binary.to_string()).collect();
            flag("--join", all.join(","));
        }
        arguments.extend(self.common.iter().cloned());
        arguments
    }
}

fn name(at: u16) -> String {
    format!("n{}", at + 1)
}

/// The existing data of a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
struct Present {
    /// The highest number of a node that has data or is a member.
    nodes: u16,
    /// Indexes of the members without a data directory: 0 is n1.
    lost: Vec<usize>,
}

impl Present {
    fn of(data_dir: &Path) -> Result<Present, CliError> {
        let mut there = BTreeSet::new();
        let mut newest: Option<PersistedState> = None;
        let number = |known: &PersistedState| known.layout.as_ref().map(|layout| layout.id().number);
        for at in 0..NODES_MAX {
            let folder = data_dir.join(name(at));
            let known = cluster_file::read(&folder)?;
            if known.is_some() || DataDir::read_identity(&folder)?.is_some() {
                there.insert(at);
            }
            newest = newest.into_iter().chain(known).max_by_key(number);
        }
        let layouts = newest.iter().flat_map(|known| [&known.layout, &known.pending]).flatten();
        let members: BTreeSet<NodeId> = layouts.flat_map(|layout| layout.nodes()).map(|row| row.id).collect();
        let lost = (0..NODES_MAX).filter(|at| !there.contains(at) && members.contains(&NodeId::from_name(&name(*at))));
        let lost: BTreeSet<u16> = lost.collect();
        let nodes = there.union(&lost).last().map_or(0, |last| last + 1);
        Ok(Present { nodes, lost: lost.into_iter().map(usize::from).collect() })
    }
}

/// The number of nodes to run.
fn count(dev: &Dev, present: u16) -> Result<u16, CliError> {
    match dev.nodes {
        None => Ok(if present == 0 { NODES_DEFAULT } else { present }),
        Some(nodes) if !(1..=NODES_MAX).contains(&nodes) => {
            Err(CliError::usage(format!("--nodes {nodes}: from 1 to {NODES_MAX} nodes")))
        }
        Some(nodes) if nodes < present => Err(CliError::failure(format!(
            "--nodes {nodes}: {} has the data of {present} nodes. Start all of them, or choose another --data-dir",
            dev.data_dir
        ))),
        Some(nodes) => Ok(nodes),
    }
}

/// The configuration of a node. This reports an invalid value once, instead of once for each node.
fn config(node: &Planned, settings: &[(&'static str, String)]) -> Result<Config, CliError> {
    let mut layers = Layers::default();
    layers.add_environment(std::env::vars().filter(|(name, _)| !VARIABLES_DROPPED.contains(&&**name)));
    layers.add_flag("name", node.name.clone());
    layers.add_flag("listen", node.binary.to_string());
    layers.add_flag("http", node.http.to_string());
    for (setting, value) in settings {
        layers.add_flag(setting, value.clone());
    }
    Config::resolve(&layers, &Host::detect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dev(folder: &std::path::Path) -> Dev {
        Dev {
            nodes: None,
            base_port: 7_600,
            data_dir: folder.display().to_string(),
            cores: "1".to_owned(),
            pin: false,
            memory: None,
            log_level: "info".to_owned(),
        }
    }

    fn refusal(dev: Dev) -> (u8, String) {
        let failed = Plan::of(dev).unwrap_err();
        (failed.code, failed.message)
    }

    #[test]
    fn three_nodes_have_their_own_ports_and_one_join_list() {
        let folder = tempfile::tempdir().unwrap();
        let plan = Plan::of(dev(folder.path())).unwrap();
        let shown: Vec<_> = plan
            .nodes
            .iter()
            .map(|node| format!("{} {} {}", node.name, node.binary.port(), node.http.port()))
            .collect();
        assert_eq!(shown, ["n1 7600 7601", "n2 7610 7611", "n3 7620 7621"]);
        let line = |at| plan.arguments(at).join(" ");
        let join = " --join 127.0.0.1:7600,127.0.0.1:7610,127.0.0.1:7620 ";
        assert!(line(0).contains(join), "{}", line(0));
        assert!(line(2).contains("--name n3 ") && line(2).contains(join), "{}", line(2));
        assert!(line(2).contains(" --cores 1 --no-pin --memory 256MiB "), "{}", line(2));
        assert!(line(2).ends_with(" --auto-join --experiments"), "{}", line(2));
    }

    #[test]
    fn invalid_options_are_wrong_use() {
        let folder = tempfile::tempdir().unwrap();
        let dev = || dev(folder.path());
        for (wrong, why) in [
            (Dev { nodes: Some(0), ..dev() }, "--nodes 0: from 1 to 64 nodes"),
            (Dev { nodes: Some(65), ..dev() }, "--nodes 65: from 1 to 64 nodes"),
            (Dev { base_port: 65_530, ..dev() }, "for 3 nodes it is a port from 1 to 65514"),
            (Dev { base_port: 0, ..dev() }, "a port from 1"),
            (Dev { cores: "many".to_owned(), ..dev() }, "cores: \"many\" is not a whole number"),
            (Dev { memory: Some("1MiB".to_owned()), ..dev() }, "memory: 1MiB is too little"),
            (Dev { log_level: "loud".to_owned(), ..dev() }, "log_level: \"loud\" is not one of"),
        ] {
            let (code, message) = refusal(wrong);
            assert!(code == 2 && message.contains(why), "{code} {message}");
        }
        assert!(Plan::of(Dev { base_port: 65_514, ..dev() }).is_ok(), "the last port is 65535");
    }

    #[test]
    fn a_port_in_use_is_reported_with_its_node() {
        let folder = tempfile::tempdir().unwrap();
        let mut plan = Plan::of(Dev { nodes: Some(2), ..dev(folder.path()) }).unwrap();
        let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        for node in &mut plan.nodes {
            (node.binary, node.http) = (free(), free());
        }
        plan.check_ports().unwrap();
        let taken = UdpSocket::bind(plan.nodes[1].binary).unwrap();
        let failed = plan.check_ports().unwrap_err();
        let port = taken.local_addr().unwrap().port();
        assert!(failed.message.starts_with(&format!("n2 needs port {port} for gossip")), "{}", failed.message);
        assert_eq!(failed.code, 1);
    }
}
