//! The table of all settings, with their help texts and TOML representation.

use std::fmt;
use std::time::Duration;

use sloop_wire::quorum::{LOCAL_QUORUM, format_quorum};

use self::Value::{Flag, Number, Quorum, Secret, Text};
use super::effective::{Config, Origin};
use super::values::{LogFormat, NEVER, OFF, format_bytes};

/// A setting. Its name is the same in the file (`data_dir`), the environment (`SLOOP_DATA_DIR`) and among the options
/// of `sloop serve` (`--data-dir`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    /// The help text, with the default in parentheses.
    pub(crate) help: &'static str,
    pub(crate) value: Value,
}

/// The type of a setting, with a function that reads it from a configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value {
    Text(fn(&Config) -> Option<String>),
    Number(fn(&Config) -> Option<u64>),
    /// A number of replicas, or `local`.
    Quorum(fn(&Config) -> u8),
    /// A switch, such as `--pin` or `--no-pin`.
    Flag(fn(&Config) -> bool),
    /// A secret, whose value is never shown.
    Secret,
}

/// All settings, in the order of the documentation.
pub(crate) const SETTINGS: [Setting; 47] = [
    setting("name", Text(|config| Some(config.name.clone())))
        .help("name of the node in the cluster (default: the host name)"),
    setting("data_dir", Text(|config| text(config.data_dir.display()))).help("data directory (default: ./sloop-data)"),
    setting("listen", Text(|config| text(config.listen)))
        .help("listen address for the binary protocol (default: 127.0.0.1:7600)"),
    setting("http", Text(|config| text(config.http))).help("listen address for HTTP (default: 127.0.0.1:7601)"),
    setting("redis", Text(|config| config.redis.and_then(text)))
        .help("listen address for the Redis protocol, such as 127.0.0.1:7602 (default: none)"),
    setting("advertise", Text(|config| config.advertise.clone()))
        .help("address at which other nodes reach this node (default: same as --listen)"),
    setting("join", Text(|config| Some(config.join.join(","))))
        .help("comma-separated addresses of all nodes in the cluster; use the same list on every node"),
    setting("bootstrap", Flag(|config| config.bootstrap))
        .help("bootstrap a single-node cluster if the data directory is empty"),
    setting("force_new_cluster", Text(|config| config.force_new_cluster.clone()))
        .help("start a new cluster from snapshots or clones of the nodes; give all of them the same new label"),
    setting("zone", Text(|config| config.zone.clone()))
        .help("failure domain, such as a rack or an availability zone; replicas are spread across zones"),
    setting("weight", Number(|config| config.weight.map(u64::from)))
        .help("the node's share of the data, relative to the other nodes (default: 1)"),
    setting("partitions", Number(|config| number(config.partitions)))
        .help("number of partitions of a new cluster: a power of two, at least 4 times its cores (default: 1024)"),
    setting("replicas", Number(|config| number(config.replication.n)))
        .help("replication factor, if this node bootstraps the cluster (default: 3)"),
    setting("read_quorum", Quorum(|config| config.replication.r))
        .help("read quorum R, a number or `local`, if this node bootstraps the cluster (default: a majority)"),
    setting("write_quorum", Quorum(|config| config.replication.w))
        .help("write quorum W, a number or `local`, if this node bootstraps the cluster (default: a majority)"),
    setting("cluster_secret", Secret).help("secret shared by all nodes; prefer --cluster-secret-file"),
    setting("cluster_secret_file", Secret).help("file containing the cluster secret"),
    setting("accepted_secret", Secret).help("second cluster secret to accept during a secret rotation"),
    setting("accepted_secret_file", Secret).help("file containing the second cluster secret"),
    setting("auto_join", Flag(|config| config.auto_join))
        .help("rebalance onto new nodes without `sloop cluster commit`"),
    setting("background_rate", Text(|config| text(format_bytes(config.background_rate))))
        .help("bytes per second for transfers and other background work (default: 16MiB per core, at least 64MiB)"),
    setting("latency_objective", Text(|config| duration(config.latency_objective)))
        .help("target request latency; background work is throttled as latency approaches it (default: 20ms)"),
    setting("slow_request_threshold", Text(|config| config.slow_request_threshold.map_or(text(NEVER), duration)))
        .help("log requests that take at least this long, or `never` (default: 500ms)"),
    setting("change_retention", Text(|config| config.change_retention.map_or(text(OFF), duration)))
        .help("how long consumers of the change feed can catch up, such as 48h, or `off` (default: off)"),
    setting("scrub_interval", Text(|config| config.scrub_interval.map_or(text(NEVER), duration)))
        .help("how often to check the entire store for corruption, or `never` (default: 7days)"),
    setting("anti_entropy_interval", Text(|config| duration(config.anti_entropy_interval)))
        .help("how often to compare Merkle trees with the other replicas (default: 5s)"),
    setting("hedge_percent", Number(|config| number(config.hedge_percent)))
        .help("maximum percentage of reads that may be hedged because a replica is slow; 0 for none (default: 5)"),
    setting("tombstone_grace", Text(|config| duration(config.tombstone_grace)))
        .help("grace period before tombstones are garbage-collected (default: 1h)"),
    setting("cores", Number(|config| number(config.cores)))
        .help("number of worker threads (default: one per CPU, or fewer if another resource is scarce)"),
    setting("pin", Flag(|config| config.pin))
        .help("pin each worker thread to a CPU (default: on if the node uses all CPUs)"),
    setting("io_backend", Text(|config| config.io_backend.map_or(text("auto"), text)))
        .help("io_uring, blocking, or auto to use io_uring where it is available (default: auto)"),
    setting("memory", Text(|config| text(format_bytes(config.memory))))
        .help("limit for caches and buffers (default: 2GiB, or 192MiB per core if more, but at most half of RAM)"),
    setting("token", Secret)
        .help("token with all permissions; prefer --token-file, because other users can see command lines"),
    setting("token_file", Secret).help("file containing the token"),
    setting("acl_file", Text(|config| config.acl_file.as_ref().and_then(|path| text(path.display()))))
        .help("file of client tokens with their permissions and key prefixes, written by `sloop token add`"),
    setting("tls_cert", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.certificate.display()))))
        .help("the node's certificate file, which enables TLS for clients, peers and browsers"),
    setting("tls_key", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.key.display()))))
        .help("private key file for --tls-cert"),
    setting("tls_ca", Text(|config| config.tls_files.as_ref().and_then(|tls| text(tls.ca.as_ref()?.display()))))
        .help("CA certificate file for verifying peers; without it, only the cluster secret authenticates them"),
    setting("tls_required", Flag(|config| config.tls.is_required)).help("reject connections without TLS"),
    setting("insecure", Flag(|config| config.insecure))
        .help("allow connections from other machines without a token or a cluster secret"),
    setting("experiments", Flag(|config| config.experiments))
        .help("allow the dashboard to generate load on the cluster, even in production"),
    setting("max_connections", Number(|config| number(config.max_connections)))
        .help("maximum number of binary and Redis client connections (default: 4096)"),
    setting("idle_timeout", Text(|config| duration(config.idle_timeout)))
        .help("idle timeout for binary protocol clients (default: 10m)"),
    setting("http_idle_timeout", Text(|config| duration(config.http_idle_timeout)))
        .help("idle timeout for HTTP connections (default: 75s)"),
    setting("drain_period", Text(|config| duration(config.drain_period)))
        .help("how long to keep serving after SIGTERM while reporting not ready; 0s stops at once (default: 5s)"),
    setting("log_format", Text(|config| text(if config.log_format == LogFormat::Json { "json" } else { "text" })))
        .help("log format: text or json (default: text)"),
    setting("log_level", Text(|config| Some(config.log_level.clone())))
        .help("error, warn, info, debug or trace, or per module, as in info,sloop_runtime=debug (default: info)"),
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
    pub(crate) fn option(&self) -> String {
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
            Quorum(get) if get(config) == LOCAL_QUORUM => Some(format!("\"{}\"", format_quorum(LOCAL_QUORUM))),
            Quorum(get) => Some(get(config).to_string()),
            Flag(get) => Some(get(config).to_string()),
            Secret => None,
        }
    }
}

impl Config {
    /// Returns each setting with its value in TOML syntax and its origin. The values of secrets are omitted.
    pub(crate) fn effective_settings(&self) -> impl Iterator<Item = (&'static Setting, Option<String>, Origin)> {
        SETTINGS.iter().map(|setting| (setting, setting.toml_value(self), self.origin(setting.name)))
    }

    /// Returns where the value of a setting comes from.
    pub(crate) fn origin(&self, setting: &str) -> Origin {
        match self.cores_limit {
            Some(limit) if setting == "cores" => Origin::Limited(limit),
            _ => self.origins.get(setting).cloned().unwrap_or(Origin::Default),
        }
    }
}
