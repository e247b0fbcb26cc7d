//! The inputs and results of invariants.

use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::Stats;
use sloop_replication::io::Append;
use sloop_replication::peer::{PeerRequest, PeerResponse};
use sloop_replication::repair::OutOfSync;
use sloop_replication::ring::View;
use sloop_replication::shard::Shard;
use sloop_store::Engine;
use sloop_wire::message::{ChangedKeys, Outcome, ReadResult};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{CoreId, Instant, Key, NodeId};

use super::model::{Call, PartitionAccess, Rank, RecoveredState, Vote};
use crate::event::{CallId, NodeIndex};

/// An event in the cluster. The [`Model`] has already been updated with the event, except for [`Observation::Durable`],
/// where it still has the previous state of the key.
pub(crate) enum Observation<'a> {
    /// A node appends to its log.
    Appended {
        node: NodeIndex,
        append: &'a Append,
        /// The view of the shard that appends.
        view: &'a View,
        /// Whether the append created the version, rather than receiving it from a peer.
        is_new: bool,
    },
    /// An append is durable.
    Durable { node: NodeIndex, append: &'a Append },
    /// A client request arrives at a node.
    Arrived {
        caller: CallId,
        core: CoreId,
        call: &'a Call,
        /// Whether the node starts the request, rather than rejecting it as expired.
        is_started: bool,
    },
    /// A node replies to a request.
    Replied { call: &'a Call, outcome: &'a Outcome },
    /// A client gets a reply. The outcome is `None` if the connection ended or the client gave up.
    Received { call: &'a Call, outcome: Option<&'a Outcome> },
    /// A client learns that its write was applied, and has since been replaced.
    Superseded { call: &'a Call },
    /// A node sends a request to a peer.
    PeerRequest { node: NodeIndex, to: NodeId, request: &'a PeerRequest },
    /// A node responds to a peer request.
    PeerResponse { node: NodeIndex, access: PartitionAccess, response: &'a PeerResponse },
    /// A node votes for a prepare or an accept request of another.
    Voted { node: NodeIndex, vote: &'a Vote },
    /// A quorum has accepted a register.
    Chosen { key: &'a Key, rank: Rank },
    /// A node switches to a new view.
    ViewChanged { node: NodeIndex, view: &'a View },
    /// A shard reports that it has completed the transfer step of the change to this layout.
    Transferred { node: NodeIndex, core: CoreId, layout: LayoutId },
    /// A node has restarted and recovered this state.
    Restarted { node: NodeIndex, recovered: &'a RecoveredState },
    /// A node replaces a corrupt tree, and loses these keys.
    Rebuilt { node: NodeIndex, lost: &'a BTreeSet<Key> },
    /// A shard is about to resume from a pause.
    Resuming { node: NodeIndex, core: CoreId, shard: &'a Shard },
    /// A shard has finished a tick.
    Tick {
        node: NodeIndex,
        core: CoreId,
        shard: &'a Shard,
        engine: &'a Engine,
        stats: &'a Stats,
        /// The partitions that are out of sync with other replicas.
        divergences: &'a [OutOfSync],
    },
    /// All faults have ended and the cluster is quiescent.
    Quiescent(&'a QuiescentState),
    /// Something has happened to the change feed.
    Feed(FeedEvent<'a>),
}

/// An event of the change feed. `found` is `None` if the key is unreadable.
#[derive(Clone, Copy)]
pub(crate) enum FeedEvent<'a> {
    /// The consumer receives the page that follows the cursor `from`.
    Page { page: &'a ChangedKeys, from: &'a str },
    /// It has read a key of a page.
    Read { key: &'a Key, started_at: Instant, found: Option<&'a ReadResult> },
    /// It has read all keys of a complete page.
    Complete { requested_at: Instant },
    /// It has read all keys of the page that answers its request to catch up.
    Proven { asked_at: Instant },
    /// This node has told it that it has passed a barrier.
    Passed { node: NodeIndex, asked_at: Instant },
    /// It has passed a barrier, and then read a key as a dump would.
    Dumped { key: &'a Key, asked_at: Instant, found: &'a ReadResult },
    /// It has received an empty complete page from a quiescent cluster.
    CaughtUp { requested_at: Instant },
    /// It has then read a key again.
    Audited { key: &'a Key, found: Option<&'a ReadResult> },
    /// Its cursor has expired.
    Expired,
    /// A node reports that its log lacks keys. `has_fault` says whether a fault or the retention explains that.
    LogLost { node: NodeIndex, has_fault: bool },
}

impl Observation<'_> {
    /// Returns the key of an event that concerns a client request or the data of one key.
    pub(crate) fn key(&self) -> Option<&Key> {
        match self {
            Observation::Appended { append, .. } | Observation::Durable { append, .. } => Some(&append.key),
            Observation::Arrived { call, .. }
            | Observation::Replied { call, .. }
            | Observation::Superseded { call }
            | Observation::Received { call, .. } => call.request.key(),
            Observation::Chosen { key, .. } => Some(key),
            Observation::Voted { vote, .. } => Some(&vote.key),
            _ => None,
        }
    }
}

/// A quiescent cluster: no faults, requests, hints or repairs remain.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuiescentState {
    /// Nodes that are members.
    pub members: Vec<NodeIndex>,
    /// The replicas of each key that was ever written.
    pub replicas: BTreeMap<Key, Vec<NodeIndex>>,
}

/// A guarantee that was violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the anomaly or the invariant, as listed in docs/internals/simulation.md.
    pub invariant: &'static str,
    /// A description of the violation.
    pub message: String,
    /// The affected key, if any.
    pub key: Option<Key>,
    /// The virtual time of the violation.
    pub at: Instant,
}

/// The verdict of an invariant on one observation.
pub(crate) type CheckResult = Result<(), Failure>;

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub message: String,
    pub key: Option<Key>,
}

/// Fails a check, naming the affected key if there is one.
pub(crate) fn fail_on_key<'a>(key: impl Into<Option<&'a Key>>, message: impl Into<String>) -> CheckResult {
    Err(Failure { message: message.into(), key: key.into().cloned() })
}

/// Fails a check that is not about a particular key.
pub(crate) fn fail(message: impl Into<String>) -> CheckResult {
    Err(Failure { message: message.into(), key: None })
}
