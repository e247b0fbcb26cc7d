//! Which node founds the cluster, if all of its nodes start on empty data directories with the same `join` list.
//!
//! Each candidate asks all nodes of its list. The candidate with the lowest name founds the cluster. Before that, every
//! other node of the list must respond that it has no cluster, and uses the same list. The others then join. So a node
//! that has lost its disk founds no second cluster: the other nodes have a cluster, or do not respond.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::io::Knowledge;
use super::row::{MemberTable, Row, RowStart};
use crate::mutants::{ActiveMutant, Mutant};

/// A node without a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The node's name.
    pub name: Arc<str>,
    /// Random id of the node's data directory.
    pub incarnation: u128,
    /// The nodes of the `join` list, with the candidate itself; empty while some of them do not respond.
    pub peers: BTreeSet<NodeId>,
}

/// What a candidate does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The candidate founds the cluster.
    Found,
    /// The candidate asks again, since a node of its list has not responded.
    Retry,
    /// The candidate waits for this node, which founds the cluster, or has not heard from all others yet.
    WaitFor(Arc<str>),
    /// The candidate founds no cluster, since this node has another list.
    ListsDiffer(Arc<str>),
    /// The candidate founds no cluster, since its list names no other node.
    Alone,
}

impl Candidate {
    /// A candidate that has heard from no other node.
    pub fn new(name: &str, incarnation: u128) -> Candidate {
        Candidate { name: name.into(), incarnation, peers: BTreeSet::new() }
    }

    /// What the candidate tells other nodes. `start` has its addresses.
    pub fn knowledge(&self, start: RowStart) -> Knowledge {
        let row = Row::staged(Arc::clone(&self.name), 0, self.incarnation, start);
        Knowledge {
            rows: MemberTable::from_iter([row]),
            up: self.peers.iter().copied().collect(),
            ..Knowledge::default()
        }
    }

    /// The candidate that sent this; `None` if the sender is a member of a cluster, or founds one by itself.
    pub fn of(known: &Knowledge) -> Option<Candidate> {
        let row = known.rows.iter().next().filter(|_| known.cluster.is_none())?;
        let peers = known.up.iter().copied().collect();
        Some(Candidate { name: Arc::clone(&row.name), incarnation: row.incarnation, peers })
    }

    fn node(&self) -> NodeId {
        NodeId::of(&self.name)
    }

    /// Decides by the responses of the other nodes in the list; `None` stands for a node that has not responded. No
    /// node of the list belongs to a cluster, or the candidate would join that cluster.
    pub fn decide(&mut self, answers: &[Option<Candidate>], mutant: ActiveMutant) -> Decision {
        let others: Vec<&Candidate> = answers.iter().flatten().collect();
        if others.len() < answers.len() && !mutant.is(Mutant::SecondCluster) {
            self.peers.clear();
            return Decision::Retry;
        }
        self.peers = others.iter().map(|other| other.node()).chain([self.node()]).collect();
        if answers.is_empty() {
            return Decision::Alone;
        }
        if let Some(other) = others.iter().find(|other| !other.peers.is_empty() && other.peers != self.peers) {
            return Decision::ListsDiffer(Arc::clone(&other.name));
        }
        let first = others.iter().map(|other| &other.name).min().filter(|name| **name < self.name);
        let late = others.iter().find(|other| other.peers.is_empty()).map(|other| &other.name);
        first.or(late).map_or(Decision::Found, |name| Decision::WaitFor(Arc::clone(name)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A node of the list: the contents of its disk, and whether the node runs.
    #[derive(Clone, Debug)]
    struct Node {
        candidate: Candidate,
        cluster: Option<u64>,
        runs: bool,
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// The node asks all others. One of them may be unreachable.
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
        Node { candidate: Candidate::new(&format!("n{at}"), incarnation), cluster: None, runs: true }
    }

    /// Applies an event. Returns whether a cluster was founded.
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
                let founds = nodes[node].candidate.decide(&answers, ActiveMutant::NONE) == Decision::Found;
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
        let [mut one, mut two, three] = ["n1", "n2", "n3"].map(|name| Candidate::new(name, 1));
        let decide = |of: &mut Candidate, others: &[&Candidate]| {
            let answers: Vec<Option<Candidate>> = others.iter().map(|other| Some((*other).clone())).collect();
            of.decide(&answers, ActiveMutant::NONE)
        };
        assert_eq!(decide(&mut two, &[&one, &three]), Decision::WaitFor("n1".into()));
        assert_eq!(decide(&mut one, &[&two]), Decision::ListsDiffer("n2".into()));
        assert_eq!(decide(&mut one, &[]), Decision::Alone);
    }
}
