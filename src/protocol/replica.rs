//! The replica side of reads and writes. Serves a coordinator's requests to merge versions, read a key, look up an
//! operation or list keys.

use std::sync::Arc;

use sloop_wire::types::{Key, NodeId};

use super::causality::{Operation, OperationHash, Replacement, VersionSet};
use super::io::{Cached, LoadResult, ScanPage, ScanResult};
use super::limits::MAX_HINT_OPERATIONS;
use super::peer::{List, Merge, Page, PeerResponse, Rejection};
use super::state::ShardState;
use super::state::continuations::{KeyTask, LoadPurpose, ReplyTo, Requester, ScanPurpose};
use super::state::key_queues::KeyVersions;
use super::state::pending_responses::{PendingResponse, ReplicaRequest};
use crate::ids::Lsn;

/// Serves a read of a key's durable versions.
pub(super) fn on_fetch(state: &mut ShardState, reply_to: ReplyTo, key: Key, known: Option<u64>, held: Cached) {
    match held {
        Cached::Hit(set) => state.respond(reply_to.requester, fetch_response(state.visible(&key, set), known)),
        Cached::Miss => {
            state
                .pending_responses
                .insert(reply_to, PendingResponse::Load(Box::new(ReplicaRequest::Fetch(key.clone(), known))));
            state.load(LoadPurpose::Read(reply_to.requester, 0), key);
        }
    }
}

/// Completes a read after the store has loaded its key.
pub(super) fn on_fetch_loaded(state: &mut ShardState, requester: Requester, found: LoadResult) {
    let Some((_, PendingResponse::Load(request))) = state.pending_responses.remove(requester) else { return };
    let ReplicaRequest::Fetch(key, known) = *request else { unreachable!("only a fetch waits for a durable copy") };
    let response = match found {
        Ok(set) => fetch_response(state.visible(&key, set), known),
        Err(unreadable) if unreadable.is_undecodable => PeerResponse::Rejected(Rejection::Undecodable),
        Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
    };
    state.respond(requester, response);
}

/// Starts scanning a page for a peer's listing.
pub(super) fn on_list(state: &mut ShardState, reply_to: ReplyTo, list: List) {
    if state.admit_scan(reply_to, PendingResponse::Listing(list.partition)) {
        state.scan(ScanPurpose::ServeList(reply_to.requester), list.scan());
    }
}

/// Responds with the page that the store has scanned.
pub(super) fn on_list_scanned(state: &mut ShardState, requester: Requester, page: ScanResult) {
    let response = match page.map(|page| state.visible_page(page)) {
        Ok(ScanPage { entries: sets, next, .. }) => {
            PeerResponse::Page(Box::new(Page { entries: sets, matched: vec![], next, pause_ms: 0 }))
        }
        Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
    };
    state.respond_if_pending(requester, response);
}

/// Serves a replicated write, a hint or a repair.
pub(super) fn on_merge(state: &mut ShardState, reply_to: ReplyTo, merge: Merge, held: Cached) {
    if state.wal_failed {
        return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::WalFailed));
    }
    if merge.hint_for.is_some() && !state.hints.has_capacity() {
        return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::HintsFull));
    }
    serve_when_loaded(state, reply_to, ReplicaRequest::Merge(merge), held);
}

/// Serves a request as soon as the newest versions of its key are in memory.
pub(super) fn serve_when_loaded(state: &mut ShardState, reply_to: ReplyTo, request: ReplicaRequest, held: Cached) {
    match state.newest(request.key(), held) {
        Cached::Hit(newest) => _ = serve(state, reply_to, request, newest),
        Cached::Miss => {
            let key = request.key().clone();
            state.pending_responses.insert(reply_to, PendingResponse::Load(Box::new(request)));
            state.enqueue(&key, KeyTask::Serve(reply_to.requester));
        }
    }
}

/// Serves a request whose key the store has loaded, and returns the key's versions afterwards.
pub(super) fn on_key_loaded(state: &mut ShardState, requester: Requester, newest: KeyVersions) -> KeyVersions {
    match state.pending_responses.remove(requester) {
        Some((reply_to, PendingResponse::Load(request))) => serve(state, reply_to, *request, newest),
        // The request has timed out.
        _ => newest,
    }
}

fn serve(state: &mut ShardState, reply_to: ReplyTo, request: ReplicaRequest, newest: KeyVersions) -> KeyVersions {
    match request {
        ReplicaRequest::Merge(Merge { key, versions: set, hint_for: stands_for, replaced, wants_report }) => {
            state.learn_replaced(&key, &set, &replaced);
            let (newest, append) = state.merge(&key, &set, newest);
            let response =
                if wants_report { report_response(state, &key, &set, &newest) } else { PeerResponse::Stored };
            // An earlier request may have carried the same replacements, in a record that is not durable yet.
            let append = if replaced.is_empty() { append } else { state.keys.last_lsn() };
            on_merged(state, reply_to, key, stands_for, append, response);
            newest
        }
        ReplicaRequest::FindOperation(key, operation) => {
            let response = newest.as_ref().and_then(|set| replaced_response(state, &key, set, [operation]));
            let response = response.unwrap_or_else(|| PeerResponse::Versions(newest.clone()));
            state.respond_once_durable(reply_to, response, state.lsn_of(&key));
            newest
        }
        ReplicaRequest::Fetch(..) => unreachable!("a fetch reads the durable state, not the newest one"),
    }
}

/// Builds the acknowledgement of a blind put (see [`Merge::wants_report`]).
fn report_response(state: &ShardState, key: &Key, sent: &Arc<VersionSet>, merged: &KeyVersions) -> PeerResponse {
    match merged {
        Some(merged) if !Arc::ptr_eq(sent, merged) && !sent.history().covers_all(merged.history()) => {
            // The sender may be a late attempt of a put that has been replaced, which must leave newer values alone.
            let operations = sent.as_slice().iter().filter_map(|version| version.operation().map(Operation::hash));
            replaced_response(state, key, merged, operations)
                .unwrap_or_else(|| PeerResponse::Report(Some(Arc::clone(merged))))
        }
        _ if state.has_readable_copy(state.ring.partition(key)) => PeerResponse::Stored,
        _ => PeerResponse::Report(None),
    }
}

/// Builds a response that says which of these operations were replaced, or returns `None` if none is known to be.
fn replaced_response(
    state: &ShardState,
    key: &Key,
    set: &Arc<VersionSet>,
    operations: impl IntoIterator<Item = OperationHash>,
) -> Option<PeerResponse> {
    let known = operations.into_iter().filter_map(|operation| state.keys.dedup.replacement(key, operation, set));
    let replaced: Box<[Replacement]> = known.take(MAX_HINT_OPERATIONS).collect();
    (!replaced.is_empty()).then(|| PeerResponse::Replaced { versions: Arc::clone(set), replaced })
}

/// Responds to a merge once its WAL record and its hint, if any, have been fsynced.
fn on_merged(
    state: &mut ShardState,
    reply_to: ReplyTo,
    key: Key,
    stands_for: Option<NodeId>,
    append: Lsn,
    response: PeerResponse,
) {
    if state.wal_failed {
        return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::WalFailed));
    }
    let hint = stands_for.and_then(|owner| state.store_hint(owner, key, true));
    state.respond_once_durable(reply_to, response, hint.unwrap_or(append));
}

/// Builds the response to a read. The versions are omitted if the peer's digest matches, as in a digest read.
fn fetch_response(set: Option<Arc<VersionSet>>, known: Option<u64>) -> PeerResponse {
    match (&set, known) {
        (Some(held), Some(known)) if held.digest() == known => PeerResponse::DigestMatch,
        _ => PeerResponse::Versions(set),
    }
}
