//! Requests and responses between two nodes, each between the cores that hold the same partition.
//!
//! Every request ends with a [`PeerResponse`], or with [`RpcError`]. Data travels as a set: the delta of a write, or
//! all that a node holds of a key. The receiver merges the set into its own state.

use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{Key, NodeId};

use super::background_work::BackgroundWork;
use super::causality::{OperationHash, Replacement, VersionSet};
use super::merkle::{LEAVES_PER_TREE, LeafSet};

/// A request to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum PeerRequest {
    /// Merge this set into yours, durably. Answered by [`PeerResponse::Stored`] or [`PeerResponse::Report`].
    Merge(Merge),
    /// Read the durable state of a key. `known` is the [`VersionSet::digest`] of the sender's set: an equal set need
    /// not travel. Answered by [`PeerResponse::Versions`] or [`PeerResponse::DigestMatch`].
    Fetch { key: Key, known: Option<u64> },
    /// Read the newest appended state of a key, and whether the operation was replaced. Answered by
    /// [`PeerResponse::Versions`]. If the operation was replaced, the history of that set names it.
    FindOperation { key: Key, operation: OperationHash },
    /// Coordinate this request, and do not forward it again. Answered by [`PeerResponse::Outcome`].
    Forward(Box<Request>),
    /// Compare these partitions, which one core of the receiver holds. Answered by [`PeerResponse::DigestMatch`], or by
    /// [`PeerResponse::Digests`] with the root or all leaves of each partition's tree.
    Compare(Compare),
    /// Send the sets under these leaves that I do not have. Answered by [`PeerResponse::Page`].
    Pull(Box<Pull>),
    /// Send your sets in this range of keys, with an empty value in place of each value. Answered by
    /// [`PeerResponse::Page`].
    List(Box<List>),
    /// Take part in a step of garbage collection. Answered by [`PeerResponse::Gc`].
    Gc(Box<GcRequest>),
}

/// What a node sends a request to a peer for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// A client's request: a copy of a write, a read, or the whole request.
    Request,
    /// The delivery of a hint.
    Hint,
    /// The repair of owners that are out of sync.
    Repair,
    /// The transfer of a partition that this node gains.
    Transfer,
    /// A comparison, or a step of garbage collection. No data travels.
    Check,
}

/// A comparison of many partitions at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The partitions in ascending order; at least one.
    pub partitions: Arc<[Partition]>,
    /// Which digests of each tree are compared.
    pub level: TreeLevel,
    /// The [`combine_digests`](super::merkle::digest_of_all) of the sender's digests.
    pub digest: u64,
}

/// Which digests of a Merkle tree a comparison covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TreeLevel {
    /// The root.
    Root,
    /// All [`LEAVES`] leaves.
    Leaves,
}

/// A request for one page of the sets that the sender lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The partition.
    pub partition: Partition,
    /// Only keys under these leaves of the partition's tree.
    pub leaves: LeafSet,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Only keys up to this one, inclusive.
    pub through: Option<Key>,
    /// Digests of the sets that the sender holds in this range: these sets need not travel.
    pub known: Arc<[u64]>,
    /// What the sender pulls for. Both nodes charge the page to their budgets of background work.
    pub work: BackgroundWork,
}

/// A request for one page of the sets of a partition, without their values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The partition.
    pub partition: Partition,
    /// Only keys that begin with this prefix.
    pub prefix: Bytes,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Most sets on the page that have a value, 1 to `MAX_PAGE_KEYS`.
    pub limit: u16,
}

/// The response to [`PeerRequest::Pull`] and [`PeerRequest::List`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// By key: sets that the sender of a pull did not have, or all sets for a listing.
    pub entries: Vec<(Key, Arc<VersionSet>)>,
    /// For each `known` digest, whether the receiver has that set within this page. If not, the receiver lacks the set.
    pub matched: Vec<bool>,
    /// The last key of the page; `None` if the page is the last one.
    pub next: Option<Key>,
    /// Milliseconds for which the receiver of the page should ask for no further one: the clients of its sender come
    /// first.
    pub pause_ms: u16,
}

/// One step in a round of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcRequest {
    /// The partition whose tombstones are collected.
    pub partition: Partition,
    /// The number of the round. Rounds of a partition have ascending numbers.
    pub round: u32,
    /// The step to take part in.
    pub step: GcStep,
}

/// A step in a round of garbage collection (`gc/mod.rs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GcStep {
    /// To owners: which of these keys do you hold with exactly this digest?
    Agree(Vec<(Key, u64)>),
    /// To all members: has everything ended that was in flight for this partition when I first asked?
    Drain,
    /// To all members, once all have drained: refuse copies from before this round. A member that is no owner also says
    /// whether anything of the partition has arrived since it drained.
    Fence,
    /// To owners: neither show nor repair these keys any more. The flags refer to the keys of [`GcStep::Agree`].
    Hide(Vec<bool>),
    /// To owners: delete these keys durably. The flags refer to the keys of [`GcStep::Agree`].
    Purge(Vec<bool>),
}

/// A set for the receiver to merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The key of the set.
    pub key: Key,
    /// The set: the delta of a write, or all that the sender holds of the key.
    pub versions: Arc<VersionSet>,
    /// The owner for which the receiver stands in as a fallback. The receiver also stores a hint for that owner.
    pub hint_for: Option<NodeId>,
    /// With a hint or a retry: operations on the key that may have been replaced while the receiver lacked it, up to
    /// `MAX_HINT_OPERATIONS`.
    pub replaced: Box<[Replacement]>,
    /// Whether the set is meant to replace everything, so that the receiver may answer [`PeerResponse::Report`].
    pub wants_report: bool,
}

impl Merge {
    /// Asks to merge a set, and nothing more.
    pub fn new(key: &Key, set: &Arc<VersionSet>, stands_for: Option<NodeId>) -> Merge {
        Merge {
            key: key.clone(),
            versions: Arc::clone(set),
            hint_for: stands_for,
            replaced: Box::default(),
            wants_report: false,
        }
    }
}

/// The response to a peer's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    /// The set is merged, and durable.
    Stored,
    /// The set is merged and durable, but may not have replaced everything. This has the merged state of the key if
    /// the receiver held more than the set covers, and `None` if the receiver may lack acknowledged writes.
    Report(Option<Arc<VersionSet>>),
    /// Takes the place of [`PeerResponse::Versions`] or [`PeerResponse::Report`] if the receiver remembers that an operation
    /// of the request was replaced.
    Replaced {
        /// The receiver's state of the key.
        versions: Arc<VersionSet>,
        /// What replaced the operations.
        replaced: Box<[Replacement]>,
    },
    /// The receiver holds the same data as the sender.
    DigestMatch,
    /// The state of the key; `None` if the receiver holds nothing of it.
    Versions(Option<Arc<VersionSet>>),
    /// The result of a forwarded request.
    Outcome(Box<Outcome>),
    /// Digests of Merkle trees, in the order of the request.
    Digests(Vec<u64>),
    /// One page of sets.
    Page(Box<Page>),
    /// For [`GcStep::Agree`]: whether the receiver holds each key with that digest. For every other step: one flag
    /// that says whether the step is done.
    Gc(Vec<bool>),
    /// The receiver refused the request. Nothing was stored.
    Rejected(Rejection),
}

impl TreeLevel {
    /// Number of digests for each partition.
    pub fn digests(self) -> usize {
        match self {
            TreeLevel::Root => 1,
            TreeLevel::Leaves => LEAVES_PER_TREE,
        }
    }
}

impl Pull {
    /// Whether the sender wants the sets. If not, the response only says which of the `known` sets the receiver has.
    pub fn wants_data(&self) -> bool {
        self.work != BackgroundWork::Cleanup
    }
}

impl PeerRequest {
    /// A request to merge this set.
    pub fn merge(key: &Key, set: &Arc<VersionSet>, stands_for: Option<NodeId>) -> PeerRequest {
        PeerRequest::Merge(Merge::new(key, set, stands_for))
    }

    /// Whether a healthy node responds at once. Scans, anti-entropy and garbage collection may wait for the store.
    pub(super) fn expects_prompt_response(&self) -> bool {
        !matches!(self, PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::List(_) | PeerRequest::Gc(_))
    }

    /// Whether a client's read depends on the response, so that the receiver must have its data.
    pub fn is_read(&self) -> bool {
        matches!(self, PeerRequest::Fetch { .. } | PeerRequest::FindOperation { .. } | PeerRequest::List(_))
    }

    /// Whether the request writes data.
    pub fn is_write(&self) -> bool {
        match self {
            PeerRequest::Merge(_) => true,
            PeerRequest::Fetch { .. } | PeerRequest::FindOperation { .. } | PeerRequest::List(_) => false,
            PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::Gc(_) => false,
            PeerRequest::Forward(request) => request.is_write(),
        }
    }

    /// Whether the request is a write without any value, which a node accepts even if its disk is full.
    pub fn is_delete(&self) -> bool {
        match self {
            PeerRequest::Merge(merge) => merge.versions.with_values().next().is_none(),
            PeerRequest::Forward(request) => request.is_delete(),
            _ => false,
        }
    }

    /// The key of the request; `None` if the request is about no single key.
    pub fn key(&self) -> Option<&Key> {
        match self {
            PeerRequest::Merge(merge) => Some(&merge.key),
            PeerRequest::Fetch { key, .. } | PeerRequest::FindOperation { key, .. } => Some(key),
            PeerRequest::Forward(request) => request.key(),
            PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::List(_) | PeerRequest::Gc(_) => None,
        }
    }

    /// The partition of the request, or the first of several. A request can name one that the ring does not have.
    pub fn partition(&self, ring: Ring) -> Partition {
        match self {
            PeerRequest::Merge(Merge { key, .. })
            | PeerRequest::Fetch { key, .. }
            | PeerRequest::FindOperation { key, .. } => ring.partition(key),
            PeerRequest::Forward(request) => request.partition(ring),
            PeerRequest::Compare(compare) => compare.partitions[0],
            PeerRequest::Pull(pull) => pull.partition,
            PeerRequest::List(list) => list.partition,
            PeerRequest::Gc(collect) => collect.partition,
        }
    }
}

/// Why a peer refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The peer knows a newer layout than the sender: exchange layouts, then send the request again.
    LayoutMismatch(LayoutId),
    /// The peer knows a later garbage collection round than the sender: the sender may send a copy from before that
    /// round.
    StaleRound(u32),
    /// The peer has lost its data, or never had it, or its copy of the partition is damaged: nobody may read from it.
    NoData,
    /// The peer has no room for another request.
    Overloaded,
    /// The peer's disk is full.
    DiskFull,
    /// The peer's log has failed, and its core refuses writes until the node restarts.
    WalFailed,
    /// The peer has no room for another hint.
    HintsFull,
    /// The peer's store could not read the data.
    Unreadable,
    /// The peer's copy of the key cannot be decoded. The next merge replaces it.
    Undecodable,
    /// The peer is stopping.
    ShuttingDown,
    /// The request's deadline passed before the peer was done. The peer may still do what the request asked for.
    Timeout,
}

/// What became of a request to a peer.
pub type PeerResult = Result<PeerResponse, RpcError>;

/// Why a request has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcError {
    /// There is no connection, so the request was not sent. [`Input::Connected`] says when there is one.
    ///
    /// [`Input::Connected`]: super::io::Input::Linked
    NotConnected,
    /// The connection had no room, or the peer did not understand the request. Nothing was done.
    NotAccepted,
    /// The connection was lost: the peer may have done what the request asked for.
    Lost,
}
