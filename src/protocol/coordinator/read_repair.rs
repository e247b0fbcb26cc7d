//! Read repair: sends the merged set to every replica that a read found behind, also to replicas that have nothing.
//! Read repair creates no versions, and no client waits for it.

use std::sync::Arc;

use super::Coordinator;
use super::read_state::Read;
use crate::limits::MAX_PENDING_READ_REPAIRS;
use crate::peer::PeerRequest;
use crate::quorum::Quorums;
use crate::state::ShardState;
use crate::state::continuations::{Requester, RpcPurpose};
use crate::state::key_queues::{KeyVersions, are_in_sync};

impl Coordinator {
    /// Repairs once all nodes that were asked have responded, or will not respond.
    pub(super) fn repair_later(&mut self, state: &mut ShardState, requester: Requester, read: Read) {
        if read.in_flight.is_empty() || MAX_PENDING_READ_REPAIRS <= self.late.len() {
            self.repair(state, &read);
        } else {
            self.late.insert(requester, read);
        }
    }

    pub(super) fn repair(&mut self, state: &mut ShardState, read: &Read) {
        if read.responses.len() < 2 {
            return;
        }
        if let Some(was_stale) = read.was_stale() {
            let samples = match read.is_below_quorum(state) {
                true => &mut state.stats.samples_below_quorum,
                false => &mut state.stats.samples_at_quorum,
            };
            samples.reads += 1;
            samples.stale += u64::from(was_stale);
        }
        let joined = state.visible(&read.key, read.joined());
        if is_up_to_date(state, read, &joined) {
            state.mark_verified(&read.key);
        }
        let Some(joined) = joined else { return };
        state.actor.detect_rollback(&joined);
        let is_behind = |(_, set): &&(_, KeyVersions)| set.as_ref().is_none_or(|set| !set.is_in_sync(&joined));
        for (node, _) in read.responses.iter().filter(is_behind) {
            state.stats.read_repairs += 1;
            let (key, set) = (read.key.clone(), Arc::clone(&joined));
            if *node == state.view.me {
                state.merge_in_background(key, set);
            } else {
                let request = PeerRequest::merge(&key, &set, None);
                state.send(*node, read.partition, request, RpcPurpose::ReadRepair);
            }
        }
    }
}

/// Whether this core's own copy holds everything that the other owners hold. All of them were asked, and enough have
/// responded to know every acknowledged write.
fn is_up_to_date(state: &ShardState, read: &Read, joined: &KeyVersions) -> bool {
    let own = read.responses.iter().find(|(node, _)| *node == state.view.me);
    let Quorums { n, w, .. } = state.quorums;
    let is_complete = read.not_asked.is_empty() && usize::from(n) < read.responses.len() + usize::from(w);
    is_complete && own.is_some_and(|(_, own)| are_in_sync(own, joined))
}
