//! Epochs, majorities and promises, and when this shard may vote (docs/internals/paxos.md).

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use crate::ballots::Ended;
use crate::causality::{AcceptorRecord, Ballot, VersionSet};
use crate::ids::Lsn;
use crate::peer::{AcceptorStatus, PullScope};
use crate::ring::View;
use crate::state::ShardState;
use crate::state::continuations::VoterStanding;
use crate::state::verdict::Verdict;

/// A few nodes: at most the replicas of a partition in two layouts.
pub(crate) type Nodes = SmallVec<NodeId, 4>;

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

    /// Whether this node counts towards a majority of a partition.
    pub(crate) fn is_voting_replica(&self, partition: Partition) -> bool {
        self.is_replica(partition) && self.may_vote(partition)
    }

    /// Whether this node may propose in a partition.
    ///
    /// A proposer expires values, checks operation numbers and evicts results by its time, so it must know a clock
    /// besides its own. A node that reaches another replica soon does.
    pub(crate) fn may_propose(&self, partition: Partition) -> bool {
        self.is_voting_replica(partition) && (self.quorums.n == 1 || !self.view.clock.is_unconfirmed)
    }

    /// Whether this node leaves a partition to another proposer, because its WAL is behind and the other replicas can
    /// form a majority without it.
    #[inline]
    pub(crate) fn gives_way_in(&self, partition: Partition) -> bool {
        let responds = |node| node != self.view.me && self.verdict(partition, node) < Verdict::Unreachable;
        self.is_wal_behind() && self.is_majority_where(partition, responds)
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
    pub(crate) fn begin_ballot(&mut self, partition: Partition) -> Option<Ballot> {
        let count = self.acceptor(partition).promise.count.checked_add(1)?;
        let ballot = Ballot { epoch: self.epoch(), count, proposer: self.ballots.proposer };
        self.promise_to(partition, ballot).ok()?;
        self.ballots.begin(partition, ballot);
        self.stats.paxos_ballots += 1;
        Some(ballot)
    }

    /// Ends this shard's ballot in a partition, if it has one. The requests of its rounds are retried.
    pub(crate) fn end_ballot(&mut self, partition: Partition) {
        self.ballots.end(partition, Ended { at: self.now.instant, outbid_by: None });
    }

    /// Ends all ballots if the layouts that vote are not those of the `previous` view.
    pub(crate) fn end_outdated_ballots(&mut self, previous: &View) {
        if self.view.layout.id() != previous.layout.id() || self.view.newest_layout_id() != previous.newest_layout_id()
        {
            self.ballots.end_all(self.now.instant);
        }
    }

    /// Returns whether this shard may vote or propose in a partition: it has the data, and has forgotten no vote.
    pub(crate) fn may_vote(&self, partition: Partition) -> bool {
        self.view.epoch > 0
            && !self.wal_failed
            && !self.is_rolled_back
            && self.acceptor_statuses.get(partition) == AcceptorStatus::Recovered
            && !self.is_missing(partition)
            && self.view.serves_reads(partition)
    }

    /// Returns this shard's standing as a voter, or `None` if it may not vote.
    pub(crate) fn voter_standing(&self, partition: Partition) -> Option<VoterStanding> {
        let standing = VoterStanding { partition, epoch: self.epoch(), losses: self.acceptor_statuses.losses() };
        self.may_vote(partition).then_some(standing)
    }

    /// Returns the epoch in which this shard could vote since it had this standing, unless that has changed.
    pub(crate) fn voting_epoch_since(&self, standing: Option<VoterStanding>) -> Option<u64> {
        let standing = standing?;
        (self.voter_standing(standing.partition) == Some(standing)).then_some(standing.epoch)
    }

    /// Returns whether this shard's copy of a key counts towards a quorum read in `epoch`: it is absent, or a vote.
    pub(crate) fn may_confirm(&self, partition: Partition, epoch: u64, copy: Option<&VersionSet>) -> bool {
        let is_vote = |copy: &VersionSet| copy.register().is_some_and(|register| register.voter == Some(self.view.me));
        self.epoch() == epoch && self.may_vote(partition) && copy.is_none_or(is_vote)
    }

    /// Returns whether a peer may pull these keys of a partition. The partition may be outside the ring.
    pub(crate) fn serves(&self, partition: Partition, scope: PullScope) -> bool {
        // Anywhere else, the absence of a register proves nothing.
        let is_replica = || {
            self.view.epoch > 0
                && partition.0 < self.ring.partitions()
                && self.peer_core((partition, self.view.me)) == Some((self.view.me, self.core))
                && self.view.is_write_replica(self.view.me, partition)
        };
        match scope {
            PullScope::All => !self.is_missing(partition),
            PullScope::Registers => is_replica(),
            PullScope::Votes => is_replica() && self.may_vote(partition),
        }
    }
}
