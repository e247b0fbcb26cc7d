//! Requests of peers that this core has not responded to yet.

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{ReplyTo, Requester};
use crate::causality::OperationHash;
use crate::ids::Lsn;
use crate::limits::MAX_SCANS_IN_FLIGHT;
use crate::peer::{Merge, PeerResponse, Rejection};

/// What the response to a peer's request waits for.
#[derive(Debug)]
pub(crate) enum PendingResponse {
    /// The store has to load the state of the request's key.
    Load(Box<ReplicaRequest>),
    /// An append has to become durable; this is the response.
    Durable(PeerResponse),
    /// The store has to read keys for a repair.
    Comparison,
    /// The store has to read this partition for a listing.
    Listing(Partition),
    /// Garbage collection has to check or delete keys.
    Gc,
}

/// A peer's request about one key.
#[derive(Debug)]
pub(crate) enum ReplicaRequest {
    Merge(Merge),
    FindOperation(Key, OperationHash),
    /// Read the durable state, unless its digest is this one.
    Fetch(Key, Option<u64>),
}

impl ReplicaRequest {
    pub(crate) fn key(&self) -> &Key {
        match self {
            ReplicaRequest::Merge(merge) => &merge.key,
            ReplicaRequest::FindOperation(key, _) | ReplicaRequest::Fetch(key, _) => key,
        }
    }
}

impl PendingResponse {
    /// The partition whose sets the request reads or brings. A request that only waits for an append has none: its set
    /// is in this core's log.
    pub(crate) fn partition(&self, ring: Ring) -> Option<Partition> {
        match self {
            PendingResponse::Load(request) => Some(ring.partition(request.key())),
            PendingResponse::Listing(partition) => Some(*partition),
            PendingResponse::Durable(_) | PendingResponse::Comparison | PendingResponse::Gc => None,
        }
    }
}

impl ShardState {
    /// Responds to a peer that waits, unless the request has timed out.
    pub(crate) fn respond_if_pending(&mut self, requester: Requester, response: PeerResponse) {
        if self.pending_responses.remove(requester).is_some() {
            self.respond(requester, response);
        }
    }

    /// Lets a peer wait for a scan. If too many are in flight, refuses the request as overloaded.
    pub(crate) fn admit_scan(&mut self, reply_to: ReplyTo, served: PendingResponse) -> bool {
        let has_room = self.store_reads.scans_in_flight() < MAX_SCANS_IN_FLIGHT;
        if has_room {
            self.pending_responses.insert(reply_to, served);
        } else {
            self.respond(reply_to.requester, PeerResponse::Rejected(Rejection::Overloaded));
        }
        has_room
    }

    /// Responds to a peer once an append is durable.
    pub(crate) fn respond_once_durable(&mut self, reply_to: ReplyTo, response: PeerResponse, append: Lsn) {
        if self.is_durable(append) {
            return self.respond(reply_to.requester, response);
        }
        self.pending_responses.insert(reply_to, PendingResponse::Durable(response));
        self.keys.await_durable(append, reply_to.requester);
    }

    /// The layout has changed: refuses requests of peers that still wait for the store, since their senders may use an
    /// older layout.
    pub(crate) fn reject_outdated(&mut self) {
        let newest = self.view.newest_layout_id();
        for requester in self
            .pending_responses
            .matching(|served| matches!(served, PendingResponse::Load(_) | PendingResponse::Listing(_)))
        {
            self.pending_responses.remove(requester);
            self.respond(requester, PeerResponse::Rejected(Rejection::LayoutMismatch(newest)));
        }
    }
}
