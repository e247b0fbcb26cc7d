//! Chooses the node that bootstraps the cluster when all nodes start with empty data directories and the same `join`
//! list.
//!
//! Each candidate polls all nodes in its list. The one with the lowest name bootstraps the cluster, but only after
//! every other node has confirmed that it has no cluster and uses the same list and number of partitions. The others
//! then join. A node that has lost its disk therefore never bootstraps a second cluster (split brain): the other nodes
//! either have a cluster, or do not respond.
//!
//! The first layout already includes every node in the list, so the configured quorums apply from the first write.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::types::{ClusterId, NodeId};

use super::io::ClusterState;
use super::member_table::{MemberRecord, MemberTable};
use crate::causality::ContextKey;
use crate::ring::{Layout, ReplicationConfig};

/// A node without a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The record that the node will have in the member table. Its boot count is still 0.
    pub record: MemberRecord,
    /// The number of partitions that the node is configured to bootstrap a cluster with.
    pub partitions: u16,
    /// The nodes in the `join` list, including the candidate. Empty until all of them have responded.
    pub peers: BTreeSet<NodeId>,
    /// The number of nodes, including this one, without which the list counts as incomplete.
    pub min_nodes: usize,
}

/// What a candidate does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bootstrap the cluster.
    Bootstrap,
    /// Poll again, because a node in the list has not responded.
    Retry,
    /// Wait for the named node, which either will bootstrap the cluster or has not heard from all others yet.
    WaitFor(Arc<str>),
    /// Do not bootstrap, because the named node has a different `join` list.
    ListsDiffer(Arc<str>),
    /// Do not bootstrap, because the named node is configured with this other number of partitions.
    PartitionsDiffer(Arc<str>, u16),
    /// Do not bootstrap, because the list names no other node.
    Alone,
    /// Do not bootstrap, because only this many nodes have been found so far.
    TooFew(usize),
}

impl Candidate {
    /// Creates a candidate that has not heard from any other node.
    pub fn new(record: MemberRecord, partitions: u16) -> Candidate {
        Candidate { record, partitions, peers: BTreeSet::new(), min_nodes: 0 }
    }

    /// Returns the state that the candidate sends to other nodes.
    pub fn cluster_state(&self) -> ClusterState {
        ClusterState {
            partitions: self.partitions,
            members: MemberTable::from_iter([self.record.clone()]),
            up: self.peers.iter().copied().collect(),
            ..ClusterState::default()
        }
    }

    /// Returns the candidate that sent this state, or `None` if the sender has a cluster or is bootstrapping one alone.
    pub fn from_state(state: &ClusterState) -> Option<Candidate> {
        if state.cluster.is_some() {
            return None;
        }
        let record = state.members.iter().next()?;
        Some(Candidate {
            record: record.clone(),
            partitions: state.partitions,
            peers: state.up.iter().copied().collect(),
            min_nodes: 0,
        })
    }

    /// Decides what to do, given the responses of the other nodes in the list, with `None` for each node that did not
    /// respond. The caller has checked that none of them belongs to a cluster.
    pub fn decide(&mut self, responses: &[Option<Candidate>]) -> Decision {
        let others: Vec<&Candidate> = responses.iter().flatten().collect();
        if others.len() < responses.len() {
            self.peers.clear();
            return Decision::Retry;
        }
        self.peers = others.iter().map(|other| other.record.node).chain([self.record.node]).collect();
        if responses.is_empty() {
            return Decision::Alone;
        }
        if self.peers.len() < self.min_nodes {
            return Decision::TooFew(self.peers.len());
        }
        if let Some(other) = others.iter().find(|other| !other.peers.is_empty() && other.peers != self.peers) {
            return Decision::ListsDiffer(Arc::clone(&other.record.name));
        }
        if let Some(other) = others.iter().find(|other| other.partitions != self.partitions) {
            return Decision::PartitionsDiffer(Arc::clone(&other.record.name), other.partitions);
        }
        let first = others.iter().map(|other| &other.record.name).min().filter(|name| **name < self.record.name);
        let unready = others.iter().find(|other| other.peers.is_empty()).map(|other| &other.record.name);
        first.or(unready).map_or(Decision::Bootstrap, |name| Decision::WaitFor(Arc::clone(name)))
    }

    /// Creates a cluster of this candidate and `others`, after [`Decision::Bootstrap`]. Every node, including this one,
    /// then enters it with [`admit`](super::admit). This candidate's salt becomes the cluster's.
    ///
    /// # Panics
    /// If the number of partitions or `replication` violate a rule of [`Layout::validate`].
    pub fn bootstrap(
        &self,
        others: &[Candidate],
        cluster: ClusterId,
        context_key: ContextKey,
        replication: ReplicationConfig,
    ) -> ClusterState {
        let mut records: Vec<MemberRecord> =
            std::iter::once(self).chain(others).map(|candidate| candidate.record.clone()).collect();
        for record in &mut records {
            record.boot.shard_map.salt = self.record.boot.shard_map.salt;
        }
        let mut members = MemberTable::from_iter(records);
        members.version = members.iter().map(|record| record.boot.max_version).min().unwrap_or(members.version);
        let alone = Layout::bootstrap(self.partitions, replication, self.record.to_layout_node());
        let nodes = members.iter().map(MemberRecord::to_layout_node).collect();
        let layout = Arc::new(members.next_layout(&alone, nodes, replication));
        ClusterState {
            cluster: Some(cluster),
            context_key: Some(context_key),
            partitions: self.partitions,
            members,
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
    use crate::ids::ClusterVersion;

    fn candidate(name: &str, data_dir_id: u128) -> Candidate {
        let address = ([127, 0, 0, 1], 7_600).into();
        let shard_map = ShardMap { count: 1, salt: 0 };
        let boot = BootInfo {
            count: 0,
            id: 0,
            address_version: 0,
            address,
            http: address,
            shard_map,
            max_version: ClusterVersion::LATEST,
        };
        Candidate::new(MemberRecord::staged(name.into(), 0, data_dir_id, boot), 16)
    }

    /// A node in the `join` list.
    #[derive(Clone, Debug)]
    struct TestNode {
        candidate: Candidate,
        cluster: Option<u64>,
        is_running: bool,
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// The node polls all others, one of which may be unreachable.
        Polls {
            node: usize,
            unreachable: Option<usize>,
        },
        Stops(usize),
        Starts(usize),
        /// The node restarts with an empty disk.
        LosesDisk(usize),
    }

    fn node(index: usize, data_dir_id: u128) -> TestNode {
        TestNode { candidate: candidate(&format!("n{index}"), data_dir_id), cluster: None, is_running: true }
    }

    /// Applies an event, and returns whether it bootstrapped a cluster.
    fn apply(nodes: &mut [TestNode], event: Event, now: u64) -> bool {
        match event {
            Event::Stops(index) => nodes[index].is_running = false,
            Event::Starts(index) => {
                nodes[index].is_running = true;
                nodes[index].candidate.peers.clear();
            }
            Event::LosesDisk(index) => nodes[index] = node(index, 100 + u128::from(now)),
            Event::Polls { node, unreachable } if nodes[node].is_running && nodes[node].cluster.is_none() => {
                let responds = |other: &usize| nodes[*other].is_running && Some(*other) != unreachable;
                let others: Vec<usize> = (0..nodes.len()).filter(|other| *other != node).collect();
                if let Some(member) = others.iter().find(|other| responds(other) && nodes[**other].cluster.is_some()) {
                    nodes[node].cluster = nodes[*member].cluster;
                    return false;
                }
                let response = |other: &usize| responds(other).then(|| nodes[*other].candidate.clone());
                let responses: Vec<Option<Candidate>> = others.iter().map(response).collect();
                let bootstraps = nodes[node].candidate.decide(&responses) == Decision::Bootstrap;
                nodes[node].cluster = bootstraps.then_some(now);
                return bootstraps;
            }
            Event::Polls { .. } => {}
        }
        false
    }

    fn event(nodes: usize) -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (0..nodes, prop::option::weighted(0.2, 0..nodes))
                .prop_map(|(node, unreachable)| Event::Polls { node, unreachable }),
            1 => (0..nodes).prop_map(Event::Stops),
            2 => (0..nodes).prop_map(Event::Starts),
            1 => (0..nodes).prop_map(Event::LosesDisk),
        ]
    }

    proptest! {
        #[test]
        fn faults_never_cause_a_second_bootstrap(
            events in prop::collection::vec(event(4), 0..200)
        ) {
            let mut nodes: Vec<TestNode> = (0..4).map(|index| node(index, index as u128)).collect();
            for (now, event) in (1..).zip(events) {
                let had_cluster = nodes.iter().any(|node| node.cluster.is_some());
                let bootstraps = apply(&mut nodes, event, now);
                prop_assert!(!(bootstraps && had_cluster), "{nodes:?}");
            }
            // Once all nodes run and reach each other, they form one cluster.
            for node in &mut nodes {
            node.is_running = true;
            }
            for node in (0..3).flat_map(|_round| 0..4) {
                apply(&mut nodes, Event::Polls { node, unreachable: None }, 1_000);
            }
            prop_assert!(nodes[0].cluster.is_some());
            prop_assert!(nodes.iter().all(|node| node.cluster == nodes[0].cluster), "{nodes:?}");
        }
    }

    #[test]
    fn candidates_with_different_partitions_do_not_bootstrap() {
        let mut one = candidate("n1", 1);
        let mut two = Candidate { partitions: 64, ..candidate("n2", 2) };
        let response = |other: &Candidate| [Candidate::from_state(&other.cluster_state())];
        assert_eq!(two.decide(&response(&one)), Decision::PartitionsDiffer("n1".into(), 16));
        assert_eq!(one.decide(&response(&two)), Decision::PartitionsDiffer("n2".into(), 64));
        two.partitions = 16;
        assert_eq!(one.decide(&response(&two)), Decision::Bootstrap);
    }

    #[test]
    fn growing_list_bootstraps_only_with_enough_nodes() {
        let [mut one, mut two, mut three] =
            ["n1", "n2", "n3"].map(|name| Candidate { min_nodes: 3, ..candidate(name, 1) });
        two.decide(&[Some(one.clone())]);
        assert_eq!(one.decide(&[Some(two.clone())]), Decision::TooFew(2));
        two.decide(&[Some(one.clone()), Some(three.clone())]);
        three.decide(&[Some(one.clone()), Some(two.clone())]);
        assert_eq!(one.decide(&[Some(two), Some(three)]), Decision::Bootstrap);
    }

    #[test]
    fn candidates_with_different_lists_do_not_bootstrap() {
        let [mut one, mut two, three] = ["n1", "n2", "n3"].map(|name| candidate(name, 1));
        let decide = |candidate: &mut Candidate, others: &[&Candidate]| {
            let responses: Vec<Option<Candidate>> = others.iter().map(|other| Some((*other).clone())).collect();
            candidate.decide(&responses)
        };
        assert_eq!(decide(&mut two, &[&one, &three]), Decision::WaitFor("n1".into()));
        assert_eq!(decide(&mut one, &[&two]), Decision::ListsDiffer("n2".into()));
        assert_eq!(decide(&mut one, &[]), Decision::Alone);
    }
}
