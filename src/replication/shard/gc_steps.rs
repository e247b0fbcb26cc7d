//! The shard's part in garbage collection, which must know about every operation in flight.

use std::collections::BTreeSet;

use sloop_wire::ring::Partition;

use super::Shard;
use crate::merkle::MerkleTrees;
use crate::peer::{GcRequest, GcStep};
use crate::state::continuations::{InFlight, ReplyTo};

impl Shard {
    /// Runs this shard's own part of the garbage collection rounds that it leads.
    pub(super) fn run_local_gc_steps(&mut self, trees: &MerkleTrees) {
        while let Some(request) = self.gc.local_requests.pop_front() {
            self.run_gc_step(None, request, trees);
        }
    }

    /// Runs a step of garbage collection. Only the drain step waits for operations in flight.
    pub(super) fn run_gc_step(&mut self, reply_to: Option<ReplyTo>, request: GcRequest, trees: &MerkleTrees) {
        let is_drain = request.step == GcStep::Drain;
        let in_flight = if is_drain { self.in_flight(request.partition) } else { BTreeSet::new() };
        self.gc.on_request(&mut self.state, reply_to, request, &in_flight, trees);
    }

    /// Reports when this shard has nothing left of the partitions that it does not hold.
    pub(super) fn report_cleanup(&mut self, trees: &MerkleTrees) {
        let mut report = std::mem::take(&mut self.gc.cleanup_report);
        let state = &self.state;
        let has_keys = |partition: &Partition| trees.summary(*partition).keys > 0 || state.is_missing(*partition);
        let has_work = |partition: &Partition| !self.in_flight(*partition).is_empty();
        let is_clean = || {
            let unreplicated = || state.partitions().filter(|partition| !state.is_replica(*partition));
            let mut in_use = unreplicated().filter(has_keys).chain(unreplicated().filter(has_work));
            !in_use.any(|partition| state.view.must_not_store(partition))
        };
        let effect = report.poll(state, is_clean);
        self.state.effects.extend(effect);
        self.gc.cleanup_report = report;
    }

    /// Returns every operation that holds versions of a partition. Omitting one could resurrect deleted values.
    pub(super) fn in_flight(&self, partition: Partition) -> BTreeSet<InFlight> {
        let Shard {
            state,
            coordinator,
            paxos,
            repair,
            recovery,
            barriers: _,
            gc: _,
            progress: _,
            admission: _,
            write_stall: _,
        } = self;
        let mut requests = coordinator.requests_of(partition);
        requests.extend(state.pending_responses.matching(|pending| pending.partition(state.ring) == Some(partition)));
        let rpcs = state.rpcs.carrying_versions_of(partition).into_iter().map(InFlight::PeerRequest);
        let loads = state.store_reads.loads_of(partition).into_iter().map(InFlight::Load);
        let sessions = repair.sessions.iter().filter(|(_, session)| session.partition == partition);
        let sessions = sessions.map(|(id, _)| InFlight::Session(*id));
        let copies = recovery.copies.running(partition).map(InFlight::Copy);
        let rounds = paxos.proposer.rounds_of(partition).into_iter().map(InFlight::Round);
        requests
            .into_iter()
            .map(InFlight::Request)
            .chain(rpcs)
            .chain(rounds)
            .chain(loads)
            .chain(sessions)
            .chain(copies)
            .collect()
    }
}
