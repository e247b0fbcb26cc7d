//! All inputs and effects of a shard (sans-I/O).
//!
//! Most effects have a result, which always comes back as an input, even after a failure. The documentation of each
//! effect names that input.

pub mod arrival;
pub mod event;
pub mod ingest;
pub mod scan;
pub(crate) mod stats;
pub mod store;
pub mod tenant;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::message::{KeyRange, Outcome, Request};
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{ActorId, Instant, Key, NodeId, WallTime};
use smallvec::SmallVec;

pub use super::causality::LoadMode;
use super::causality::{AcceptorRecord, Replacement, Splice, VersionSet};
use super::merkle::{LeafDelta, LeafSet};
use super::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use super::ring::{Abandonment, ChangeStep, CoreLags, View};
use crate::causality::deletion::{QueuePage, QueueRange};
use crate::causality::entries::EncodedEntries;
use crate::changes::{LogPage, LogQuery};
use crate::ids::{LoadId, Lsn, PeerRequestId, RequestId, ScanId, TicketId};
use crate::io::arrival::Arrival;
use crate::io::event::{Event, FailureReason};
use crate::io::ingest::Ingest;
use crate::io::tenant::Tenant;

/// An event that a shard handles.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Input {
    /// A client's request. The shard answers with exactly one [`Effect::Reply`], no later than the first tick after
    /// its deadline.
    Request { id: RequestId, tenant: Tenant, request: Request, arrival: Arrival },
    /// The result of [`Effect::Load`].
    Loaded { load: LoadId, result: LoadResult },
    /// The result of every [`Effect::Append`] up to this LSN: the records have been fsynced.
    Synced { through: Lsn },
    /// The result of every [`Effect::Append`] in flight: the WAL has failed, and the shard accepts no writes until it
    /// restarts. It switches to `actor`, because the unsynced dots of the old actor may or may not be on disk.
    WalFailed { actor: ActorId },
    /// The result of [`Effect::Scan`].
    Scanned { scan: ScanId, page: ScanResult },
    /// The result of [`Effect::ReadChangeLog`], which is `None` if the node keeps no change log.
    ChangeLogRead { id: ScanId, page: Option<Box<LogPage>> },
    /// The result of [`Effect::ReadChangeLog`] after an I/O error.
    ChangeLogUnreadable { id: ScanId },
    /// An [`Effect::DiscardChangeLog`] is durable.
    ChangeLogDiscarded { layout: LayoutId },
    /// The result of [`Effect::ReadQueue`].
    QueueRead { partition: Partition, page: Result<QueuePage, Unreadable> },
    /// A peer's request. The shard answers with exactly one [`Effect::PeerResponse`], no later than the first tick
    /// after its deadline.
    PeerRequest { ticket: TicketId, sender: SenderState, request: PeerRequest, arrival: Arrival },
    /// The result of [`Effect::PeerRequest`].
    PeerResponse { request: PeerRequestId, response: Result<PeerResponse, RpcError> },
    /// A new cluster view: the layout, the members or their liveness have changed.
    View(Arc<View>),
    /// A connection to the peer has been established or reestablished.
    Connected(NodeId),
    /// The store is about to replace the corrupt tree of this partition, and may lose keys. Until [`Input::Resumed`],
    /// the shard serves no reads from the partition and treats its loads and scans as failed. As the store also rejects
    /// writes to it, the partition stops changing once the records in flight are durable.
    Suspended(Partition),
    /// The store asks whether it may drop the unreadable keys of this partition. [`Effect::CopiesChecked`] follows.
    CheckCopies(Partition),
    /// A suspended partition is usable again. If `is_missing`, it lacks keys, and the shard restores them from the
    /// other replicas before it serves reads. The restore ends with [`Effect::Restored`].
    Resumed { partition: Partition, is_missing: bool },
    /// If a majority of the partition's replicas has lost data, the operator agrees that its linearizable keys continue
    /// from what is left.
    AcceptLoss(Partition),
    /// Whether this core is saturated, that is, has not been idle for
    /// [`SATURATION_THRESHOLD`](super::limits::SATURATION_THRESHOLD).
    Saturated(bool),
    /// The peer core that serves this RPC is saturated. The response follows.
    PeerSaturated(PeerRequestId),
    /// A peer has echoed a probe, which it has read at this time on the clock of
    /// [`Pauses::send_time_ms`](crate::pause::Pauses::send_time_ms).
    ProbeEchoed { read_at_ms: u32 },
    /// The time returned by [`Shard::next_timer`](super::shard::Shard::next_timer) has been reached. All responses that
    /// have arrived must be delivered first, or else a shard that was paused would conclude that its peers are slow.
    Timers,
    /// The foreground load since the previous sample. The throttle slows down background work while client latency is
    /// too high. This input produces no effects.
    LoadSample(LoadSample),
    /// The node is shutting down, and passes on no further requests. Puts that wait for their key fail at once.
    Draining,
    /// The client of a linearizable write has given up. The write is not tried again, and stops waiting for its key.
    Withdraw(RequestId),
    /// The periodic tick, on which the shard times out requests and starts background work.
    Tick,
}

/// A sample of a shard's foreground load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LoadSample {
    /// Number of completed reads and writes.
    pub replies: u32,
    /// Number of those replies whose latency approached or exceeded the latency objective.
    pub slow: u32,
    /// Whether the disk is falling behind the writes.
    pub is_disk_behind: bool,
    /// Whether the store is currently rejecting writes.
    pub is_store_full: bool,
    /// Whether only the reserved disk space is left, so that only deletes may be stored.
    pub is_out_of_space: bool,
    /// Whether the store rejects puts for lack of space, which it also does after a flush has hit a full disk.
    pub is_disk_full: bool,
    /// Whether the disk is so nearly full that transfers must leave the rest to puts.
    pub pauses_transfers: bool,
    /// How many bytes of the node's flushes and merges a request to the disk may have to wait for.
    pub background_bytes: u64,
    /// The CPU time that the shard's thread has used since it started.
    pub cpu_time: Duration,
}

/// The result of looking up a key in memory.
#[derive(Clone, Debug, Default)]
pub enum Cached {
    /// A cache miss: the store has to load the key.
    #[default]
    Miss,
    /// The key's newest durable versions, or `None` if the key is known to be absent.
    Hit(Option<Arc<VersionSet>>),
}

/// An action that a shard asks its runtime to perform.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Effect {
    /// Read the newest durable versions of a key. Completed by [`Input::Loaded`].
    Load { load: LoadId, key: Key, mode: LoadMode },
    /// Append a record to the WAL, in order. Completed by [`Input::Synced`] or [`Input::WalFailed`]. Loads see the
    /// change as soon as the record is durable.
    Append(Append),
    /// Scan the durable versions of a partition. Completed by [`Input::Scanned`].
    Scan { id: ScanId, scan: Scan },
    /// Read the node's change log, which must have the keys of all group commits that any shard has acknowledged.
    /// Completed by [`Input::ChangeLogRead`].
    ReadChangeLog { id: ScanId, query: LogQuery },
    /// Discard the node's change log, if it keeps one, because it lacks writes that consumers expect in it after
    /// the change to this layout. It is repeated until [`Input::ChangeLogDiscarded`] follows.
    DiscardChangeLog { layout: LayoutId },
    /// Read a page of durable entries from a garbage collection queue. A partition has at most one such read in flight.
    /// Completed by [`Input::QueueRead`].
    ReadQueue(QueueRange),
    /// Persist the garbage collection clock with the next flush, and start a flush now if `flush` is set. No input
    /// follows. After a restart, the time comes back in [`ShardConfig::saved_clock`].
    ///
    /// [`ShardConfig::saved_clock`]: super::shard::ShardConfig::saved_clock
    SaveClock { time: WallTime, flush: bool },
    /// Report that this shard has completed a step of the change to this layout. The report is repeated until the next
    /// step starts. No input follows.
    StepCompleted { layout: LayoutId, step: ChangeStep },
    /// Report that this shard has abandoned a gather step, or has made up for it. The report is repeated until the view
    /// confirms it. No input follows.
    Abandonment(Abandonment),
    /// Report that this shard has nothing left of the partitions that it does not hold in this layout. The report is
    /// repeated until [`View::cleaned_up`] includes this node. No input follows.
    CleanedUp { layout: LayoutId },
    /// Report that this node has been rolled back, so that it stops. The report is repeated. No input follows.
    RolledBack,
    /// Report the lags of this core, twice per second unless it is idle. No input follows.
    Lags(CoreLags),
    /// Report that a partition that has lost keys to corruption ([`Input::Resumed`], [`ShardConfig::missing`]) has been
    /// restored from the other replicas. Unless `is_complete`, some of those had lost data too. No input follows.
    ///
    /// [`ShardConfig::missing`]: super::shard::ShardConfig::missing
    Restored { partition: Partition, is_complete: bool },
    /// Answer [`Input::CheckCopies`]: whether the partition has other replicas, and all of them can read it. No input
    /// follows.
    CopiesChecked { partition: Partition, are_intact: bool },
    /// Verify a partition's Merkle tree against the stored data, and correct the tree. No input follows.
    CheckTree { partition: Partition },
    /// Send an RPC to the peer's shard for this partition. The peer has the time until `deadline` for it, counted from
    /// its arrival. Completed by [`Input::PeerResponse`]. The shard has no timeout of its own, so the runtime must fail
    /// the RPC with [`RpcError::Lost`] if the link stops moving bytes or the peer never responds.
    PeerRequest {
        to: NodeId,
        partition: Partition,
        id: PeerRequestId,
        sender: SenderState,
        request: PeerRequest,
        traffic: Traffic,
        deadline: Instant,
    },
    /// Respond to a peer's request. `is_saturated` is set if the response is relayed from a saturated core. No input
    /// follows.
    PeerResponse { ticket: TicketId, response: PeerResponse, is_saturated: bool },
    /// Synchronize layouts, because a peer is using the given layout. A newer layout arrives as [`Input::View`].
    SyncLayout(LayoutId),
    /// Reply to a client. No input follows.
    Reply { id: RequestId, outcome: Outcome },
    /// Log an event. No input follows.
    Event(Event),
}

/// A WAL record, together with the versions that result from it.
#[derive(Clone, Debug)]
pub struct Append {
    /// The record's log sequence number.
    pub lsn: Lsn,
    /// The key that the record changes, or the first of the keys that it ingests. A placeholder for an acceptor record.
    pub key: Key,
    /// The change.
    pub mutation: Mutation,
}

/// A change to a shard's data.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Mutation {
    /// Versions were merged into the key: the delta of a write, or all versions from another node.
    Merge {
        /// All versions after the merge. Readers see them once the record is durable.
        merged: Arc<VersionSet>,
        /// The versions that were merged in, which is what the WAL stores. This is the same `Arc` as `merged` if the
        /// merge result equals the incoming versions.
        incoming: Arc<VersionSet>,
        /// Builds `incoming` from the previous versions. The WAL stores it in place of what it builds.
        splice: Option<Arc<Splice>>,
        /// The operations that the merge replaced, for the store. The WAL omits them, since they follow from
        /// `incoming`.
        replaced: SmallVec<Replacement, 1>,
        leaf_delta: LeafDelta,
        /// Whether the record only copies the key to a replica that is being filled, or only its replaced operations.
        /// The change log omits it.
        is_transfer: bool,
    },
    /// Keys that the shard does not have are added in bulk.
    Ingest(Arc<Ingest>),
    /// The key is removed, by cleanup or by garbage collection.
    Remove {
        leaf_delta: LeafDelta,
        /// Whether the key only moves away, because this node is not one of its replicas. The change log omits it.
        is_transfer: bool,
    },
    /// A hint is stored for a node that lacks the key's newest versions.
    Hint(Hint),
    /// These operations on the key were replaced while this shard lacked the key.
    Replaced(Vec<Replacement>),
    /// A hint is deleted, because its target has stored the key's versions.
    HintDelivered { target: NodeId },
    /// The acceptor record of a partition is replaced.
    Acceptor(Partition, AcceptorRecord),
}

/// What an RPC tells about its sender. A replica rejects a request with an older layout or GC round than its own, and
/// names its own in the rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SenderState {
    /// The newest layout that the sender knows.
    pub layout: LayoutId,
    /// Whether the sender's reads already use that layout, which they do from the `Read` step of the layout change.
    pub reads_use_layout: bool,
    /// Whether the sender is in the `Write` step of the change to that layout, and was not one of the partition's
    /// holders before. Only those holders accept its writes.
    pub is_restricted: bool,
    /// The partition's last garbage collection round for which the sender has drained, or 0 if there is none.
    pub gc_round: u32,
    /// An upper bound on the current time, if the request is forwarded to a proposer.
    pub time_upper_bound: Option<WallTime>,
    /// Whether the sender forwards a request that was forwarded to it, so that the receiver must not do so again.
    pub is_second_hop: bool,
}

/// A range scan of one partition. A listing is in key order, and any other scan in storage order ([`Scan::order`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// The partition.
    pub partition: Partition,
    /// Read only keys that start with this prefix.
    pub prefix: Bytes,
    /// Read only keys within these bounds. Only a listing may be in reverse.
    pub range: KeyRange,
    /// Read only keys under these leaves of the partition's tree.
    pub leaves: LeafSet,
    /// Read only keys after this one, in the order of the scan.
    pub after: Option<Key>,
    /// What the page contains.
    pub mode: ScanMode,
}

/// What the page of a scan contains.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum ScanMode {
    /// Up to `max` keys with their digests.
    Digests { max: usize },
    /// The versions of the keys whose [`key_digest`](super::merkle::key_digest) is not in `known`, and which of the
    /// known digests were found. The page ends with the key that brings it to `max_bytes`.
    Versions { known: Arc<[u64]>, max_bytes: usize },
    /// All versions, with empty values ([`VersionSet::with_empty_values`]). The page ends after `max_live` keys with a
    /// value that has not expired by `now`, or at `max_bytes`. Values that have to be read, which large ones do not,
    /// count towards `max_bytes` at 1/16 of their size.
    WithoutValues { max_live: usize, max_bytes: usize, now: WallTime },
    /// The same, but with values, which count at 1/4 of their size. A large key has only its [head](VersionSet::head).
    WithSmallValues { max_live: usize, max_bytes: usize, now: WallTime },
}

/// One page of a scan, in the order of the scan.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// For [`ScanMode::Digests`]: keys and digests.
    pub digests: Vec<KeyDigest>,
    /// For [`ScanMode::WithoutValues`] and [`ScanMode::WithSmallValues`]: all keys.
    pub entries: Vec<(Key, Arc<VersionSet>)>,
    /// For [`ScanMode::Versions`]: the keys that the peer lacks.
    pub encoded: EncodedEntries,
    /// For [`ScanMode::Versions`]: whether each known digest was found on this page, in the order of `known`.
    pub matched: Vec<bool>,
    /// The last key scanned, if there may be more keys after it.
    pub next: Option<Key>,
    /// Size of the keys and values that were read from the LSM tree for this page, in bytes.
    pub read_bytes: u64,
    /// Whether the page omits a key whose stored versions cannot be decoded.
    pub has_undecodable: bool,
}

/// A key and a summary of its versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDigest {
    /// The key.
    pub key: Key,
    /// The change that removing the key would make to its Merkle tree.
    pub removal: LeafDelta,
}

impl KeyDigest {
    /// Summarizes the versions of a key.
    pub fn of(key: Key, versions: &VersionSet) -> KeyDigest {
        KeyDigest { removal: LeafDelta::between(&key, Some(versions), None), key }
    }

    /// Returns the size of the key and its versions in bytes.
    pub fn bytes(&self) -> usize {
        usize::try_from(self.removal.bytes.unsigned_abs()).unwrap_or(usize::MAX)
    }

    /// Returns the [`key_digest`](super::merkle::key_digest) of the key and its versions.
    pub fn digest(&self) -> u64 {
        self.removal.digest
    }
}

/// A record that a node lacks a key's newest versions. A key has at most one hint per node, and a new hint replaces the
/// old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint {
    /// The node that lacks the versions.
    pub target: NodeId,
    /// Whether this node's acknowledgement counted towards W in place of the target's. Such a hint is never dropped.
    pub counted: bool,
}

impl Mutation {
    /// Describes the change of a key from `before` to `merged` by merging `incoming`.
    #[inline]
    pub fn merge(
        key: &Key,
        before: Option<&VersionSet>,
        incoming: Arc<VersionSet>,
        merged: Arc<VersionSet>,
    ) -> Mutation {
        let replaced = merged.replacements(&incoming, before);
        Mutation::Merge {
            leaf_delta: LeafDelta::between(key, before, Some(&merged)),
            merged,
            incoming,
            splice: None,
            replaced,
            is_transfer: false,
        }
    }

    /// Returns the operations that a mutation of a single key replaced.
    #[inline]
    pub fn replaced(&self) -> &[Replacement] {
        match self {
            Mutation::Merge { replaced, .. } => replaced,
            Mutation::Replaced(replaced) => replaced,
            Mutation::Ingest(_)
            | Mutation::Remove { .. }
            | Mutation::Hint(_)
            | Mutation::HintDelivered { .. }
            | Mutation::Acceptor(..) => &[],
        }
    }

    /// Returns the change to the partition's Merkle tree, or `None` unless a single key's versions change.
    pub fn leaf_delta(&self) -> Option<LeafDelta> {
        match self {
            Mutation::Merge { leaf_delta, .. } | Mutation::Remove { leaf_delta, .. } => Some(*leaf_delta),
            Mutation::Ingest(_)
            | Mutation::Replaced(_)
            | Mutation::Hint(_)
            | Mutation::HintDelivered { .. }
            | Mutation::Acceptor(..) => None,
        }
    }
}

impl Append {
    /// Returns whether the record only moves its key between nodes, and so is no change.
    pub fn is_transfer(&self) -> bool {
        match &self.mutation {
            Mutation::Merge { is_transfer, .. } | Mutation::Remove { is_transfer, .. } => *is_transfer,
            Mutation::Ingest(ingest) => ingest.is_transfer,
            _ => false,
        }
    }

    /// Returns the partition that the record changes.
    pub fn partition(&self, ring: Ring) -> Partition {
        match self.mutation {
            Mutation::Acceptor(partition, _) => partition,
            _ => ring.partition(&self.key),
        }
    }

    /// Returns whether the merge result depends on versions that are not in this record, so that recovery also needs
    /// earlier records.
    pub fn needs_earlier_records(&self) -> bool {
        matches!(&self.mutation, Mutation::Merge { merged, incoming, .. } if !Arc::ptr_eq(merged, incoming))
    }

    /// Returns whether the record leaves fields that it does not hold itself. A splice of those could not be replayed
    /// without the LSM tree.
    pub fn is_delta_of_fields(&self) -> bool {
        self.needs_earlier_records() && self.versions().is_some_and(|merged| merged.has_fields())
    }

    /// Returns the splice that the record stores in place of its versions.
    #[inline]
    pub fn splice(&self) -> Option<&Splice> {
        match &self.mutation {
            Mutation::Merge { splice, .. } => splice.as_deref(),
            _ => None,
        }
    }

    /// Returns the versions that readers see once this record is durable, or `None` if it is not a merge.
    pub fn versions(&self) -> Option<&Arc<VersionSet>> {
        match &self.mutation {
            Mutation::Merge { merged, .. } => Some(merged),
            _ => None,
        }
    }
}

/// A failed read from the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Unreadable {
    /// The store's error message, which names the file.
    pub reason: String,
    /// Whether the data is corrupt. If not, a retry may succeed.
    pub is_corrupt: bool,
    /// Whether the stored entry is not a valid version set. It stays that way until a write replaces it.
    pub is_undecodable: bool,
}

impl From<Unreadable> for FailureReason {
    fn from(error: Unreadable) -> FailureReason {
        FailureReason::Unreadable { message: error.reason, is_corrupt: error.is_corrupt }
    }
}

/// The result of a load: the key's newest durable versions, or `None` if the store lacks the key.
pub type LoadResult = Result<Option<Arc<VersionSet>>, Unreadable>;

/// The result of a scan.
pub type ScanResult = Result<ScanPage, Unreadable>;

/// The effects of an input, in order.
pub type Effects = Vec<Effect>;
