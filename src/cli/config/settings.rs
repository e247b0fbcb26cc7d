//! All settings: their names, their meaning, and how a configuration file shows their values.

use std::fmt;
use std::time::Duration;

use self::Value::{Flag, Number, Secret, Text};
use super::effective::{Config, LogFormat, Origin};
use super::values::{NEVER, format_bytes};

/// A setting. Its name is the same in the file (`data_dir`), the environment (`SLOOP_DATA_DIR`) and among the options
/// of `sloop serve` (`--data-dir`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    /// Its name in the file.
    pub(crate) name: &'static str,
    /// Its meaning, with the default in brackets.
    pub(crate) help: &'static str,
    pub(super) value: Value,
}

/// The type of a setting, and how to read it from a configuration.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value {
    Text(fn(&Config) -> Option<String>),
    Number(fn(&Config) -> Option<u64>),
    /// An option without a value: `--pin`, or `--no-pin`.
    Flag(fn(&Config) -> bool),
    /// Never shown.
    Secret,
}

/// All settings, in the order of the documentation.
pub(crate) const SETTINGS: [Setting; 42] = [
    setting("name", Text(|node| Some(node.name.clone()))).help("name of the node in the cluster (the host name)"),
    setting("data_dir", Text(|node| text(node.data_dir.display())))
        .help("directory for the node's data (./sloop-data)"),
    setting("listen", Text(|node| text(node.listen))).help("address of the binary protocol (127.0.0.1:7600)"),
    setting("http", Text(|node| text(node.http))).help("address of the HTTP API (127.0.0.1:7601)"),
    setting("advertise", Text(|node| node.advertise.clone()))
        .help("address at which other nodes reach this node (the address of listen)"),
    setting("join", Text(|node| Some(node.join.join(","))))
        .help("addresses of all nodes of the cluster, separated by commas: the same list on each node"),
    setting("found", Flag(|node| node.found))
        .help("found a cluster with this node alone, if the data directory is empty"),
    setting("zone", Text(|node| node.zone.clone()))
        .help("what fails together with the node, such as a rack: copies of a key are in different zones"),
    setting("weight", Number(|node| node.weight.map(u64::from)))
        .help("the node's share of the data, relative to the other nodes (1)"),
    setting("replicas", Number(|node| number(node.replication.n)))
        .help("copies of each key, if this node founds the cluster (3)"),
    setting("read_quorum", Number(|node| number(node.replication.r)))
        .help("copies that a read waits for, if this node founds the cluster (a majority)"),
    setting("write_quorum", Number(|node| number(node.replication.w)))
        .help("copies that a write waits for, if this node founds the cluster (a majority)"),
    setting("cluster_secret", Secret).help("secret of all nodes of the cluster; prefer cluster_secret_file"),
    setting("cluster_secret_file", Secret).help("file with the cluster secret"),
    setting("accepted_secret", Secret)
        .help("second cluster secret that is accepted, while the cluster changes its secret"),
    setting("accepted_secret_file", Secret).help("file with the second secret"),
    setting("auto_join", Flag(|node| node.auto_join))
        .help("nodes that join get their data without `sloop cluster commit`"),
    setting("background_rate", Text(|node| text(format_bytes(node.background_rate))))
        .help("bytes a second that repairs, transfers and other background work cost at most (64MiB)"),
    setting("latency_objective", Text(|node| duration(node.latency_objective)))
        .help("background work gets slower while requests take nearly this long (20ms)"),
    setting("scrub_interval", Text(|node| node.scrub_interval.map_or(text(NEVER), duration)))
        .help("how often the node reads its whole store to find damage, or never (7days)"),
    setting("anti_entropy_interval", Text(|node| duration(node.anti_entropy_interval)))
        .help("how often the node compares its data with the other owners (5s)"),
    setting("hedge_percent", Number(|node| number(node.hedge_percent)))
        .help("of 100 reads, how many may ask one more owner because another is slow; 0 for none (5)"),
    setting("tombstone_grace", Text(|node| duration(node.tombstone_grace)))
        .help("how long deleted keys leave a tombstone (1h)"),
    setting("cores", Number(|node| number(node.cores))).help("threads that serve requests (all CPUs)"),
    setting("pin", Flag(|node| node.pin)).help("keep each core on one CPU (if the node uses all CPUs)"),
    setting("io_backend", Text(|node| node.io_backend.map_or(text("auto"), text)))
        .help("io_uring, blocking, or auto to use io_uring wherever it is available (auto)"),
    setting("memory", Text(|node| text(format_bytes(node.memory))))
        .help("memory for caches, memtables, LSM tree and queues together (2GiB, or half of the machine's)"),
    setting("token", Secret)
        .help("authentication token that allows everything; prefer token_file: others can see command lines"),
    setting("token_file", Secret).help("file with this token"),
    setting("acl_file", Text(|node| node.acl_file.as_ref().and_then(|path| text(path.display()))))
        .help("file with the tokens of clients, their rights and key prefixes; `sloop token add` writes it"),
    setting("tls_cert", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.certificate.display()))))
        .help("file with the node's certificate: clients, nodes and browsers can use TLS then"),
    setting("tls_key", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.key.display()))))
        .help("file with the private key of tls_cert"),
    setting("tls_ca", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.ca.as_ref()?.display())))).help(
        "file with the CA that signs the certificates of all nodes; without it, nodes trust the cluster secret alone",
    ),
    setting("tls_required", Flag(|node| node.tls.is_required)).help("refuse connections without TLS"),
    setting("insecure", Flag(|node| node.insecure))
        .help("let other machines connect without a token or a cluster secret"),
    setting("experiments", Flag(|node| node.experiments))
        .help("let the dashboard put a load on the cluster, also in production"),
    setting("max_connections", Number(|node| number(node.max_connections)))
        .help("client connections at the same time (4096)"),
    setting("idle_timeout", Text(|node| duration(node.idle_timeout)))
        .help("close client connections that are silent for this long (10m)"),
    setting("http_idle_timeout", Text(|node| duration(node.http_idle_timeout)))
        .help("close HTTP connections that have no request for this long (75s)"),
    setting("drain_period", Text(|node| duration(node.drain_period)))
        .help("after SIGTERM, report not ready but keep serving for this long; 0s to stop at once (5s)"),
    setting("log_format", Text(|node| text(if node.log_format == LogFormat::Json { "json" } else { "text" })))
        .help("format of the log: text or json (text)"),
    setting("log_level", Text(|node| Some(node.log_level.clone())))
        .help("error, warn, info, debug or trace; also for a module: \"info,sloop_runtime=debug\" (info)"),
];

const fn setting(name: &'static str, value: Value) -> Setting {
    Setting { name, help: "", value }
}

fn text(value: impl fmt::Display) -> Option<String> {
    Some(value.to_string())
}

fn duration(value: Duration) -> Option<String> {
    text(humantime::format_duration(value))
}

fn number(value: impl Into<u64>) -> Option<u64> {
    Some(value.into())
}

impl Setting {
    const fn help(self, about: &'static str) -> Setting {
        Setting { help: about, ..self }
    }

    /// The setting with this name.
    pub(crate) fn named(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Its option on the command line.
    pub(super) fn option(&self) -> String {
        format!("--{}", self.name.replace('_', "-"))
    }

    /// The command-line arguments that set this value.
    pub(crate) fn to_args(&self, text: &str) -> Vec<String> {
        match (self.value, text) {
            (Flag(_), "false") => vec![format!("--no-{}", self.name.replace('_', "-"))],
            (Flag(_), _) => vec![self.option()],
            _ => vec![self.option(), text.to_owned()],
        }
    }

    /// Its value in the syntax of the configuration file; `None` for secrets and for unset values.
    pub(super) fn toml_value(&self, node: &Config) -> Option<String> {
        match self.value {
            Text(of) => of(node).map(|text| toml::Value::String(text).to_string()),
            Number(of) => of(node).map(|number| number.to_string()),
            Flag(of) => Some(of(node).to_string()),
            Secret => None,
        }
    }
}

impl Config {
    /// Each setting with its value in the syntax of the configuration file, and its origin. Secrets are not shown.
    pub(crate) fn effective_settings(&self) -> impl Iterator<Item = (&'static Setting, Option<String>, Origin)> {
        let origin = |name| self.origins.get(name).cloned().unwrap_or(Origin::Default);
        SETTINGS.iter().map(move |setting| (setting, setting.toml_value(self), origin(setting.name)))
    }
}
