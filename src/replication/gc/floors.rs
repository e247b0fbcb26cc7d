//! Finds the [floors](crate::causality::CounterFloor) that a key may forget, although their actors no longer write to
//! it. An actor that does forgets its own.
//!
//! A *sweep* is a round without keys, in which two other steps follow the fence:
//!
//! ```text
//!   Settle ── a key, and a digest for each actor ──▶ each replica says whether it has that digest
//!   Close ─── the actors that all have confirmed ──▶ each replica notes their removed sums, for its next write
//! ```
//! After the fence, only the replicas have versions from before the round, and an actor on any other node has retired.
//! If all replicas have then seen the same dots of an actor, no other dot of it is on its way. If none has a version of
//! one of its sums, the actor cannot extend that sum either. The key may change meanwhile, so a busy one is swept too.

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Key};

use super::leader::Subject;
use super::sweep::is_round_leader;
use super::{GarbageCollector, is_stable};
use crate::causality::{SumId, VersionSet};
use crate::io::{Cached, LoadMode};
use crate::peer::PeerResponse;
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, ReplyTo};
use crate::state::pending_responses::PendingResponse;

/// A replica's part in a sweep.
#[derive(Debug)]
pub(super) struct Settlement {
    key: Key,
    actors: Vec<(ActorId, u64)>,
    /// Where to send the response, or `None` if this shard is the leader.
    reply_to: Option<ReplyTo>,
    /// The key's removed sums, once its versions are known.
    removed_sums: Vec<SumId>,
}

impl Settlement {
    pub(super) fn new(key: Key, actors: Vec<(ActorId, u64)>, reply_to: Option<ReplyTo>) -> Settlement {
        Settlement { key, actors, reply_to, removed_sums: Vec::new() }
    }

    /// Compares the digests with the key's newest versions. Returns `None` if those have to be loaded first.
    pub(super) fn start(&mut self, state: &mut ShardState, partition: Partition, round: u32) -> Option<PeerResponse> {
        // A merge from before the fence may still be waiting for the store.
        let is_waiting = |pending: &_| matches!(pending, PendingResponse::Load(request) if *request.key() == self.key);
        if !state.pending_responses.matching(is_waiting).is_empty() {
            return Some(self.compare(None));
        }
        match state.busy_versions(&self.key) {
            Some(Cached::Hit(newest)) => return Some(self.compare(newest.as_deref())),
            Some(Cached::Miss) => return Some(self.compare(None)),
            None => {}
        }
        if let Some(reply_to) = self.reply_to {
            state.pending_responses.insert(reply_to, PendingResponse::Gc);
        }
        state.load(LoadPurpose::Settle(partition, round), self.key.clone(), LoadMode::Head);
        None
    }

    /// Sends the response, or returns it if this shard is the leader.
    pub(super) fn on_loaded(&mut self, state: &mut ShardState, versions: Option<&VersionSet>) -> Option<PeerResponse> {
        let response = self.compare(versions);
        let Some(reply_to) = self.reply_to else { return Some(response) };
        state.respond_if_pending(reply_to.requester, response);
        None
    }

    fn compare(&mut self, versions: Option<&VersionSet>) -> PeerResponse {
        self.removed_sums = versions.map(VersionSet::removed_sums).unwrap_or_default();
        let is_same = |&(actor, digest): &(ActorId, u64)| versions.is_some_and(|it| it.actor_digest(actor) == digest);
        PeerResponse::Gc(self.actors.iter().map(is_same).collect())
    }

    /// Lets the key's next write forget the floors of the actors whose flag is set.
    pub(super) fn close(mut self, state: &mut ShardState, agreed: &[bool]) {
        let settled = self.actors.iter().zip(agreed).filter(|(_, agreed)| **agreed);
        let settled = Vec::from_iter(settled.map(|((actor, _), _)| *actor));
        self.removed_sums.retain(|(actor, _)| settled.contains(actor));
        state.sweeps.on_closed(self.key, self.removed_sums);
    }
}

impl GarbageCollector {
    /// Starts a sweep of the key with the most floors, among those whose partition can run a round.
    pub(super) fn start_sweep(&mut self, state: &mut ShardState) {
        let is_possible = |partition: Partition| {
            is_round_leader(state, partition)
                && is_stable(state, partition)
                && self.backlogs.get(&partition).is_none_or(|backlog| !backlog.has_page_in_progress())
        };
        let possible = state.sweeps.wanted.iter().filter(|(partition, _)| is_possible(**partition));
        if let Some((&partition, _)) = possible.max_by_key(|(_, wanted)| wanted.floors)
            && let Some(wanted) = state.sweeps.wanted.remove(&partition)
        {
            self.reserve_partition(partition);
            self.start_round(state, partition, Subject::Floors(wanted.key, wanted.actors));
        }
    }
}
