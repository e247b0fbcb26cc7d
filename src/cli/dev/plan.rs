//! Turns the options of `sloop dev` and the existing data into a cluster: its size, addresses and settings.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use argh::FromArgs;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::local::{ClusterConfig, LocalCluster, LocalNode};
use sloop_replication::membership::PersistedState;
use sloop_runtime::data_dir::DataDir;
use sloop_runtime::data_dir::cluster_file;
use sloop_wire::types::NodeId;

use crate::command::CliError;
use crate::config::{Config, Layers, Setting};

/// The number of nodes if there is neither `--nodes` nor existing data.
const DEFAULT_NODES: u16 = 3;

/// Maximum number of nodes. A higher number is probably a mistake.
const MAX_NODES: u16 = 64;

/// The distance between the ports of consecutive nodes.
const PORT_STRIDE: u16 = 10;

/// The default memory per core, which is small because the nodes share a machine.
const DEFAULT_MEMORY_MIB: u64 = 256;

/// Environment variables that the nodes do not inherit, because `sloop dev` determines these settings.
const REMOVED_VARIABLES: [&str; 7] = [
    "SLOOP_CONFIG",
    "SLOOP_JOIN",
    "SLOOP_BOOTSTRAP",
    "SLOOP_ADVERTISE",
    "SLOOP_TLS_CERT",
    "SLOOP_TLS_KEY",
    "SLOOP_TLS_CA",
];

/// Run a cluster on this machine for development. Press Ctrl-C to stop it, and repeat the command to restart it with
/// its data.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "dev", help_triggers("-h", "--help"))]
pub(crate) struct Dev {
    /// number of nodes (default: the existing number, or 3)
    #[argh(option)]
    nodes: Option<u16>,
    /// client port of the first node; HTTP and Redis use the next two, and each further node adds 10 (default: 7600)
    #[argh(option, default = "7600")]
    base_port: u16,
    /// parent of the nodes' data directories (default: ./sloop-dev)
    #[argh(option, default = "String::from(\"./sloop-dev\")", from_str_fn(crate::options::parse_path))]
    data_dir: String,
    /// number of partitions of a new cluster, a power of two (default: 1024)
    #[argh(option)]
    partitions: Option<String>,
    /// worker threads per node (default: 1)
    #[argh(option, default = "String::from(\"1\")")]
    cores: String,
    /// pin each worker thread to a CPU
    #[argh(switch)]
    pin: bool,
    /// memory budget per node (default: 256MiB per core)
    #[argh(option)]
    memory: Option<String>,
    /// log level of the nodes: error, warn, info, debug or trace (default: warn)
    #[argh(option, default = "String::from(\"warn\")")]
    log_level: String,
}

/// The cluster that `sloop dev` is going to run.
#[derive(Debug)]
pub(super) struct Plan {
    /// All nodes, none of which has been started.
    pub(super) cluster: LocalCluster,
    /// The indexes of the members that have lost their data directories.
    pub(super) lost_members: Vec<usize>,
    /// The nodes' access token, from the environment.
    pub(super) token: Option<String>,
}

impl Plan {
    /// Validates the options against the existing data, without any side effects.
    pub(super) fn new(dev: Dev) -> Result<Plan, CliError> {
        // The commands that `sloop dev` prints must work in any directory.
        let dir =
            std::path::absolute(&dev.data_dir).map_err(|error| CliError::usage(format!("--data-dir: {error}")))?;
        let existing = ExistingData::read(&dir)?;
        let count = node_count(&dev, existing.nodes)?;
        let max_port = u16::MAX - (count - 1) * PORT_STRIDE - 2;
        if !(1..=max_port).contains(&dev.base_port) {
            let port = dev.base_port;
            return Err(CliError::usage(format!("--base-port {port}: {count} nodes need a port from 1 to {max_port}")));
        }
        let cores: u64 = dev.cores.parse().unwrap_or(1);
        let memory = dev.memory.unwrap_or_else(|| format!("{}MiB", DEFAULT_MEMORY_MIB.saturating_mul(cores)));
        let mut settings = vec![
            ("cores", dev.cores),
            ("pin", dev.pin.to_string()),
            ("memory", memory),
            ("log_level", dev.log_level),
            ("auto_join", "true".to_owned()),
            ("experiments", "true".to_owned()),
            ("change_retention", "24h".to_owned()),
        ];
        settings.extend(dev.partitions.map(|count| ("partitions", count)));
        let flags = settings.iter().flat_map(|(name, value)| Setting::named(name).expect("a setting").to_args(value));
        let config = ClusterConfig::new(std::env::current_exe()?, dir, flags.collect());
        let mut cluster = LocalCluster::new(ClusterConfig { env_filter: is_inherited, ..config });
        for i in 0..count {
            let port = dev.base_port + i * PORT_STRIDE;
            let [listen, http] = [port, port + 1].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
            let index = cluster.add(node_name(i), NodeAddrs { listen, http, redis: None }.with_redis())?;
            cluster.nodes[index].log_path = None;
        }
        let token = resolve_config(&cluster.nodes[0], &settings)?.token.map(|token| token.reveal().to_owned());
        Ok(Plan { cluster, lost_members: existing.lost_members, token })
    }

    /// Fails if a port of any node is unavailable.
    pub(super) fn check_ports(&self) -> Result<(), CliError> {
        for LocalNode { name, addrs, .. } in &self.cluster.nodes {
            let redis = addrs.redis.map(|redis| ("the Redis protocol", redis, TcpListener::bind(redis).map(drop)));
            let ports = [
                ("clients", addrs.listen, TcpListener::bind(addrs.listen).map(drop)),
                ("gossip (UDP)", addrs.listen, UdpSocket::bind(addrs.listen).map(drop)),
                ("HTTP", addrs.http, TcpListener::bind(addrs.http).map(drop)),
            ];
            for (purpose, address, result) in ports.into_iter().chain(redis) {
                let reason = match result {
                    Ok(()) => continue,
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => "it is in use".to_owned(),
                    Err(error) => error.to_string(),
                };
                return Err(CliError::failure(format!(
                    "{name} needs port {} for {purpose}, but {reason}: stop the program that uses it (another sloop \
                     dev?), or choose other ports with --base-port",
                    address.port()
                )));
            }
        }
        Ok(())
    }
}

fn is_inherited(variable: &str) -> bool {
    !REMOVED_VARIABLES.contains(&variable)
}

fn node_name(index: u16) -> String {
    format!("n{}", index + 1)
}

/// What earlier runs have left in the data directory.
struct ExistingData {
    /// The highest number of a node that has data or is a member.
    nodes: u16,
    /// The indexes of the members without a data directory.
    lost_members: Vec<usize>,
}

impl ExistingData {
    fn read(dir: &Path) -> Result<ExistingData, CliError> {
        let mut with_data = BTreeSet::new();
        let mut states: Vec<PersistedState> = vec![];
        for index in 0..MAX_NODES {
            let data_dir = dir.join(node_name(index));
            let state = cluster_file::read(&data_dir)?;
            if state.is_some() || DataDir::read_identity(&data_dir)?.is_some() {
                with_data.insert(index);
            }
            states.extend(state);
        }
        let newest = states.iter().max_by_key(|state| state.layout.as_ref().map(|layout| layout.id().number));
        let layouts = newest.iter().flat_map(|state| [&state.layout, &state.pending]).flatten();
        let members: BTreeSet<NodeId> = layouts.flat_map(|layout| layout.nodes()).map(|node| node.id).collect();
        let lost_members: BTreeSet<u16> = (0..MAX_NODES)
            .filter(|index| !with_data.contains(index) && members.contains(&NodeId::from_name(&node_name(*index))))
            .collect();
        let nodes = with_data.union(&lost_members).last().map_or(0, |last| last + 1);
        Ok(ExistingData { nodes, lost_members: lost_members.into_iter().map(usize::from).collect() })
    }
}

/// Returns the number of nodes to run.
fn node_count(dev: &Dev, existing: u16) -> Result<u16, CliError> {
    match dev.nodes {
        None => Ok(if existing == 0 { DEFAULT_NODES } else { existing }),
        Some(nodes) if !(1..=MAX_NODES).contains(&nodes) => {
            Err(CliError::usage(format!("--nodes {nodes}: from 1 to {MAX_NODES} nodes")))
        }
        Some(nodes) if nodes < existing => Err(CliError::failure(format!(
            "--nodes {nodes}: {} has the data of {existing} nodes. Start all of them, or choose another --data-dir",
            dev.data_dir
        ))),
        Some(nodes) => Ok(nodes),
    }
}

/// Resolves the configuration of one node, so that an invalid value is reported once rather than by every node.
fn resolve_config(node: &LocalNode, settings: &[(&'static str, String)]) -> Result<Config, CliError> {
    let mut layers = Layers::default();
    layers.add_environment(std::env::vars().filter(|(name, _)| is_inherited(name)));
    layers.add_flag("name", node.name.clone());
    layers.add_flag("data_dir", node.data_dir.display().to_string());
    layers.add_flag("listen", node.addrs.listen.to_string());
    layers.add_flag("http", node.addrs.http.to_string());
    if let Some(redis) = node.addrs.redis {
        layers.add_flag("redis", redis.to_string());
    }
    for (setting, value) in settings {
        layers.add_flag(setting, value.clone());
    }
    Config::for_this_host(&layers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dev(dir: &Path) -> Dev {
        Dev {
            nodes: None,
            base_port: 7_600,
            data_dir: dir.display().to_string(),
            partitions: None,
            cores: "1".to_owned(),
            pin: false,
            memory: None,
            log_level: "info".to_owned(),
        }
    }

    #[test]
    fn nodes_get_distinct_ports_and_shared_seeds() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Plan::new(dev(dir.path())).unwrap().cluster;
        let ports: Vec<_> =
            cluster.nodes.iter().map(|node| (&*node.name, node.addrs.listen.port(), node.addrs.http.port())).collect();
        assert_eq!(ports, [("n1", 7600, 7601), ("n2", 7610, 7611), ("n3", 7620, 7621)]);
        let [first, last] = [0, 2].map(|index| cluster.node_command(index).args.join(" "));
        let join = " --join 127.0.0.1:7600,127.0.0.1:7610,127.0.0.1:7620 ";
        assert!(first.contains(join), "{first}");
        assert!(last.contains("--name n3 ") && last.contains(join), "{last}");
        assert!(last.contains(" --redis 127.0.0.1:7622 "), "{last}");
        assert!(last.contains(" --cores 1 --no-pin --memory 256MiB "), "{last}");
        assert!(last.contains(" --auto-join --experiments") && last.contains(" --change-retention "), "{last}");
    }

    #[test]
    fn invalid_options_are_usage_errors() {
        let dir = tempfile::tempdir().unwrap();
        let dev = || dev(dir.path());
        for (options, message) in [
            (Dev { nodes: Some(0), ..dev() }, "--nodes 0: from 1 to 64 nodes"),
            (Dev { nodes: Some(65), ..dev() }, "--nodes 65: from 1 to 64 nodes"),
            (Dev { base_port: 65_530, ..dev() }, "3 nodes need a port from 1 to 65513"),
            (Dev { base_port: 0, ..dev() }, "a port from 1"),
            (Dev { cores: "many".to_owned(), ..dev() }, "cores: \"many\" is not an integer"),
            (Dev { partitions: Some("100".to_owned()), ..dev() }, "partitions: \"100\" is not a power of two"),
            (Dev { memory: Some("1MiB".to_owned()), ..dev() }, "memory: 1MiB is not enough"),
            (Dev { log_level: "loud".to_owned(), ..dev() }, "log_level: \"loud\" is not one of"),
        ] {
            let error = Plan::new(options).unwrap_err();
            assert!(error.code == 2 && error.message.contains(message), "{} {}", error.code, error.message);
        }
        assert!(Plan::new(Dev { base_port: 65_513, ..dev() }).is_ok(), "the last port is 65535");
    }

    #[test]
    fn port_conflict_names_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let mut plan = Plan::new(Dev { nodes: Some(2), ..dev(dir.path()) }).unwrap();
        for node in &mut plan.cluster.nodes {
            node.addrs = NodeAddrs::allocate().unwrap();
        }
        plan.check_ports().unwrap();
        let _socket = UdpSocket::bind(plan.cluster.nodes[1].addrs.listen).unwrap();
        let error = plan.check_ports().unwrap_err();
        assert!(error.message.starts_with("n2 needs port 7600 for gossip"), "{}", error.message);
        assert_eq!(error.code, 5);
    }
}
