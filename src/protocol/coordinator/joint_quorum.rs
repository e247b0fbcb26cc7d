//! The joint quorum of a write: during a layout change, a write needs W owners in the old layout and W in the new one.
//!
//! Each copy belongs to a node. So when the layouts change, the same copies are counted again for the new layouts, and
//! no work is lost.

use sloop_wire::message::{QuorumReport, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use crate::quorum::{Quorum, QuorumStatus, Quorums};
use crate::ring::View;

/// A short list of nodes.
pub(super) type Nodes = SmallVec<[NodeId; 3]>;

/// The copies of one write, counted for each layout.
#[derive(Debug)]
pub(super) struct JointQuorum {
    me: NodeId,
    /// Whether this node's own copy is durable, or its log has failed.
    pub(super) own_settled: bool,
    /// The copies for all other owners. A copy that is stored or in flight stays when its owner leaves the layout.
    copies: SmallVec<[OwnerCopy; 2]>,
    counts: SmallVec<[LayoutCount; 1]>,
}

/// The copy for one owner.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnerCopy {
    pub(super) owner: NodeId,
    /// Requests to store this copy that have no response yet.
    pub(super) in_flight: u8,
    pub(super) state: CopyState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyState {
    /// No node has stored the copy yet.
    Missing,
    /// This node has stored the copy: the owner itself, or a fallback.
    Stored(NodeId),
    /// No further node can be asked. This node has a hint for the owner, which does not count.
    Hinted,
}

/// The owners of the key in one layout, and the quorum that a write needs there.
#[derive(Debug)]
struct LayoutCount {
    owners: Nodes,
    /// The quorum before any node has responded.
    initial: Quorum,
}

impl JointQuorum {
    /// The quorum of a new write. In each layout the write needs `asked` owners, 0 for the layout's W.
    pub(super) fn new(view: &View, partition: Partition, asked: u8) -> JointQuorum {
        let (copies, counts) = (SmallVec::new(), SmallVec::new());
        let mut quorum = JointQuorum { me: view.me, own_settled: false, copies, counts };
        quorum.rebase(view, partition, asked);
        quorum
    }

    /// Counts for the layouts of this view from now on. Stored copies stay.
    pub(super) fn rebase(&mut self, view: &View, partition: Partition, asked: u8) {
        self.counts.clear();
        for layout in view.write_layouts() {
            let initial = Quorums::of(layout).write_at_most(asked);
            self.counts.push(LayoutCount { owners: layout.replicas(partition).collect(), initial });
        }
        self.drop_needless_copies();
        for count in &self.counts {
            for &owner in count.owners.iter().filter(|owner| **owner != self.me) {
                // A fallback may have become an owner: its copy then counts for itself.
                let state = if self.has(owner) { CopyState::Stored(owner) } else { CopyState::Missing };
                match self.copies.iter_mut().find(|copy| copy.owner == owner) {
                    None => self.copies.push(OwnerCopy { owner, in_flight: 0, state }),
                    Some(copy) if copy.state == CopyState::Missing => copy.state = state,
                    Some(_) => {}
                }
            }
        }
    }

    /// Forgets the copy for a former owner, unless that copy is stored or in flight.
    fn drop_needless_copies(&mut self) {
        let counts = &self.counts;
        self.copies
            .retain(|copy| copy.state != CopyState::Missing || 0 < copy.in_flight || is_owner(counts, copy.owner));
    }

    /// This node is no owner: its copy stands in for the first owner of each layout. Returns these owners.
    pub(super) fn stand_in(&mut self) -> Nodes {
        let mut stood_for = Nodes::new();
        for count in &self.counts {
            if !count.owners.iter().any(|owner| *owner == self.me || stood_for.contains(owner)) {
                stood_for.extend(count.owners.first().copied());
            }
        }
        let me = self.me;
        self.copies
            .iter_mut()
            .filter(|copy| stood_for.contains(&copy.owner))
            .for_each(|copy| copy.state = CopyState::Stored(me));
        stood_for
    }

    pub(super) fn copy_for(&mut self, owner: NodeId) -> Option<&mut OwnerCopy> {
        self.copies.iter_mut().find(|copy| copy.owner == owner)
    }

    /// Owners for which no copy is stored or in flight.
    pub(super) fn lacking(&self) -> Nodes {
        let lacks = |copy: &&OwnerCopy| {
            copy.state == CopyState::Missing && copy.in_flight == 0 && is_owner(&self.counts, copy.owner)
        };
        self.copies.iter().filter(lacks).map(|copy| copy.owner).collect()
    }

    /// Owners whose copy is not stored yet, and is in flight to the owner alone.
    pub(super) fn late(&self) -> Nodes {
        let is_late = |copy: &&OwnerCopy| copy.state == CopyState::Missing && copy.in_flight == 1;
        self.copies.iter().filter(is_late).map(|copy| copy.owner).collect()
    }

    /// Owners whose copy is not stored yet.
    pub(super) fn missing(&self) -> Nodes {
        let is_missing = |copy: &&OwnerCopy| copy.state == CopyState::Missing && is_owner(&self.counts, copy.owner);
        self.copies.iter().filter(is_missing).map(|copy| copy.owner).collect()
    }

    /// Whether the node owns the key in any of the current layouts.
    pub(super) fn is_owner(&self, node: NodeId) -> bool {
        is_owner(&self.counts, node)
    }

    /// Whether the node has stored a copy, for itself or in place of an owner.
    pub(super) fn has(&self, node: NodeId) -> bool {
        self.copies.iter().any(|copy| copy.state == CopyState::Stored(node))
    }

    /// Whether copies are in flight.
    pub(super) fn is_in_flight(&self) -> bool {
        self.copies.iter().any(|copy| 0 < copy.in_flight)
    }

    /// Whether every owner has its copy, or a hint.
    pub(super) fn is_complete(&self) -> bool {
        let is_settled = |copy: &OwnerCopy| copy.state != CopyState::Missing || !is_owner(&self.counts, copy.owner);
        self.own_settled && self.copies.iter().all(is_settled)
    }

    /// Enough if every layout has its quorum; impossible if one layout cannot reach its quorum.
    pub(super) fn verdict(&self) -> QuorumStatus {
        let verdicts = self.counts.iter().map(|count| self.count(count).status());
        verdicts.max().expect("a view always has a layout")
    }

    /// The count of the layout that lacks the most owners.
    fn least(&self) -> Quorum {
        let counts = self.counts.iter().map(|count| self.count(count));
        let owners = |quorum: &Quorum| i16::from(quorum.report().replicas) - i16::from(quorum.needed());
        counts.min_by_key(owners).expect("a view always has a layout")
    }

    /// The write's W, in the layout that needs the most copies.
    pub(super) fn needed(&self) -> u8 {
        self.counts.iter().map(|count| count.initial.needed()).max().expect("a view always has a layout")
    }

    /// The counts that the reply shows: those of the layout that lacks the most owners.
    pub(super) fn level(&self) -> QuorumReport {
        self.least().report()
    }

    /// The failure of a write that has timed out.
    pub(super) fn not_met(&self) -> ServerError {
        let counts = self.counts.iter().map(|count| self.count(count));
        let unmet = counts
            .filter(|quorum| quorum.status() != QuorumStatus::Reached)
            .min_by_key(|quorum| quorum.report().replicas);
        unmet.unwrap_or_else(|| self.least()).not_met()
    }

    /// Counts the copies for one layout. Each node counts once. A fallback counts in every layout whose owner it
    /// replaces.
    fn count(&self, count: &LayoutCount) -> Quorum {
        let (mut quorum, mut fallbacks) = (count.initial, Nodes::new());
        for owner in &count.owners {
            let state = match self.copies.iter().find(|copy| copy.owner == *owner) {
                Some(copy) => copy.state,
                None if *owner == self.me => CopyState::Stored(self.me),
                None => CopyState::Missing,
            };
            match state {
                CopyState::Stored(node) if node == self.me && !self.own_settled => {}
                CopyState::Stored(node) if node == *owner => quorum.on_replica(),
                CopyState::Stored(node) if !count.owners.contains(&node) && !fallbacks.contains(&node) => {
                    fallbacks.push(node);
                    quorum.on_fallback();
                }
                CopyState::Hinted => quorum.on_failed(),
                CopyState::Stored(_) | CopyState::Missing => {}
            }
        }
        quorum
    }

    /// No further nodes will be asked. Returns the owners without a copy, which need a hint now.
    pub(super) fn give_up(&mut self) -> Nodes {
        let lacking = self.lacking();
        self.copies
            .iter_mut()
            .filter(|copy| lacking.contains(&copy.owner))
            .for_each(|copy| copy.state = CopyState::Hinted);
        self.drop_needless_copies();
        lacking
    }
}

fn is_owner(counts: &[LayoutCount], node: NodeId) -> bool {
    counts.iter().any(|count| count.owners.contains(&node))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_wire::ring::ShardMap;

    use super::*;
    use crate::ring::{ChangeStep, Layout, LayoutChange, LayoutNode, ReplicationConfig};

    const ONE: Partition = Partition(0);

    fn layout(number: u64, nodes: &[u64]) -> Arc<Layout> {
        let row = |node: &u64| LayoutNode { id: NodeId(*node), data_dir_id: 1, zone: "".into(), weight: 1 };
        let owners = (0..3).collect();
        Arc::new(Layout::new(number, ReplicationConfig { n: 3, r: 2, w: 2 }, nodes.iter().map(row).collect(), owners))
    }

    fn view(stored: &[u64], pending: Option<&[u64]>) -> View {
        let stored = layout(1, stored);
        let change =
            |pending| Arc::new(LayoutChange { current: Arc::clone(&stored), pending, step: ChangeStep::Write });
        let change = pending.map(|nodes| change(layout(2, nodes)));
        let alone = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
        View { me: NodeId(1), epoch: 1, layout: Arc::clone(&stored), change, ..alone }
    }

    fn quorum(view: &View) -> JointQuorum {
        JointQuorum::new(view, ONE, 0)
    }

    fn done(quorum: &mut JointQuorum, owner: u64, by: u64) {
        quorum.copy_for(NodeId(owner)).unwrap().state = CopyState::Stored(NodeId(by));
    }

    #[test]
    fn w_owners_of_both_layouts_together_are_not_enough() {
        let mut quorum = quorum(&view(&[1, 2, 3], Some(&[3, 4, 5])));
        assert_eq!(quorum.lacking().as_slice(), [2, 3, 4, 5].map(NodeId));
        quorum.own_settled = true;
        done(&mut quorum, 2, 2);
        assert_eq!(quorum.verdict(), QuorumStatus::Pending);
        assert_eq!(quorum.not_met(), ServerError::QuorumNotMet { needed: 2, got: 0 });
        done(&mut quorum, 3, 3);
        assert_eq!(quorum.verdict(), QuorumStatus::Pending);
        done(&mut quorum, 5, 5);
        assert_eq!((quorum.verdict(), quorum.level().replicas), (QuorumStatus::Reached, 2));
    }

    #[test]
    fn copies_are_counted_again_when_the_layout_changes() {
        let mut quorum = quorum(&view(&[1, 2, 3], None));
        quorum.own_settled = true;
        // Node 4 has stored the copy for node 2, and is an owner itself in the next layout.
        done(&mut quorum, 2, 4);
        let level = quorum.level();
        assert_eq!((quorum.verdict(), level.replicas, level.fallbacks), (QuorumStatus::Reached, 1, 1));

        quorum.rebase(&view(&[1, 2, 3], Some(&[3, 4, 5])), ONE, 0);
        assert_eq!(quorum.lacking().as_slice(), [3, 5].map(NodeId));
        assert_eq!(
            (quorum.verdict(), quorum.not_met()),
            (QuorumStatus::Pending, ServerError::QuorumNotMet { needed: 2, got: 1 })
        );
        done(&mut quorum, 3, 3);
        assert_eq!(quorum.verdict(), QuorumStatus::Reached);

        // Former owners are neither asked nor waited for.
        quorum.rebase(&view(&[3, 4, 5], None), ONE, 0);
        assert_eq!((quorum.lacking().as_slice(), quorum.level().replicas), ([NodeId(5)].as_slice(), 2));
        done(&mut quorum, 5, 5);
        assert!(quorum.is_complete());
    }

    #[test]
    fn a_fallback_counts_once_in_each_layout() {
        let mut quorum = quorum(&view(&[2, 3, 4], Some(&[4, 5, 6])));
        // This node owns nothing: its copy stands in for one owner of each layout.
        assert_eq!(quorum.stand_in().as_slice(), [2, 4].map(NodeId));
        quorum.own_settled = true;
        assert_eq!(quorum.not_met(), ServerError::QuorumNotMet { needed: 2, got: 1 });
        done(&mut quorum, 3, 7);
        done(&mut quorum, 5, 7);
        let level = quorum.level();
        assert_eq!((quorum.verdict(), level.replicas, level.fallbacks), (QuorumStatus::Reached, 0, 2));
        done(&mut quorum, 3, 1);
        assert_eq!(quorum.verdict(), QuorumStatus::Pending, "this node stands in for two, and is one");
    }

    #[test]
    fn a_write_fails_when_one_layout_cannot_reach_its_quorum() {
        let mut quorum = quorum(&view(&[1, 2, 3], Some(&[3, 4, 5])));
        quorum.own_settled = true;
        done(&mut quorum, 2, 2);
        quorum.copy_for(NodeId(4)).unwrap().state = CopyState::Hinted;
        assert_eq!(quorum.verdict(), QuorumStatus::Pending);
        quorum.copy_for(NodeId(5)).unwrap().state = CopyState::Hinted;
        assert_eq!(quorum.verdict(), QuorumStatus::Impossible);
    }
}
