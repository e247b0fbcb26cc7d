//! Decides whether a reader is certain to see every write that was acknowledged before a barrier.
//!
//! Such a write is on W of its partition's holders. Reads from a majority see it once half of the replicas have it, and
//! a consumer is told once as many replicas whose logs it reads have it: the last of them logs it after the others.
//! These are the *witnesses*.
//!
//! A holder is *covered* if half of the replicas are witnesses that have gathered its data. A write
//! can escape only if none of its W nodes is covered, and fewer than that many are witnesses themselves.
//!
//! A layout change can take copies away, so it gives the earlier writes to all replicas. One that has
//! [abandoned](crate::ring::Abandonment) that step is not a witness while it may lack them.

use std::collections::{BTreeMap, BTreeSet};

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;

use crate::peer::Gathered;
use crate::quorum::Quorums;
use crate::ring::{Layout, View};

/// The [`Layout::holders`] of some partitions, which are costly to compute.
pub(super) type Holders = BTreeMap<(LayoutId, Partition), Vec<NodeId>>;

/// What the shards have gathered.
pub(super) struct Coverage<'a> {
    pub(super) view: &'a View,
    pub(super) reports: &'a BTreeMap<PeerCore, Gathered>,
    pub(super) known_holders: &'a Holders,
    /// Whether the reader relies on change logs, and not only on reads from a majority.
    pub(super) uses_logs: bool,
}

impl Coverage<'_> {
    /// Returns whether a write that has reached its quorum in this layout can escape these `witnesses`.
    pub(super) fn can_escape(&self, layout: &Layout, partition: Partition, witnesses: &BTreeSet<NodeId>) -> bool {
        let Quorums { n, w, has_local_writes, .. } = Quorums::of(layout);
        let half = usize::from(n.div_ceil(2));
        let is_witness = |node: &NodeId| witnesses.contains(node) && self.has_earlier_writes(layout, partition, *node);
        let witnesses = Vec::from_iter(self.live_replicas(layout, partition).filter(is_witness));
        let mut uncovered = self.holders(layout, partition);
        uncovered.retain(|&holder| {
            let gatherers = witnesses.iter().filter(|witness| self.has_gathered(**witness, (partition, holder)));
            !self.has_data(layout, holder) || gatherers.count() < half
        });
        // Every read avoids a lost replica, and its successor copies from all others, so reads still meet its writes.
        let is_lost = |node: NodeId| layout.is_replica(node, partition) && !self.has_data(layout, node);
        let counts_lost = !self.uses_logs
            && self.view.change.is_some()
            && layout.replicas(partition).filter(|node| is_lost(*node)).count() < half;
        let can_form = |quorum: usize, counts: &dyn Fn(NodeId) -> bool| {
            let nodes = uncovered.iter().filter(|node| counts(**node));
            let seen =
                nodes.clone().filter(|node| witnesses.contains(node) || (counts_lost && is_lost(**node))).count();
            nodes.count() - seen + seen.min(half - 1) >= quorum
        };
        let can_form_locally = |replica| {
            let is_near = |node| self.view.region_of(node) == self.view.region_of(replica);
            can_form(layout.replicas(partition).filter(|other| is_near(*other)).count() / 2 + 1, &is_near)
        };
        // A linearizable key needs a majority of the replicas, whatever W is.
        can_form(w.into(), &|_| true)
            || can_form(usize::from(n / 2 + 1), &|node| layout.is_replica(node, partition))
            || (has_local_writes && layout.replicas(partition).any(can_form_locally))
    }

    /// Returns whether every replica that serves reads has gathered every holder that still has its data.
    pub(super) fn is_total(&self, partition: Partition) -> bool {
        let layout = &*self.view.layout;
        let mut holders = self.holders(layout, partition).into_iter().filter(|node| self.has_data(layout, *node));
        holders.all(|holder| {
            self.live_replicas(layout, partition).all(|replica| self.has_gathered(replica, (partition, holder)))
        })
    }

    /// Returns at least one node to blame for a gap: the holders that are not `responsive`, or else the replicas that
    /// are still gathering, or else those of the newest layout. It never names a removed node.
    pub(super) fn culprits(&self, layout: &Layout, partition: Partition, responsive: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let is_absent = |node: &NodeId| !responsive.contains(node) || !self.has_data(layout, *node);
        let holders = self.holders(layout, partition).into_iter().filter(|node| !self.view.is_removed(*node));
        let (absent, present): (Vec<_>, Vec<_>) = holders.partition(is_absent);
        let is_behind = |replica: &NodeId| !present.iter().all(|node| self.has_gathered(*replica, (partition, *node)));
        let behind = self.live_replicas(layout, partition).filter(is_behind).collect();
        let newest = self.view.change.as_ref().map_or(layout, |change| &change.pending);
        let blamed = [absent, behind, self.live_replicas(newest, partition).collect()];
        blamed.into_iter().find(|nodes| !nodes.is_empty()).unwrap_or_else(|| vec![self.view.me])
    }

    /// Returns whether a replica has the writes from before the last layout change. If it has abandoned the gather
    /// step, it is enough that it has gathered a replica that has completed it.
    fn has_earlier_writes(&self, layout: &Layout, partition: Partition, replica: NodeId) -> bool {
        let Some(own) = self.view.abandonment(replica).filter(|own| !own.is_made_up) else { return true };
        // A source that has made up for the same step may have done so after it was gathered.
        let is_whole = |source| self.view.abandonment(source).is_none_or(|it| it.is_made_up && it.layout < own.layout);
        self.live_replicas(layout, partition)
            .any(|source| is_whole(source) && self.has_gathered(replica, (partition, source)))
    }

    /// Returns the nodes that may have acknowledged a write that some replica lacks.
    fn holders(&self, layout: &Layout, partition: Partition) -> Vec<NodeId> {
        let known = self.known_holders.get(&(layout.id(), partition));
        let mut holders = known.cloned().unwrap_or_else(|| layout.holders(partition));
        for member in self.view.members.iter().filter(|member| !member.is_removed) {
            if !self.view.has_cleaned_up(member.node) && !holders.contains(&member.node) {
                holders.push(member.node);
            }
        }
        holders
    }

    fn live_replicas(&self, layout: &Layout, partition: Partition) -> impl Iterator<Item = NodeId> {
        layout.replicas(partition).filter(|replica| self.has_data(layout, *replica))
    }

    /// Returns false for a node that was removed, or has lost the data directory that the layout names.
    fn has_data(&self, layout: &Layout, node: NodeId) -> bool {
        self.view.member(node).is_some_and(|member| !member.is_removed)
            && (!layout.contains(node) || self.view.has_data(layout, node))
    }

    fn has_gathered(&self, replica: NodeId, (partition, source): (Partition, NodeId)) -> bool {
        let core = self.view.member(replica).map(|member| (replica, member.cores.core_of(partition)));
        replica == source
            || core
                .and_then(|core| self.reports.get(&core))
                .is_some_and(|report| report.includes(self.view, (partition, source)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_wire::quorum::LOCAL_QUORUM;
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::CoreId;

    use super::*;
    use crate::ring::{LayoutNode, Member, ReplicationConfig};

    /// Returns the view of a cluster with a node in each of these zones.
    fn view_of(zones: &[&str], (n, w): (u8, u8)) -> View {
        let alone = View::standalone("a", ShardMap { count: 1, salt: 0 }, 16);
        let node =
            |(id, zone): (u64, &&str)| LayoutNode { id: NodeId(id), data_dir_id: 0, zone: (*zone).into(), weight: 1 };
        let nodes = Vec::from_iter((0..).zip(zones).map(node));
        let members = Vec::from_iter(nodes.iter().map(|node| Member { node: node.id, ..alone.members[0].clone() }));
        let replication = ReplicationConfig { n, r: n / 2 + 1, w };
        let layout = Arc::new(Layout::bootstrap(16, replication, nodes[0].clone()).next(nodes.clone(), replication));
        View { layout, members, epoch: 1, ..alone }
    }

    /// Returns whether a write can escape. The nodes that are not `down` are witnesses, and have gathered each other if
    /// `has_gathered`.
    fn has_gap(zones: &[&str], quorums: (u8, u8), down: &[u64], has_gathered: bool) -> bool {
        let view = view_of(zones, quorums);
        let up = Vec::from_iter(view.members.iter().map(|member| member.node).filter(|node| !down.contains(&node.0)));
        let report = Gathered { fallbacks: up.clone(), replicas: up.clone(), copies: 0 };
        let reporters = if has_gathered { &up[..] } else { &[] };
        let reports = reporters.iter().map(|node| ((*node, CoreId(0)), report.clone())).collect();
        let coverage = Coverage { view: &view, reports: &reports, known_holders: &Holders::new(), uses_logs: true };
        let witnesses = up.into_iter().collect();
        (0..16).any(|partition| coverage.can_escape(&view.layout, Partition(partition), &witnesses))
    }

    #[test]
    fn all_but_w_minus_one_holders_must_be_covered() {
        for zones in [&[""; 3][..], &[""; 5]] {
            assert!(!has_gap(zones, (3, 2), &[0], true));
            assert!(has_gap(zones, (3, 2), &[0], false));
            assert!(has_gap(zones, (3, 2), &[0, 1], true));
            assert!(has_gap(zones, (3, 1), &[0], true));
            assert!(!has_gap(zones, (3, 1), &[], true));
        }
        assert!(!has_gap(&[""; 5], (5, 3), &[0, 1], true));
    }

    #[test]
    fn only_fallbacks_and_small_quorums_need_gathering_in_a_healthy_cluster() {
        assert!(!has_gap(&[""; 3], (3, 2), &[], false));
        assert!(has_gap(&[""; 3], (3, 1), &[], false));
        assert!(has_gap(&[""; 4], (3, 2), &[], false));
    }

    #[test]
    fn local_writes_need_half_of_each_region() {
        let zones = ["a", "a", "a", "b", "b", "b"];
        assert!(!has_gap(&zones, (6, LOCAL_QUORUM), &[0, 3], true));
        assert!(has_gap(&zones, (6, LOCAL_QUORUM), &[0, 1], true));
        assert!(!has_gap(&zones, (6, 4), &[0, 1], true));
    }
}
