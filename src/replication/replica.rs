//! The replica side of reads and writes. Serves a coordinator's requests to merge versions, read a key or
//! list keys.

use std::sync::Arc;

use sloop_wire::timeouts::PEER_REQUEST_TIMEOUT;
use sloop_wire::types::Key;

use super::causality::{Version, VersionSet};
use super::changes::LogQuery;
use super::io::store::LocalStore;
use super::io::{Cached, LoadMode, LoadResult, ScanPage, ScanResult};
use super::limits::MAX_LONG_WAITING_MERGES;
use super::peer::{BeforeWrite, Confirm, Fetch, List, Merge, Page, PeerResponse, Rejection};
use super::state::ShardState;
use super::state::continuations::{KeyTask, LoadPurpose, LogReader, ReplyTo, Requester, ScanPurpose, VoterStanding};
use super::state::key_queues::KeyVersions;
use super::state::pending_responses::{PendingResponse, ReplicaRequest};

/// Serves a read of a key's durable versions.
pub(super) fn on_fetch(state: &mut ShardState, store: &mut impl LocalStore, reply_to: ReplyTo, fetch: Fetch) {
    match store.get(&fetch.key) {
        Cached::Hit(versions) => state.respond(reply_to.requester, fetch_response(state, &fetch, versions)),
        // The digest usually matches, and the values are then not needed.
        Cached::Miss if fetch.known.is_some() => load_for_fetch(state, reply_to, fetch, LoadMode::Head),
        Cached::Miss => load_for_fetch(state, reply_to, fetch, LoadMode::Complete),
    }
}

fn load_for_fetch(state: &mut ShardState, reply_to: ReplyTo, fetch: Fetch, mode: LoadMode) {
    let key = fetch.key.clone();
    state.pending_responses.insert(reply_to, PendingResponse::Fetch(Box::new(fetch)));
    state.load(LoadPurpose::Fetch(reply_to.requester), key, mode);
}

/// Completes a read after the store has loaded its key.
pub(super) fn on_fetch_loaded(state: &mut ShardState, requester: Requester, result: LoadResult) {
    let Some((reply_to, PendingResponse::Fetch(fetch))) = state.pending_responses.remove(requester) else { return };
    let response = match result {
        Ok(versions) => fetch_response(state, &fetch, versions),
        Err(unreadable) if unreadable.is_undecodable => PeerResponse::Rejected(Rejection::Undecodable),
        Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
    };
    if let PeerResponse::Versions(Some(versions)) | PeerResponse::Replaced { versions, .. } = &response
        && versions.is_head()
    {
        return load_for_fetch(state, reply_to, *fetch, LoadMode::Complete);
    }
    state.respond(requester, response);
}

/// Starts to read the change log for a peer. A node that does not know its cluster yet does not know its generation.
pub(super) fn on_changes(state: &mut ShardState, reply_to: ReplyTo, query: LogQuery) {
    if state.view.epoch == 0 {
        state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
    } else if state.read_change_log(LogReader::Peer(reply_to.requester), query) {
        state.pending_responses.insert(reply_to, PendingResponse::ChangeLog);
    } else {
        state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::Overloaded));
    }
}

/// Starts scanning a page for a peer's listing.
pub(super) fn on_list(state: &mut ShardState, reply_to: ReplyTo, list: List) {
    state.pending_responses.insert(reply_to, PendingResponse::Listing(list.partition));
    let standing = state.voter_standing(list.partition);
    state.scan(ScanPurpose::ServeList(reply_to.requester, standing), list.scan(state.ring, state.cluster_time()));
}

/// Responds with the page that the store has scanned.
pub(super) fn on_list_scanned(
    state: &mut ShardState,
    requester: Requester,
    standing: Option<VoterStanding>,
    page: ScanResult,
) {
    let voting_epoch = state.voting_epoch_since(standing);
    let response = match page.map(|page| state.fences.without_hidden_keys(page)) {
        Ok(ScanPage { entries, next, .. }) => PeerResponse::Page(Box::new(Page { entries, next, voting_epoch })),
        Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
    };
    state.respond_if_pending(requester, response);
}

/// Serves a replicated write, a hint or a repair.
pub(super) fn on_merge(state: &mut ShardState, store: &mut impl LocalStore, reply_to: ReplyTo, merge: Merge) {
    if state.wal_failed {
        return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::WalFailed));
    }
    if merge.hint_for.is_some() && !state.hints.has_capacity() {
        return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::HintsFull));
    }
    serve_when_loaded(state, store, reply_to, ReplicaRequest::Merge(merge));
}

/// Serves a request as soon as the newest versions of its key are in memory.
pub(super) fn serve_when_loaded(
    state: &mut ShardState,
    store: &mut impl LocalStore,
    reply_to: ReplyTo,
    request: ReplicaRequest,
) {
    match state.newest(request.key(), store.get(request.key())) {
        Cached::Hit(newest) => _ = serve(state, reply_to, request, newest),
        Cached::Miss => {
            let key = request.key().clone();
            let reply_to = if request.is_large() { limit_wait(state, reply_to) } else { reply_to };
            state.pending_responses.insert(reply_to, PendingResponse::Load(Box::new(request)));
            state.enqueue(&key, KeyTask::Serve(reply_to.requester));
        }
    }
}

/// Returns where the response goes, if the request is a merge that is waiting for the store.
pub(super) fn waiting_merge(state: &mut ShardState, requester: Requester) -> Option<ReplyTo> {
    let (reply_to, PendingResponse::Load(request)) = state.pending_responses.get_mut(requester)? else { return None };
    matches!(**request, ReplicaRequest::Merge(_)).then_some(reply_to)
}

/// Continues a merge that has waited for room in the store, and returns its key.
pub(super) fn resume(state: &mut ShardState, store: &mut impl LocalStore, requester: Requester) -> Option<Key> {
    let (reply_to, PendingResponse::Load(request)) = state.pending_responses.remove(requester)? else { return None };
    let key = request.key().clone();
    serve_when_loaded(state, store, reply_to, *request);
    Some(key)
}

/// Shortens the deadline of a large merge if too many are waiting for the store already. Each holds its values until it
/// times out, so a hung store would otherwise fill the memory.
fn limit_wait(state: &ShardState, reply_to: ReplyTo) -> ReplyTo {
    let is_large = |pending: &PendingResponse| matches!(pending, PendingResponse::Load(request) if request.is_large());
    if state.pending_responses.matching(is_large).len() < MAX_LONG_WAITING_MERGES {
        return reply_to;
    }
    reply_to.with_deadline(reply_to.arrival.deadline.min(state.now.instant + PEER_REQUEST_TIMEOUT))
}

/// Returns whether a request that is waiting for its key needs the values that `head` omits.
pub(super) fn needs_values(state: &ShardState, requester: Requester, head: &VersionSet) -> bool {
    let Some(PendingResponse::Load(request)) = state.pending_responses.get(requester) else { return false };
    let ReplicaRequest::Merge(merge) = &**request else { return false };
    merge.splice.is_some() || !merge.versions.replaces_values_of(head)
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
        ReplicaRequest::Merge(Merge { key, mut versions, hint_for, replaced, splice, .. }) => {
            if let Some(splice) = &splice {
                let Some(whole) = newest.as_deref().and_then(|base| splice.apply(base, &versions)) else {
                    state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoBase));
                    return newest;
                };
                versions = Arc::new(whole);
            }
            state.offers.on_merge(&key, &versions);
            state.record_peer_replacements(&key, &versions, &replaced);
            let (newest, lsn) = state.merge_spliced(&key, &versions, splice, newest);
            // An earlier request may have carried the same replacements, in a record that is not durable yet.
            let lsn = if replaced.is_empty() { lsn } else { state.keys.last_lsn() };
            if state.wal_failed {
                state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::WalFailed));
            } else {
                // A fallback acknowledges only after its hint is durable too.
                let hint_lsn = hint_for.and_then(|replica| state.store_hint(replica, key, true));
                state.respond_once_durable(reply_to, PeerResponse::Stored, hint_lsn.unwrap_or(lsn));
            }
            newest
        }
        ReplicaRequest::Offer(offer) => {
            serve_offer(state, reply_to, offer, &newest);
            newest
        }
        ReplicaRequest::Confirm(Confirm { key, epoch, digest }) => {
            let copy = newest.as_deref();
            if copy.map(VersionSet::digest) == digest && state.may_confirm(state.ring.partition(&key), epoch, copy) {
                state.respond_once_durable(reply_to, PeerResponse::DigestMatch, state.lsn_of(&key));
            } else {
                state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::Unconfirmed));
            }
            newest
        }
    }
}

/// Acknowledges an offered merge that would change nothing. Asks for any other, unless its key may be arriving already.
fn serve_offer(state: &mut ShardState, reply_to: ReplyTo, offer: Merge, newest: &KeyVersions) {
    let Merge { key, versions, replaced, .. } = offer;
    let is_redundant = newest.as_deref().is_some_and(|newest| newest.join(&versions).is_in_sync(newest));
    if state.wal_failed {
        state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::WalFailed));
    } else if is_redundant {
        state.record_peer_replacements(&key, &versions, &replaced);
        state.respond_once_durable(reply_to, PeerResponse::Stored, state.keys.last_lsn());
    } else if state.offers.is_expected(&key) || state.rpcs.is_pulling(state.ring.partition(&key)) {
        state.respond(reply_to.requester, PeerResponse::Wanted(false));
    } else {
        expect(state, reply_to, key);
    }
}

/// Records that a large merge of the key is on its way.
pub(super) fn expect(state: &mut ShardState, reply_to: ReplyTo, key: Key) {
    state.offers.expect(key, state.now.instant);
    state.respond(reply_to.requester, PeerResponse::Wanted(true));
}

/// Builds the response to a read. The versions are omitted if the peer's digest matches, as in a digest read.
fn fetch_response(state: &ShardState, fetch: &Fetch, versions: KeyVersions) -> PeerResponse {
    let Some(versions) = state.fences.visible(&fetch.key, versions) else { return PeerResponse::Versions(None) };
    let mut is_known = fetch.known.is_some_and(|known| known == versions.digest());
    if let Some(BeforeWrite { seen, operation }) = fetch.before_write.as_deref() {
        if let Some(replacement) =
            operation.and_then(|operation| state.keys.dedup.replacement(&fetch.key, operation, &versions))
        {
            return PeerResponse::Replaced { versions, replaced: [replacement].into() };
        }
        let mut stored = versions.as_slice().iter().filter_map(Version::operation);
        is_known =
            is_known || (seen.descends(versions.history()) && stored.all(|stored| Some(stored.hash()) != *operation));
    }
    if is_known { PeerResponse::DigestMatch } else { PeerResponse::Versions(Some(versions)) }
}
