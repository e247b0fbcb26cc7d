//! The configuration of a node at its start, and the reasons why a start can fail.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::repair::RepairOrder;
use sloop_store::recovery::RecoveryError;
use sloop_store::wal::{ReplayError, SegmentId};
use sloop_wire::types::CoreId;
use tokio::sync::watch;

use super::memory::InsufficientMemory;
use crate::io::IoBackend;
use crate::io::probe::UringError;
use crate::net::auth::Authenticator;
use crate::storage::data_dir::{DataDirError, NewIdentity};
use crate::storage::lsm::LsmError;
use crate::storage::wal_writer::WalIoError;

/// What a node gets of its configuration. docs/CONFIGURATION.md explains the settings.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// The cluster that an empty directory begins with.
    pub bootstrap: NewIdentity,
    /// At least 1.
    pub cores: u16,
    pub pin: bool,
    /// `None` uses io_uring if it is available, and the blocking backend otherwise.
    pub io_backend: Option<IoBackend>,
    /// In bytes.
    pub memory: u64,
    /// The tokens of clients, from the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    /// Connections that are silent for longer are closed.
    pub idle_timeout: Duration,
    /// In bytes a second.
    pub background_rate: u64,
    pub latency_objective: Duration,
    pub scrub_interval: Option<Duration>,
    pub anti_entropy_interval: Duration,
    /// The order in which partitions that are out of sync are repaired.
    pub repair_order: RepairOrder,
    /// Whether the node stores hints for all writes that another node misses, or only hints that count towards W.
    pub keeps_hints: bool,
    /// A file with the milliseconds that each write to the log takes longer, for experiments with slow disks.
    pub disk_delay: Option<PathBuf>,
    pub hedge_percent: u8,
    pub tombstone_grace: Duration,
}

/// Why a node does not start. No stored data is lost.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Lsm(#[from] LsmError),
    #[error("cannot read {path}: {cause}")]
    Segment { path: PathBuf, cause: io::Error },
    #[error("{folder}: {cause}. Put the named file back, or treat the disk as lost (docs/OPERATING.md)")]
    Replay { folder: PathBuf, cause: ReplayError },
    /// A part of the data directory is missing, or older than the rest.
    #[error("{folder}: {cause}. Put the original files back, or treat the disk as lost (docs/OPERATING.md)")]
    Inconsistent { folder: PathBuf, cause: Mismatch },
    #[error("{folder}: {cause}. Treat the disk as lost (docs/OPERATING.md)")]
    Recovery { folder: PathBuf, cause: RecoveryError },
    #[error(transparent)]
    Memory(#[from] InsufficientMemory),
    #[error("{0}. To run without io_uring, set io_backend = \"auto\"")]
    Uring(UringError),
    /// The test write to the directory of the log has failed.
    #[error(transparent)]
    Wal(WalIoError),
    #[error("core {core} did not start: {reason}")]
    Executor { core: CoreId, reason: String },
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// Why the files of a data directory do not belong together.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// A start writes to its log only after the LSM tree contains all earlier logs. `known` is the
    /// last start that the LSM tree contains.
    #[error(
        "start {start} wrote wal/{segment}, but the store in lsm is only from start {known}: the store is missing or \
         old"
    )]
    StaleLsm { segment: SegmentId, start: u64, known: u64 },
    /// A segment has its full size before its first use.
    #[error("wal/{segment} is truncated: it has {bytes} of {stated} bytes")]
    TruncatedSegment { segment: SegmentId, bytes: u64, stated: u64 },
    /// A clean stop records the last entry of each log.
    #[error(
        "log of {log} ends at record {}, but the last stop left it at record {}: a segment in wal is missing or empty",
        .found.0, .last.0
    )]
    TruncatedLog { log: LogId, found: Lsn, last: Lsn },
    /// A node that has ever flushed its log keeps its segments.
    #[error("the log is missing: wal has no segments")]
    MissingLog,
}
