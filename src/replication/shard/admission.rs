//! Starts, queues or refuses clients' requests, and holds writes while the store has no room.

use sloop_wire::message::{Refusal, Request};
use sloop_wire::types::{Instant, Key};

use super::Shard;
use crate::admission::capacity;
use crate::admission::write_stall::Write;
use crate::ids::RequestId;
use crate::io::arrival::Arrival;
use crate::io::store::{AdmissionError, LocalStore};
use crate::io::tenant::Tenant;
use crate::io::{Cached, Effect, LoadMode};
use crate::merkle::MerkleTrees;
use crate::paxos::acceptor;
use crate::peer::{PeerRequest, PeerResponse, Rejection, has_large_value};
use crate::replica;
use crate::state::continuations::{ReplyTo, Requester};

impl Shard {
    /// Returns whether the shard would refuse a request at once, with [`Refusal::Queue`]. Under heavy overload most
    /// requests are refused, and a caller that asks first saves the cost of keeping track of them.
    #[inline]
    pub fn is_queue_full(
        &self,
        now: Instant,
        trees: &MerkleTrees,
        tenant: Tenant,
        request: &Request,
        arrival: &Arrival,
    ) -> bool {
        let Some(key) = request.key().filter(|_| self.admission.queued() > 0) else { return false };
        let class = self.admission.classify(&self.state, trees, tenant, key, request);
        !self.admission.admits(&class) && !self.admission.may_queue(now, &class, request, arrival)
    }

    /// Starts or queues a new client request.
    #[inline]
    pub(super) fn admit(
        &mut self,
        id: RequestId,
        tenant: Tenant,
        request: Request,
        arrival: Arrival,
        store: &mut impl LocalStore,
    ) {
        let reply_to = ReplyTo { requester: Requester::Client(id), arrival };
        // A consumer polls even an idle cluster.
        if !matches!(request, Request::Changes(_)) {
            self.gc.pace.on_request();
            self.state.keep_measuring_lags();
        }
        // Listings are limited by the number of scans.
        let Some(key) = request.key() else { return self.on_request(reply_to, request, store) };
        let class = self.admission.classify(&self.state, store.merkle_trees(), tenant, key, &request);
        // A large write waits for memory in its socket, and may have used up its time there.
        if has_large_value(&request) && arrival.deadline.since(self.state.now.instant) < request.timeout() / 2 {
            return self.state.refuse(reply_to.requester, Refusal::RequestMemory);
        }
        if !self.admission.admits(&class) {
            return self.admission.enqueue(self.state.now.instant, id, &class, request, arrival);
        }
        self.on_request(reply_to, request, store);
        if !matches!(self.state.effects.last(), Some(Effect::Reply { id: replied, .. }) if *replied == id) {
            self.admission.on_started(self.state.now.instant, id, &class);
        }
    }

    /// Starts or rejects one request that was waiting for the store or for its window. Returns false if none is ready.
    #[inline]
    pub(super) fn continue_waiting_request(&mut self, store: &mut impl LocalStore, budget: &mut usize) -> bool {
        let now = self.state.now.instant;
        if let Some(reply_to) = self.state.stalled_writes.pop_front() {
            if self.write_stall.on_store_full(&self.state) {
                self.write_stall.push(now, reply_to, Write::Admitted);
            } else {
                self.reject_stalled(reply_to.requester, &Write::Admitted);
            }
        } else if self.write_stall.is_active()
            && *budget > 0
            && (self.state.store_room > 0 || (store.is_backlogged() && self.state.is_wal_behind()))
            && let Some((reply_to, write, may_start)) = self.write_stall.pop(now, budget)
        {
            match write {
                write if !may_start => self.reject_stalled(reply_to.requester, &write),
                Write::Client(request) => self.on_request(reply_to, *request, store),
                Write::Peer(sender, request) => self.on_peer_request(reply_to, sender, request, store),
                Write::Admitted if store.is_backlogged() => self.reject_stalled(reply_to.requester, &Write::Admitted),
                Write::Admitted => *budget = budget.saturating_sub(self.resume_admitted(reply_to.requester, store)),
            }
        } else if let Some((id, request, arrival)) = self.admission.next_admitted(now) {
            self.on_request(ReplyTo { requester: Requester::Client(id), arrival }, *request, store);
        } else if let Some(id) = self.admission.next_rejected() {
            self.state.refuse(Requester::Client(id), Refusal::Queue);
        } else {
            return false;
        }
        true
    }

    /// Continues an admitted write that has waited for room in the store, and estimates the bytes that it has logged.
    fn resume_admitted(&mut self, requester: Requester, store: &mut impl LocalStore) -> usize {
        let state = &mut self.state;
        let key = acceptor::resume(state, store, requester)
            .or_else(|| replica::resume(state, store, requester))
            .or_else(|| self.coordinator.resume_write(state, store, requester));
        match key.and_then(|key| state.busy_versions(&key)) {
            Some(Cached::Hit(Some(versions))) => versions.bytes(),
            _ => 0,
        }
    }

    /// Refuses a write for which the store has no room, and which cannot wait any longer.
    pub(super) fn reject_stalled(&mut self, requester: Requester, write: &Write) {
        match write {
            Write::Client(_) => self.state.refuse(requester, Refusal::DiskBacklog),
            Write::Peer(_, request) => self.refuse_peer(requester, request, Refusal::DiskBacklog),
            Write::Admitted if self.state.pending_responses.contains(&requester) => {
                self.state.record_refusal(Refusal::DiskBacklog);
                self.state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::Overloaded));
            }
            Write::Admitted => self.coordinator.refuse_write(&mut self.state, requester),
        }
    }

    /// Refuses a peer's request. The peer turns to another replica, except that only a disk that hangs or is behind
    /// changes the proposer.
    pub(super) fn refuse_peer(&mut self, requester: Requester, request: &PeerRequest, cause: Refusal) {
        let state = &self.state;
        let is_hung = self.write_stall.is_hung(state.now.instant) || state.is_wal_stalled() || state.is_wal_behind();
        let rejection = if !is_proposal(request) {
            Rejection::Overloaded
        } else if cause == Refusal::DiskBacklog && is_hung {
            Rejection::DiskHung
        } else {
            return self.state.refuse(requester, cause);
        };
        self.state.record_refusal(cause);
        self.state.respond(requester, PeerResponse::Rejected(rejection));
    }

    /// Starts a client's request, unless the store or the shard has no room for it. A write that the store rejects for
    /// another reason, or while its WAL is behind, goes to another replica.
    #[inline]
    pub(super) fn on_request(&mut self, reply_to: ReplyTo, request: Request, store: &mut impl LocalStore) {
        let Shard { state, coordinator, paxos, .. } = self;
        let key = linearizable_key(&request);
        let mut store_error = None;
        if request.is_write() {
            if reply_to.arrival.has_stalled(&state.pauses) {
                return state.return_stalled(reply_to);
            }
            store_error = store.admit_to(|| request.partition(state.ring), || request.may_shrink()).err();
        }
        if let Some(AdmissionError::Overloaded { .. }) = store_error
            && (key.is_none() || state.is_replica(request.partition(state.ring)))
            && self.write_stall.on_store_full(state)
        {
            return self.write_stall.push(state.now.instant, reply_to, Write::Client(Box::new(request)));
        }
        if let Err(cause) = capacity::check_request(state, &request) {
            return state.refuse(reply_to.requester, cause);
        }
        match (key, store_error) {
            (Some(key), _) if matches!(request, Request::Get(_)) && request.validate().is_ok() => {
                let mode = if request.options().may_omit_values { LoadMode::Head } else { LoadMode::Complete };
                paxos.reader.start(state, store, &mut paxos.router, reply_to, key, mode);
            }
            // Only the store of the proposer matters, which may be another node.
            (Some(key), _) => paxos.router.on_request(state, reply_to, key, request, None),
            (None, None) => coordinator.on_request(state, store, reply_to, request),
            (None, Some(AdmissionError::Overloaded { .. })) if !state.is_wal_behind() => {
                state.refuse(reply_to.requester, Refusal::DiskBacklog)
            }
            (None, Some(error)) => match request.validate() {
                Ok(()) => coordinator.forward(state, reply_to, request, Some(error.to_server_error(state.core))),
                Err(invalid) => state.reply(reply_to.requester, Err(invalid)),
            },
        }
    }
}

/// Returns the key of a request that needs a Paxos round. [`Request::Siblings`] only inspects the local replica.
#[inline]
pub(super) fn linearizable_key(request: &Request) -> Option<Key> {
    request.key().filter(|key| key.is_linearizable() && !matches!(request, Request::Siblings(_))).cloned()
}

/// Returns whether a peer asks this shard to propose a write.
fn is_proposal(request: &PeerRequest) -> bool {
    matches!(request, PeerRequest::Forward(request) if linearizable_key(request).is_some())
}
