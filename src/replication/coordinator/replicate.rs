//! Replication of a write with a sloppy quorum (Dynamo, §4.6). The write goes to all replicas at once, and a fallback
//! node stores it with a hint in place of each replica that is down.
//!
//! ```text
//!   local WAL ──────────────────────────────────▶ durable ─┐
//!   replica b ── merge ─────────────────────────▶ stored ──┼──▶ W acknowledgements ──▶ reply
//!   replica c ── merge ──▶ unresponsive                    │
//!      ├── fallback d ── merge, hint for c ─────▶ stored ──┘
//!      └── no fallback: the coordinator stores a hint for c, which does not count towards W
//! ```
//! The write continues after its reply, until every replica has either the write or a hint. In a cluster with
//! zones, `zones.rs` picks the fallbacks and may delay the reply, and `regions.rs` lets the replicas of another region
//! share one copy.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::QuorumReport;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{
    BYPASS_DELAY, DEFAULT_HEDGE_DELAY, FALLBACK_DELAY, PEER_REQUEST_TIMEOUT, STRAGGLER_TIMEOUT,
};
use sloop_wire::types::{Instant, NodeId};

use super::context::{Progress, RequestContext};
use super::joint_quorum::{JointQuorum, Nodes, WriteStatus};
use super::local_write::LocalWrite;
use super::regions::{GatewayRoute, GatewayRoutes};
use super::zones::{SecondZone, ZoneSpread};
use crate::causality::VersionSet;
use crate::peer::{Merge, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::quorum::QuorumStatus;
use crate::ring::View;
use crate::state::ShardState;
use crate::state::continuations::{RequestRpc, RpcPurpose};
use crate::state::rpc::SendOptions;
use crate::state::verdict::Verdict;

/// A write that is on its way to its replicas.
#[derive(Debug)]
pub(super) struct Replication {
    pub(super) write: LocalWrite,
    quorum: JointQuorum,
    /// When the reply was sent to the client, or `None` before that.
    pub(super) replied_at: Option<Instant>,
    /// The round trip to the farthest replica.
    pub(super) network_time: Duration,
    /// Fallbacks that have not been tried yet. Computed when the first one is needed.
    fallbacks: Option<Vec<NodeId>>,
    /// From when a stand-in takes the place of a node that is merely late. Set once a layout change is in progress.
    overdue_at: Option<Instant>,
    /// `None` if all nodes were in one zone when the write started.
    zones: Option<ZoneSpread>,
    routes: GatewayRoutes,
}

impl Replication {
    pub(super) fn new(view: &View, write: LocalWrite) -> Replication {
        let mut quorum = JointQuorum::new(view, write.spec.partition, write.spec.requested_quorum);
        quorum.is_strict = write.spec.strict;
        let zones = ZoneSpread::new(view, write.spec.partition);
        let network_time = Duration::ZERO;
        let routes = GatewayRoutes::default();
        Replication { write, quorum, replied_at: None, network_time, fallbacks: None, overdue_at: None, zones, routes }
    }

    /// Sends the write to all other replicas, in parallel with the local fsync.
    pub(super) fn start(&mut self, cx: &mut RequestContext) -> Progress {
        if !cx.state.view.is_write_replica(cx.state.view.me, self.write.spec.partition) {
            let partition = self.write.spec.partition;
            let rank = |replica| (cx.state.verdict(partition, replica), cx.state.rank(partition, replica));
            // Every replica gets the write nevertheless, since the one that seems worst may be the only one to respond.
            if let Some(replica) = self.quorum.unsent_replicas().into_iter().max_by_key(|replica| rank(*replica))
                && let Some(lsn) = cx.state.store_hint(replica, self.write.spec.key.clone(), true)
            {
                self.write.lsn = lsn;
                self.quorum.is_fallback = true;
            }
        }
        self.quorum.is_locally_durable = cx.state.is_durable(self.write.lsn);
        if !self.quorum.is_locally_durable {
            cx.state.keys.await_durable(self.write.lsn, cx.reply_to.requester);
        }
        self.send_to_replicas(cx, &Arc::clone(&self.write.delta));
        self.check_quorum(cx)
    }

    /// Sends the key's full versions to the replicas that the write has not reached under the current layout.
    pub(super) fn resume(&mut self, cx: &mut RequestContext) {
        self.send_to_replicas(cx, &Arc::clone(&self.write.versions));
    }

    /// Sends `versions` to each replica for which the write is neither stored nor in flight.
    fn send_to_replicas(&mut self, cx: &mut RequestContext, versions: &Arc<VersionSet>) {
        let mut replicas = self.quorum.unsent_replicas();
        if replicas.is_empty() {
            return;
        }
        if self.zones.is_some() {
            self.send_to_gateways(cx, versions, &mut replicas);
        }
        for &replica in &replicas {
            if cx.state.verdict(self.write.spec.partition, replica) < Verdict::Unreachable {
                self.send(cx, replica, replica, Arc::clone(versions));
            } else {
                self.send_to_fallback(cx, replica);
            }
        }
        // After a layout change, requests to farther replicas of the old layout may still be in flight.
        let network_time = cx.state.write_network_time(cx.state.view.me, self.write.spec.partition);
        self.network_time = self.network_time.max(network_time);
        cx.set_timer(DEFAULT_HEDGE_DELAY);
    }

    /// Sends one copy to each other region that has several of the `replicas`, and removes those from the list.
    fn send_to_gateways(&mut self, cx: &mut RequestContext, versions: &Arc<VersionSet>, replicas: &mut Nodes) {
        let partition = self.write.spec.partition;
        while let Some((gateway, others)) =
            self.routes.add_region(cx.state, &cx.shared.stalled_gateways, partition, versions, replicas)
        {
            for &replica in std::iter::once(&gateway).chain(&others) {
                self.on_sent(replica, replica);
            }
            let merge = Merge { pass_to: others.clone(), ..self.merge(Arc::clone(versions)) };
            self.send_merge(cx, gateway, merge, RpcPurpose::ToGateway(cx.requester(), others), false);
        }
    }

    /// Sends the write for `replica` to the node `to`, which is either that replica or a fallback.
    fn send(&mut self, cx: &mut RequestContext, replica: NodeId, to: NodeId, versions: Arc<VersionSet>) {
        self.on_sent(replica, to);
        // A fallback is unlikely to have the base of a splice.
        let (hint_for, splice) = if to == replica { (None, self.write.splice.clone()) } else { (Some(replica), None) };
        let merge = Merge { hint_for, splice, ..self.merge(versions) };
        self.send_merge(cx, to, merge, self.purpose(cx, replica), false);
    }

    /// Sends the write directly to a replica that its gateway may not have reached.
    fn bypass_gateway(&mut self, cx: &mut RequestContext, GatewayRoute { replica, versions, .. }: GatewayRoute) {
        if self.quorum.is_replica(replica) {
            self.on_sent(replica, replica);
            self.send_merge(cx, replica, self.merge(versions), self.purpose(cx, replica), true);
        }
    }

    fn send_merge(&self, cx: &mut RequestContext, to: NodeId, merge: Merge, purpose: RpcPurpose, is_repeat: bool) {
        // A large value may take long to store. The other half of the client's time is left for a fallback.
        let needs_time = self.replied_at.is_none() && merge.versions.is_large();
        let timeout = if needs_time { cx.time_left() / 2 } else { Duration::ZERO };
        let options = SendOptions { sender: None, timeout, is_repeat };
        cx.state.send_with(to, self.write.spec.partition, PeerRequest::Merge(merge), purpose, options);
    }

    fn purpose(&self, cx: &RequestContext, replica: NodeId) -> RpcPurpose {
        RpcPurpose::Coordinator(cx.requester(), RequestRpc::Replicate { replica })
    }

    fn on_sent(&mut self, replica: NodeId, to: NodeId) {
        let write = self.quorum.write_for(replica);
        write.in_flight += 1;
        write.last_asked = to;
        if let Some(zones) = &mut self.zones {
            zones.on_sent(replica, to);
        }
    }

    fn merge(&self, versions: Arc<VersionSet>) -> Merge {
        Merge {
            key: self.write.spec.key.clone(),
            versions,
            hint_for: None,
            replaced: self.write.replaced.clone(),
            pass_to: Box::default(),
            splice: None,
        }
    }

    /// Sends the write for `replica` to the next fallback. If there is none, stores a local hint that does not count
    /// towards W. A strict write, or a replica outside a local quorum, gets no fallback, which would not count either.
    fn send_to_fallback(&mut self, cx: &mut RequestContext, replica: NodeId) {
        let may_count = !self.write.spec.strict && !self.quorum.is_outside(replica);
        let fallback = self.take_fallback(cx.state, |zones, candidates| match zones {
            _ if !may_count => None,
            Some(zones) => zones.pick_fallback(cx.state, replica, candidates),
            None => (!candidates.is_empty()).then_some(0),
        });
        if let Some(fallback) = fallback {
            return self.send(cx, replica, fallback, Arc::clone(&self.write.versions));
        }
        let write = self.quorum.write_for(replica);
        if write.in_flight == 0 && write.status == WriteStatus::Pending {
            write.status = WriteStatus::Hinted;
            self.store_hint(cx.state, replica);
        }
    }

    /// Stores a hint for a replica that lacks the write. A coordinator that counts as a fallback must keep it even if
    /// hints are off, because its first hint may be for the same replica as that of another fallback.
    fn store_hint(&self, state: &mut ShardState, replica: NodeId) {
        state.store_hint(replica, self.write.spec.key.clone(), self.quorum.is_fallback);
    }

    /// Takes the fallback whose index `pick` returns from the reachable ones that have not been tried yet.
    fn take_fallback(
        &mut self,
        state: &ShardState,
        pick: impl FnOnce(Option<&ZoneSpread>, &[NodeId]) -> Option<usize>,
    ) -> Option<NodeId> {
        let partition = self.write.spec.partition;
        let fallbacks = self.fallbacks.get_or_insert_with(|| state.view.fallbacks(partition));
        fallbacks.retain(|&node| {
            node != state.view.me
                && is_usable_fallback(state, &self.quorum, partition, node)
                && !self.quorum.is_stored_on(node)
        });
        let index = pick(self.zones.as_ref(), fallbacks)?;
        Some(fallbacks.remove(index))
    }

    /// Asks as many stand-ins as the layouts of a change need for their quorums. They make the write sloppy, which it
    /// may not have been without the change, so a node that is only late gets more time while all replicas respond.
    fn ask_stand_ins(&mut self, cx: &mut RequestContext) {
        let delay = (FALLBACK_DELAY + self.network_time).min(cx.time_left() / 2);
        let (partition, time_left) = (self.write.spec.partition, cx.time_left());
        let is_overdue = cx.now() >= *self.overdue_at.get_or_insert(cx.now() + delay)
            || cx
                .state
                .view
                .layout
                .replicas(partition)
                .any(|node| node != cx.state.view.me && cx.state.verdict(partition, node) >= Verdict::Unreachable);
        loop {
            let state = &*cx.state;
            let is_usable = |node| {
                if node == state.view.me {
                    !state.wal_failed && state.hints.has_capacity()
                } else {
                    is_usable_fallback(state, &self.quorum, partition, node)
                }
            };
            let is_expected = |node| {
                state.verdict(partition, node) < Verdict::Unreachable
                    && !(is_overdue && self.is_stalled(state, node, time_left))
            };
            let Some((node, replica)) = self.quorum.next_stand_in(is_usable, is_expected) else { return };
            if node == state.view.me {
                self.stand_in_locally(cx, replica);
            } else {
                self.quorum.on_stand_in_asked(node, replica);
                let merge = Merge { hint_for: Some(replica), ..self.merge(Arc::clone(&self.write.versions)) };
                self.send_merge(cx, node, merge, RpcPurpose::Coordinator(cx.requester(), RequestRpc::StandIn), false);
            }
        }
    }

    /// Stores a hint for `replica`. This node counts again once that is durable too.
    fn stand_in_locally(&mut self, cx: &mut RequestContext, replica: NodeId) {
        let lsn = cx.state.store_hint(replica, self.write.spec.key.clone(), true);
        self.write.lsn = lsn.expect("only a failed WAL drops a counted hint");
        self.quorum.is_fallback = true;
        if std::mem::take(&mut self.quorum.is_locally_durable) {
            cx.state.keys.await_durable(self.write.lsn, cx.reply_to.requester);
        }
    }

    /// Handles the response of a stand-in.
    pub(super) fn on_stand_in_response(
        &mut self,
        cx: &mut RequestContext,
        from: NodeId,
        response: &PeerResult,
    ) -> Progress {
        match response {
            Ok(PeerResponse::Rejected(Rejection::StaleRound(_))) => self.quorum.forget_stand_in(from),
            // The stand-ins are chosen again for the newer layout.
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(_))) => {}
            _ => self.quorum.on_stand_in_response(from, response.as_ref().is_ok_and(PeerResponse::is_stored)),
        }
        self.check_quorum(cx)
    }

    /// Handles the response of `from`, which is either `replica` or a fallback for it.
    pub(super) fn on_response(
        &mut self,
        cx: &mut RequestContext,
        replica: NodeId,
        from: NodeId,
        response: PeerResult,
    ) -> Progress {
        if from == replica {
            self.routes.remove(replica);
        }
        let is_stored = response.as_ref().is_ok_and(PeerResponse::is_stored);
        if let Some(zones) = &mut self.zones {
            zones.on_response(replica, from, is_stored);
        }
        let is_still_replica = self.quorum.is_replica(replica);
        let write = self.quorum.write_for(replica);
        write.in_flight -= 1;
        let is_pending = write.status == WriteStatus::Pending;
        match response {
            Ok(_) if is_stored && is_pending => write.status = WriteStatus::Stored(from),
            // The request carried an outdated GC round number. This node has already drained for the newer round, so
            // the write is safe to send again.
            Ok(PeerResponse::Rejected(Rejection::StaleRound(_))) => {
                self.send(cx, replica, from, Arc::clone(&self.write.versions));
            }
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(layout))) => {
                let is_suspended = cx.wait_for_layout(layout);
                if !is_suspended {
                    self.resume(cx);
                }
            }
            _ if is_pending && is_still_replica => self.send_to_fallback(cx, replica),
            _ => {}
        }
        self.check_quorum(cx)
    }

    /// Handles a gateway's response that says nothing about `replica`.
    pub(super) fn on_unconfirmed(&mut self, cx: &mut RequestContext, replica: NodeId) -> Progress {
        if let Some(route) = self.routes.remove(replica) {
            self.bypass_gateway(cx, route);
        }
        if let Some(zones) = &mut self.zones {
            zones.on_response(replica, replica, false);
        }
        self.quorum.write_for(replica).in_flight -= 1;
        // The gateway was bypassed earlier, and the direct RPC has already failed.
        if self.quorum.unsent_replicas().contains(&replica) {
            self.send_to_fallback(cx, replica);
        }
        self.check_quorum(cx)
    }

    /// Counts the local fsync towards the quorum.
    pub(super) fn on_durable(&mut self, cx: &mut RequestContext) -> Progress {
        if !cx.state.is_durable(self.write.lsn) {
            assert!(self.quorum.is_fallback, "only the hint of a stand-in follows the local write");
            cx.state.keys.await_durable(self.write.lsn, cx.reply_to.requester);
            return Progress::Pending;
        }
        self.quorum.is_locally_durable = true;
        self.check_quorum(cx)
    }

    /// Tries a fallback for each unresponsive replica, but keeps waiting for one that is merely slow, since another RPC
    /// would only add load. After the reply, replicas have [`STRAGGLER_TIMEOUT`] and a round trip to respond before a
    /// hint is stored for them.
    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        let (partition, is_urgent) = (self.write.spec.partition, self.replied_at.is_none());
        for route in self.routes.take_stalled(cx.state, &mut cx.shared.stalled_gateways, partition, is_urgent) {
            self.bypass_gateway(cx, route);
        }
        if let Some(replied_at) = self.replied_at {
            let time_left = (replied_at + self.network_time + STRAGGLER_TIMEOUT).since(cx.now());
            if time_left.is_zero() {
                return self.give_up_on_stragglers(cx);
            }
            cx.set_timer(if self.routes.is_empty() { time_left } else { time_left.min(BYPASS_DELAY / 2) });
            return Progress::Pending;
        }
        let stalled = self.quorum.stalled_replicas(|node| self.is_stalled(cx.state, node, cx.time_left()));
        for replica in stalled {
            self.send_to_fallback(cx, replica);
        }
        cx.set_timer(DEFAULT_HEDGE_DELAY);
        self.check_quorum(cx)
    }

    /// Returns whether a node is so unresponsive that another should take its place.
    fn is_stalled(&self, state: &ShardState, node: NodeId, time_left: Duration) -> bool {
        let verdict = state.verdict(self.write.spec.partition, node);
        if self.write.delta.is_large() && time_left > PEER_REQUEST_TIMEOUT / 2 {
            // A large write may take any time, and a second copy would slow it down. If its link stalls, the RPC fails,
            // but too late for a short deadline.
            verdict >= Verdict::Unreachable
        } else {
            // A congested direct link does not delay a write that goes through a gateway.
            !self.routes.is_indirect(node) && verdict >= Verdict::Late
        }
    }

    /// Stores hints for the replicas that have not responded, unless they may still be receiving a large write.
    fn give_up_on_stragglers(&mut self, cx: &mut RequestContext) -> Progress {
        if self.write.versions.is_large() && self.quorum.is_in_flight() {
            cx.set_timer(STRAGGLER_TIMEOUT);
            return Progress::Pending;
        }
        let (key, counted) = (&self.write.spec.key, self.quorum.is_fallback);
        for replica in self.quorum.unacknowledged_replicas() {
            if self.quorum.write_for(replica).in_flight > 0 {
                cx.shared.late_writes.store_hint(cx.state, (cx.reply_to.requester, replica), key, counted);
            } else {
                self.store_hint(cx.state, replica);
            }
        }
        Progress::Done
    }

    /// Recounts the acknowledgements for the new layouts, and sends the write to any new replicas.
    pub(super) fn on_layout_change(&mut self, cx: &mut RequestContext) -> Progress {
        self.quorum.rebase(&cx.state.view, self.write.spec.partition, self.write.spec.requested_quorum);
        self.fallbacks = None;
        self.resume(cx);
        self.check_quorum(cx)
    }

    /// Fails the write unless it has already been acknowledged, and stores hints for the unsent replicas. RPCs in
    /// flight may still succeed, so the write keeps waiting for them.
    pub(super) fn on_deadline(&mut self, cx: &mut RequestContext) -> Progress {
        if self.replied_at.is_none() {
            cx.fail_quorum(self.quorum.unmet_error());
            self.mark_replied(cx.now());
        }
        for replica in self.quorum.mark_unsent_as_hinted() {
            self.store_hint(cx.state, replica);
        }
        if self.quorum.is_in_flight() { Progress::Pending } else { Progress::Done }
    }

    /// Replies once the quorum is reached or has become impossible, and finishes once all replicas are accounted for.
    fn check_quorum(&mut self, cx: &mut RequestContext) -> Progress {
        if self.replied_at.is_none() {
            if cx.state.view.has_stand_ins() && !self.write.spec.strict {
                self.ask_stand_ins(cx);
            }
            match self.quorum.status() {
                QuorumStatus::Pending => return Progress::Pending,
                QuorumStatus::Reached if self.awaits_second_zone(cx) => return Progress::Pending,
                QuorumStatus::Reached => self.write.acknowledge(cx, self.report(&cx.state.view)),
                QuorumStatus::Impossible => cx.fail_quorum(self.quorum.unmet_error()),
            }
            self.mark_replied(cx.now());
        }
        if self.quorum.is_complete() && !self.quorum.is_in_flight() { Progress::Done } else { Progress::Pending }
    }

    /// Returns whether a write that has reached its quorum waits for a copy in a second zone, and sends it to a
    /// fallback there if none is on its way.
    fn awaits_second_zone(&mut self, cx: &mut RequestContext) -> bool {
        let Some(zones) = &mut self.zones else { return false };
        if self.quorum.needed() < 2 {
            return false;
        }
        let may_arrive = match zones.second_zone(cx, &self.quorum) {
            SecondZone::Settled => return false,
            SecondZone::Expected => return true,
            SecondZone::Missing { may_arrive } => may_arrive,
        };
        // Replicas are unsent only while the write is suspended until this node learns a newer layout.
        if !self.quorum.unsent_replicas().is_empty() {
            return true;
        }
        let fallback = self.take_fallback(cx.state, |zones, candidates| zones?.pick_second_zone(cx.state, candidates));
        let Some((fallback, replica)) = fallback.zip(self.quorum.hint_target()) else { return may_arrive };
        self.send(cx, replica, fallback, Arc::clone(&self.write.versions));
        true
    }

    fn report(&self, view: &View) -> QuorumReport {
        let zones = self.zones.as_ref().map_or(1, |zones| zones.count(view, self.quorum.is_locally_durable));
        QuorumReport { zones, ..self.quorum.report() }
    }

    fn mark_replied(&mut self, now: Instant) {
        assert!(self.replied_at.is_none(), "a write replies only once");
        self.replied_at = Some(now);
    }
}

/// Returns whether a remote node is reachable and, if the quorum is a local one, in this region.
fn is_usable_fallback(state: &ShardState, quorum: &JointQuorum, partition: Partition, node: NodeId) -> bool {
    let view = &*state.view;
    (!quorum.is_regional() || view.region_of(node) == view.region_of(view.me))
        && state.verdict(partition, node) < Verdict::Unreachable
        && view.may_hold_hints(node, partition)
}
