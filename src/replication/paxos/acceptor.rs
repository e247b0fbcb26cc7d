//! The acceptor: votes for the prepares and accepts of other nodes.

use std::sync::Arc;

use sloop_wire::types::Key;

use crate::causality::{Splice, VersionSet};
use crate::io::Cached;
use crate::io::store::LocalStore;
use crate::peer::{PeerResponse, Rejection, Vote, VoteKind};
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, ReplyTo, Requester};
use crate::state::key_queues::KeyVersions;
use crate::state::pending_responses::PendingResponse;

/// Votes as soon as the newest register of the key is in memory.
pub(crate) fn on_request(state: &mut ShardState, store: &mut impl LocalStore, reply_to: ReplyTo, request: Vote) {
    match state.newest(&request.key, store.get(&request.key)) {
        Cached::Hit(newest) => _ = vote(state, reply_to, request, newest),
        Cached::Miss => {
            state.enqueue(&request.key, KeyTask::Vote(reply_to.requester));
            state.pending_responses.insert(reply_to, PendingResponse::Vote(Box::new(request)));
        }
    }
}

/// Returns whether a request that is waiting for its key needs the value that `head` omits.
pub(crate) fn needs_value(state: &ShardState, requester: Requester, head: &VersionSet) -> bool {
    let Some(PendingResponse::Vote(request)) = state.pending_responses.get(requester) else { return false };
    match &request.kind {
        VoteKind::Prepare { known } => *known != Some(head.digest()),
        VoteKind::Accept { register, splice, .. } => splice.is_some() || !register.replaces_values_of(head),
    }
}

/// Votes on a key that the store has loaded, and returns the key's register afterwards.
pub(crate) fn on_key_loaded(state: &mut ShardState, requester: Requester, newest: KeyVersions) -> KeyVersions {
    match state.pending_responses.remove(requester) {
        Some((reply_to, PendingResponse::Vote(request))) => vote(state, reply_to, *request, newest),
        // The request has timed out.
        _ => newest,
    }
}

/// Returns where the response goes, if a request is an accept that is still waiting for its key.
pub(crate) fn waiting_accept(state: &mut ShardState, requester: Requester) -> Option<ReplyTo> {
    let (reply_to, PendingResponse::Vote(request)) = state.pending_responses.get_mut(requester)? else { return None };
    request.is_accept().then_some(reply_to)
}

/// Continues an accept that has waited for room in the store, and returns its key. Leaves any other request alone.
pub(crate) fn resume(state: &mut ShardState, store: &mut impl LocalStore, requester: Requester) -> Option<Key> {
    waiting_accept(state, requester)?;
    let (reply_to, PendingResponse::Vote(request)) = state.pending_responses.remove(requester)? else { return None };
    let key = request.key.clone();
    on_request(state, store, reply_to, *request);
    Some(key)
}

/// Checks the promise and reads or changes the register in one step. Responds once both are durable.
fn vote(state: &mut ShardState, reply_to: ReplyTo, request: Vote, mut newest: KeyVersions) -> KeyVersions {
    let Vote { key, ballot, kind } = request;
    let partition = state.ring.partition(&key);
    // The layout may have changed while the key was loaded.
    let promised = if ballot.epoch < state.epoch() {
        Err(PeerResponse::Rejected(Rejection::LayoutMismatch(state.view.newest_layout_id())))
    } else if !state.may_vote(partition) {
        Err(PeerResponse::Rejected(Rejection::NoData))
    } else {
        state.promise_to(partition, ballot).map_err(PeerResponse::Outbid)
    };
    let promise_lsn = match promised {
        Ok(lsn) => lsn,
        Err(refusal) => {
            state.respond(reply_to.requester, refusal);
            return newest;
        }
    };
    let response = match kind {
        VoteKind::Prepare { known } => {
            let register = newest.clone().filter(|newest| Some(newest.digest()) != known);
            PeerResponse::Promise { register, time_upper_bound: state.time_upper_bound() }
        }
        VoteKind::Accept { register, splice, .. } => {
            state.offers.on_merge(&key, &register);
            let register = match proposal(newest.as_deref(), register, splice.as_deref()) {
                Ok(register) => register.with_voter(state.view.me),
                Err(refusal) => {
                    state.respond(reply_to.requester, refusal);
                    return newest;
                }
            };
            newest = state.merge_spliced(&key, &register, splice, newest).0;
            PeerResponse::Stored
        }
    };
    state.respond_once_durable(reply_to, response, promise_lsn.max(state.lsn_of(&key)));
    newest
}

/// Returns the whole register of an accept, or the response that refuses it.
fn proposal(
    stored: Option<&VersionSet>,
    register: Arc<VersionSet>,
    splice: Option<&Splice>,
) -> Result<Arc<VersionSet>, PeerResponse> {
    if let Some(refusal) = stored.and_then(|stored| refusal(stored, &register)) {
        return Err(refusal);
    }
    let Some(splice) = splice else { return Ok(register) };
    let whole = stored.and_then(|stored| splice.apply(stored, &register));
    whole.map(Arc::new).ok_or(PeerResponse::Rejected(Rejection::NoBase))
}

/// Returns the response to an accept if a merge would not keep its `proposal`.
fn refusal(stored: &VersionSet, proposal: &VersionSet) -> Option<PeerResponse> {
    if stored.is_fork_of(proposal) {
        return Some(PeerResponse::Rejected(Rejection::Unconfirmed));
    }
    let (ballot, _) = stored.rank()?;
    (stored.rank() > proposal.rank()).then_some(PeerResponse::Outbid(ballot))
}
