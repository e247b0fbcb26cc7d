//! The table of all settings, with their help texts and TOML representation.

use std::fmt;
use std::time::Duration;

use self::Value::{Flag, Number, Secret, Text};
use super::effective::{Config, LogFormat, Origin};
use super::values::{NEVER, format_bytes};

/// A setting. Its name is the same in the file (`data_dir`), the environment (`SLOOP_DATA_DIR`) and among the options
/// of `sloop serve` (`--data-dir`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    /// The help text, with the default in parentheses.
    pub(crate) help: &'static str,
    pub(super) value: Value,
}

/// The type of a setting, with a function that reads it from a configuration.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value {
    Text(fn(&Config) -> Option<String>),
    Number(fn(&Config) -> Option<u64>),
    /// A switch, such as `--pin` or `--no-pin`.
    Flag(fn(&Config) -> bool),
    /// Never shown.
    Secret,
}

/// All settings, in the order of the documentation.
pub(crate) const SETTINGS: [Setting; 42] = [
    setting("name", Text(|config| Some(config.name.clone()))).help("name of the node in the cluster (the host name)"),
    setting("data_dir", Text(|config| text(config.data_dir.display())))
        .help("directory for the node's data (./sloop-data)"),
    setting("listen", Text(|config| text(config.listen))).help("address of the binary protocol (127.0.0.1:7600)"),
    setting("http", Text(|config| text(config.http))).help("address of the HTTP API (127.0.0.1:7601)"),
    setting("advertise", Text(|config| config.advertise.clone()))
        .help("address at which other nodes reach this node (the address of listen)"),
    setting("join", Text(|config| Some(config.join.join(","))))
        .help("addresses of all nodes of the cluster, separated by commas: the same list on each node"),
    setting("found", Flag(|config| config.found))
        .help("bootstrap a single-node cluster if the data directory is empty"),
    setting("zone", Text(|config| config.zone.clone()))
        .help("failure domain, such as a rack or an availability zone: replicas are spread across zones"),
    setting("weight", Number(|config| config.weight.map(u64::from)))
        .help("the node's share of the data, relative to the other nodes (1)"),
    setting("replicas", Number(|config| number(config.replication.n)))
        .help("replication factor, if this node bootstraps the cluster (3)"),
    setting("read_quorum", Number(|config| number(config.replication.r)))
        .help("replicas that a read waits for, if this node bootstraps the cluster (a majority)"),
    setting("write_quorum", Number(|config| number(config.replication.w)))
        .help("replicas that a write waits for, if this node bootstraps the cluster (a majority)"),
    setting("cluster_secret", Secret).help("secret shared by all nodes of the cluster; prefer cluster_secret_file"),
    setting("cluster_secret_file", Secret).help("file with the cluster secret"),
    setting("accepted_secret", Secret).help("second cluster secret to accept during a secret rotation"),
    setting("accepted_secret_file", Secret).help("file with the second secret"),
    setting("auto_join", Flag(|config| config.auto_join))
        .help("rebalance onto new nodes without `sloop cluster commit`"),
    setting("background_rate", Text(|config| text(format_bytes(config.background_rate))))
        .help("rate limit for repairs, transfers and other background work, in bytes per second (64MiB)"),
    setting("latency_objective", Text(|config| duration(config.latency_objective)))
        .help("background work is throttled while request latency approaches this (20ms)"),
    setting("scrub_interval", Text(|config| config.scrub_interval.map_or(text(NEVER), duration)))
        .help("how often the node reads its whole store to detect corruption, or never (7days)"),
    setting("anti_entropy_interval", Text(|config| duration(config.anti_entropy_interval)))
        .help("how often the node compares its Merkle trees with the other replicas (5s)"),
    setting("hedge_percent", Number(|config| number(config.hedge_percent)))
        .help("maximum percentage of reads that are hedged to another replica; 0 disables hedging (5)"),
    setting("tombstone_grace", Text(|config| duration(config.tombstone_grace)))
        .help("grace period before tombstones are garbage-collected (1h)"),
    setting("cores", Number(|config| number(config.cores))).help("threads that serve requests (all CPUs)"),
    setting("pin", Flag(|config| config.pin)).help("pin each worker thread to a CPU (if the node uses all CPUs)"),
    setting("io_backend", Text(|config| config.io_backend.map_or(text("auto"), text)))
        .help("io_uring, blocking, or auto to use io_uring wherever it is available (auto)"),
    setting("memory", Text(|config| text(format_bytes(config.memory))))
        .help("memory for caches, memtables, LSM tree and queues together (2GiB, or half of the machine's)"),
    setting("token", Secret)
        .help("authentication token with all permissions; prefer token_file, since command lines are visible"),
    setting("token_file", Secret).help("file with this token"),
    setting("acl_file", Text(|config| config.acl_file.as_ref().and_then(|path| text(path.display()))))
        .help("file with client tokens, their permissions and key prefixes; `sloop token add` writes it"),
    setting("tls_cert", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.certificate.display()))))
        .help("file with the node's certificate, which enables TLS for clients, nodes and browsers"),
    setting("tls_key", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.key.display()))))
        .help("file with the private key of tls_cert"),
    setting("tls_ca", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.ca.as_ref()?.display())))).help(
        "file with the CA that signs the certificates of all nodes; without it, nodes trust the cluster secret alone",
    ),
    setting("tls_required", Flag(|config| config.tls.is_required)).help("reject connections without TLS"),
    setting("insecure", Flag(|config| config.insecure))
        .help("let other machines connect without a token or a cluster secret"),
    setting("experiments", Flag(|config| config.experiments))
        .help("allow the dashboard to generate load on the cluster, even in production"),
    setting("max_connections", Number(|config| number(config.max_connections)))
        .help("maximum number of client connections (4096)"),
    setting("idle_timeout", Text(|config| duration(config.idle_timeout)))
        .help("close client connections that are idle for this long (10m)"),
    setting("http_idle_timeout", Text(|config| duration(config.http_idle_timeout)))
        .help("close HTTP connections that are idle for this long (75s)"),
    setting("drain_period", Text(|config| duration(config.drain_period)))
        .help("after SIGTERM, report not ready but keep serving for this long; 0s to stop at once (5s)"),
    setting("log_format", Text(|config| text(if config.log_format == LogFormat::Json { "json" } else { "text" })))
        .help("format of the log: text or json (text)"),
    setting("log_level", Text(|config| Some(config.log_level.clone())))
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
    const fn help(self, help: &'static str) -> Setting {
        Setting { help, ..self }
    }

    /// Looks up a setting by name.
    pub(crate) fn named(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Returns the command-line option, such as `--data-dir`.
    pub(super) fn option(&self) -> String {
        format!("--{}", self.name.replace('_', "-"))
    }

    /// Returns the command-line arguments that set this value.
    pub(crate) fn to_args(self, text: &str) -> Vec<String> {
        match (self.value, text) {
            (Flag(_), "false") => vec![format!("--no-{}", self.name.replace('_', "-"))],
            (Flag(_), _) => vec![self.option()],
            _ => vec![self.option(), text.to_owned()],
        }
    }

    /// Returns the value in TOML syntax, or `None` if it is secret or unset.
    pub(super) fn toml_value(&self, config: &Config) -> Option<String> {
        match self.value {
            Text(get) => get(config).map(|text| toml::Value::String(text).to_string()),
            Number(get) => get(config).map(|number| number.to_string()),
            Flag(get) => Some(get(config).to_string()),
            Secret => None,
        }
    }
}

impl Config {
    /// Returns each setting with its value in TOML syntax and its origin. The values of secrets are omitted.
    pub(crate) fn effective_settings(&self) -> impl Iterator<Item = (&'static Setting, Option<String>, Origin)> {
        let origin = |name| self.origins.get(name).cloned().unwrap_or(Origin::Default);
        SETTINGS.iter().map(move |setting| (setting, setting.toml_value(self), origin(setting.name)))
    }
}
