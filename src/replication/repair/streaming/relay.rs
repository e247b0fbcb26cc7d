//! Copies a partition from a source that this node cannot reach, through another replica that can.
//!
//! The *relay* is asked to [gather](crate::repair::gather), as for a barrier. Once it reports that it has the source's
//! writes, one further session with the relay replaces the session with the source.

use std::collections::{BTreeMap, BTreeSet};

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::PING_TIMEOUT;
use sloop_wire::types::{Instant, NodeId};

use crate::peer::{Gather, PeerRequest, PeerResponse, PeerResult};
use crate::repair::PeerReplica;
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;
use crate::state::verdict::Verdict;

/// The relays of one step of a layout change.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// The id of the barrier, of which no relay has heard before the step.
    barrier: u64,
    next_poll_at: Instant,
    in_flight: BTreeSet<PeerCore>,
    /// The sources that a relay has gathered, each with that relay.
    pub(super) gathered: BTreeMap<PeerReplica, NodeId>,
}

impl Relays {
    pub(super) fn new(state: &mut ShardState) -> Relays {
        Relays { barrier: state.new_barrier_id(), ..Relays::default() }
    }

    /// Asks the relays of those `sources` that are up, but unreachable.
    pub(super) fn poll(&mut self, state: &mut ShardState, sources: impl Iterator<Item = PeerReplica>) {
        if state.now.instant < self.next_poll_at {
            return;
        }
        self.next_poll_at = state.now.instant + PING_TIMEOUT;
        for source @ (partition, node) in sources {
            if !self.is_needed(state, source) || !state.view.is_up(node) {
                continue;
            }
            for relay in Vec::from_iter(candidates(state, source)) {
                if let Some(peer @ (_, core)) = state.peer_core((partition, relay))
                    && self.in_flight.insert(peer)
                {
                    let topology = state.view.topology_digest(relay);
                    let gather = Gather { partition, barrier: self.barrier, topology, includes_replicas: true };
                    state.send(relay, partition, PeerRequest::Gather(gather), RpcPurpose::Relay(core, gather));
                }
            }
        }
    }

    /// Handles the response of a relay's core. Returns the partitions in which it has gathered one of the `sources`.
    pub(super) fn on_response(
        &mut self,
        state: &ShardState,
        (core @ (relay, _), request): (PeerCore, Gather),
        response: &PeerResult,
        sources: impl Iterator<Item = PeerReplica>,
    ) -> Vec<Partition> {
        if request.barrier != self.barrier {
            return Vec::new();
        }
        self.in_flight.remove(&core);
        let is_current = request.topology == state.view.topology_digest(relay);
        let (true, Ok(PeerResponse::Gathered(report))) = (is_current, response) else { return Vec::new() };
        let mut partitions = Vec::new();
        for source @ (partition, _) in sources {
            if self.is_needed(state, source)
                && state.peer_core((partition, relay)) == Some(core)
                && candidates(state, source).any(|node| node == relay)
                && report.includes(&state.view, source)
            {
                self.gathered.insert(source, relay);
                partitions.push(partition);
            }
        }
        partitions
    }

    fn is_needed(&self, state: &ShardState, source: PeerReplica) -> bool {
        is_cut_off(state, source)
            && self.gathered.get(&source).is_none_or(|relay| is_cut_off(state, (source.0, *relay)))
    }
}

/// Returns whether this shard reaches neither some node of the layouts nor a relay for it, in a partition that it
/// replicates. That takes fewer than three replicas, or several cut links.
pub(super) fn lacks_relay(state: &ShardState) -> bool {
    let view = &*state.view;
    let nodes = view.write_layouts().flat_map(|layout| layout.nodes()).map(|node| node.id);
    let mut others = nodes.filter(|node| *node != view.me && !view.is_removed(*node));
    others.any(|node| {
        let is_lacking = |partition| {
            view.is_write_replica(view.me, partition)
                && is_cut_off(state, (partition, node))
                && candidates(state, (partition, node)).next().is_none()
        };
        state.node_verdict(node) >= Verdict::Unreachable && state.partitions().any(is_lacking)
    })
}

fn is_cut_off(state: &ShardState, (partition, node): PeerReplica) -> bool {
    state.verdict(partition, node) >= Verdict::Unreachable
}

/// Returns the other replicas that could relay a source. A node that is a replica in both layouts comes twice.
fn candidates(state: &ShardState, (partition, source): PeerReplica) -> impl Iterator<Item = NodeId> {
    let view = &*state.view;
    let replicas = view
        .write_layouts()
        .flat_map(move |layout| layout.replicas(partition).filter(move |node| view.has_data(layout, *node)));
    replicas.filter(move |node| ![view.me, source].contains(node) && !is_cut_off(state, (partition, *node)))
}
