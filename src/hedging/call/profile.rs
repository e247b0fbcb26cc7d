//! What a [`Call`](super::Call) needs to know about its request, and about the cluster.

use std::time::Duration;

use sloop_wire::message::{ClientRequest, Request};
use sloop_wire::types::Key;

use crate::hedger::Nodes;

/// The kinds of requests, as far as they fail over differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A get, which is hedged as soon as it is slower than usual.
    Get,
    /// A read of the change feed, which takes longer than a get.
    Changes,
    /// Any other read. It is not hedged.
    Query,
    /// A put or delete of an ordinary key. It can be hedged, because the second node deduplicates it.
    Write,
    /// A patch of an ordinary key, which runs at most once.
    Patch,
    /// A write of a linearizable key. A hedge could make a second node propose, and end the ballot of the first.
    Proposal,
}

/// The operation id of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Id {
    /// There is none, so a node cannot recognize an earlier attempt.
    None,
    /// All attempts have the same one.
    Fixed,
    /// The client numbers the operation with its estimate of the cluster time, which a node may correct.
    Numbered,
}

/// The properties of a request that its attempts depend on.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The kind of the request, or of all requests in a batch.
    pub kind: Kind,
    /// The operation id.
    pub id: Id,
    /// The time for all attempts.
    pub timeout: Duration,
    /// The size of the values.
    pub bytes: usize,
    /// Whether several requests travel together.
    pub is_batch: bool,
    /// Whether the caller has left W to the cluster, and accepts fallbacks.
    pub has_default_quorum: bool,
    /// Whether the caller has marked the request as a retry.
    pub is_repeat: bool,
    /// Whether the request may stay in a node's queue for a key until its timeout.
    pub may_wait: bool,
    /// Whether the call waits out an outage until its deadline, rather than fail after three missed quorums.
    pub is_patient: bool,
}

/// What the client knows about the nodes for a request.
#[derive(Clone, Debug, Default)]
pub struct Route {
    /// The replicas that seem up, and that the request may use. There are none until the ring is known.
    pub live_replicas: Nodes,
    /// The replication factor, once the ring is known.
    pub replication_factor: Option<usize>,
    /// The time to allow for the request's round trips to other sites.
    pub network_time: Duration,
    /// Whether the request is for an ordinary key that has several replicas, and may leave its region.
    pub may_seek_majority: bool,
}

impl Kind {
    /// Returns the kind of a request.
    pub fn of(request: &Request) -> Kind {
        match request {
            Request::Get(_) => Kind::Get,
            Request::Changes(_) => Kind::Changes,
            _ if !request.is_write() => Kind::Query,
            _ if request.key().is_some_and(Key::is_linearizable) => Kind::Proposal,
            Request::Patch(_) => Kind::Patch,
            _ => Kind::Write,
        }
    }

    /// Returns whether requests of this kind write.
    pub fn is_write(self) -> bool {
        matches!(self, Kind::Write | Kind::Patch | Kind::Proposal)
    }

    /// Returns whether requests of this kind write a key that is not linearizable.
    pub fn is_ordinary_write(self) -> bool {
        matches!(self, Kind::Write | Kind::Patch)
    }
}

impl Profile {
    /// Describes a request. The first request of a batch stands for the others.
    pub fn of(request: &ClientRequest, timeout: Duration) -> Profile {
        let first = request.requests().first();
        let options = first.map(Request::options).unwrap_or_default();
        Profile {
            kind: first.map_or(Kind::Query, Kind::of),
            id: if first.and_then(Request::operation).is_some() { Id::Fixed } else { Id::None },
            timeout,
            bytes: request.requests().iter().map(Request::value_bytes).sum(),
            is_batch: matches!(request, ClientRequest::Batch(_)),
            has_default_quorum: options.quorum == 0 && !options.strict,
            is_repeat: options.retry,
            may_wait: first.is_some_and(Request::may_wait),
            is_patient: false,
        }
    }
}
