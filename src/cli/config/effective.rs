//! The effective configuration of a node, after all layers and defaults are applied.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use sloop_replication::repair::RepairOrder;
use sloop_replication::ring::ReplicationConfig;
use sloop_runtime::io::IoBackend;
use sloop_runtime::net::auth::Grant;
use sloop_tls::{TlsConfig, TlsFiles};

use super::sizing::Limit;
use super::snapshot::FileSnapshot;
use super::values::LogFormat;
use crate::secret::Token;

/// The configuration of a node. The fields without a comment are documented in `SETTINGS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Config {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) redis: Option<SocketAddr>,
    /// The host name of this machine, and the one in `advertise`.
    pub(crate) hosts: Vec<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) join: Vec<String>,
    pub(crate) bootstrap: bool,
    pub(crate) force_new_cluster: Option<String>,
    pub(crate) zone: Option<String>,
    pub(crate) weight: Option<u32>,
    /// The number of partitions, if this node takes part in bootstrapping the cluster.
    pub(crate) partitions: u16,
    /// The replication factor and quorums, if this node bootstraps the cluster.
    pub(crate) replication: ReplicationConfig,
    pub(crate) cluster_secret: Option<Token>,
    pub(crate) accepted_secret: Option<Token>,
    pub(crate) auto_join: bool,
    pub(crate) background_rate: u64,
    pub(crate) latency_objective: Duration,
    /// The interval between scrubs, or `None` if they are disabled.
    pub(crate) scrub_interval: Option<Duration>,
    pub(crate) anti_entropy_interval: Duration,
    pub(crate) hedge_percent: u8,
    pub(crate) tombstone_grace: Duration,
    /// `None` if the node keeps no change log.
    pub(crate) change_retention: Option<Duration>,
    pub(crate) cores: u16,
    /// The limit that decided `cores`, unless that was set explicitly.
    pub(crate) cores_limit: Option<Limit>,
    pub(crate) pin: bool,
    /// The I/O backend, or `None` to select it automatically.
    pub(crate) io_backend: Option<IoBackend>,
    pub(crate) memory: u64,
    pub(crate) token: Option<Token>,
    /// Paths of the node's certificate, key and CA.
    pub(crate) tls_files: Option<TlsFiles>,
    /// The loaded TLS files, and the `tls_required` setting.
    pub(crate) tls: TlsConfig,
    pub(crate) acl_file: Option<PathBuf>,
    /// The grants in `acl_file`.
    pub(crate) acl: Vec<Grant>,
    /// The state of the secret, ACL and certificate files just before they were read.
    pub(crate) watched_files: FileSnapshot,
    pub(crate) insecure: bool,
    pub(crate) experiments: bool,
    pub(crate) max_connections: u32,
    pub(crate) idle_timeout: Duration,
    pub(crate) http_idle_timeout: Duration,
    /// How long the node keeps serving after SIGTERM.
    pub(crate) drain_period: Duration,
    pub(crate) log_format: LogFormat,
    pub(crate) log_level: String,
    pub(crate) slow_request_threshold: Option<Duration>,
    pub(crate) test_options: TestOptions,
    /// The origin of each setting that was set explicitly.
    pub(crate) origins: BTreeMap<&'static str, Origin>,
    /// Warnings about environment variables that are not settings, and about resources that are low.
    pub(crate) host_warnings: Vec<String>,
}

/// Hidden options of `sloop serve`, for experiments and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TestOptions {
    /// `--no-hints`: stores only the hints that count towards W.
    pub(crate) no_hints: bool,
    /// `--no-sac`: neither hedges nor avoids slow nodes, as a baseline for experiments.
    pub(crate) no_sac: bool,
    /// `--fifo-repairs`: repairs the oldest divergence first, as a baseline for experiments.
    pub(crate) repair_order: RepairOrder,
    /// `--disk-delay`: a file that contains the latency to add to each WAL write, in milliseconds.
    pub(crate) disk_delay: Option<PathBuf>,
}

/// The source of a setting. Later variants override earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Default,
    /// A default that a limit of the host has decided.
    Limited(Limit),
    File {
        path: PathBuf,
        line: usize,
    },
    Environment {
        variable: String,
    },
    Flag {
        flag: String,
    },
}

impl Origin {
    /// Returns the precedence. A higher one overrides a lower one.
    pub(super) fn precedence(&self) -> u8 {
        match self {
            Origin::Default | Origin::Limited(_) => 0,
            Origin::File { .. } => 1,
            Origin::Environment { .. } => 2,
            Origin::Flag { .. } => 3,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Limited(limit) => write!(f, "default, decided by {limit}"),
            Origin::File { path, line } => write!(f, "{} line {line}", path.display()),
            Origin::Environment { variable } => write!(f, "environment {variable}"),
            Origin::Flag { flag } => write!(f, "flag {flag}"),
        }
    }
}
