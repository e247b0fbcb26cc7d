//! Requests of peers that this core has not responded to yet.

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{ReplyTo, Requester};
use crate::causality::OperationHash;
use crate::ids::AppendId;
use crate::limits::LOOKS_MAX;
use crate::peer::{Merge, PeerResponse, Refused};

/// What the response to a peer's request waits for.
#[derive(Debug)]
pub(crate) enum Served {
    /// The store has to load the state of the request's key.
    Serve(Box<ReplicaRequest>),
    /// An append has to become durable; this is the response.
    Durable(PeerResponse),
    /// The store has to read Merkle trees or keys.
    Comparison,
    /// The store has to read this partition for a listing.
    Listing(Partition),
    /// Garbage collection has to check or delete keys.
    Collect,
}

/// A peer's request about one key.
#[derive(Debug)]
pub(crate) enum ReplicaRequest {
    Merge(Merge),
    Recall(Key, OperationHash),
    /// Read the durable state, unless its digest is this one.
    Fetch(Key, Option<u64>),
}

impl ReplicaRequest {
    pub(crate) fn key(&self) -> &Key {
        match self {
            ReplicaRequest::Merge(merge) => &merge.key,
            ReplicaRequest::Recall(key, _) | ReplicaRequest::Fetch(key, _) => key,
        }
    }
}

impl Served {
    /// The partition whose sets the request reads or brings. A request that only waits for an append has none: its set
    /// is in this core's log.
    pub(crate) fn partition(&self, ring: Ring) -> Option<Partition> {
        match self {
            Served::Serve(request) => Some(ring.partition(request.key())),
            Served::Listing(partition) => Some(*partition),
            Served::Durable(_) | Served::Comparison | Served::Collect => None,
        }
    }
}

impl ShardState {
    /// Responds to a peer that waits, unless the request has timed out.
    pub(crate) fn respond_to_waiting(&mut self, requester: Requester, response: PeerResponse) {
        if self.served.take(requester).is_some() {
            self.respond(requester, response);
        }
    }

    /// Lets a peer wait for a scan or a survey. If too many are in flight, refuses the request as overloaded.
    pub(crate) fn admit_look(&mut self, reply_to: ReplyTo, served: Served) -> bool {
        let has_room = self.reads.looks() < LOOKS_MAX;
        if has_room {
            self.served.wait(reply_to, served);
        } else {
            self.respond(reply_to.requester, PeerResponse::Refused(Refused::Overloaded));
        }
        has_room
    }

    /// Responds to a peer once an append is durable.
    pub(crate) fn respond_once_durable(&mut self, reply_to: ReplyTo, response: PeerResponse, append: AppendId) {
        if self.counts(append) {
            return self.respond(reply_to.requester, response);
        }
        self.served.wait(reply_to, Served::Durable(response));
        self.keys.await_append(append, reply_to.requester);
    }

    /// The layout has changed: refuses requests of peers that still wait for the store, since their senders may use an
    /// older layout.
    pub(crate) fn refuse_outdated(&mut self) {
        let newest = self.view.newest_layout_id();
        for requester in self.served.all(|served| matches!(served, Served::Serve(_) | Served::Listing(_))) {
            self.served.take(requester);
            self.respond(requester, PeerResponse::Refused(Refused::Layout(newest)));
        }
    }
}
