//! The RPCs between nodes. Each goes from a shard to the peer's shard for the same partition.
//!
//! Every request completes with a [`PeerResponse`] or an [`RpcError`]. Data is sent as a [`VersionSet`], which is
//! either the delta of a write or all versions of a key, and the receiver merges it into its own.

pub mod background_work;

use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::message::{KeyRange, OperationNumber, Outcome, Request};
use sloop_wire::request::request_bytes;
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{ActorId, Key, NodeId, WallTime};

use super::causality::{
    AcceptorRecord, Ballot, CausalHistory, LoadMode, OperationHash, Replacement, Splice, VersionSet,
};
use super::limits::MIN_LARGE_SET_BYTES;
use super::merkle::{LEAVES_PER_TREE, LeafSet, RegisterLeaves};
use crate::causality::entries::EncodedEntries;
use crate::changes::{LogPage, LogQuery};
use crate::peer::background_work::BackgroundWork;
use crate::ring::View;

/// A request to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum PeerRequest {
    /// Merge versions and fsync them. Answered by [`PeerResponse::Stored`], or by
    /// [`PeerResponse::PerReplica`] if the merge is passed on.
    Merge(Merge),
    /// Ask whether the receiver needs a large merge, whose values are left empty here. Answered by
    /// [`PeerResponse::Wanted`], or by [`PeerResponse::Stored`] if the merge would change nothing.
    Offer(Merge),
    /// Announce that a large merge of this key is still on its way. Answered by [`PeerResponse::Wanted`].
    Sending(Key),
    /// Read the durable versions of a key. Answered by [`PeerResponse::Versions`] or [`PeerResponse::DigestMatch`], or
    /// by [`PeerResponse::Replaced`] if the read precedes a write.
    Fetch(Fetch),
    /// Coordinate this request, and do not forward it again. Answered by [`PeerResponse::Outcome`].
    Forward(Box<Request>),
    /// Compare the Merkle trees of partitions that belong to one shard of the receiver. Answered by
    /// [`PeerResponse::DigestMatch`], or by [`PeerResponse::Digests`] with the root or all leaves of each tree, or
    /// by [`PeerResponse::Rewound`] in place of either.
    Compare(Compare),
    /// Return the keys under the given Merkle tree leaves whose versions the sender lacks. Answered by
    /// [`PeerResponse::Pulled`].
    Pull(Box<Pull>),
    /// Once all earlier WAL records are durable, compare the registers of at least one partition with the sender's.
    /// Answered by [`PeerResponse::Acceptors`].
    Recover(Box<[(Partition, RegisterLeaves)]>),
    /// Return the versions of a key range, with empty values. Answered by [`PeerResponse::Page`].
    List(Box<List>),
    /// Run a step of garbage collection. Answered by [`PeerResponse::Gc`].
    Gc(Box<GcRequest>),
    /// Vote in a phase of a Paxos round. Refused with [`PeerResponse::Outbid`].
    Vote(Vote),
    /// Show that the shard of this partition is running. Answered by [`PeerResponse::Ack`].
    Ping(Partition),
    /// Confirm the register of a quorum read. Answered by [`PeerResponse::DigestMatch`] or [`Rejection::Unconfirmed`].
    Confirm(Confirm),
    /// Read a linearizable key without its proposer. Answered by [`PeerResponse::Outcome`] or
    /// [`Rejection::Unconfirmed`]. With [`LoadMode::Head`], which needs cluster version 6, the value is empty.
    QuorumRead(Key, LoadMode),
    /// Fail the forwarded attempts of a waiting put, whose client has hung up. Answered by [`PeerResponse::Ack`].
    Withdraw { key: Key, operation: OperationNumber },
    /// Count the backlog of hints that the shard of this partition has for `target`, in all of its partitions. Answered
    /// by [`PeerResponse::Backlog`].
    ///
    /// If `target` is the receiver itself, asks whether it has hints for any node.
    CountHints { partition: Partition, target: NodeId },
    /// Read the node's change log, through the shard of this partition. Answered by [`PeerResponse::Changes`].
    Changes(Partition, Box<LogQuery>),
    /// Pull the writes that other nodes hold of the shard's partitions. Answered by [`PeerResponse::Gathered`]. It is
    /// the only request that a node also sends to its own cores.
    Gather(Gather),
    /// Send a comparison, pull, merge or offer on to this node, to which the sender has no link. Answered by that
    /// node's response, or by [`Rejection::NoRoute`]. It needs cluster version 6.
    Relay(NodeId, Box<PeerRequest>),
}

/// Asks a shard to gather what other nodes held when it first heard of a barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gather {
    /// A partition of the shard.
    pub partition: Partition,
    /// The [id](crate::changes::Barrier::id) of the barrier.
    pub barrier: u64,
    /// A digest of the sender's layouts, and of the receiver's cores. The receiver must have the same.
    pub topology: u64,
    /// Whether to gather from the other replicas too, and not only from the fallbacks.
    pub includes_replicas: bool,
}

/// How far a shard has come with a [`Gather`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gathered {
    /// The members from which it has all partitions that they do not replicate in every layout.
    pub fallbacks: Vec<NodeId>,
    /// The members from which it has all partitions that they do.
    pub replicas: Vec<NodeId>,
    /// Number of copies of partitions that it has gathered.
    pub copies: u32,
}

impl Gathered {
    /// Returns whether the shard has gathered a node's copy of one of its partitions.
    pub(crate) fn includes(&self, view: &View, (partition, node): (Partition, NodeId)) -> bool {
        (if view.is_lasting_replica(node, partition) { &self.replicas } else { &self.fallbacks }).contains(&node)
    }
}

/// Asks a replica whether a register is its newest one, and whether it has durably voted for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirm {
    /// The linearizable key.
    pub key: Key,
    /// The sender's [epoch](Ballot::epoch), which the receiver must share.
    pub epoch: u64,
    /// The digest of the register, or `None` to confirm that the key is not stored.
    pub digest: Option<u64>,
}

/// A proposer's request for a vote on a linearizable key. With its vote, an acceptor durably promises to refuse all
/// lower ballots in the key's partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The key.
    pub key: Key,
    /// The proposer's ballot.
    pub ballot: Ballot,
    /// The phase.
    pub kind: VoteKind,
}

/// The two phases of Paxos.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteKind {
    /// Return the newest register. Answered by [`PeerResponse::Promise`].
    Prepare {
        /// The digest of the proposer's register.
        known: Option<u64>,
    },
    /// Merge a register and fsync it. Answered by [`PeerResponse::Stored`].
    Accept {
        /// The proposal. With a splice, it is sent with an empty value.
        register: Arc<VersionSet>,
        /// Builds the value from the acceptor's register, or else is refused with [`Rejection::NoBase`].
        splice: Option<Arc<Splice>>,
        /// Whether even a full disk accepts it: only its ballot is new, which reads depend on, or it frees space.
        fits_reserve: bool,
    },
}

impl Vote {
    /// Returns whether this is the second phase.
    pub fn is_accept(&self) -> bool {
        matches!(self.kind, VoteKind::Accept { .. })
    }

    /// Returns the register of an accept.
    pub fn register(&self) -> Option<&Arc<VersionSet>> {
        match &self.kind {
            VoteKind::Prepare { .. } => None,
            VoteKind::Accept { register, .. } => Some(register),
        }
    }

    /// Returns the size of the whole proposal, even if it is spliced. A splice thus takes the same connection as its
    /// base, and does not overtake it.
    pub(crate) fn bytes(&self) -> usize {
        match &self.kind {
            VoteKind::Prepare { .. } => 0,
            VoteKind::Accept { register, splice, .. } => {
                register.bytes().max(splice.as_ref().map_or(0, |splice| splice.stripped_bytes()))
            }
        }
    }

    /// Takes the splice out of an accept, and returns an accept that has it in place of the value.
    pub(crate) fn take_spliced(&mut self) -> Option<Vote> {
        let VoteKind::Accept { register, splice, fits_reserve } = &mut self.kind else { return None };
        let splice = Some(splice.take()?);
        let register = Arc::new(register.with_empty_values());
        let kind = VoteKind::Accept { register, splice, fits_reserve: *fits_reserve };
        Some(Vote { key: self.key.clone(), ballot: self.ballot, kind })
    }
}

/// The traffic class of an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Work for a client: a replicated write, a read, or a forwarded request.
    Request,
    /// Hinted handoff.
    Hint,
    /// Read repair and anti-entropy repair.
    Repair,
    /// Streaming of a partition that this node gains in a layout change.
    Transfer,
    /// Merkle tree comparisons, offers and garbage collection, which carry no values.
    Check,
}

/// A comparison of the Merkle trees of many partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The partitions in ascending order; at least one.
    pub partitions: Arc<[Partition]>,
    /// Which digests of each tree are compared.
    pub level: TreeLevel,
    /// The [`combine_digests`](super::merkle::combine_digests) of the sender's digests.
    pub digest: u64,
    /// If set, both sides leave the writes with a later timestamp out of their trees.
    pub cutoff: Option<WallTime>,
}

/// Which digests of a Merkle tree a comparison covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TreeLevel {
    /// The root.
    Root,
    /// The root, or an earlier one if the receiver knows that no copy has since counted towards a quorum of the layout
    /// that reads use. It needs cluster version 6.
    CountedRoot,
    /// All [`LEAVES_PER_TREE`] leaves.
    Leaves,
}

/// A request for one page of the versions that the sender lacks, in [storage order](crate::io::scan::storage_position).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The partition.
    pub partition: Partition,
    /// Only keys under these leaves of the partition's tree.
    pub leaves: LeafSet,
    /// The kind of keys.
    pub scope: PullScope,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Only keys up to this one, inclusive.
    pub through: Option<Key>,
    /// Digests of the sender's keys in this range. Keys with one of these digests are not returned.
    pub known: Arc<[u64]>,
    /// The [`skip_hash`]es, in ascending order, of keys that are not returned if their versions are large.
    pub skipped: Box<[u64]>,
    /// The purpose of the pull. Both nodes charge the page to their throttles.
    pub work: BackgroundWork,
}

/// Which keys a pull covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullScope {
    /// All keys.
    All,
    /// The linearizable keys, even if the receiver has lost some.
    Registers,
    /// The linearizable keys, provided that the receiver may vote and can read all of them. This counts as a prepare.
    Votes,
}

/// A replica's response to [`PeerRequest::Recover`] for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptorState {
    /// The replica's promise and floor.
    pub record: AcceptorRecord,
    /// Whether the replica may have forgotten votes itself.
    pub status: AcceptorStatus,
    /// The leaves under which the replica may have registers that the sender lacks.
    pub leaves: LeafSet,
}

/// Whether an acceptor is known to remember all of its votes in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptorStatus {
    /// It does, and votes.
    Recovered,
    /// It has no sign of a loss, but cannot vote right now.
    Restarted,
    /// It has lost data or its whole disk, or is about to lose data.
    Damaged,
}

/// A request for one page of a partition's keys and versions, without values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The partition.
    pub partition: Partition,
    /// Only keys that start with this prefix.
    pub prefix: Bytes,
    /// Only keys within these bounds, and in this direction. Any but the default needs cluster version 6.
    pub range: KeyRange,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Maximum number of keys with a value on the page, from 1 to `MAX_PAGE_KEYS`.
    pub limit: u16,
}

/// The response to [`PeerRequest::List`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Page {
    /// The keys in the direction of the listing, with their versions.
    pub entries: Vec<(Key, Arc<VersionSet>)>,
    /// The last key of the page, or `None` if this is the last page.
    pub next: Option<Key>,
    /// The epoch in which the replica could vote throughout its scan, so that it would [confirm](Confirm) the registers
    /// that it has voted for.
    pub voting_epoch: Option<u64>,
}

impl Page {
    /// Looks up the versions of a key on a page whose keys ascend.
    pub fn get(&self, key: &Key) -> Option<&VersionSet> {
        let index = self.entries.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
        Some(&self.entries[index].1)
    }
}

/// The response to [`PeerRequest::Pull`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PulledPage {
    /// The versions that the sender of the pull lacks, in storage order.
    pub entries: EncodedEntries,
    /// For each `known` digest, whether the responder has it within this page.
    pub matched: Vec<bool>,
    /// The last key of the page, or `None` if this is the last page.
    pub next: Option<Key>,
    /// Backpressure: milliseconds to wait before requesting the next page, so that the responder's clients get
    /// priority.
    pub pause_ms: u16,
}

/// One step in a round of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcRequest {
    /// The partition whose tombstones are collected.
    pub partition: Partition,
    /// The round number, which increases within a partition.
    pub round: u32,
    /// The step to run.
    pub step: GcStep,
}

/// A step in a round of garbage collection (`gc/mod.rs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GcStep {
    /// Asks the replicas which of these keys they hold with exactly this digest.
    Agree(Vec<(Key, u64)>),
    /// Asks all participants whether they have finished the operations on the partition that were in flight at the
    /// first `Drain` request.
    Drain,
    /// Tells all participants, once all have drained, to reject writes from before this round. One that is not a
    /// replica also reports whether it has received a write for the partition since it drained. A replica reports
    /// which keys are unchanged since [`GcStep::Agree`].
    Fence,
    /// Tells the replicas to hide keys from reads and repair. The flags refer to the keys of [`GcStep::Agree`].
    Hide(Vec<bool>),
    /// Tells the replicas to remove keys durably. The flags refer to the keys of [`GcStep::Agree`].
    Purge(Vec<bool>),
    /// Asks the replicas, after the fence, for which of these actors the key has this digest of their dots and sums.
    Settle(Key, Vec<(ActorId, u64)>),
    /// Tells the replicas whose removed sums are closed. The flags refer to the actors of [`GcStep::Settle`].
    Close(Vec<bool>),
}

/// Versions for the receiver to merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The key.
    pub key: Key,
    /// The delta of a write, or all of the sender's versions of the key.
    pub versions: Arc<VersionSet>,
    /// The replica for which the receiver acts as a fallback, and stores a hint.
    pub hint_for: Option<NodeId>,
    /// For a hint or a retry: up to `MAX_HINT_OPERATIONS` operations that may have been replaced while the receiver
    /// lacked the key.
    pub replaced: Box<[Replacement]>,
    /// The other replicas in the receiver's region, to which it passes the merge on as their gateway.
    pub pass_to: Box<[NodeId]>,
    /// Builds the versions of a patch from the receiver's, or else is refused with [`Rejection::NoBase`]. With it,
    /// `versions` are sent [stripped](Splice::strip). It needs cluster version 6.
    pub splice: Option<Arc<Splice>>,
}

/// A read of a key's durable versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The key to read.
    pub key: Key,
    /// The [`VersionSet::digest`] of the sender's versions. If it matches, the receiver need not send its own.
    pub known: Option<u64>,
    /// The write that this read precedes, if any.
    pub before_write: Option<Box<BeforeWrite>>,
}

/// What a replica needs to know about the write that a [`PeerRequest::Fetch`] precedes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BeforeWrite {
    /// The coordinator's history of the key. A replica that is merely behind need not send its values.
    pub seen: CausalHistory,
    /// The write's operation, if it has an id.
    pub operation: Option<OperationHash>,
}

impl Merge {
    /// Creates a merge without replaced operations.
    pub fn new(key: &Key, versions: &Arc<VersionSet>, hint_for: Option<NodeId>) -> Merge {
        Merge {
            key: key.clone(),
            versions: Arc::clone(versions),
            hint_for,
            replaced: Box::default(),
            pass_to: Box::default(),
            splice: None,
        }
    }

    /// Takes the splice out of a merge, and returns a merge that has it in place of the versions that it builds.
    pub(crate) fn take_spliced(&mut self) -> Option<Merge> {
        let splice = self.splice.take()?;
        Some(Merge { versions: Arc::new(splice.strip(&self.versions)), splice: Some(splice), ..self.clone() })
    }

    /// Returns the size of the whole versions, even if they are stripped. A splice thus takes the same connection as
    /// its base, and does not overtake it.
    pub(crate) fn bytes(&self) -> usize {
        self.versions.bytes() + self.splice.as_ref().map_or(0, |splice| splice.stripped_bytes())
    }
}

/// The response to a peer's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    /// The versions have been merged and fsynced.
    Stored,
    /// The shard has handled a request that neither reads nor writes data.
    Ack,
    /// Whether to send the offered versions. False if the receiver is already getting the key from another node.
    Wanted(bool),
    /// Sent instead of [`PeerResponse::Versions`] if the receiver knows that an operation
    /// of the request was replaced.
    Replaced {
        /// The receiver's versions of the key.
        versions: Arc<VersionSet>,
        /// The operations, and the writes that replaced them.
        replaced: Box<[Replacement]>,
    },
    /// The responses to a merge that was [passed on](Merge::pass_to), each with the replicas that sent it. A replica,
    /// even the gateway itself, is missing if it was slow or unreachable. Such responses are never nested.
    PerReplica(Vec<(Vec<NodeId>, PeerResponse)>),
    /// The receiver holds the same data as the sender or, before a write, nothing that the sender lacks.
    DigestMatch,
    /// The key's versions, or `None` if the receiver does not have the key.
    Versions(Option<Arc<VersionSet>>),
    /// The result of a forwarded request, or the error that replaces versions that exceed a frame.
    Outcome(Box<Outcome>),
    /// Digests of Merkle trees, in the order of the request.
    Digests(Vec<u64>),
    /// The result of a comparison from which the receiver has left out writes ([`Compare::cutoff`]).
    Rewound {
        /// The digests cover everything that the receiver held this many milliseconds ago.
        by_ms: u32,
        /// As in [`PeerResponse::Digests`], or empty if they match.
        digests: Box<[u64]>,
    },
    /// One page of a listing.
    Page(Box<Page>),
    /// One page of the versions that the sender of a pull lacks.
    Pulled(Box<PulledPage>),
    /// For each partition of [`PeerRequest::Recover`], the receiver's state, or `None` if it is not a replica.
    Acceptors(Box<[Option<AcceptorState>]>),
    /// For [`GcStep::Agree`], whether the receiver holds each key with the given digest, and for
    /// [`GcStep::Settle`] likewise for each actor. For every other step, one flag that says whether the step is
    /// complete. For [`GcStep::Fence`], a flag for each key follows it.
    Gc(Vec<bool>),
    /// A vote for a prepare.
    Promise {
        /// The receiver's register, unless it has none or the same as the sender.
        register: Option<Arc<VersionSet>>,
        /// An upper bound on the current time.
        time_upper_bound: WallTime,
    },
    /// The receiver does not vote, because it has promised this higher ballot, or has a higher register of it.
    Outbid(Ballot),
    /// For [`PeerRequest::CountHints`], the number of hints that the target should wait for.
    Backlog(u64),
    /// A page of the receiver's change log.
    Changes {
        /// The [generation](crate::ring::NodeRecord::generation) of its data directory.
        generation: u32,
        /// The page, or `None` if the receiver keeps no log.
        page: Option<Box<LogPage>>,
    },
    /// The progress of a [`PeerRequest::Gather`].
    Gathered(Box<Gathered>),
    /// The receiver rejected the request.
    Rejected(Rejection),
}

impl PeerResponse {
    /// Returns whether this response to a merge says that the versions are durable.
    #[inline]
    pub fn is_stored(&self) -> bool {
        matches!(self, PeerResponse::Stored)
    }
}

impl TreeLevel {
    /// Returns the number of digests per partition.
    pub fn digests(self) -> usize {
        match self {
            TreeLevel::Root | TreeLevel::CountedRoot => 1,
            TreeLevel::Leaves => LEAVES_PER_TREE,
        }
    }
}

/// Returns the hash by which [`Pull::skipped`] names a key.
pub fn skip_hash(key: &[u8]) -> u64 {
    seahash::hash(key)
}

impl PullScope {
    /// Returns the prefix that the keys have in common.
    pub fn prefix(self) -> Bytes {
        Bytes::from_static(if self == PullScope::All { b"" } else { b"=" })
    }
}

impl Pull {
    /// Returns whether the sender wants versions. If not, the response only says which `known` digests match.
    pub fn wants_versions(&self) -> bool {
        self.work != BackgroundWork::Cleanup
    }
}

impl PeerRequest {
    /// Returns the rejection of a request that has expired before it was started. A timeout would tell the forwarder of
    /// a patch that it may have run.
    pub fn expiry_rejection(&self) -> Rejection {
        match self {
            PeerRequest::Forward(request) if matches!(**request, Request::Patch(_)) => Rejection::NoData,
            _ => Rejection::Timeout,
        }
    }

    /// Creates a request for [`Merge::new`].
    pub fn merge(key: &Key, versions: &Arc<VersionSet>, hint_for: Option<NodeId>) -> PeerRequest {
        PeerRequest::Merge(Merge::new(key, versions, hint_for))
    }

    /// Returns whether a healthy node responds to this request promptly. Background work may have to wait for the disk,
    /// and a large write for the network. A forwarded request waits for other nodes, so its coordinator is pinged
    /// instead.
    pub(super) fn expects_prompt_response(&self) -> bool {
        match self {
            PeerRequest::Fetch(_) => true,
            PeerRequest::Merge(merge) => !merge.versions.is_large(),
            PeerRequest::Forward(_) | PeerRequest::QuorumRead(..) | PeerRequest::Recover(_) => false,
            PeerRequest::Vote(vote) => vote.bytes() < MIN_LARGE_SET_BYTES,
            PeerRequest::Ping(_) | PeerRequest::Confirm(_) => true,
            PeerRequest::Gather(_) | PeerRequest::Relay(..) => false,
            PeerRequest::Offer(_) | PeerRequest::Sending(_) | PeerRequest::List(_) => false,
            PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::Gc(_) => false,
            PeerRequest::Withdraw { .. } | PeerRequest::CountHints { .. } | PeerRequest::Changes(..) => false,
        }
    }

    /// Returns whether a client's read or a Paxos round depends on the response, so that the receiver needs its data.
    pub fn is_read(&self) -> bool {
        matches!(self, PeerRequest::Fetch(_) | PeerRequest::List(_) | PeerRequest::Vote(_) | PeerRequest::Confirm(_))
    }

    /// Returns whether the request writes data.
    pub fn is_write(&self) -> bool {
        match self {
            PeerRequest::Merge(_) | PeerRequest::Offer(_) => true,
            PeerRequest::Fetch(_) | PeerRequest::List(_) | PeerRequest::Changes(..) | PeerRequest::Gather(_) => false,
            PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::Gc(_) | PeerRequest::Sending(_) => false,
            PeerRequest::Recover(_) | PeerRequest::Withdraw { .. } | PeerRequest::CountHints { .. } => false,
            PeerRequest::Forward(request) => request.is_write(),
            PeerRequest::Vote(vote) => vote.is_accept(),
            PeerRequest::Ping(_) | PeerRequest::Confirm(_) | PeerRequest::QuorumRead(..) => false,
            PeerRequest::Relay(..) => false,
        }
    }

    /// Returns whether the request is a write that a node admits even if its disk is full.
    pub fn may_shrink(&self) -> bool {
        match self {
            PeerRequest::Merge(merge) => merge.splice.is_none() && merge.versions.with_values().next().is_none(),
            PeerRequest::Forward(request) => request.may_shrink(),
            PeerRequest::Vote(Vote { kind: VoteKind::Accept { register, fits_reserve, .. }, .. }) => {
                *fits_reserve || register.with_values().next().is_none()
            }
            _ => false,
        }
    }

    /// Returns the key of a single-key request.
    pub fn key(&self) -> Option<&Key> {
        match self {
            PeerRequest::Merge(merge) | PeerRequest::Offer(merge) => Some(&merge.key),
            PeerRequest::Sending(key) | PeerRequest::Vote(Vote { key, .. }) => Some(key),
            PeerRequest::Fetch(Fetch { key, .. }) => Some(key),
            PeerRequest::Confirm(Confirm { key, .. }) | PeerRequest::QuorumRead(key, _) => Some(key),
            PeerRequest::Withdraw { key, .. } => Some(key),
            PeerRequest::Forward(request) => request.key(),
            PeerRequest::Changes(..) | PeerRequest::Gather(_) | PeerRequest::Relay(..) => None,
            PeerRequest::Recover(_) | PeerRequest::Ping(_) | PeerRequest::CountHints { .. } => None,
            PeerRequest::Compare(_) | PeerRequest::Pull(_) | PeerRequest::List(_) | PeerRequest::Gc(_) => None,
        }
    }

    /// Returns the request's partition, or the first of several. It is untrusted, and may be outside the ring.
    pub fn partition(&self, ring: Ring) -> Partition {
        match self {
            PeerRequest::Merge(Merge { key, .. })
            | PeerRequest::Offer(Merge { key, .. })
            | PeerRequest::Sending(key)
            | PeerRequest::Confirm(Confirm { key, .. })
            | PeerRequest::QuorumRead(key, _)
            | PeerRequest::Withdraw { key, .. }
            | PeerRequest::Vote(Vote { key, .. })
            | PeerRequest::Fetch(Fetch { key, .. }) => ring.partition(key),
            PeerRequest::Forward(request) => request.partition(ring),
            PeerRequest::Compare(compare) => compare.partitions[0],
            PeerRequest::Pull(pull) => pull.partition,
            PeerRequest::Ping(partition) | PeerRequest::CountHints { partition, .. } => *partition,
            PeerRequest::Recover(partitions) => partitions[0].0,
            PeerRequest::List(list) => list.partition,
            PeerRequest::Changes(partition, _) | PeerRequest::Gather(Gather { partition, .. }) => *partition,
            PeerRequest::Gc(request) => request.partition,
            PeerRequest::Relay(_, request) => request.partition(ring),
        }
    }
}

/// Returns whether a client's request carries a value of at least [`MIN_LARGE_SET_BYTES`].
pub(crate) fn has_large_value(request: &Request) -> bool {
    request.value().is_some_and(|value| value.len() >= MIN_LARGE_SET_BYTES)
        || matches!(request, Request::Patch(patch) if patch.bytes() >= MIN_LARGE_SET_BYTES)
        || request.hash_patch().is_some_and(|patch| patch.bytes() >= MIN_LARGE_SET_BYTES)
}

/// Why a peer rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The peer knows a newer layout. The sender should synchronize layouts and retry.
    LayoutMismatch(LayoutId),
    /// The request is from an outdated GC round, and may carry stale versions. Holds the peer's round number.
    StaleRound(u32),
    /// The peer cannot serve reads of the partition, because it has not received the data, or has lost it. In
    /// response to [`PeerRequest::CountHints`], it means that quorums need the sender's vote.
    NoData,
    /// The peer has dropped corrupt keys of the partition, and is not a complete source until it has restored them.
    Restoring,
    /// The peer must not store the partition or coordinate its requests, because it is not one of its holders.
    NotHolder,
    /// The peer has too many requests in progress, or postpones anti-entropy while it waits for its hints.
    Overloaded,
    /// The peer's disk is full.
    DiskFull,
    /// The peer's store or WAL has stopped making progress, so the next replica may take over as the proposer.
    DiskHung,
    /// The peer's WAL has failed, and its shard rejects writes until the node restarts.
    WalFailed,
    /// The peer's memory limit for hints is reached.
    HintsFull,
    /// The peer's store could not read the data.
    Unreadable,
    /// The peer's stored versions of the key cannot be decoded. The next merge replaces them.
    Undecodable,
    /// The peer cannot confirm a quorum read, which therefore needs other replicas or the proposer. In response to an
    /// accept, it means that the proposal is a [fork](VersionSet::is_fork_of) of the peer's register.
    Unconfirmed,
    /// The peer lacks the versions that a splice builds on, and needs the whole proposal or merge.
    NoBase,
    /// The peer got no response to the request that it was to relay, which may still be applied.
    NoRoute,
    /// The peer is shutting down.
    ShuttingDown,
    /// The request timed out on the peer, which may still apply it.
    Timeout,
}

/// The result of an RPC.
pub type PeerResult = Result<PeerResponse, RpcError>;

/// Why an RPC has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcError {
    /// There is no connection, so the request was not sent. [`Input::Connected`] follows when there is one.
    ///
    /// [`Input::Connected`]: super::io::Input::Connected
    NotConnected,
    /// The send buffer was full, or the peer did not understand the request. The request had no effect.
    NotAccepted,
    /// The connection was lost, or has stopped moving bytes. The peer may have applied the request.
    Lost,
}

/// An upper estimate of a request's size without its payload.
const OVERHEAD_BYTES: usize = 256;

/// Estimates the size of a request in bytes, without encoding it.
pub fn peer_request_bytes(request: &PeerRequest) -> usize {
    let payload_bytes = match request {
        PeerRequest::Merge(merge) | PeerRequest::Offer(merge) => merge.bytes() + size_of_val(&*merge.replaced),
        PeerRequest::Forward(request) => request_bytes(request),
        PeerRequest::Pull(pull) => 8 * (pull.known.len() + pull.skipped.len()),
        PeerRequest::List(list) => list.prefix.len() + list.range.start().len() + list.range.end().len(),
        PeerRequest::Changes(_, query) => query.prefix.len(),
        PeerRequest::Recover(partitions) => partitions.iter().map(|(_, leaves)| 2 + 8 * leaves.encode().count()).sum(),
        PeerRequest::Gc(gc) => match &gc.step {
            GcStep::Agree(keys) => keys.iter().map(|(key, _)| key.as_bytes().len() + 10).sum(),
            GcStep::Settle(key, actors) => key.as_bytes().len() + 16 * actors.len(),
            GcStep::Drain | GcStep::Fence | GcStep::Hide(_) | GcStep::Purge(_) | GcStep::Close(_) => 0,
        },
        PeerRequest::Fetch(_) | PeerRequest::Compare(_) => 0,
        PeerRequest::Vote(vote) => vote.bytes(),
        PeerRequest::Relay(_, request) => return peer_request_bytes(request),
        PeerRequest::Sending(_) | PeerRequest::Ping(_) | PeerRequest::Confirm(_) | PeerRequest::QuorumRead(..) => 0,
        PeerRequest::Withdraw { .. } | PeerRequest::CountHints { .. } | PeerRequest::Gather(_) => 0,
    };
    OVERHEAD_BYTES + payload_bytes
}
