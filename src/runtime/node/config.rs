//! The startup configuration of a node, and the ways in which startup can fail.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use sloop_lsm::LsmError;
use sloop_replication::causality::ContextKey;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::repair::RepairOrder;
use sloop_store::recovery::RecoveryError;
use sloop_store::wal::{ReplayError, SegmentId};
use sloop_wire::types::{ClusterId, CoreId};
use tokio::sync::watch;

use super::memory::InsufficientMemory;
use crate::data_dir::{DataDirError, NewIdentity};
use crate::entropy;
use crate::io::IoBackend;
use crate::io::probe::UringError;
use crate::net::auth::Authenticator;
use crate::tunables::Tunables;
use crate::wal_writer::WalIoError;

/// Generates the random identity of a new cluster.
pub fn new_cluster(partitions: u16) -> NewIdentity {
    NewIdentity {
        cluster: ClusterId(entropy::random_u128()),
        context_key: ContextKey::new(entropy::random_u128()),
        data_dir_id: entropy::random_u128(),
        partitions,
        salt: entropy::random_u64(),
    }
}

/// The settings that the runtime needs. docs/reference/configuration.md explains them.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// The cluster identity to use if the data directory is empty.
    pub bootstrap: NewIdentity,
    /// Number of workers, at least 1.
    pub cores: u16,
    /// Whether to pin each worker to a CPU.
    pub pin: bool,
    /// The I/O backend. With `None`, the node uses io_uring if it is available, and the blocking backend otherwise.
    pub io_backend: Option<IoBackend>,
    /// The memory budget, in bytes.
    pub memory: u64,
    /// The access tokens of the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    /// Time after which an idle client connection is closed.
    pub idle_timeout: Duration,
    pub tunables: watch::Receiver<Tunables>,
    pub latency_objective: Duration,
    pub scrub_interval: Option<Duration>,
    pub anti_entropy_interval: Duration,
    /// The order in which divergent partitions are repaired.
    pub repair_order: RepairOrder,
    /// Whether to store hints for every write that a replica misses, or only those that count towards W.
    pub hinted_handoff: bool,
    /// A file that holds an artificial delay for each WAL write, in milliseconds, for experiments with slow disks.
    pub disk_delay: Option<PathBuf>,
    pub hedge_percent: u8,
    /// Whether requests avoid late replicas. Only experiments turn this off.
    pub avoids_slow_nodes: bool,
    pub tombstone_grace: Duration,
    /// How long the change log keeps changes, or `None` to keep no log.
    pub change_retention: Option<Duration>,
}

#[cfg(any(test, feature = "test-util"))]
impl NodeConfig {
    /// Returns a configuration with default settings and no authentication.
    pub fn for_test(name: &str, data_dir: &std::path::Path, cores: u16) -> NodeConfig {
        use sloop_replication::limits;

        NodeConfig {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            bootstrap: new_cluster(sloop_wire::limits::DEFAULT_PARTITIONS),
            cores,
            pin: false,
            io_backend: None,
            memory: 512 * 1024 * 1024,
            authenticator: watch::channel(Authenticator::simple(None)).1,
            idle_timeout: Duration::from_secs(60),
            tunables: watch::channel(Tunables::default()).1,
            latency_objective: limits::LATENCY_OBJECTIVE,
            scrub_interval: None,
            anti_entropy_interval: limits::ANTI_ENTROPY_INTERVAL,
            repair_order: RepairOrder::Urgency,
            hinted_handoff: true,
            disk_delay: None,
            hedge_percent: limits::DEFAULT_HEDGE_PERCENT,
            avoids_slow_nodes: true,
            tombstone_grace: limits::TOMBSTONE_GRACE,
            change_retention: None,
        }
    }
}

/// Why a node failed to start or to shut down cleanly. No stored data is lost.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Lsm(#[from] LsmError),
    /// A tree cannot be opened, and no other replica could restore it.
    #[error(
        "{cause}. No other node has the keys in {tree}: put its original files back, or give those keys up \
         (docs/operating/recover.md)"
    )]
    OnlyCopy { tree: PathBuf, cause: String },
    #[error("cannot access {path}: {cause}")]
    Segment { path: PathBuf, cause: io::Error },
    #[error("{dir}: {cause}. Put the named file back, or treat the disk as lost (docs/operating/recover.md)")]
    Replay { dir: PathBuf, cause: ReplayError },
    /// Part of the data directory is missing, or older than the rest.
    #[error("{dir}: {cause}. Put the original files back, or treat the disk as lost (docs/operating/recover.md)")]
    Inconsistent { dir: PathBuf, cause: Mismatch },
    #[error("{dir}: {cause}. Treat the disk as lost (docs/operating/recover.md)")]
    Recovery { dir: PathBuf, cause: RecoveryError },
    #[error(transparent)]
    Memory(#[from] InsufficientMemory),
    #[error("{0}. To run without io_uring, set io_backend = \"auto\"")]
    Uring(UringError),
    /// The test write to the WAL directory failed.
    #[error(transparent)]
    Wal(WalIoError),
    #[error("core {core} did not start: {reason}")]
    Executor { core: CoreId, reason: String },
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

/// An inconsistency between the files of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The LSM tree is older than the WAL. A node writes to a new WAL only after all earlier ones have been flushed, so
    /// the tree must have recorded the WAL's boot. `known` is the last boot that it has recorded.
    #[error(
        "start {start} wrote wal/{segment}, but the store in lsm is only from start {known}: the store is missing or \
         old"
    )]
    StaleLsm { segment: SegmentId, start: u64, known: u64 },
    /// The `node` or `cluster` file records an earlier boot than one that has stored data.
    #[error("the file \"{file}\" is old: it is from start {known}, but start {start} has written to the store")]
    StaleFile { file: &'static str, start: u64, known: u64 },
    /// Corrupt trees were kept, but no partition is known to have lost keys.
    #[error(
        "the file \"damage\" is missing or old: it does not say which partitions have lost the keys in lsm-damaged. If \
         they were restored, delete that directory"
    )]
    UnrecordedDamage,
    /// A segment is shorter than the size it was preallocated with.
    #[error("wal/{segment} is truncated: it has {bytes} of {stated} bytes")]
    TruncatedSegment { segment: SegmentId, bytes: u64, stated: u64 },
    /// A WAL ends before the position that was recorded at the last clean shutdown.
    #[error(
        "log of {log} ends at record {}, but it had reached record {} at shutdown: a WAL segment is missing, empty or \
         old",
        .found.0, .last.0
    )]
    TruncatedLog { log: LogId, found: Lsn, last: Lsn },
    /// A WAL ends before a record that the `wal-ends` file knows to have been durable. `segment` is its newest.
    #[error(
        "log of {log} ends at record {}, but wal-ends says that record {} was durable: wal/{segment} is corrupt or old",
        .found.0, .durable.0
    )]
    LostTail { log: LogId, segment: SegmentId, found: Lsn, durable: Lsn },
    /// The newest segment of a WAL is gone.
    #[error("log of {log} lacks its end: the newest segment in wal is missing, corrupt or old")]
    MissingHead { log: LogId },
    /// There are no WAL segments, although a node that has ever booted keeps at least one.
    #[error("the log is missing: wal has no segments")]
    MissingLog,
}
