//! A peer's requests about the keys of this replica: merge a set, read a key, look up an operation, or list keys.

use std::sync::Arc;

use sloop_wire::types::{Key, NodeId};

use super::causality::{Operation, OperationHash, Replacement, VersionSet};
use super::io::{Held, ScanPage, ScanResult, Unreadable};
use super::limits::HINT_OPERATIONS_MAX;
use super::peer::{List, Merge, Page, PeerResponse, Refused};
use super::state::ShardState;
use super::state::continuations::{Load, ReplyTo, Requester, Scanning, Task};
use super::state::key_queues::State;
use super::state::pending_responses::{ReplicaRequest, Served};
use crate::ids::AppendId;

/// A peer reads the durable state of a key.
pub(super) fn on_fetch(state: &mut ShardState, reply_to: ReplyTo, key: Key, known: Option<u64>, held: Held) {
    match held {
        Held::Known(set) => state.respond(reply_to.requester, fetched(state.shown(&key, set), known)),
        Held::Unknown => {
            state.served.wait(reply_to, Served::Serve(Box::new(ReplicaRequest::Fetch(key.clone(), known))));
            state.load(Load::Copy(reply_to.requester, 0), key);
        }
    }
}

/// The store has read the durable state that a peer asked for.
pub(super) fn on_copy(state: &mut ShardState, requester: Requester, found: Result<State, Unreadable>) {
    let Some((_, Served::Serve(request))) = state.served.take(requester) else { return };
    let ReplicaRequest::Fetch(key, known) = *request else { unreachable!("only a fetch waits for a durable copy") };
    let response = match found {
        Ok(set) => fetched(state.shown(&key, set), known),
        Err(unreadable) if unreadable.is_undecodable => PeerResponse::Refused(Refused::Undecodable),
        Err(_) => PeerResponse::Refused(Refused::Unreadable),
    };
    state.respond(requester, response);
}

/// A peer coordinates a listing, and asks for this core's sets.
pub(super) fn on_list(state: &mut ShardState, reply_to: ReplyTo, list: List) {
    if state.admit_look(reply_to, Served::Listing(list.partition)) {
        state.scan(Scanning::ServeList(reply_to.requester), list.scan());
    }
}

/// The store has read the sets for a peer's listing.
pub(super) fn on_listed(state: &mut ShardState, requester: Requester, page: ScanResult) {
    let response = match page.map(|page| state.shown_page(page)) {
        Ok(ScanPage { sets, next, .. }) => PeerResponse::Page(Box::new(Page { sets, met: vec![], next, pause_ms: 0 })),
        Err(_) => PeerResponse::Refused(Refused::Unreadable),
    };
    state.respond_to_waiting(requester, response);
}

/// A peer sends a set to merge.
pub(super) fn on_merge(state: &mut ShardState, reply_to: ReplyTo, merge: Merge, held: Held) {
    if state.stopped {
        return state.respond(reply_to.requester, PeerResponse::Refused(Refused::WritesStopped));
    }
    if merge.stands_for.is_some() && !state.hints.has_room() {
        return state.respond(reply_to.requester, PeerResponse::Refused(Refused::HintsFull));
    }
    serve_upon(state, reply_to, ReplicaRequest::Merge(merge), held);
}

/// Serves a request once the newest state of its key is known.
pub(super) fn serve_upon(state: &mut ShardState, reply_to: ReplyTo, request: ReplicaRequest, held: Held) {
    match state.newest(request.key(), held) {
        Held::Known(newest) => _ = serve(state, reply_to, request, newest),
        Held::Unknown => {
            let key = request.key().clone();
            state.served.wait(reply_to, Served::Serve(Box::new(request)));
            state.queue(&key, Task::Serve(reply_to.requester));
        }
    }
}

/// The newest state of a key is known, and a peer's request waits for it. Returns the state after that request.
pub(super) fn on_state(state: &mut ShardState, requester: Requester, newest: State) -> State {
    match state.served.take(requester) {
        Some((reply_to, Served::Serve(request))) => serve(state, reply_to, *request, newest),
        // The request has timed out.
        _ => newest,
    }
}

fn serve(state: &mut ShardState, reply_to: ReplyTo, request: ReplicaRequest, newest: State) -> State {
    match request {
        ReplicaRequest::Merge(Merge { key, set, stands_for, replaced, wants_report }) => {
            state.learn_replaced(&key, &set, &replaced);
            let (newest, append) = state.merge_in(&key, &set, newest);
            let response = if wants_report { report(state, &key, &set, &newest) } else { PeerResponse::Stored };
            // An earlier request may have brought the same replacements, in a record that is not durable yet.
            let append = if replaced.is_empty() { append } else { state.keys.appended() };
            on_merged(state, reply_to, key, stands_for, append, response);
            newest
        }
        ReplicaRequest::Recall(key, operation) => {
            let response = newest.as_ref().and_then(|set| replaced_response(state, &key, set, [operation]));
            let response = response.unwrap_or_else(|| PeerResponse::Set(newest.clone()));
            state.respond_once_durable(reply_to, response, state.append_of(&key));
            newest
        }
        ReplicaRequest::Fetch(..) => unreachable!("a fetch reads the durable state, not the newest one"),
    }
}

/// Acknowledges a set that is meant to replace everything (see [`Merge::wants_report`]).
fn report(state: &ShardState, key: &Key, sent: &Arc<VersionSet>, merged: &State) -> PeerResponse {
    match merged {
        Some(merged) if !Arc::ptr_eq(sent, merged) && !sent.history().covers_all(merged.history()) => {
            // The sender may be a late attempt of a put that has been replaced, and must then leave newer values alone.
            let operations = sent.as_slice().iter().filter_map(|version| version.operation().map(Operation::hash));
            replaced_response(state, key, merged, operations)
                .unwrap_or_else(|| PeerResponse::Report(Some(Arc::clone(merged))))
        }
        _ if state.coordinates(state.ring.partition(key)) => PeerResponse::Stored,
        _ => PeerResponse::Report(None),
    }
}

/// Builds the response that says which of these operations were replaced; `None` if this replica remembers none.
fn replaced_response(
    state: &ShardState,
    key: &Key,
    set: &Arc<VersionSet>,
    operations: impl IntoIterator<Item = OperationHash>,
) -> Option<PeerResponse> {
    let known = operations.into_iter().filter_map(|operation| state.keys.operations.replacement(key, operation, set));
    let replaced: Box<[Replacement]> = known.take(HINT_OPERATIONS_MAX).collect();
    (!replaced.is_empty()).then(|| PeerResponse::Replaced { set: Arc::clone(set), replaced })
}

/// The set is appended. Responds to the peer once the set and its hint, if there is one, are durable.
fn on_merged(
    state: &mut ShardState,
    reply_to: ReplyTo,
    key: Key,
    stands_for: Option<NodeId>,
    append: AppendId,
    response: PeerResponse,
) {
    if state.stopped {
        return state.respond(reply_to.requester, PeerResponse::Refused(Refused::WritesStopped));
    }
    let hint = stands_for.and_then(|owner| state.store_hint(owner, key, true));
    state.respond_once_durable(reply_to, response, hint.unwrap_or(append));
}

/// The response to a read of the durable state: the set, unless the peer has an equal one.
fn fetched(set: Option<Arc<VersionSet>>, known: Option<u64>) -> PeerResponse {
    match (&set, known) {
        (Some(held), Some(known)) if held.digest() == known => PeerResponse::Same,
        _ => PeerResponse::Set(set),
    }
}
