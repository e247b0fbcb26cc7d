//! One window of keys, exchanged with one peer. Pages bring what this node lacks, and merges send what the peer lacks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::Key;

use super::serve::page_cost;
use super::{Purpose, Repair};
use crate::background_work::BackgroundWork;
use crate::causality::VersionSet;
use crate::io::{Cached, KeyDigest, Unreadable};
use crate::limits::{MAX_PEER_PAUSE, MAX_SESSION_KEYS_IN_FLIGHT};
use crate::merkle::key_digest;
use crate::peer::{Page, PeerRequest, PeerResponse, PeerResult, Pull};
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, LoadPurpose, RpcPurpose, SessionId};
use crate::state::key_queues::KeyVersions;
use crate::throttle::copy_cost;

/// How far the exchange of a window has come.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Keys up to this one are exchanged.
    after: Option<Key>,
    /// How many digests the last request for a page listed.
    listed: usize,
    /// The exchange waits for the budget of this node, or for that of the peer.
    is_paused: bool,
    /// The last page has arrived.
    is_last: bool,
    /// Sets that have arrived and wait to be merged.
    arrived: VecDeque<(Key, Arc<VersionSet>)>,
    /// How many keys are being merged or dropped here.
    pub(super) merging: usize,
    /// Keys of which the peer lacks something, and that wait to be sent.
    to_send: VecDeque<Key>,
    /// How many sets are being sent to the peer.
    sending: usize,
}

impl Exchange {
    pub(super) fn after(after: Option<Key>) -> Exchange {
        Exchange { after, ..Exchange::default() }
    }

    pub(super) fn has_room(&self) -> bool {
        self.merging + self.sending < MAX_SESSION_KEYS_IN_FLIGHT
    }

    /// Whether nothing is being merged, sent or dropped.
    pub(super) fn is_idle(&self) -> bool {
        self.merging + self.sending == 0
    }
}

impl Repair {
    /// Asks the peer for the next page, unless a budget delays the page.
    pub(super) fn pull(&mut self, state: &mut ShardState, id: SessionId) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        let (peer, purpose, partition, leaves) = (job.peer(), job.purpose, job.partition, job.leaves);
        let (now, work) = (state.now.instant, job.work(state));
        let (window, exchange) = (&job.window, &mut job.exchange);
        let resume_at = state.peer_core((partition, peer)).and_then(|peer| self.resume_at.get(&(peer, work)));
        exchange.is_paused = resume_at.is_some_and(|at| now < *at) || !state.throttle.allows_more_data(now, work);
        if exchange.is_paused {
            return;
        }
        let (after, through) = (exchange.after.clone(), window.through.clone());
        let known: Arc<[u64]> = names_after(&window.names, after.as_ref()).iter().map(|name| name.digest).collect();
        exchange.listed = known.len();
        let pull = Pull { partition, leaves, after, through, known, work };
        state.send(peer, partition, PeerRequest::Pull(Box::new(pull)), RpcPurpose::Session(id, purpose.traffic()));
    }

    /// Continues the exchanges that had to wait for a budget, if they may go on now.
    pub(super) fn resume_exchanges(&mut self, state: &mut ShardState) {
        let paused = self.sessions.iter().filter(|(_, job)| job.is_exchanging() && job.exchange.is_paused);
        let paused: Vec<SessionId> = paused.map(|(id, _)| *id).collect();
        paused.into_iter().for_each(|id| self.exchange_more(state, id));
    }

    pub(super) fn on_page(&mut self, state: &mut ShardState, id: SessionId, page: Page) {
        let peer_core = self.peer_core_of(state, id);
        let ring = state.ring;
        let Some(job) = self.sessions.get_mut(&id) else { return };
        let (purpose, partition, work) = (job.purpose, job.partition, job.work(state));
        let (window, exchange) = (&job.window, &mut job.exchange);
        let Page { entries: sets, matched: met, next, pause_ms } = page;
        let advances = next.as_ref().is_none_or(|next| exchange.after.as_ref().is_none_or(|after| after < next));
        let is_in_partition = |(key, _): &(Key, _)| ring.partition(key) == partition;
        if met.len() != exchange.listed || !advances || !sets.iter().all(is_in_partition) {
            return self.fail_job(state, id);
        }
        let is_within = |key: &Key| next.as_ref().is_none_or(|next| key <= next);
        let is_in_page = |key: &Key| sets.binary_search_by(|(other, _)| other.cmp(key)).is_ok();
        let unmet = names_after(&window.names, exchange.after.as_ref()).iter().zip(&met).filter(|(_, met)| !**met);
        let unmet = unmet.map(|(name, _)| &name.key).filter(|key| is_within(key));
        if purpose != Purpose::Transfer {
            // For a key that the page brings, the merge shows whether the peer lacks something.
            exchange.to_send.extend(unmet.filter(|key| !is_in_page(key)).cloned());
        }
        count_pulled(state, purpose, work, &sets);
        job.has_copied |= !sets.is_empty();
        exchange.arrived.extend(sets);
        exchange.is_last = next.is_none();
        exchange.after = next;
        if let Some(peer) = peer_core {
            self.busy_peers.on_page(peer);
            let resume_at = state.now.instant + Duration::from_millis(pause_ms.into()).min(MAX_PEER_PAUSE);
            self.resume_at.insert((peer, work), resume_at);
        }
        self.exchange_more(state, id);
    }

    /// Merges and sends as many sets as there is room for. Once all are done, asks for the next page or ends the
    /// window.
    fn exchange_more(&mut self, state: &mut ShardState, id: SessionId) {
        loop {
            let Some(job) = self.sessions.get_mut(&id) else { return };
            let (work, exchange) = (job.work(state), &mut job.exchange);
            if !exchange.has_room() {
                return;
            }
            if let Some((key, set)) = exchange.arrived.pop_front() {
                exchange.merging += 1;
                match state.newest(&key, Cached::Miss) {
                    Cached::Hit(newest) => _ = self.merge_set(state, id, &key, &set, newest),
                    Cached::Miss => state.enqueue(&key, KeyTask::Pulled(id, set)),
                }
                continue;
            }
            exchange.is_paused = !exchange.to_send.is_empty() && !state.throttle.allows(state.now.instant, work);
            if exchange.is_paused {
                return;
            }
            if let Some(key) = exchange.to_send.pop_front() {
                exchange.sending += 1;
                state.load(LoadPurpose::Push(id, key.clone()), key);
            } else {
                return match (exchange.is_idle(), exchange.is_last) {
                    (false, _) => {}
                    (true, false) => self.pull(state, id),
                    (true, true) => self.on_exchanged(state, id),
                };
            }
        }
    }

    /// The newest state of a key that a page brought is known. Returns the state after the merge.
    pub(crate) fn merge_pulled(
        &mut self,
        state: &mut ShardState,
        id: SessionId,
        key: &Key,
        set: &Arc<VersionSet>,
        newest: KeyVersions,
    ) -> KeyVersions {
        let newest = self.merge_set(state, id, key, set, newest);
        self.exchange_more(state, id);
        newest
    }

    fn merge_set(
        &mut self,
        state: &mut ShardState,
        id: SessionId,
        key: &Key,
        set: &Arc<VersionSet>,
        newest: KeyVersions,
    ) -> KeyVersions {
        let (newest, append) = state.merge(key, set, newest);
        if let Some(job) = self.sessions.get_mut(&id) {
            job.append = job.append.max(append);
            let has_more = newest.as_ref().is_some_and(|newest| !newest.is_in_sync(set));
            let sends_back = job.purpose == Purpose::Repair && has_more;
            job.exchange.merging -= 1;
            job.exchange.to_send.extend(sends_back.then(|| key.clone()));
        }
        newest
    }

    /// The store has read the state of a key of which the peer lacks something.
    pub(crate) fn on_lacking_read(
        &mut self,
        state: &mut ShardState,
        id: SessionId,
        key: Key,
        found: Result<KeyVersions, Unreadable>,
    ) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        let (peer, partition) = (job.peer(), job.partition);
        let Ok(found) = found else { return self.fail_job(state, id) };
        let named = job.window.names.binary_search_by(|name| name.key.cmp(&key)).map(|at| job.window.names[at].digest);
        let set = found.filter(|set| job.purpose != Purpose::Cleanup || named == Ok(key_digest(&key, set)));
        match set.filter(|set| !state.is_hidden(&key, key_digest(&key, set))) {
            Some(set) => {
                job.has_copied = true;
                let work = job.work(state);
                state.throttle.charge(state.now.instant, work, copy_cost(key.as_bytes().len(), set.bytes()));
                let request = PeerRequest::merge(&key, &set, None);
                state.send(peer, partition, request, RpcPurpose::Push(id));
            }
            None => self.on_sent(state, id, Some(key)),
        }
    }

    pub(crate) fn on_lacking_response(&mut self, state: &mut ShardState, id: SessionId, response: PeerResult) {
        if response == Ok(PeerResponse::Stored) {
            state.stats.repair_keys_pushed += 1;
            self.on_sent(state, id, None);
        } else {
            self.on_unserved(state, id, &response);
        }
    }

    /// The peer has stored a set; or nothing was sent, since the state of the `unproven` key has changed.
    fn on_sent(&mut self, state: &mut ShardState, id: SessionId, unproven: Option<Key>) {
        if let Some(job) = self.sessions.get_mut(&id) {
            job.exchange.sending -= 1;
            job.unproven.extend(unproven);
            self.exchange_more(state, id);
        }
    }
}

/// Counts and charges the sets of a page.
fn count_pulled(state: &mut ShardState, purpose: Purpose, work: BackgroundWork, sets: &[(Key, Arc<VersionSet>)]) {
    if purpose == Purpose::Transfer {
        state.stats.transferred_keys += sets.len() as u64;
        let bytes = sets.iter().map(|(key, set)| key.as_bytes().len() + set.bytes()).sum::<usize>();
        state.stats.transferred_bytes += bytes as u64;
    } else {
        state.stats.repair_keys_pulled += sets.len() as u64;
    }
    state.throttle.charge(state.now.instant, work, page_cost(sets));
}

/// The names that follow a key, in an ascending list.
fn names_after<'a>(names: &'a [KeyDigest], after: Option<&Key>) -> &'a [KeyDigest] {
    let first = after.map_or(0, |after| names.partition_point(|name| name.key <= *after));
    &names[first..]
}
