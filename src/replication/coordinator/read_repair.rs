//! Read repair (Dynamo, §5): sends the merged versions to every replica that a read found to be behind, including those
//! that lack the key entirely. It creates no new versions, and no client waits for it.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::context::Progress;
use super::read::Read;
use crate::peer::{PeerRequest, PeerResult};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;
use crate::state::key_queues::{KeyVersions, are_in_sync};

impl Read {
    /// Collects a response that arrives after the reply, and runs read repair after the last one.
    pub(super) fn on_response_after_reply(
        &mut self,
        state: &mut ShardState,
        from: NodeId,
        response: PeerResult,
    ) -> Progress {
        self.fanout.on_response(from);
        self.add_remote(state, from, response);
        if !self.fanout.in_flight.is_empty() {
            return Progress::Pending;
        }
        self.repair(state);
        Progress::Done
    }

    /// Sends the merged responses to each replica whose response differs from them.
    pub(super) fn repair(&self, state: &mut ShardState) {
        if self.responses.len() < 2 {
            return;
        }
        let merged = self.responses.merge();
        if self.responses.len() == usize::from(self.fanout.quorum.replication_factor()) {
            self.sample_staleness(state, &merged);
        }
        let merged = state.fences.visible(&self.key, merged);
        if self.is_local_up_to_date(state, &merged) {
            state.mark_verified(&self.key);
        }
        let Some(merged) = merged else { return };
        state.detect_rollback(&merged);
        for (replica, versions) in self.responses.iter() {
            if versions.as_ref().is_some_and(|versions| versions.is_in_sync(&merged)) {
                continue;
            }
            state.stats.read_repairs += 1;
            if *replica == state.view.me {
                state.merge_in_background(self.key.clone(), Arc::clone(&merged));
            } else {
                let request = PeerRequest::merge(&self.key, &merged, None);
                state.send(*replica, self.fanout.partition, request, RpcPurpose::ReadRepair);
            }
        }
    }

    /// Records whether the reply was stale, given the merged versions of all replicas.
    fn sample_staleness(&self, state: &mut ShardState, merged: &KeyVersions) {
        if self.responses_in_reply == 0 {
            return;
        }
        let samples = if self.may_miss_writes(state) {
            &mut state.stats.samples_below_quorum
        } else {
            &mut state.stats.samples_at_quorum
        };
        samples.reads += 1;
        samples.stale += u64::from(!are_in_sync(&self.responses.merge_first(self.responses_in_reply), merged));
    }

    /// Returns whether the local replica is known to have all versions that the others have. This requires that all
    /// replicas were asked, and that enough of them responded to intersect every write quorum.
    fn is_local_up_to_date(&self, state: &ShardState, merged: &KeyVersions) -> bool {
        self.fanout.candidates.is_empty()
            && !self.fanout.is_regional
            && state.quorums.intersects_writes(self.responses.len())
            && self.responses.get(state.view.me).is_some_and(|local| are_in_sync(local, merged))
    }
}
