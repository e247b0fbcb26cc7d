//! The configuration of a node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use sloop_protocol::repair::RepairOrder;
use sloop_protocol::ring::ReplicationConfig;
use sloop_runtime::io::IoBackend;
use sloop_runtime::net::auth::Grant;
use sloop_tls::{TlsConfig, TlsFiles};
use sloop_wire::handshake::VersionRange;

use super::snapshot::FileSnapshot;
use crate::secret::Token;

/// The configuration of a node. `SETTINGS` explains the fields without a comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Config {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: SocketAddr,
    pub(crate) http: SocketAddr,
    /// Names of this machine: its host name, and the one in `advertise`.
    pub(crate) hosts: Vec<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) join: Vec<String>,
    pub(crate) found: bool,
    pub(crate) zone: Option<String>,
    pub(crate) weight: Option<u32>,
    /// Copies and quorums of a cluster that the node founds.
    pub(crate) replication: ReplicationConfig,
    pub(crate) cluster_secret: Option<Token>,
    pub(crate) accepted_secret: Option<Token>,
    pub(crate) auto_join: bool,
    pub(crate) background_rate: u64,
    pub(crate) latency_objective: Duration,
    /// `None` for never.
    pub(crate) scrub_interval: Option<Duration>,
    pub(crate) anti_entropy_interval: Duration,
    pub(crate) hedge_percent: u8,
    pub(crate) tombstone_grace: Duration,
    pub(crate) cores: u16,
    pub(crate) pin: bool,
    /// `None` for `auto`.
    pub(crate) io_backend: Option<IoBackend>,
    pub(crate) memory: u64,
    pub(crate) token: Option<Token>,
    /// Where the node's certificate is, if it has one.
    pub(crate) tls_files: Option<TlsFiles>,
    /// The content of these files, and `tls_required`.
    pub(crate) tls: TlsConfig,
    pub(crate) acl_file: Option<PathBuf>,
    /// The tokens in this file.
    pub(crate) acl: Vec<Grant>,
    /// The files with secrets, tokens and certificates, as they were just before they were read.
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
    pub(crate) test_options: TestOptions,
    /// The origin of each setting that was given. The others have their defaults.
    pub(crate) origins: BTreeMap<&'static str, Origin>,
    /// Probable mistakes, for the log.
    pub(crate) warnings: Vec<String>,
}

/// Options of `sloop serve` for experiments and tests. They are no settings, and are not shown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TestOptions {
    /// `--no-hints`: the node stores only hints that count towards W, and no others.
    pub(crate) no_hints: bool,
    /// `--fifo-repairs` changes the order of repairs, for comparisons.
    pub(crate) repair_order: RepairOrder,
    /// `--disk-delay`: a file with the milliseconds that each write to the log takes longer.
    pub(crate) disk_delay: Option<PathBuf>,
    /// `--protocol` of debug builds: versions in place of the real ones, to test upgrades.
    pub(crate) versions: Option<VersionRange>,
}

/// How log lines look: for people, or as one JSON object a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// Where a value came from. The later ones override the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Default,
    File { path: PathBuf, line: usize },
    Environment { variable: String },
    Flag { flag: String },
}

impl Origin {
    /// A higher rank overrides a lower one.
    pub(super) fn precedence(&self) -> u8 {
        match self {
            Origin::Default => 0,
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
            Origin::File { path, line } => write!(f, "{} line {line}", path.display()),
            Origin::Environment { variable } => write!(f, "environment {variable}"),
            Origin::Flag { flag } => write!(f, "flag {flag}"),
        }
    }
}
