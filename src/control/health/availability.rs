//! Works out which replicas work, and which requests can reach a quorum.
//!
//! This follows the routing of real requests: a node passes a request to a coordinator that it can reach, which then
//! needs a quorum among the nodes that it can reach itself. `sloop_harness::held_faults` checks that the two agree.

use std::collections::BTreeSet;

use sloop_admin_api::health::{NoQuorum, PartitionHealth};
use sloop_replication::quorum::Quorums;
use sloop_replication::ring::{Layout, Member, View};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::model::{Disk, Outage, Reports};

/// The availability of the partitions to the clients of `view.me`.
pub(super) struct Availability<'a> {
    pub(super) view: &'a View,
    /// A member without a report is assumed to work if it is reachable.
    pub(super) reports: &'a Reports<'a>,
}

impl Availability<'_> {
    /// Counts the partitions in each state, and returns the nodes with a replica that does not work.
    pub(super) fn count(&self) -> (PartitionHealth, BTreeSet<NodeId>) {
        let layout = &self.view.layout;
        let wanted = self.wanted_replicas();
        let mut health = PartitionHealth {
            by_working_replicas: vec![0; layout.replica_count() + 1],
            no_quorum: self.count_without_quorum(),
            ..PartitionHealth::default()
        };
        let nodes = layout.nodes().iter().map(|node| node.id);
        let reachable: BTreeSet<NodeId> = nodes.filter(|node| self.is_reachable(*node)).collect();
        let mut faulty = BTreeSet::new();
        for partition in self.partitions() {
            let mut working = 0;
            let mut is_lost = true;
            for node in layout.replicas(partition) {
                let is_readable = reachable.contains(&node) && self.has_data(layout, node, partition);
                is_lost &= !is_readable;
                if is_readable && self.disk(node) == Disk::Working {
                    working += 1;
                } else {
                    faulty.insert(node);
                }
            }
            health.by_working_replicas[working] += 1;
            health.under_replicated += u32::from(working < wanted);
            health.lost += u32::from(is_lost);
        }
        (health, faulty)
    }

    /// Returns the replication factor, or the number of members if that is less. Staged members count.
    pub(super) fn wanted_replicas(&self) -> usize {
        let layout = &self.view.layout;
        self.view.members.len().min(layout.replication().n.into()).max(layout.replica_count())
    }

    pub(super) fn outage(&self) -> Outage {
        let failing = |works: &dyn Fn(Partition) -> bool| {
            self.partitions().filter(|partition| !works(*partition)).map(|partition| partition.0).collect()
        };
        Outage {
            reads: failing(&|partition| self.can_read(partition)),
            writes: failing(&|partition| self.can_write(partition)),
            linearizable: failing(&|partition| self.has_majority(partition, |disk| disk == Disk::Working)),
        }
    }

    pub(super) fn count_without_quorum(&self) -> NoQuorum {
        let outage = self.outage();
        let is_unreadable = |partition: &&u16| !self.has_majority(Partition(**partition), |disk| disk != Disk::Failed);
        NoQuorum {
            any: outage.count() as u32,
            reads: outage.reads.len() as u32,
            writes: outage.writes.len() as u32,
            linearizable_reads: outage.linearizable.iter().filter(is_unreadable).count() as u32,
            linearizable_writes: outage.linearizable.len() as u32,
        }
    }

    fn can_read(&self, partition: Partition) -> bool {
        let layout = &self.view.layout;
        let quorums = Quorums::of(layout);
        let (mut replicas, needed) = self.quorum(layout, partition, quorums.has_local_reads, quorums.r);
        replicas.retain(|node| self.has_data(layout, *node, partition));
        let coordinates_itself = replicas.contains(&self.view.me);
        self.coordinators(&replicas, coordinates_itself).any(|node| self.count_reached(node, &replicas) >= needed)
    }

    fn can_write(&self, partition: Partition) -> bool {
        // Finding the fallbacks is expensive in a large cluster.
        self.can_write_with(partition, |_| Vec::new())
            || self.can_write_with(partition, |layout| self.view.fallbacks_in(layout, partition))
    }

    fn can_write_with(&self, partition: Partition, fallbacks: impl Fn(&Layout) -> Vec<NodeId>) -> bool {
        let view = self.view;
        let mut joint_quorum = Vec::new();
        for layout in view.write_layouts() {
            let quorums = Quorums::of(layout);
            let (mut nodes, needed) = self.quorum(layout, partition, quorums.has_local_writes, quorums.w);
            let is_regional = quorums.has_local_writes
                && layout.has_several_regions()
                && nodes.iter().any(|node| view.is_in_local_region(layout, *node));
            let region = view.local_region(layout);
            nodes.extend(
                fallbacks(layout).into_iter().filter(|node| !is_regional || region == Some(view.region_of(*node))),
            );
            nodes.retain(|node| self.disk(*node) == Disk::Working);
            joint_quorum.push((nodes, needed));
        }
        let candidates: Vec<NodeId> = joint_quorum.iter().flat_map(|(nodes, _)| nodes).copied().collect();
        let coordinates_itself = candidates.contains(&view.me)
            && view.layout.is_replica(view.me, partition)
            && self.has_data(&view.layout, view.me, partition);
        self.coordinators(&candidates, coordinates_itself)
            .any(|node| joint_quorum.iter().all(|(nodes, needed)| self.count_reached(node, nodes) >= *needed))
    }

    /// Returns whether some proposer reaches a majority of acceptors whose disks are good enough.
    fn has_majority(&self, partition: Partition, is_usable: fn(Disk) -> bool) -> bool {
        let view = self.view;
        let voters = |layout: &Layout| -> Vec<NodeId> {
            layout
                .replicas(partition)
                .filter(|node| self.votes(*node, partition) && is_usable(self.disk(*node)))
                .collect()
        };
        self.coordinators(&voters(&view.layout), false).any(|proposer| {
            view.voting_layouts()
                .all(|layout| self.count_reached(proposer, &voters(layout)) > layout.replica_count() / 2)
        })
    }

    fn votes(&self, node: NodeId, partition: Partition) -> bool {
        let layout = self.view.write_layouts().find(|layout| layout.is_replica(node, partition));
        layout.is_some_and(|layout| self.has_data(layout, node, partition))
            && self.reports.get(&node).is_none_or(|report| !report.not_voting.contains(&partition.0))
    }

    /// Returns the replicas that count towards a quorum, and how many of them it needs.
    fn quorum(&self, layout: &Layout, partition: Partition, is_local: bool, size: u8) -> (Vec<NodeId>, usize) {
        let mut replicas: Vec<NodeId> = layout.replicas(partition).collect();
        if !is_local {
            return (replicas, size.into());
        }
        let outside = self.view.outside_local_quorum(layout, partition);
        replicas.retain(|node| !outside.contains(node));
        let majority = replicas.len() / 2 + 1;
        (replicas, majority)
    }

    /// Returns the candidates that a request can get to. A node that coordinates it does not also forward it.
    fn coordinators(&self, candidates: &[NodeId], coordinates_itself: bool) -> impl Iterator<Item = NodeId> {
        let me = self.view.me;
        candidates.iter().copied().filter(move |node| *node == me || (!coordinates_itself && self.reaches(me, *node)))
    }

    fn count_reached(&self, from: NodeId, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| self.reaches(from, **node)).count()
    }

    /// Returns whether this node reaches another, directly or through a coordinator.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.view.is_up(node)
            && self.reports.keys().any(|via| self.reaches(self.view.me, *via) && self.reaches(*via, node))
    }

    /// Returns whether a link works. A node without a report is assumed to have the same links as this one.
    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let Some(member) = self.view.member(to).filter(|member| !member.is_removed) else { return false };
        let report = self.reports.get(&from).or_else(|| self.reports.get(&self.view.me));
        from == to || report.is_some_and(|report| !report.unreachable.contains(&*member.name))
    }

    fn has_data(&self, layout: &Layout, node: NodeId, partition: Partition) -> bool {
        self.view.has_data(layout, node)
            && self.reports.get(&node).is_none_or(|report| !report.corrupt.contains(&partition.0))
    }

    fn disk(&self, node: NodeId) -> Disk {
        self.reports.get(&node).map_or(Disk::Working, |report| report.disk)
    }

    fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0..self.view.layout.partitions()).map(Partition)
    }
}

/// Returns the other members that this node sends requests to.
pub(super) fn peers(view: &View) -> impl Iterator<Item = &Member> {
    let is_peer = |node| node != view.me && view.write_layouts().any(|layout| layout.contains(node));
    view.members.iter().filter(move |member| is_peer(member.node))
}
