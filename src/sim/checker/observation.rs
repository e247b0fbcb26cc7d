//! What the checker shows to invariants, and what they return.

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

/// Something that happened. The [`Model`] already includes it, except for [`Observation::Durable`]: there the model
/// still shows the key as it was before.
pub(crate) enum Observation<'a> {
    /// A node appends to its log.
    Appended {
        node: NodeIndex,
        append: &'a Append,
        /// The append created a new version. Otherwise the version came from a peer.
        is_new: bool,
    },
    /// An append is durable.
    Durable { node: NodeIndex, append: &'a Append },
    /// A request of a client arrives at a node.
    Arrived {
        caller: Caller,
        core: CoreId,
        call: &'a Call,
        /// Whether the node begins the request. Otherwise it is too late.
        is_begun: bool,
    },
    /// A node replies to a request.
    Answered { call: &'a Call, outcome: &'a Outcome },
    /// A node replies to a retry: an earlier try did the write, and another write has replaced it since.
    Outdated { call: &'a Call },
    /// A client gets a reply. The outcome is `None` if the connection ended or the client gave up.
    Received { call: &'a Call, outcome: Option<&'a Outcome> },
    /// A node sends a request to a peer.
    PeerRequest { node: NodeIndex, request: &'a PeerRequest },
    /// A node responds to a request of a peer.
    PeerResponse { node: NodeIndex, about: AboutPartition, response: &'a PeerResponse },
    /// A node uses another view.
    Viewed { node: NodeIndex, view: &'a View },
    /// A node has started, and found this on its disk.
    Restarted { node: NodeIndex, found: &'a Found },
    /// A core is about to continue after a pause.
    Resumes { node: NodeIndex, core: CoreId, shard: &'a Shard },
    /// A core has done its work for this tick.
    Core {
        node: NodeIndex,
        core: CoreId,
        shard: &'a Shard,
        engine: &'a Engine,
        stats: &'a Stats,
        /// The partitions that are out of sync with other owners.
        differences: &'a [OutOfSync],
    },
    /// All faults have ended, and the cluster is at rest.
    AtRest(&'a Rest),
}

/// A cluster at rest.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rest {
    /// Nodes that are members.
    pub members: Vec<NodeIndex>,
    /// The owners of each key that was ever written.
    pub owners: BTreeMap<Key, Vec<NodeIndex>>,
}

impl Rest {
    /// The set that each owner holds of each key.
    pub(crate) fn held<'a>(&'a self, model: &'a Model) -> impl Iterator<Item = (&'a Key, NodeIndex, &'a VersionSet)> {
        self.owners.iter().flat_map(move |(key, owners)| {
            owners.iter().filter_map(move |owner| Some((key, *owner, &**model.nodes[*owner].sets.get(key)?)))
        })
    }
}

/// A guarantee that was violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant. docs/PROMISES.md gives the guarantee under this name.
    pub invariant: &'static str,
    /// What happened.
    pub what: String,
    /// The key, if it concerns one.
    pub key: Option<Key>,
    /// When the checker saw it.
    pub at: Instant,
}

/// What an invariant says about an observation.
pub(crate) type Checked = Result<(), Problem>;

/// What is wrong, and with which key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub what: String,
    pub key: Option<Key>,
}

/// Something is wrong with a key, or with a request that may have none.
pub(crate) fn about<'a>(key: impl Into<Option<&'a Key>>, what: impl Into<String>) -> Checked {
    Err(Problem { what: what.into(), key: key.into().cloned() })
}

/// Something is wrong, with no key in particular.
pub(crate) fn problem(what: impl Into<String>) -> Checked {
    Err(Problem { what: what.into(), key: None })
}
