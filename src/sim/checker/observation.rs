//! The inputs and results of invariants.

use std::collections::BTreeMap;

use sloop_protocol::Stats;
use sloop_protocol::causality::VersionSet;
use sloop_protocol::io::Append;
use sloop_protocol::peer::{PeerRequest, PeerResponse};
use sloop_protocol::repair::OutOfSync;
use sloop_protocol::ring::View;
use sloop_protocol::shard::Shard;
use sloop_store::Engine;
use sloop_wire::message::Outcome;
use sloop_wire::types::{CoreId, Instant, Key};

use super::model::{AboutPartition, Call, Found, Model};
use crate::event::{Caller, NodeIndex};

/// An event in the cluster. The [`Model`] already reflects it, except that for [`Observation::Durable`] it still has
/// the previous state of the key.
pub(crate) enum Observation<'a> {
    /// A node appends to its log.
    Appended {
        node: NodeIndex,
        append: &'a Append,
        /// Whether the append created the version, rather than receiving it from a peer.
        is_new: bool,
    },
    /// An append is durable.
    Durable { node: NodeIndex, append: &'a Append },
    /// A client request arrives at a node.
    Arrived {
        caller: Caller,
        core: CoreId,
        call: &'a Call,
        /// Whether the node starts the request, rather than rejecting it as expired.
        is_begun: bool,
    },
    /// A node replies to a request.
    Answered { call: &'a Call, outcome: &'a Outcome },
    /// A node replies to a retry that an earlier attempt was applied and has since been superseded.
    Outdated { call: &'a Call },
    /// A client gets a reply. The outcome is `None` if the connection ended or the client gave up.
    Received { call: &'a Call, outcome: Option<&'a Outcome> },
    /// A node sends a request to a peer.
    PeerRequest { node: NodeIndex, request: &'a PeerRequest },
    /// A node responds to a peer request.
    PeerResponse { node: NodeIndex, about: AboutPartition, response: &'a PeerResponse },
    /// A node switches to a new view.
    Viewed { node: NodeIndex, view: &'a View },
    /// A node has restarted and recovered this state.
    Restarted { node: NodeIndex, found: &'a Found },
    /// A shard is about to resume from a pause.
    Resumes { node: NodeIndex, core: CoreId, shard: &'a Shard },
    /// A shard has finished a tick.
    Core {
        node: NodeIndex,
        core: CoreId,
        shard: &'a Shard,
        engine: &'a Engine,
        stats: &'a Stats,
        /// The partitions that are out of sync with other owners.
        differences: &'a [OutOfSync],
    },
    /// All faults have ended and the cluster is quiescent.
    AtRest(&'a Rest),
}

/// A quiescent cluster: no faults, requests, hints or repairs remain.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rest {
    /// Nodes that are members.
    pub members: Vec<NodeIndex>,
    /// The owners of each key that was ever written.
    pub owners: BTreeMap<Key, Vec<NodeIndex>>,
}

impl Rest {
    /// Iterates over the versions that each replica stores for each key.
    pub(crate) fn held<'a>(&'a self, model: &'a Model) -> impl Iterator<Item = (&'a Key, NodeIndex, &'a VersionSet)> {
        self.owners.iter().flat_map(move |(key, owners)| {
            owners.iter().filter_map(move |owner| Some((key, *owner, &**model.nodes[*owner].sets.get(key)?)))
        })
    }
}

/// A guarantee that was violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant, as listed in docs/PROMISES.md.
    pub invariant: &'static str,
    /// A description of the violation.
    pub what: String,
    /// The affected key, if any.
    pub key: Option<Key>,
    /// The virtual time of the violation.
    pub at: Instant,
}

/// The verdict of an invariant on one observation.
pub(crate) type Checked = Result<(), Problem>;

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub what: String,
    pub key: Option<Key>,
}

/// Fails a check, naming the affected key if there is one.
pub(crate) fn about<'a>(key: impl Into<Option<&'a Key>>, what: impl Into<String>) -> Checked {
    Err(Problem { what: what.into(), key: key.into().cloned() })
}

/// Fails a check that is not about a particular key.
pub(crate) fn problem(what: impl Into<String>) -> Checked {
    Err(Problem { what: what.into(), key: None })
}
