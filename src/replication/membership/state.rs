//! The state shared by the components of the membership state machine, and the operations that span several of them.

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::clocks::{Clocks, measure_rtt};
use super::failure_detector::FailureDetector;
use super::io::{Cluster, ClusterState, MembershipEvent, Packet, Transport};
use super::layout_change::LayoutTracker;
use super::local_table::LocalTable;
use super::member_table::MemberRecord;
use super::persister::Persister;
use super::rejection::NodeRejection;
use super::rollback::CloneFilter;
use super::round_trips::RoundTrips;
use super::slowness::{ReplicaRtt, SlownessDetector};
use super::timers::Env;
use super::{admission, rollback};
use crate::ids::ClusterVersion;
use crate::ring::Layout;

pub(super) struct MembershipState {
    pub cluster: Cluster,
    pub table: LocalTable,
    pub layouts: LayoutTracker,
    pub detector: FailureDetector,
    pub clocks: Clocks,
    pub round_trips: RoundTrips,
    pub slowness: SlownessDetector,
    pub persister: Persister,
    pub clones: CloneFilter,
    /// The unsupported cluster version that was last reported.
    pub reported_version: Option<ClusterVersion>,
}

impl MembershipState {
    /// Whether the member table and the layouts would survive a crash.
    pub(super) fn is_durable(&self) -> bool {
        !self.table.is_dirty() && !self.layouts.is_dirty() && self.persister.is_idle()
    }

    /// Returns the state to send to other members. It includes only layouts and progress that this node has persisted.
    pub(super) fn snapshot(&self) -> ClusterState {
        ClusterState {
            cluster: Some(self.cluster.id),
            context_key: Some(self.cluster.context_key),
            partitions: self.cluster.partitions,
            members: self.table.members().clone(),
            up: self.table.iter().map(|record| record.node).filter(|&node| self.detector.is_up(node)).collect(),
            layout: Some(Arc::clone(&self.layouts.active().current)),
            pending: self.layouts.active().pending.clone(),
        }
    }

    /// Merges the state of another member, unless it belongs to another cluster or to a copy of this one. Fails if the
    /// state shows that this node must stop. The `sender` of a seed's response is unknown.
    pub(super) fn merge(
        &mut self,
        sender: Option<NodeId>,
        theirs: &ClusterState,
        env: &mut Env,
    ) -> Result<(), NodeRejection> {
        if theirs.cluster != Some(self.cluster.id) || theirs.partitions != self.cluster.partitions {
            return Ok(());
        }
        let version = theirs.members.version;
        if version > self.table.local_record().boot.max_version {
            // This is no reason to stop, because the state may come from an upgraded copy of the cluster.
            if self.reported_version.replace(version) != Some(version) {
                env.report(MembershipEvent::UnsupportedVersion { version });
            }
            return Ok(());
        }
        let Some(disputed) = self.clones.admit((&self.table, &self.detector.swim), sender, &theirs.members, env)?
        else {
            // This node may have a clone too, which looks up to date until the watermark advances.
            self.persister.watermark.request_increment();
            return Ok(());
        };
        if let Some(remote) = theirs.members.get(self.table.local_id()) {
            admission::check_running(self.table.local_record(), remote)?;
        }
        for node in disputed {
            self.table.update(node, MemberRecord::mark_rolled_back);
        }
        self.table.merge(&theirs.members, env);
        if let Some(layout) = &theirs.layout {
            self.layouts.merge_current(layout, env);
        }
        if let Some(layout) = &theirs.pending {
            self.layouts.merge_pending(layout, &self.table, env);
        }
        Ok(())
    }

    /// Passes a gossip packet to the clocks, the member table and the failure detector.
    pub(super) fn on_packet(&mut self, packet: &Packet, transport: Transport, env: &mut Env) {
        if !rollback::is_from_member(&self.table, packet) {
            return;
        }
        if packet.table_digest == self.table.digest() {
            self.persister.watermark.on_accepted();
        }
        // After a stall, it is unknown when the packet arrived. Its timestamps would make both nodes look distant.
        let has_stalled = env.timers.pause(env.now.instant).is_some();
        if !has_stalled && self.table.get(packet.sender).is_some_and(|record| !record.is_removed()) {
            self.clocks.receive(env.now, packet.sender, packet.timestamps);
            if let Some(rtt) = measure_rtt(env.now.wall, packet.timestamps) {
                self.round_trips.on_sample(env.now.instant, packet.sender, rtt);
            }
        }
        self.table.observe_watermark(packet);
        if let Some(report) = packet.lag_report {
            self.slowness.on_report(env.now.instant, packet.sender, report);
        }
        let starts_fallback = self.detector.on_packet(packet, transport, &self.table, env);
        self.run_swim_actions(Some((packet.sender, transport)), env);
        if starts_fallback {
            self.detector.swim.ping(packet.sender);
            self.run_swim_actions(Some((packet.sender, Transport::Udp)), env);
        }
    }

    /// Decides whether this node is slow.
    pub(super) fn update_slowness(&mut self, now: Instant) {
        let replica_rtt =
            || nearest_replica_rtt(&self.layouts.active().current, self.table.local_id(), &self.round_trips);
        self.slowness.update(now, |node| self.detector.is_up(node), replica_rtt);
    }

    /// Pings the members with which this node has to exchange a round trip, a clock reading or news of slowness.
    pub(super) fn sample_round_trips(&mut self, env: &mut Env) {
        let others = self.table.iter().filter(|record| record.node != self.table.local_id() && !record.is_removed());
        let up = others.map(|record| record.node).filter(|node| self.detector.is_up(*node));
        let now = env.now.instant;
        for node in self
            .round_trips
            .take_due(now, up, |node| self.clocks.is_outdated(now, node) || self.slowness.needs_packet(now, node))
        {
            self.detector.swim.ping(node);
        }
        self.run_swim_actions(None, env);
    }

    /// Advertises a new address for this node. The HTTP address follows if it had the same host.
    pub(super) fn change_address(&mut self, address: SocketAddr, env: &mut Env) {
        self.table.update(self.table.local_id(), |record| {
            let boot = &mut record.boot;
            if boot.http.ip() == boot.address.ip() {
                boot.http.set_ip(address.ip());
            }
            boot.address = address;
            boot.address_version += 1;
        });
        self.detector.swim.change_address(address);
        self.run_swim_actions(None, env);
    }

    /// Sends the messages that SWIM has queued, with this node's digests and timestamps piggybacked on each. `reply_to`
    /// is the sender of the packet that SWIM has just handled, if any, and the only transport to use for it.
    pub(super) fn run_swim_actions(&mut self, reply_to: Option<(NodeId, Transport)>, env: &mut Env) {
        let now = env.now;
        let wrap = |to, payload| Packet {
            version: self.table.version(),
            sender: self.table.local_id(),
            layout: self.layouts.active().newest().id(),
            table_digest: self.table.digest(),
            watermark: self.table.local_record().watermark.current,
            payload,
            timestamps: self.clocks.timestamps(now, to),
            lag_report: Some(self.slowness.report()),
        };
        self.detector.flush(wrap, reply_to, env);
    }
}

fn nearest_replica_rtt(layout: &Layout, me: NodeId, round_trips: &RoundTrips) -> ReplicaRtt {
    let region = |node| layout.node(node).map(|node| node.region());
    let partitions = (0..layout.partitions()).map(Partition).filter(|partition| layout.is_replica(me, *partition));
    let others = || partitions.clone().flat_map(|partition| layout.replicas(partition)).filter(|node| *node != me);
    if others().any(|node| region(node) == region(me)) {
        return ReplicaRtt::default();
    }
    let rtts =
        others().map(|node| ReplicaRtt { rtt: round_trips.rtt(node), upper_bound: round_trips.upper_bound(node) });
    rtts.min().unwrap_or(ReplicaRtt { rtt: Duration::MAX, upper_bound: Duration::MAX })
}
