//! Peer requests to which this shard has not responded yet.

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{ReplyTo, Requester};
use crate::ids::Lsn;
use crate::peer::{Confirm, Fetch, Merge, PeerResponse, Rejection, Vote};

/// What the response to a peer's request is waiting for.
#[derive(Debug)]
pub(crate) enum PendingResponse {
    /// The store has to load the request's key, or to make room for it.
    Load(Box<ReplicaRequest>),
    /// The store has to load the key of a prepare or an accept.
    Vote(Box<Vote>),
    /// The store has to load the durable versions of a key, rather than the newest.
    Fetch(Box<Fetch>),
    /// A WAL record has to be fsynced before this response is sent.
    Durable(PeerResponse),
    /// The store has to scan a page of keys that a peer's repair session is pulling.
    Scan,
    /// The store has to scan this partition for a listing.
    Listing(Partition),
    /// The store has to read the change log.
    ChangeLog,
    /// Other nodes' writes have to be gathered.
    Gather,
    /// All earlier WAL records have to be fsynced before registers are compared.
    Barrier,
    /// Garbage collection has to read the keys of an `Agree` step.
    Gc,
}

/// A peer's request about one key.
#[derive(Debug)]
pub(crate) enum ReplicaRequest {
    Merge(Merge),
    Offer(Merge),
    Confirm(Confirm),
}

impl ReplicaRequest {
    pub(crate) fn is_large(&self) -> bool {
        matches!(self, ReplicaRequest::Merge(merge) if merge.versions.is_large())
    }

    pub(crate) fn key(&self) -> &Key {
        match self {
            ReplicaRequest::Merge(merge) | ReplicaRequest::Offer(merge) => &merge.key,
            ReplicaRequest::Confirm(confirm) => &confirm.key,
        }
    }
}

impl PendingResponse {
    /// Returns the partition whose versions the request reads or carries. A request that only waits for an fsync has
    /// none, because its versions are already in the WAL.
    pub(crate) fn partition(&self, ring: Ring) -> Option<Partition> {
        match self {
            PendingResponse::Load(request) => Some(ring.partition(request.key())),
            PendingResponse::Vote(vote) => Some(ring.partition(&vote.key)),
            PendingResponse::Fetch(fetch) => Some(ring.partition(&fetch.key)),
            PendingResponse::Listing(partition) => Some(*partition),
            PendingResponse::Durable(_) | PendingResponse::Barrier | PendingResponse::Gc => None,
            PendingResponse::Scan | PendingResponse::ChangeLog | PendingResponse::Gather => None,
        }
    }
}

impl ShardState {
    /// Responds to a pending request, unless it has timed out.
    pub(crate) fn respond_if_pending(&mut self, requester: Requester, response: PeerResponse) {
        if self.pending_responses.remove(requester).is_some() {
            self.respond(requester, response);
        }
    }

    /// Responds to a peer once a WAL record has been fsynced.
    pub(crate) fn respond_once_durable(&mut self, reply_to: ReplyTo, response: PeerResponse, lsn: Lsn) {
        if self.is_durable(lsn) {
            return self.respond(reply_to.requester, response);
        }
        self.pending_responses.insert(reply_to, PendingResponse::Durable(response));
        self.keys.await_durable(lsn, reply_to.requester);
    }

    /// Rejects the requests that are still waiting for the store after a layout change, because their senders may use
    /// the older layout.
    pub(crate) fn reject_outdated(&mut self) {
        let newest = self.view.newest_layout_id();
        let outdated = self.pending_responses.matching(|pending| {
            matches!(pending, PendingResponse::Load(_) | PendingResponse::Fetch(_) | PendingResponse::Listing(_))
        });
        for requester in outdated {
            self.respond_if_pending(requester, PeerResponse::Rejected(Rejection::LayoutMismatch(newest)));
        }
    }
}
