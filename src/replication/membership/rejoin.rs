//! Periodically contacts members that are down, at their addresses in the member table and at the seed addresses. This
//! is how a restarted node finds its cluster, and how the two sides of a healed network partition reconnect.

use core::net::SocketAddr;
use std::collections::BTreeSet;
use std::time::Duration;

use sloop_wire::timeouts::{DIAL_BACKOFF, REJOIN_INTERVAL};
use sloop_wire::types::{Instant, NodeId};

use super::push_pull::PushPull;
use super::state::MembershipState;
use super::timers::{Env, Timer};

/// Maximum number of members to contact in one round.
const MAX_TARGETS: usize = 5;

#[derive(Debug)]
pub(super) struct Rejoin {
    seeds: Vec<SocketAddr>,
    /// The time between two rounds. It starts short, and doubles while no member is reachable.
    interval: Duration,
    /// The position of the round-robin over members.
    last_target: NodeId,
    /// The position of the round-robin over seeds.
    next_seed: usize,
    /// When the next periodic round is due.
    next_round: Instant,
}

impl Rejoin {
    pub(super) fn new(seeds: Vec<SocketAddr>) -> Rejoin {
        Rejoin { seeds, interval: DIAL_BACKOFF.min, last_target: NodeId(0), next_seed: 0, next_round: Instant(0) }
    }

    pub(super) fn set_seeds(&mut self, seeds: Vec<SocketAddr>) {
        self.seeds = seeds;
    }

    /// Announces this node to a few members that are down, and starts a push-pull exchange with one seed. If no member
    /// is reachable, it also starts an exchange with the first of those members.
    pub(super) fn on_timer(&mut self, state: &mut MembershipState, push_pull: &mut PushPull, env: &mut Env) {
        let now = env.now.instant;
        let me = state.table.local_id();
        let is_isolated = !state.table.iter().any(|record| record.node != me && state.detector.is_up(record.node));
        let targets = self.next_targets(state);
        let extension = state.detector.suspicion_extension(&state.round_trips);
        state.detector.swim.expire_orphaned_suspects(now, extension);
        for &(node, address) in &targets {
            state.detector.swim.announce(node, address);
        }
        if is_isolated && let Some(&(node, address)) = targets.first() {
            push_pull.start_rate_limited(state, node, address, env);
        }
        state.run_swim_actions(None, env);
        if !targets.is_empty()
            && let Some(seed) = self.next_seed(state)
        {
            push_pull.start(state, None, seed, env);
        }
        // A renewed SWIM session triggers an extra round, which must not start a second chain of timers.
        if now >= self.next_round {
            self.interval = if is_isolated { REJOIN_INTERVAL.min(self.interval * 2) } else { REJOIN_INTERVAL };
            self.next_round = now + self.interval;
            env.set_timer(self.interval, Timer::Rejoin);
        }
    }

    fn next_targets(&mut self, state: &MembershipState) -> Vec<(NodeId, SocketAddr)> {
        // After renewing its session, SWIM probes nobody until it has heard from a member, so all of them are targets.
        let is_target = |node| !state.detector.is_up(node) || !state.detector.swim.is_probing();
        let mut targets: Vec<(NodeId, SocketAddr)> = state
            .table
            .iter()
            .filter(|record| record.node != state.table.local_id() && !record.is_removed() && is_target(record.node))
            .map(|record| (record.node, record.boot.address))
            .collect();
        let start = targets.partition_point(|&(node, _)| node <= self.last_target);
        targets.rotate_left(start);
        targets.truncate(MAX_TARGETS);
        if let Some(&(node, _)) = targets.last() {
            self.last_target = node;
        }
        targets
    }

    /// Picks a seed at which no live member listens: a member that seems to be down may have moved there.
    fn next_seed(&mut self, state: &MembershipState) -> Option<SocketAddr> {
        let live = state.table.iter().filter(|record| state.detector.is_up(record.node));
        let live: BTreeSet<SocketAddr> = live.map(|record| record.boot.address).collect();
        let seeds: Vec<SocketAddr> = self.seeds.iter().copied().filter(|seed| !live.contains(seed)).collect();
        if seeds.is_empty() {
            return None;
        }
        let seed = seeds[self.next_seed % seeds.len()];
        self.next_seed += 1;
        Some(seed)
    }
}
