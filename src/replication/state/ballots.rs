//! The ballots in which this shard proposes, and the Paxos rules that several components share: epochs, majorities and
//! promises (docs/internals/paxos.md).

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, Key, NodeId};
use smallvec::SmallVec;

use super::ShardState;
use crate::causality::{AcceptorRecord, Ballot};
use crate::ids::Lsn;
use crate::ring::View;
use crate::table::Table;

/// A few nodes: at most the replicas of a partition in two layouts.
pub(crate) type Nodes = SmallVec<[NodeId; 4]>;

/// The proposer's state of each partition.
#[derive(Debug)]
pub(crate) struct Ballots {
    current: Table<Partition, Current>,
    ended: BTreeMap<Partition, Ended>,
    pub(crate) keys_in_rounds: Table<Key, ()>,
    /// Whether a ballot has ended whose rounds the proposer has not aborted yet.
    pub(crate) has_ended: bool,
    /// Keys that the proposer has to read although no client has asked for them.
    pub(crate) rewrites: Vec<Key>,
}

#[derive(Debug)]
struct Current {
    ballot: Ballot,
    /// Whether a majority has promised the ballot.
    is_prepared: bool,
    /// Whether the local replica includes all that a majority held when it promised the ballot.
    is_caught_up: bool,
}

/// The end of a partition's last ballot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) at: Instant,
    /// The proposer of the higher ballot, if that was the reason.
    pub(crate) outbid_by: Option<ActorId>,
}

impl Ballots {
    pub(crate) fn new(seed: u64) -> Ballots {
        Ballots {
            current: Table::new(seed),
            ended: BTreeMap::new(),
            keys_in_rounds: Table::new(seed),
            has_ended: false,
            rewrites: Vec::new(),
        }
    }

    /// Returns the ballot in which this shard proposes.
    pub(crate) fn current(&self, partition: Partition) -> Option<Ballot> {
        self.current.get(&partition).map(|current| current.ballot)
    }

    /// Returns how the last ballot ended, unless there is a new one.
    pub(crate) fn ended(&self, partition: Partition) -> Option<Ended> {
        self.ended.get(&partition).copied()
    }

    /// Whether a round is in flight for the key. If not, a local register of the current ballot has been chosen.
    pub(crate) fn has_round(&self, key: &Key) -> bool {
        self.keys_in_rounds.contains(key)
    }

    /// Makes the proposer read a key, which moves its register into the current ballot and deletes an expired value.
    pub(crate) fn request_rewrite(&mut self, key: Key) {
        self.rewrites.push(key);
    }

    /// Whether a write may skip the prepare, whatever the ballot of its register.
    pub(crate) fn is_caught_up(&self, partition: Partition) -> bool {
        self.current.get(&partition).is_some_and(|current| current.is_caught_up)
    }

    /// Returns the ballots that a majority has promised, and that have not caught up yet.
    pub(crate) fn wanting_catch_up(&self) -> Vec<(Partition, Ballot)> {
        let wanting = self.current.keys_where(|current| current.is_prepared && !current.is_caught_up);
        wanting.into_iter().filter_map(|partition| Some((partition, self.current(partition)?))).collect()
    }

    /// Records that the registers of a majority that has promised `ballot` are merged. Ignored if the ballot has ended.
    pub(crate) fn on_caught_up(&mut self, partition: Partition, ballot: Ballot) {
        if let Some(current) = self.current.get_mut(&partition) {
            current.is_caught_up |= current.ballot == ballot;
        }
    }

    /// Records that a prepare of the current ballot has succeeded.
    pub(crate) fn on_prepared(&mut self, partition: Partition) {
        if let Some(current) = self.current.get_mut(&partition) {
            current.is_prepared = true;
        }
    }

    fn end(&mut self, partition: Partition, ended: Ended) {
        if self.current.remove(&partition).is_some() {
            self.ended.insert(partition, ended);
            self.has_ended = true;
        }
    }
}

impl ShardState {
    /// Returns the epoch, which is the most significant part of a ballot: twice the number of the newest layout, minus
    /// 1 while the previous layout still votes too.
    pub(crate) fn epoch(&self) -> u64 {
        self.view.newest_layout_id().number.saturating_mul(2).saturating_sub((!self.view.reads_use_newest()).into())
    }

    /// Returns the nodes that vote in a partition, in the order of the preference list.
    pub(crate) fn acceptors_of(&self, partition: Partition) -> Nodes {
        let mut acceptors = Nodes::new();
        for replica in self.view.voting_layouts().flat_map(|layout| layout.replicas(partition)) {
            if !acceptors.contains(&replica) {
                acceptors.push(replica);
            }
        }
        acceptors
    }

    /// Whether the nodes include a majority of the partition's replicas in each layout that votes.
    pub(crate) fn is_majority(&self, partition: Partition, nodes: &[NodeId]) -> bool {
        self.is_majority_where(partition, |node| nodes.contains(&node))
    }

    /// Like [`ShardState::is_majority`], for the nodes that satisfy a predicate.
    pub(crate) fn is_majority_where(&self, partition: Partition, is_counted: impl Fn(NodeId) -> bool) -> bool {
        self.view.voting_layouts().all(|layout| {
            2 * layout.replicas(partition).filter(|node| is_counted(*node)).count() > layout.replica_count()
        })
    }

    /// Whether this node may propose in a partition.
    pub(crate) fn may_propose(&self, partition: Partition) -> bool {
        self.is_replica(partition) && self.may_vote(partition)
    }

    /// Promises a ballot, which ends a lower one of this shard. Returns the LSN that makes the promise durable. The WAL
    /// must not have failed.
    ///
    /// # Errors
    /// The higher ballot that this node has promised.
    pub(crate) fn promise_to(&mut self, partition: Partition, ballot: Ballot) -> Result<Lsn, Ballot> {
        let promise = self.acceptor(partition).promise;
        if ballot < promise {
            return Err(promise);
        }
        if self.ballots.current(partition).is_some_and(|current| current < ballot) {
            self.ballots.end(partition, Ended { at: self.now.instant, outbid_by: Some(ballot.proposer) });
        }
        Ok(self.raise_acceptor(partition, AcceptorRecord { promise: ballot, ..AcceptorRecord::default() }))
    }

    /// Begins a ballot above this node's promise. Returns `None` if that promise is from a later epoch.
    pub(crate) fn begin_ballot(&mut self, partition: Partition, proposer: ActorId) -> Option<Ballot> {
        let count = self.acceptor(partition).promise.count.checked_add(1)?;
        let ballot = Ballot { epoch: self.epoch(), count, proposer };
        self.promise_to(partition, ballot).ok()?;
        self.ballots.current.insert(partition, Current { ballot, is_prepared: false, is_caught_up: false });
        self.ballots.ended.remove(&partition);
        self.stats.paxos_ballots += 1;
        Some(ballot)
    }

    /// Ends this shard's ballot in a partition, if it has one. The requests of its rounds are retried.
    pub(crate) fn end_ballot(&mut self, partition: Partition) {
        self.ballots.end(partition, Ended { at: self.now.instant, outbid_by: None });
    }

    /// Ends the ballots in all partitions.
    pub(crate) fn end_all_ballots(&mut self) {
        for partition in self.ballots.current.keys_where(|_| true) {
            self.end_ballot(partition);
        }
    }

    /// Ends all ballots if the layouts that vote are not those of the `previous` view.
    pub(super) fn end_outdated_ballots(&mut self, previous: &View) {
        if self.view.layout.id() != previous.layout.id() || self.view.newest_layout_id() != previous.newest_layout_id()
        {
            self.end_all_ballots();
        }
    }
}
