//! Chooses the node that bootstraps the cluster when all nodes start with empty data directories and the same `join`
//! list.
//!
//! Each candidate polls all nodes in its list. The one with the lowest name bootstraps the cluster, but only after
//! every other node has confirmed that it has no cluster and uses the same list. The others then join. A node that has
//! lost its disk therefore never bootstraps a second cluster (split brain): the other nodes either have a cluster, or
//! do not respond.
//!
//! The first layout already includes every node in the list, so the configured quorums apply from the first write.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::types::{ClusterId, NodeId};

use super::io::ClusterState;
use super::layout_row;
use super::member_table::{MemberRecord, MemberTable};
use crate::causality::ContextKey;
use crate::ring::{Layout, ReplicationConfig};

/// A node without a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The record that the node will have in the member table. Its boot count is still 0.
    pub record: MemberRecord,
    /// The nodes in the `join` list, including the candidate. Empty while some of them do not respond.
    pub peers: BTreeSet<NodeId>,
}

/// What a candidate does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bootstrap the cluster.
    Bootstrap,
    /// Poll again, because a node in the list has not responded.
    Retry,
    /// Wait for this node, which either bootstraps the cluster or has not heard from all others yet.
    WaitFor(Arc<str>),
    /// Do not bootstrap, because this node has a different list.
    ListsDiffer(Arc<str>),
    /// Do not bootstrap, because the list names no other node.
    Alone,
}

impl Candidate {
    /// Creates a candidate that has not heard from any other node.
    pub fn new(row: MemberRecord) -> Candidate {
        Candidate { record: row, peers: BTreeSet::new() }
    }

    /// Returns the state that the candidate sends to other nodes.
    pub fn cluster_state(&self) -> ClusterState {
        ClusterState {
            members: MemberTable::from_iter([self.record.clone()]),
            up: self.peers.iter().copied().collect(),
            ..ClusterState::default()
        }
    }

    /// Returns the candidate that sent this state, or `None` if the sender has a cluster or is bootstrapping one alone.
    pub fn from_state(known: &ClusterState) -> Option<Candidate> {
        let row = known.members.iter().next().filter(|_| known.cluster.is_none())?;
        Some(Candidate { record: row.clone(), peers: known.up.iter().copied().collect() })
    }

    /// Decides from the responses of the other nodes in the list, with `None` for each node that did not respond. The
    /// caller has checked that none of them belongs to a cluster.
    pub fn decide(&mut self, answers: &[Option<Candidate>]) -> Decision {
        let others: Vec<&Candidate> = answers.iter().flatten().collect();
        if others.len() < answers.len() {
            self.peers.clear();
            return Decision::Retry;
        }
        self.peers = others.iter().map(|other| other.record.node).chain([self.record.node]).collect();
        if answers.is_empty() {
            return Decision::Alone;
        }
        if let Some(other) = others.iter().find(|other| !other.peers.is_empty() && other.peers != self.peers) {
            return Decision::ListsDiffer(Arc::clone(&other.record.name));
        }
        let first = others.iter().map(|other| &other.record.name).min().filter(|name| **name < self.record.name);
        let late = others.iter().find(|other| other.peers.is_empty()).map(|other| &other.record.name);
        first.or(late).map_or(Decision::Bootstrap, |name| Decision::WaitFor(Arc::clone(name)))
    }

    /// Creates a cluster of this candidate and `others`, after [`Decision::Bootstrap`]. Every node, including this one,
    /// then enters it with [`admit`](super::admit).
    ///
    /// # Panics
    /// If `partitions` or `replication` violate a rule of [`Layout::validate`].
    pub fn bootstrap(
        &self,
        others: &[Candidate],
        cluster: ClusterId,
        context_key: ContextKey,
        partitions: u16,
        wanted: ReplicationConfig,
    ) -> ClusterState {
        let rows: MemberTable = std::iter::once(self).chain(others).map(|candidate| candidate.record.clone()).collect();
        let alone = Layout::bootstrap(partitions, wanted, layout_row(&self.record));
        let layout = Arc::new(alone.next(rows.iter().map(layout_row).collect(), wanted));
        ClusterState {
            cluster: Some(cluster),
            context_key: Some(context_key),
            partitions,
            members: rows,
            layout: Some(layout),
            ..ClusterState::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::ring::ShardMap;

    use super::super::BootInfo;
    use super::*;

    fn candidate(name: &str, incarnation: u128) -> Candidate {
        let (address, cores) = (([127, 0, 0, 1], 7_600).into(), ShardMap { count: 1, salt: 0 });
        let start = BootInfo { count: 0, id: 0, address_version: 0, address, http: address, shard_map: cores };
        Candidate::new(MemberRecord::staged(name.into(), 0, incarnation, start))
    }

    /// A node in the `join` list.
    #[derive(Clone, Debug)]
    struct Node {
        candidate: Candidate,
        cluster: Option<u64>,
        runs: bool,
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// The node polls all others, one of which may be unreachable.
        Polls {
            node: usize,
            unreached: Option<usize>,
        },
        Stops(usize),
        Starts(usize),
        /// The node restarts with an empty disk.
        LosesDisk(usize),
    }

    fn node(at: usize, incarnation: u128) -> Node {
        Node { candidate: candidate(&format!("n{at}"), incarnation), cluster: None, runs: true }
    }

    /// Applies an event, and returns whether it bootstrapped a cluster.
    fn apply(nodes: &mut [Node], event: Event, now: u64) -> bool {
        match event {
            Event::Stops(at) => nodes[at].runs = false,
            Event::Starts(at) => {
                nodes[at].runs = true;
                nodes[at].candidate.peers.clear();
            }
            Event::LosesDisk(at) => nodes[at] = node(at, 100 + u128::from(now)),
            Event::Polls { node, unreached } if nodes[node].runs && nodes[node].cluster.is_none() => {
                let answers = |other: &usize| nodes[*other].runs && Some(*other) != unreached;
                let others: Vec<usize> = (0..nodes.len()).filter(|other| *other != node).collect();
                if let Some(member) = others.iter().find(|other| answers(other) && nodes[**other].cluster.is_some()) {
                    nodes[node].cluster = nodes[*member].cluster;
                    return false;
                }
                let answer = |other: &usize| answers(other).then(|| nodes[*other].candidate.clone());
                let answers: Vec<Option<Candidate>> = others.iter().map(answer).collect();
                let founds = nodes[node].candidate.decide(&answers) == Decision::Bootstrap;
                nodes[node].cluster = founds.then_some(now);
                return founds;
            }
            Event::Polls { .. } => {}
        }
        false
    }

    fn event(nodes: usize) -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (0..nodes, prop::option::weighted(0.2, 0..nodes))
                .prop_map(|(node, unreached)| Event::Polls { node, unreached }),
            1 => (0..nodes).prop_map(Event::Stops),
            2 => (0..nodes).prop_map(Event::Starts),
            1 => (0..nodes).prop_map(Event::LosesDisk),
        ]
    }

    proptest! {
        #[test]
        fn no_second_cluster_is_founded_despite_crashes_unreachable_nodes_and_lost_disks(
            events in prop::collection::vec(event(4), 0..200)
        ) {
            let mut nodes: Vec<Node> = (0..4).map(|at| node(at, at as u128)).collect();
            for (now, event) in (1..).zip(events) {
                let had_one = nodes.iter().any(|node| node.cluster.is_some());
                let founds = apply(&mut nodes, event, now);
                prop_assert!(!(founds && had_one), "{nodes:?}");
            }
            // Once all nodes run and reach each other, they form one cluster.
            (0..4).for_each(|at| nodes[at].runs = true);
            for node in (0..3).flat_map(|_round| 0..4) {
                apply(&mut nodes, Event::Polls { node, unreached: None }, 1_000);
            }
            prop_assert!(nodes[0].cluster.is_some());
            prop_assert!(nodes.iter().all(|node| node.cluster == nodes[0].cluster), "{nodes:?}");
        }
    }

    #[test]
    fn candidates_with_different_lists_do_not_found_a_cluster() {
        let [mut one, mut two, three] = ["n1", "n2", "n3"].map(|name| candidate(name, 1));
        let decide = |of: &mut Candidate, others: &[&Candidate]| {
            let answers: Vec<Option<Candidate>> = others.iter().map(|other| Some((*other).clone())).collect();
            of.decide(&answers)
        };
        assert_eq!(decide(&mut two, &[&one, &three]), Decision::WaitFor("n1".into()));
        assert_eq!(decide(&mut one, &[&two]), Decision::ListsDiffer("n2".into()));
        assert_eq!(decide(&mut one, &[]), Decision::Alone);
    }
}
