//! Checks peers' requests, and passes each to the component that serves it.

use sloop_wire::message::{OperationNumber, Refusal, Request};

use super::Shard;
use super::admission::linearizable_key;
use crate::admission::capacity;
use crate::admission::write_stall::Write;
use crate::io::store::{AdmissionError, LocalStore};
use crate::io::{Effect, SenderState};
use crate::paxos::acceptor;
use crate::peer::{PeerRequest, PeerResponse, Rejection};
use crate::repair::serve;
use crate::replica;
use crate::state::ShardState;
use crate::state::continuations::ReplyTo;
use crate::state::pending_responses::ReplicaRequest;

impl Shard {
    /// Serves a peer's request. If the peer uses an older layout, the request is rejected with the id of the newer one.
    pub(super) fn on_peer_request(
        &mut self,
        mut reply_to: ReplyTo,
        sender: SenderState,
        mut request: PeerRequest,
        store: &mut impl LocalStore,
    ) {
        if !matches!(
            request,
            PeerRequest::Gc(_)
                | PeerRequest::Ping(_)
                | PeerRequest::CountHints { .. }
                | PeerRequest::Changes(..)
                | PeerRequest::Gather(_)
        ) {
            self.gc.pace.on_request();
        }
        if request.is_read() || request.is_write() {
            self.state.keep_measuring_lags();
        }
        let Shard { state, coordinator, paxos, .. } = self;
        // A gateway passes a write on even if it cannot store its own copy.
        if let PeerRequest::Merge(merge) = &mut request
            && !merge.pass_to.is_empty()
            && state.has_capacity()
        {
            reply_to = state.pass_on(reply_to, sender, merge);
        }
        if request.is_write()
            && let Err(rejection) = store.admit_to(|| request.partition(state.ring), || request.may_shrink())
        {
            return match rejection {
                AdmissionError::Overloaded { .. } if self.write_stall.on_store_full(state) => {
                    self.write_stall.push(state.now.instant, reply_to, Write::Peer(sender, request))
                }
                AdmissionError::Overloaded { .. } => {
                    self.refuse_peer(reply_to.requester, &request, Refusal::DiskBacklog)
                }
                rejection => state.respond(reply_to.requester, PeerResponse::Rejected(rejection.into())),
            };
        }
        if let Some(rejection) = check_peer_request(state, sender, &request) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(rejection));
        }
        if let Err(cause) = capacity::check_peer_request(state, &request) {
            return self.refuse_peer(reply_to.requester, &request, cause);
        }
        match request {
            PeerRequest::Forward(request) => match linearizable_key(&request) {
                Some(key) => paxos.router.on_request(state, reply_to, key, *request, Some(sender)),
                None => coordinator.on_forwarded(state, store, reply_to, *request),
            },
            PeerRequest::Vote(vote) => acceptor::on_request(state, store, reply_to, vote),
            PeerRequest::Confirm(confirm) => {
                replica::serve_when_loaded(state, store, reply_to, ReplicaRequest::Confirm(confirm))
            }
            PeerRequest::QuorumRead(key, mode) => {
                paxos.reader.start(state, store, &mut paxos.router, reply_to, key, mode)
            }
            PeerRequest::Withdraw { key, operation } => {
                self.write_stall.withdraw(|_, request| {
                    request.and_then(Request::key) == Some(&key)
                        && request.and_then(Request::operation).map(OperationNumber::of) == Some(operation)
                });
                for waiter in paxos.router.forwarded_waiters(&key, operation) {
                    paxos.withdraw(state, waiter);
                }
                state.respond(reply_to.requester, PeerResponse::Ack);
            }
            PeerRequest::CountHints { target, .. } if target == state.view.me => {
                state.respond(reply_to.requester, state.report_hints());
            }
            PeerRequest::CountHints { partition, target } => {
                state.respond(reply_to.requester, state.count_hints(partition, target));
            }
            PeerRequest::Relay(node, request) => state.relay(reply_to, sender, node, *request),
            PeerRequest::Ping(_) => state.respond(reply_to.requester, PeerResponse::Ack),
            PeerRequest::Fetch(fetch) => replica::on_fetch(state, store, reply_to, fetch),
            PeerRequest::Merge(merge) => replica::on_merge(state, store, reply_to, merge),
            PeerRequest::Offer(offer) => {
                replica::serve_when_loaded(state, store, reply_to, ReplicaRequest::Offer(offer))
            }
            PeerRequest::Sending(key) => replica::expect(state, reply_to, key),
            PeerRequest::Compare(compare) => {
                let response = serve::compare(state, &compare, store.merkle_trees());
                state.respond(reply_to.requester, response);
            }
            PeerRequest::Pull(pull) => serve::on_pull(state, reply_to, pull),
            PeerRequest::Recover(peer) => self.barriers.on_request(state, reply_to, peer, store.merkle_trees()),
            PeerRequest::List(list) => replica::on_list(state, reply_to, *list),
            PeerRequest::Changes(_, query) => replica::on_changes(state, reply_to, *query),
            PeerRequest::Gather(gather) => {
                self.repair.gathering.on_request(state, reply_to, gather, store.merkle_trees())
            }
            // Garbage collection requires that both nodes use the same layout and that no layout change is in progress.
            PeerRequest::Gc(_) if sender.layout != state.view.newest_layout_id() || state.view.change.is_some() => {
                let rejection = Rejection::LayoutMismatch(state.view.newest_layout_id());
                state.respond(reply_to.requester, PeerResponse::Rejected(rejection));
            }
            PeerRequest::Gc(request) => self.run_gc_step(Some(reply_to), *request, store.merkle_trees()),
        }
    }
}

/// Returns the reason to reject a peer's request up front, if there is one.
fn check_peer_request(state: &mut ShardState, sender: SenderState, request: &PeerRequest) -> Option<Rejection> {
    let local_layout = state.view.newest_layout_id();
    if state.view.is_outdated(sender.layout) || reads_from_old_layout(state, sender, request) {
        return Some(Rejection::LayoutMismatch(local_layout));
    }
    if sender.layout.is_newer_than(local_layout) {
        state.effects.push(Effect::SyncLayout(sender.layout));
    }
    if request.is_read() {
        let partition = request.partition(state.ring);
        if !state.view.serves_reads(partition) || state.is_missing(partition) {
            return Some(Rejection::NoData);
        }
    }
    // A replacement cannot confirm a round on behalf of the lost disk, which may have had a newer layout.
    let view = &*state.view;
    if matches!(request, PeerRequest::Gc(_)) && view.layout.contains(view.me) && !view.has_data(&view.layout, view.me) {
        return Some(Rejection::NoData);
    }
    // Garbage collection does not ask this node about the partitions that it must not store. A sender with a newer
    // layout may still store them here unless it is restricted, since no round of the old layout succeeds without it.
    let stops_rounds = sender.layout.is_newer_than(state.view.layout.id()) && !sender.is_restricted;
    let needs_holder = matches!(request, PeerRequest::Forward(_)) || (request.is_write() && !stops_rounds);
    if needs_holder && state.view.must_not_store(request.partition(state.ring)) {
        return Some(Rejection::NotHolder);
    }
    // For the same reason, a restricted node may copy only from one that knows its layout.
    if matches!(request, PeerRequest::Recover(_) | PeerRequest::Pull(_))
        && sender.is_restricted
        && sender.layout != local_layout
    {
        return Some(Rejection::NotHolder);
    }
    state.fences.rejecting_fence(state.ring, sender, request).map(Rejection::StaleRound)
}

/// Returns whether the sender still reads from the old replicas while this node reads from the new ones. A node that
/// was removed while paused may be so far behind that the other nodes write only to the new replicas, so its reads
/// would miss those writes.
fn reads_from_old_layout(state: &ShardState, sender: SenderState, request: &PeerRequest) -> bool {
    let is_behind =
        sender.layout == state.view.newest_layout_id() && !sender.reads_use_layout && state.view.reads_use_newest();
    is_behind && request.is_read()
}
