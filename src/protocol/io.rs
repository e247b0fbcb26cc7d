//! The complete lists of a shard's inputs and effects.
//!
//! Most effects have a result. The result always comes back as an input, also after a failure; the doc comment of each
//! effect names that input.

use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{ActorId, Instant, Key, NodeId, WallTime};
use smallvec::SmallVec;

use super::causality::{Replacement, VersionSet};
use super::event::Event;
use super::gc_queue::{QueuePage, QueueRange};
use super::merkle::{LeafDelta, LeafSet};
use super::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use super::ring::{ChangeStep, View};
use crate::ids::{LoadId, Lsn, PeerRequestId, RequestId, ScanId, TicketId};

/// What a shard receives.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Input {
    /// A client's request. The shard answers with exactly one [`Effect::Reply`], at the latest in the first tick after
    /// `deadline`.
    Request { id: RequestId, request: Request, deadline: Instant },
    /// The result of [`Effect::Load`]: the newest *durable* state of the key; `None` if the key has no set here.
    Loaded { load: LoadId, result: Result<Option<Arc<VersionSet>>, Unreadable> },
    /// The result of every [`Effect::Append`] up to this number: the records are durable.
    Synced { through: Lsn },
    /// The result of every [`Effect::Append`] in flight: the log has failed, and the core will never write again.
    /// It continues as `actor`: the appends in flight may be on disk or not, so the old actor must not create further
    /// dots.
    WalFailed { actor: ActorId },
    /// The result of [`Effect::Scan`].
    Scanned { scan: ScanId, page: ScanResult },
    /// The result of [`Effect::ReadQueue`].
    QueueRead { partition: Partition, page: Result<QueuePage, Unreadable> },
    /// A peer's request. The shard answers with exactly one [`Effect::PeerResponse`], at the latest in the first tick
    /// after `deadline`.
    PeerRequest { ticket: TicketId, sender: SenderState, request: PeerRequest, deadline: Instant },
    /// The result of [`Effect::PeerRequest`].
    PeerResponse { request: PeerRequestId, response: Result<PeerResponse, RpcError> },
    /// A new view of the cluster: another layout, other members, or other liveness.
    View(Arc<View>),
    /// This core has a connection to the peer again, after the connection was lost or had never been there.
    Connected(NodeId),
    /// Whether this core is saturated: it has had no idle moment for
    /// [`SATURATION_THRESHOLD`](super::limits::SATURATED_AFTER).
    Saturated(bool),
    /// The core that responds to this request is saturated. The response itself follows.
    PeerSaturated(PeerRequestId),
    /// The time of [`Shard::next_timer`](super::shard::Shard::wakes_at) has come. All responses that have arrived were
    /// handed in before. Otherwise a core that was paused would take its peers for slow ones.
    Timers,
    /// How fast the core has served requests since the last such input. Background work gets less room while clients
    /// wait for too long. No effect follows.
    LoadSample(LoadSample),
    /// Time has passed: the shard ends requests after their deadline, hedges slow ones, and starts background work.
    Tick,
}

/// Requests that a core has served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LoadSample {
    /// Reads and writes that have ended.
    pub replies: u32,
    /// How many of them took nearly as long as the latency objective allows, or longer.
    pub slow: u32,
    /// Whether more data waits for the disk than the disk takes.
    pub is_disk_behind: bool,
    /// Whether the store refuses writes at the moment.
    pub is_store_full: bool,
    /// Whether only the reserve of the disk is left, so that nothing but deletes may be stored.
    pub is_out_of_space: bool,
}

/// What the memory of a core holds of a key when a request for the key arrives.
#[derive(Clone, Debug, Default)]
pub enum Cached {
    /// Nothing: the store must load the key.
    #[default]
    Miss,
    /// The newest durable state of the key; `None` if the key has no set here.
    Hit(Option<Arc<VersionSet>>),
}

/// What a shard wants done.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Effect {
    /// Read the newest durable state of a key. Ended by [`Input::Loaded`].
    Load { load: LoadId, key: Key },
    /// Write a record to the log; appends keep their order. Ended by [`Input::Synced`] or [`Input::WalFailed`].
    /// Loads see the new state as soon as the record is durable.
    Append(Append),
    /// Read the durable sets of a partition, in the order of keys. Ended by [`Input::Scanned`].
    Scan { id: ScanId, scan: Scan },
    /// Read the entries of durable sets from a garbage collection queue. A partition has at most one such read in
    /// flight. Ended by [`Input::QueueRead`].
    ReadQueue(QueueRange),
    /// Store the time of the garbage collection clock with the next flush, and start a flush now if `flush` is set. No
    /// input follows. The next start passes the time in [`ShardConfig::saved_clock`].
    ///
    /// [`ShardConfig::saved_clock`]: super::shard::ShardConfig::saved_clock
    SaveClock { time: WallTime, flush: bool },
    /// This core has completed a step of the change to this layout. The shard repeats this until the next step begins.
    /// No input follows.
    StepCompleted { layout: LayoutId, step: ChangeStep },
    /// This core has copied a partition again whose data was lost to damage ([`ShardConfig::missing`]). No input
    /// follows.
    ///
    /// [`ShardConfig::missing`]: super::shard::ShardConfig::missing
    Restored { partition: Partition },
    /// Check the Merkle tree of a partition against the durable sets, and correct the tree. No input follows.
    CheckTree { partition: Partition },
    /// Send a request to the peer's core that holds this partition. Ended by [`Input::PeerResponse`], also after
    /// `deadline`, when the shard no longer needs the response.
    PeerRequest {
        to: NodeId,
        partition: Partition,
        id: PeerRequestId,
        sender: SenderState,
        request: PeerRequest,
        traffic: Traffic,
        deadline: Instant,
    },
    /// Respond to a peer's request. No input follows.
    PeerResponse { ticket: TicketId, response: PeerResponse },
    /// A peer uses another layout: exchange layouts with it. A newer layout arrives as [`Input::View`].
    SyncLayout(LayoutId),
    /// Reply to a client. No input follows.
    Reply { id: RequestId, outcome: Outcome },
    /// Log an event. No input follows.
    Event(Event),
}

/// One record for the log, with the state that the record leads to.
#[derive(Clone, Debug)]
pub struct Append {
    /// The record's number: the order in which this core appends, and the sequence number in the log.
    pub lsn: Lsn,
    /// The key that the record is about.
    pub key: Key,
    /// How the record changes what this core keeps of the key.
    pub mutation: Mutation,
}

/// How an append changes what a core keeps of a key.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Mutation {
    /// The core merged a set into the key's state: the delta of a write, or all that another node holds of the key.
    Merge {
        /// The whole state after the merge. Readers see this state once the record is durable.
        merged: Arc<VersionSet>,
        /// The set that was merged, which the log stores. The same `Arc` as `state` if the merge gave nothing beyond
        /// this set.
        incoming: Arc<VersionSet>,
        /// The operations that this set replaced, for the store. The log need not name them, since they follow from
        /// `came`.
        replaced: SmallVec<[Replacement; 1]>,
        leaf_delta: LeafDelta,
    },
    /// The core deletes the key's set: all owners have the set, or it was garbage-collected.
    Remove { leaf_delta: LeafDelta },
    /// A node that is down lacks the key's set, and this core keeps a hint for that node.
    Hint(Hint),
    /// These operations on the key were replaced while this core lacked the key.
    Replaced(Vec<Replacement>),
    /// The target of a hint has the key's set, so the hint is deleted.
    HintDelivered { target: NodeId },
}

/// How up to date the sender of a request is. A replica refuses requests from before its own layout or garbage
/// collection round, and names its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SenderState {
    /// The newest layout that the sender knows.
    pub layout: LayoutId,
    /// Whether the sender's reads use that layout. This is so from the last step of the change to it.
    pub reads_use_layout: bool,
    /// The last garbage collection round of the partition for which the sender has drained, from 1; 0 for none.
    pub gc_round: u32,
}

/// Which sets of a partition to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// The partition.
    pub partition: Partition,
    /// Read only keys that begin with this prefix.
    pub prefix: Bytes,
    /// Read only keys under these leaves of the partition's tree.
    pub leaves: LeafSet,
    /// Read only keys after this one.
    pub after: Option<Key>,
    /// What the page has to contain.
    pub mode: ScanMode,
}

/// What the page of a scan has to contain.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum ScanMode {
    /// The keys and the digests of their sets: `max` at the most.
    Digests { max: usize },
    /// The sets whose digests ([`digest`](super::merkle::digest)) are not in `known`, and which of the known digests
    /// were found. The page ends with the set that brings it to `bytes_max`.
    Versions { known: Arc<[u64]>, max_bytes: usize },
    /// All sets, with an empty value in place of each value ([`VersionSet::with_empty_values`]). At most `live_max` of
    /// them have a value. The page ends at `bytes_max`. A byte of a value that was read counts a sixteenth.
    WithoutValues { max_live: usize, max_bytes: usize },
}

/// One page of a scan, in the order of keys.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// For [`ScanMode::Digests`]: keys and digests.
    pub digests: Vec<KeyDigest>,
    /// For [`ScanMode::Versions`]: the sets that the peer does not have. For [`ScanMode::WithoutValues`]: all sets.
    pub entries: Vec<(Key, Arc<VersionSet>)>,
    /// For [`ScanMode::Versions`]: whether each known digest was found on this page, in the order of `known`.
    pub matched: Vec<bool>,
    /// The last key that the scan looked at, if there may be more keys after it.
    pub next: Option<Key>,
    /// How many keys the scan skipped, because they are deleted or in other leaves.
    pub skipped: u64,
}

/// A key and the digest of its set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDigest {
    /// The key.
    pub key: Key,
    /// The [`digest`](super::merkle::digest) of the key and its set.
    pub digest: u64,
}

/// A note that a node lacks a key's newest set. A key has at most one hint for each node, and a new hint replaces the
/// old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint {
    /// The node that lacks the set.
    pub target: NodeId,
    /// Whether this copy counted towards the W of a write. Such a hint is never dropped.
    pub counted: bool,
}

impl Mutation {
    /// The change of a key from the state `before` to `state`, after the set `came` was merged.
    #[inline]
    pub fn merge(key: &Key, before: Option<&VersionSet>, came: Arc<VersionSet>, state: Arc<VersionSet>) -> Mutation {
        let replaced = state.replacements(&came, before);
        Mutation::Merge {
            leaf_delta: LeafDelta::between(key, before, Some(&state)),
            merged: state,
            incoming: came,
            replaced,
        }
    }

    /// The operations that this change replaced.
    #[inline]
    pub fn replaced(&self) -> &[Replacement] {
        match self {
            Mutation::Merge { replaced, .. } => replaced,
            Mutation::Replaced(replaced) => replaced,
            Mutation::Remove { .. } | Mutation::Hint(_) | Mutation::HintDelivered { .. } => &[],
        }
    }

    /// The change of the partition's Merkle tree; `None` if the key's set stays the same.
    pub fn leaf_delta(&self) -> Option<LeafDelta> {
        match self {
            Mutation::Merge { leaf_delta: shift, .. } | Mutation::Remove { leaf_delta: shift } => Some(*shift),
            Mutation::Replaced(_) | Mutation::Hint(_) | Mutation::HintDelivered { .. } => None,
        }
    }
}

impl Append {
    /// Whether `state` holds more than the set that was merged, so that the log alone does not give the state.
    pub fn needs_earlier_records(&self) -> bool {
        matches!(&self.mutation, Mutation::Merge { merged, incoming, .. } if !Arc::ptr_eq(merged, incoming))
    }

    /// The state that readers see once this append is durable; `None` if the append deletes the set, or leaves it as it
    /// is.
    pub fn versions(&self) -> Option<&Arc<VersionSet>> {
        match &self.mutation {
            Mutation::Merge { merged: state, .. } => Some(state),
            Mutation::Remove { .. } | Mutation::Replaced(_) | Mutation::Hint(_) | Mutation::HintDelivered { .. } => {
                None
            }
        }
    }
}

/// The store could not read the state of a key. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Unreadable {
    /// The store's error message, which names the file.
    pub reason: String,
    /// Whether the data is damaged. If not, a later try may succeed.
    pub is_corrupt: bool,
    /// Whether the store has read an entry that is not a valid set. It stays that way until a write replaces it.
    pub is_undecodable: bool,
}

/// What became of a scan.
pub type ScanResult = Result<ScanPage, Unreadable>;

/// Where a shard puts its effects, in order.
pub type Effects = Vec<Effect>;
