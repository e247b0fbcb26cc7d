//! All settings: their names, their meaning, and how a configuration file shows their values.

use std::fmt;
use std::time::Duration;

use self::Value::{Flag, Number, Secret, Text};
use super::effective::{Config, LogFormat, Origin};
use super::values::{NEVER, bytes_shown};

/// A setting. Its name is the same in the file (`data_dir`), the environment (`SLOOP_DATA_DIR`) and among the options
/// of `sloop serve` (`--data-dir`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    /// Its name in the file.
    pub(crate) name: &'static str,
    /// Its meaning, with the default in brackets.
    pub(crate) about: &'static str,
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
    row("name", Text(|node| Some(node.name.clone()))).about("name of the node in the cluster (the host name)"),
    row("data_dir", Text(|node| text(node.data_dir.display()))).about("directory for the node's data (./sloop-data)"),
    row("listen", Text(|node| text(node.listen))).about("address of the binary protocol (127.0.0.1:7600)"),
    row("http", Text(|node| text(node.http))).about("address of the HTTP API (127.0.0.1:7601)"),
    row("advertise", Text(|node| node.advertise.clone()))
        .about("address at which other nodes reach this node (the address of listen)"),
    row("join", Text(|node| Some(node.join.join(","))))
        .about("addresses of all nodes of the cluster, separated by commas: the same list on each node"),
    row("found", Flag(|node| node.found)).about("found a cluster with this node alone, if the data directory is empty"),
    row("zone", Text(|node| node.zone.clone()))
        .about("what fails together with the node, such as a rack: copies of a key are in different zones"),
    row("weight", Number(|node| node.weight.map(u64::from)))
        .about("the node's share of the data, relative to the other nodes (1)"),
    row("replicas", Number(|node| number(node.wanted.n)))
        .about("copies of each key, if this node founds the cluster (3)"),
    row("read_quorum", Number(|node| number(node.wanted.r)))
        .about("copies that a read waits for, if this node founds the cluster (a majority)"),
    row("write_quorum", Number(|node| number(node.wanted.w)))
        .about("copies that a write waits for, if this node founds the cluster (a majority)"),
    row("cluster_secret", Secret).about("secret of all nodes of the cluster; prefer cluster_secret_file"),
    row("cluster_secret_file", Secret).about("file with the cluster secret"),
    row("accepted_secret", Secret)
        .about("second cluster secret that is accepted, while the cluster changes its secret"),
    row("accepted_secret_file", Secret).about("file with the second secret"),
    row("auto_join", Flag(|node| node.auto_join))
        .about("nodes that join get their data without `sloop cluster commit`"),
    row("background_rate", Text(|node| text(bytes_shown(node.background_rate))))
        .about("bytes a second that repairs, transfers and other background work cost at most (64MiB)"),
    row("latency_objective", Text(|node| time(node.latency_objective)))
        .about("background work gets slower while requests take nearly this long (20ms)"),
    row("scrub_interval", Text(|node| node.scrub_interval.map_or(text(NEVER), time)))
        .about("how often the node reads its whole store to find damage, or never (7days)"),
    row("anti_entropy_interval", Text(|node| time(node.anti_entropy_interval)))
        .about("how often the node compares its data with the other owners (5s)"),
    row("hedge_percent", Number(|node| number(node.hedge_percent)))
        .about("of 100 reads, how many may ask one more owner because another is slow; 0 for none (5)"),
    row("tombstone_grace", Text(|node| time(node.tombstone_grace)))
        .about("how long deleted keys leave a tombstone (1h)"),
    row("cores", Number(|node| number(node.cores))).about("threads that serve requests (all CPUs)"),
    row("pin", Flag(|node| node.pin)).about("keep each core on one CPU (if the node uses all CPUs)"),
    row("io_backend", Text(|node| node.io_backend.map_or(text("auto"), text)))
        .about("io_uring, blocking, or auto to use io_uring wherever it is available (auto)"),
    row("memory", Text(|node| text(bytes_shown(node.memory))))
        .about("memory for caches, memtables, LSM tree and queues together (2GiB, or half of the machine's)"),
    row("token", Secret)
        .about("authentication token that allows everything; prefer token_file: others can see command lines"),
    row("token_file", Secret).about("file with this token"),
    row("acl_file", Text(|node| node.acl_file.as_ref().and_then(|path| text(path.display()))))
        .about("file with the tokens of clients, their rights and key prefixes; `sloop token add` writes it"),
    row("tls_cert", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.certificate.display()))))
        .about("file with the node's certificate: clients, nodes and browsers can use TLS then"),
    row("tls_key", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.key.display()))))
        .about("file with the private key of tls_cert"),
    row("tls_ca", Text(|node| node.tls_files.as_ref().and_then(|files| text(files.ca.as_ref()?.display())))).about(
        "file with the CA that signs the certificates of all nodes; without it, nodes trust the cluster secret alone",
    ),
    row("tls_required", Flag(|node| node.tls.is_required)).about("refuse connections without TLS"),
    row("insecure", Flag(|node| node.insecure)).about("let other machines connect without a token or a cluster secret"),
    row("experiments", Flag(|node| node.experiments))
        .about("let the dashboard put a load on the cluster, also in production"),
    row("max_connections", Number(|node| number(node.max_connections)))
        .about("client connections at the same time (4096)"),
    row("idle_timeout", Text(|node| time(node.idle_timeout)))
        .about("close client connections that are silent for this long (10m)"),
    row("http_idle_timeout", Text(|node| time(node.http_idle_timeout)))
        .about("close HTTP connections that have no request for this long (75s)"),
    row("drain_period", Text(|node| time(node.drain_period)))
        .about("after SIGTERM, report not ready but keep serving for this long; 0s to stop at once (5s)"),
    row("log_format", Text(|node| text(if node.log_format == LogFormat::Json { "json" } else { "text" })))
        .about("format of the log: text or json (text)"),
    row("log_level", Text(|node| Some(node.log_level.clone())))
        .about("error, warn, info, debug or trace; also for a module: \"info,sloop_runtime=debug\" (info)"),
];

const fn row(name: &'static str, value: Value) -> Setting {
    Setting { name, about: "", value }
}

fn text(value: impl fmt::Display) -> Option<String> {
    Some(value.to_string())
}

fn time(value: Duration) -> Option<String> {
    text(humantime::format_duration(value))
}

fn number(value: impl Into<u64>) -> Option<u64> {
    Some(value.into())
}

impl Setting {
    const fn about(self, about: &'static str) -> Setting {
        Setting { about, ..self }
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
    pub(crate) fn words(&self, text: &str) -> Vec<String> {
        match (self.value, text) {
            (Flag(_), "false") => vec![format!("--no-{}", self.name.replace('_', "-"))],
            (Flag(_), _) => vec![self.option()],
            _ => vec![self.option(), text.to_owned()],
        }
    }

    /// Its value in the syntax of the configuration file; `None` for secrets and for unset values.
    pub(super) fn encoded(&self, node: &Config) -> Option<String> {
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
    pub(crate) fn shown(&self) -> impl Iterator<Item = (&'static Setting, Option<String>, Origin)> {
        let origin = |name| self.origins.get(name).cloned().unwrap_or(Origin::Default);
        SETTINGS.iter().map(move |setting| (setting, setting.encoded(self), origin(setting.name)))
    }
}
