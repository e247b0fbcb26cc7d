//! The joint quorum of a write. During a layout change, a write needs W acknowledgements in the old layout and W in the
//! new one, like joint consensus in Raft.
//!
//! Acknowledgements are tracked per node, so when the layouts change they are simply recounted and no work is lost.
//!
//! A change turns fallbacks into replicas of one layout. So that it costs no availability, such a node can be a
//! *stand-in*: it also counts as a fallback in the other layout, once it has stored a hint for one of the replicas
//! there. Without that hint it must not count, because the reply would claim a quorum that reads do not intersect.
//!
//! A local quorum is a majority of the replicas in this node's region, in each layout. The write also goes to the other
//! replicas, but their acknowledgements do not count.

use sloop_wire::message::{QuorumReport, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use super::write_spec::WriteSpec;
use crate::quorum::{Quorum, QuorumStatus, Quorums};
use crate::ring::{Layout, View};

pub(super) type Nodes = SmallVec<NodeId, 3>;

/// The acknowledgements of one write, counted separately for each layout.
#[derive(Debug)]
pub(super) struct JointQuorum {
    me: NodeId,
    is_regional: bool,
    /// Whether this node has fsynced the write.
    pub(super) is_locally_durable: bool,
    /// Whether this node is not a replica in some layout, and stores the write with a hint.
    pub(super) is_fallback: bool,
    /// Whether no fallback counts. A strict write uses one only to reach a second zone.
    pub(super) is_strict: bool,
    /// One entry per remote replica. Entries that are stored or in flight are kept if their replica leaves the layout.
    writes: SmallVec<ReplicaWrite, 2>,
    stand_ins: Vec<StandIn>,
    layouts: SmallVec<LayoutQuorum, 1>,
}

/// A remote replica of one layout that has been asked to store a hint for a replica of the other.
#[derive(Clone, Copy, Debug)]
struct StandIn {
    node: NodeId,
    hint_for: NodeId,
    /// Whether it has stored the write and the hint, or `None` until it responds.
    has_stored: Option<bool>,
}

/// The progress of the write to one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaWrite {
    replica: NodeId,
    /// Number of outstanding RPCs, to the replica or to fallbacks.
    pub(super) in_flight: u8,
    /// The receiver of the last RPC.
    pub(super) last_asked: NodeId,
    pub(super) status: WriteStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    /// No node has stored the write for this replica yet.
    Pending,
    /// The given node has stored the write. It is either the replica itself or a fallback.
    Stored(NodeId),
    /// No node is left to try. The coordinator has a hint for the replica, which does not count towards W.
    Hinted,
}

/// The key's replicas in one layout, and the quorum that the write needs there.
#[derive(Debug)]
struct LayoutQuorum {
    replicas: Nodes,
    /// The replicas that do not count, because they are outside a local quorum.
    outside: SmallVec<NodeId, 4>,
    /// The quorum before any node has responded.
    initial: Quorum,
}

impl LayoutQuorum {
    fn new(view: &View, layout: &Layout, partition: Partition, requested: u8) -> LayoutQuorum {
        let quorums = Quorums::of(layout);
        let replicas: Nodes = layout.replicas(partition).collect();
        if !quorums.is_local_write(requested) {
            return LayoutQuorum { replicas, outside: SmallVec::new(), initial: quorums.write_capped(requested) };
        }
        let outside = view.outside_local_quorum(layout, partition);
        let initial = quorums.majority_of(replicas.len() - outside.len());
        LayoutQuorum { replicas, outside, initial }
    }

    fn counts(&self, replica: NodeId) -> bool {
        self.replicas.contains(&replica) && !self.outside.contains(&replica)
    }
}

impl JointQuorum {
    /// Creates a quorum of `requested` nodes in each layout, or of the layout's W if `requested` is 0.
    pub(super) fn new(view: &View, partition: Partition, requested: u8) -> JointQuorum {
        let mut quorum = JointQuorum {
            me: view.me,
            is_locally_durable: false,
            is_fallback: false,
            is_strict: false,
            is_regional: false,
            writes: SmallVec::new(),
            stand_ins: Vec::new(),
            layouts: SmallVec::new(),
        };
        quorum.rebase(view, partition, requested);
        quorum
    }

    /// Switches to the layouts of `view`, keeping the acknowledgements so far.
    pub(super) fn rebase(&mut self, view: &View, partition: Partition, requested: u8) {
        self.layouts.clear();
        self.is_regional = is_regional(view, partition, requested);
        for layout in view.write_layouts() {
            self.layouts.push(LayoutQuorum::new(view, layout, partition, requested));
        }
        self.drop_former_replicas();
        self.stand_ins.retain(|stand_in| stand_in.has_stored == Some(true));
        for layout in &self.layouts {
            for &replica in layout.replicas.iter().filter(|replica| **replica != self.me) {
                // A fallback may have become a replica, in which case its acknowledgement now counts as that of a
                // replica.
                let status =
                    if self.is_stored_on(replica) { WriteStatus::Stored(replica) } else { WriteStatus::Pending };
                match self.writes.iter_mut().find(|write| write.replica == replica) {
                    None => self.writes.push(ReplicaWrite { replica, in_flight: 0, last_asked: replica, status }),
                    Some(write) if write.status == WriteStatus::Pending => write.status = status,
                    Some(_) => {}
                }
            }
        }
    }

    fn drop_former_replicas(&mut self) {
        self.writes.retain(|write| {
            write.status != WriteStatus::Pending || write.in_flight > 0 || is_replica(&self.layouts, write.replica)
        });
    }

    /// Returns the entry of a remote node that is a replica or has an RPC in flight.
    pub(super) fn write_for(&mut self, replica: NodeId) -> &mut ReplicaWrite {
        let write = self.writes.iter_mut().find(|write| write.replica == replica);
        write.expect("an entry stays while its node is a replica or has an RPC in flight")
    }

    /// Returns the replicas for which the write is neither stored, hinted nor in flight.
    pub(super) fn unsent_replicas(&self) -> Nodes {
        self.pending_where(|write| write.in_flight == 0 && self.is_replica(write.replica))
    }

    /// Returns the remote replica that has the most use for a hint: one that has not stored the write, if there is any.
    pub(super) fn hint_target(&self) -> Option<NodeId> {
        let writes = self.writes.iter().filter(|write| self.is_replica(write.replica));
        writes.min_by_key(|write| write.status == WriteStatus::Stored(write.replica)).map(|write| write.replica)
    }

    /// Returns the replicas for which the write is pending, and was last sent to a node that `is_stalled`.
    pub(super) fn stalled_replicas(&self, is_stalled: impl Fn(NodeId) -> bool) -> Nodes {
        self.pending_where(|write| {
            write.in_flight > 0 && self.is_replica(write.replica) && is_stalled(write.last_asked)
        })
    }

    /// Returns the replicas for which the write is neither stored nor hinted.
    pub(super) fn unacknowledged_replicas(&self) -> Nodes {
        self.pending_where(|write| self.is_replica(write.replica))
    }

    fn pending_where(&self, predicate: impl Fn(&ReplicaWrite) -> bool) -> Nodes {
        let matching = self.writes.iter().filter(|write| write.status == WriteStatus::Pending && predicate(write));
        matching.map(|write| write.replica).collect()
    }

    /// Returns whether the node is a replica of the key in any of the current layouts.
    pub(super) fn is_replica(&self, node: NodeId) -> bool {
        is_replica(&self.layouts, node)
    }

    /// Returns whether the quorum is a local one to which nodes in other regions cannot contribute.
    pub(super) fn is_regional(&self) -> bool {
        self.is_regional
    }

    /// Returns whether a replica counts towards the quorum in no layout, because it is in another region.
    pub(super) fn is_outside(&self, replica: NodeId) -> bool {
        self.is_regional() && !self.layouts.iter().any(|layout| layout.counts(replica))
    }

    /// Returns whether the node has stored the write, as a replica or as a fallback.
    pub(super) fn is_stored_on(&self, node: NodeId) -> bool {
        self.writes.iter().any(|write| write.status == WriteStatus::Stored(node))
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.writes.iter().any(|write| write.in_flight > 0)
    }

    /// Returns whether the write is stored or hinted for every replica.
    pub(super) fn is_complete(&self) -> bool {
        self.is_locally_durable
            && self.writes.iter().all(|write| write.status != WriteStatus::Pending || !self.is_replica(write.replica))
    }

    /// Returns the worst quorum status across all layouts.
    pub(super) fn status(&self) -> QuorumStatus {
        self.counts().map(Quorum::status).max().expect("a view always has a layout")
    }

    /// Returns the largest W of any layout.
    pub(super) fn needed(&self) -> u8 {
        self.layouts.iter().map(|layout| layout.initial.needed()).max().expect("a view always has a layout")
    }

    /// Returns the acknowledgement counts for the reply, from the layout that is furthest from a strict quorum.
    /// If all have one, it is the layout in which the most replicas may lack the write.
    pub(super) fn report(&self) -> QuorumReport {
        self.weakest_quorum().report()
    }

    /// Returns the error for a write that has timed out or cannot reach its quorum.
    pub(super) fn unmet_error(&self) -> ServerError {
        let unmet = self.counts().filter(|quorum| quorum.status() != QuorumStatus::Reached);
        unmet.min_by_key(|quorum| quorum.report().replicas).unwrap_or_else(|| self.weakest_quorum()).unmet_error()
    }

    fn weakest_quorum(&self) -> Quorum {
        let weakest = self.counts().max_by_key(|quorum| {
            let QuorumReport { n, required, replicas, .. } = quorum.report();
            (required.saturating_sub(replicas), n - required, required)
        });
        weakest.expect("a view always has a layout")
    }

    fn counts(&self) -> impl Iterator<Item = Quorum> {
        self.layouts.iter().map(|layout| self.count(layout))
    }

    /// Counts the acknowledgements for one layout. Each node counts once. A fallback counts in every layout of which it
    /// is not a replica, whichever replica its hint is for, since there may be too few to have one per layout.
    fn count(&self, layout: &LayoutQuorum) -> Quorum {
        let mut fallbacks = Nodes::new();
        let mut expected_fallbacks = 0;
        if self.is_fallback && !layout.replicas.contains(&self.me) {
            if self.is_locally_durable {
                fallbacks.push(self.me);
            } else {
                expected_fallbacks += 1;
            }
        }
        for write in &self.writes {
            match write.status {
                WriteStatus::Stored(node) if node == write.replica || layout.replicas.contains(&node) => {}
                WriteStatus::Stored(node) if !fallbacks.contains(&node) => fallbacks.push(node),
                WriteStatus::Pending if !layout.replicas.contains(&write.replica) => expected_fallbacks += 1,
                _ => {}
            }
        }
        for stand_in in self.stand_ins.iter().filter(|stand_in| !layout.replicas.contains(&stand_in.node)) {
            match stand_in.has_stored {
                Some(true) if !fallbacks.contains(&stand_in.node) => fallbacks.push(stand_in.node),
                None => expected_fallbacks += 1,
                Some(_) => {}
            }
        }
        if self.is_strict {
            fallbacks.clear();
            expected_fallbacks = 0;
        }
        let mut quorum = layout.initial;
        let mut lacking = 0;
        let mut awaited = 0;
        for &replica in layout.replicas.iter().filter(|replica| !layout.outside.contains(replica)) {
            let status = self.writes.iter().find(|write| write.replica == replica).map(|write| write.status);
            if status == Some(WriteStatus::Stored(replica)) || (replica == self.me && self.is_locally_durable) {
                quorum.on_replica();
            } else {
                lacking += 1;
                awaited += usize::from(status.is_none_or(|status| status == WriteStatus::Pending));
            }
        }
        for _ in 0..fallbacks.len().min(lacking) {
            quorum.on_fallback();
        }
        for _ in 0..layout.outside.len() + lacking.saturating_sub(fallbacks.len() + expected_fallbacks + awaited) {
            quorum.on_failed();
        }
        quorum
    }

    /// Picks a stand-in, if some layout falls short of its quorum even if every node that `is_expected` stores what it
    /// has been sent. Returns the node, which may be this one, and the replica that its hint is for.
    pub(super) fn next_stand_in(
        &self,
        is_usable: impl Fn(NodeId) -> bool,
        is_expected: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, NodeId)> {
        let is_short =
            |layout: &&LayoutQuorum| self.count_expected(layout, &is_expected) < layout.initial.needed().into();
        let is_asked = |node| self.stand_ins.iter().any(|it| it.node == node) || (node == self.me && self.is_fallback);
        self.layouts.iter().filter(is_short).find_map(|layout| {
            let replicas = self.layouts.iter().flat_map(|other| other.replicas.iter().copied());
            let candidates =
                replicas.filter(|node| !layout.replicas.contains(node) && !is_asked(*node) && is_usable(*node));
            let node =
                candidates.min_by_key(|node| (*node != self.me, !is_expected(*node), !self.is_stored_on(*node)))?;
            let writes = self.writes.iter().filter(|write| layout.counts(write.replica));
            let target =
                writes.filter(|write| write.status != WriteStatus::Stored(write.replica)).min_by_key(|write| {
                    let has_hint =
                        self.stand_ins.iter().any(|it| it.hint_for == write.replica && it.has_stored != Some(false));
                    (has_hint, matches!(write.status, WriteStatus::Stored(_)), is_expected(write.last_asked))
                })?;
            Some((node, target.replica))
        })
    }

    /// Returns the number of nodes that count in a layout, or will if those that are expected to respond do.
    fn count_expected(&self, layout: &LayoutQuorum, is_expected: impl Fn(NodeId) -> bool) -> usize {
        let is_outsider = |node| !layout.replicas.contains(&node);
        let mut nodes = Nodes::new();
        if layout.counts(self.me) || (self.is_fallback && is_outsider(self.me)) {
            nodes.push(self.me);
        }
        for write in &self.writes {
            let node = match write.status {
                WriteStatus::Stored(node) => node,
                WriteStatus::Pending if is_expected(write.last_asked) => write.last_asked,
                WriteStatus::Pending | WriteStatus::Hinted => continue,
            };
            let counts = if node == write.replica { layout.counts(node) } else { is_outsider(node) };
            if counts {
                nodes.push(node);
            }
        }
        let stand_ins = self.stand_ins.iter().filter(|it| it.has_stored.unwrap_or_else(|| is_expected(it.node)));
        nodes.extend(stand_ins.map(|it| it.node).filter(|node| is_outsider(*node)));
        nodes.sort_unstable();
        nodes.dedup();
        nodes.len()
    }

    /// Records that a remote node has been asked to stand in.
    pub(super) fn on_stand_in_asked(&mut self, node: NodeId, hint_for: NodeId) {
        self.stand_ins.push(StandIn { node, hint_for, has_stored: None });
    }

    /// Records whether a stand-in has stored the write and its hint.
    pub(super) fn on_stand_in_response(&mut self, node: NodeId, has_stored: bool) {
        if let Some(stand_in) = self.stand_ins.iter_mut().find(|it| it.node == node && it.has_stored != Some(true)) {
            stand_in.has_stored = Some(has_stored);
        }
    }

    /// Lets a node that has not stored the write be asked to stand in again.
    pub(super) fn forget_stand_in(&mut self, node: NodeId) {
        self.stand_ins.retain(|it| it.node != node || it.has_stored == Some(true));
    }

    /// Marks all unsent replicas as hinted, and returns them. The caller stores the hints.
    pub(super) fn mark_unsent_as_hinted(&mut self) -> Nodes {
        let unsent = self.unsent_replicas();
        for &replica in &unsent {
            self.write_for(replica).status = WriteStatus::Hinted;
        }
        self.drop_former_replicas();
        unsent
    }
}

/// Returns whether a write reaches its quorum in every layout if this node and the other holders that `will_store` it
/// do.
pub(super) fn can_form_quorum(view: &View, spec: &WriteSpec, will_store: impl Fn(NodeId) -> bool) -> bool {
    let WriteSpec { partition, requested_quorum, strict, .. } = *spec;
    let fallbacks = |layout: &Layout| {
        let is_regional = is_regional(view, partition, requested_quorum);
        let is_near = |node| !is_regional || view.region_of(node) == view.region_of(view.me);
        let others = view.fallbacks_in(layout, partition).into_iter();
        let may_stand_in = view.has_stand_ins() && !layout.is_replica(view.me, partition);
        others.filter(|&node| node != view.me && is_near(node) && will_store(node)).count()
            + usize::from(may_stand_in || !view.is_write_replica(view.me, partition))
    };
    view.write_layouts().all(|layout| {
        let quorum = LayoutQuorum::new(view, layout, partition, requested_quorum);
        let needed = usize::from(quorum.initial.needed());
        let counts = |node: &&NodeId| !quorum.outside.contains(node) && (**node == view.me || will_store(**node));
        let replicas = quorum.replicas.iter().filter(counts).take(needed).count();
        replicas == needed || (!strict && replicas + fallbacks(layout) >= needed)
    })
}

fn is_regional(view: &View, partition: Partition, requested: u8) -> bool {
    view.write_layouts().any(|layout| {
        layout.has_several_regions()
            && Quorums::of(layout).is_local_write(requested)
            && layout.replicas(partition).any(|replica| view.is_in_local_region(layout, replica))
    })
}

fn is_replica(layouts: &[LayoutQuorum], node: NodeId) -> bool {
    layouts.iter().any(|layout| layout.replicas.contains(&node))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_wire::ring::ShardMap;

    use super::*;
    use crate::ring::{ChangeStep, LayoutChange, LayoutNode, ReplicationConfig};

    const PARTITION: Partition = Partition(0);

    fn layout(number: u64, nodes: &[u64]) -> Arc<Layout> {
        let layout_node = |node: &u64| LayoutNode { id: NodeId(*node), data_dir_id: 1, zone: "".into(), weight: 1 };
        let replicas = (0..3).collect();
        Arc::new(Layout::new(
            number,
            ReplicationConfig { n: 3, r: 2, w: 2 },
            nodes.iter().map(layout_node).collect(),
            replicas,
        ))
    }

    fn view(current: &[u64], pending: Option<&[u64]>) -> View {
        let current = layout(1, current);
        let change = |pending| {
            Arc::new(LayoutChange {
                current: Arc::clone(&current),
                pending,
                step: ChangeStep::Write,
                has_transferred: false,
            })
        };
        let change = pending.map(|nodes| change(layout(2, nodes)));
        let alone = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
        View { me: NodeId(1), epoch: 1, layout: Arc::clone(&current), change, ..alone }
    }

    fn quorum(view: &View) -> JointQuorum {
        JointQuorum::new(view, PARTITION, 0)
    }

    fn store(quorum: &mut JointQuorum, replica: u64, on: u64) {
        quorum.write_for(NodeId(replica)).status = WriteStatus::Stored(NodeId(on));
    }

    #[test]
    fn write_needs_a_quorum_in_each_layout() {
        let mut quorum = quorum(&view(&[1, 2, 3], Some(&[3, 4, 5])));
        assert_eq!(quorum.unsent_replicas().as_slice(), [2, 3, 4, 5].map(NodeId));
        quorum.is_locally_durable = true;
        store(&mut quorum, 2, 2);
        assert_eq!(quorum.status(), QuorumStatus::Pending);
        assert_eq!(quorum.unmet_error(), ServerError::QuorumNotMet { needed: 2, got: 0 });
        store(&mut quorum, 3, 3);
        assert_eq!(quorum.status(), QuorumStatus::Pending);
        store(&mut quorum, 5, 5);
        assert_eq!((quorum.status(), quorum.report().replicas), (QuorumStatus::Reached, 2));
    }

    #[test]
    fn layout_change_recounts_acknowledgements() {
        let mut quorum = quorum(&view(&[1, 2, 3], None));
        quorum.is_locally_durable = true;
        // Node 4 has stored the write as a fallback for node 2, and is a replica in the next layout.
        store(&mut quorum, 2, 4);
        let report = quorum.report();
        assert_eq!((quorum.status(), report.replicas, report.fallbacks), (QuorumStatus::Reached, 1, 1));

        quorum.rebase(&view(&[1, 2, 3], Some(&[3, 4, 5])), PARTITION, 0);
        assert_eq!(quorum.unsent_replicas().as_slice(), [3, 5].map(NodeId));
        assert_eq!(
            (quorum.status(), quorum.unmet_error()),
            (QuorumStatus::Pending, ServerError::QuorumNotMet { needed: 2, got: 1 })
        );
        store(&mut quorum, 3, 3);
        assert_eq!(quorum.status(), QuorumStatus::Reached);

        // The write is not sent to former replicas, and does not wait for them.
        quorum.rebase(&view(&[3, 4, 5], None), PARTITION, 0);
        assert_eq!((quorum.unsent_replicas().as_slice(), quorum.report().replicas), ([NodeId(5)].as_slice(), 2));
        store(&mut quorum, 5, 5);
        assert!(quorum.is_complete());
    }

    #[test]
    fn a_fallback_counts_once_in_each_layout() {
        let mut quorum = quorum(&view(&[2, 3, 4], Some(&[4, 5, 6])));
        quorum.is_fallback = true;
        store(&mut quorum, 2, 7);
        store(&mut quorum, 3, 7);
        assert_eq!(quorum.unmet_error(), ServerError::QuorumNotMet { needed: 2, got: 1 });
        quorum.is_locally_durable = true;
        let report = quorum.report();
        assert_eq!((quorum.status(), report.replicas, report.fallbacks), (QuorumStatus::Reached, 0, 2));
    }

    #[test]
    fn new_replica_counts_in_the_old_layout_only_with_a_hint_and_as_a_fallback() {
        let mut quorum = quorum(&view(&[1, 2, 3], Some(&[1, 4, 5])));
        quorum.is_locally_durable = true;
        store(&mut quorum, 4, 4);
        assert_eq!(quorum.status(), QuorumStatus::Pending);
        assert_eq!(quorum.next_stand_in(|_| true, |node| node.0 != 2), None, "node 3 will make the quorum");

        let is_alive = |node: NodeId| ![2, 3].contains(&node.0);
        assert_eq!(quorum.next_stand_in(is_alive, is_alive), Some((NodeId(4), NodeId(2))));
        quorum.on_stand_in_asked(NodeId(4), NodeId(2));
        assert_eq!((quorum.status(), quorum.next_stand_in(is_alive, is_alive)), (QuorumStatus::Pending, None));
        quorum.on_stand_in_response(NodeId(4), true);
        let report = quorum.report();
        assert_eq!((quorum.status(), report.replicas, report.fallbacks), (QuorumStatus::Reached, 1, 1));
    }

    #[test]
    fn write_fails_if_either_layout_loses_quorum() {
        let mut quorum = quorum(&view(&[1, 2, 3], Some(&[3, 4, 5])));
        quorum.is_locally_durable = true;
        store(&mut quorum, 2, 2);
        quorum.write_for(NodeId(4)).status = WriteStatus::Hinted;
        assert_eq!(quorum.status(), QuorumStatus::Pending);
        quorum.write_for(NodeId(5)).status = WriteStatus::Hinted;
        assert_eq!(quorum.status(), QuorumStatus::Impossible);
    }
}
