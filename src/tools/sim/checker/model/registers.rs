//! What the model knows about linearizable keys: every register that was proposed for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_replication::causality::{Ballot, OperationResult, Register, Version, VersionSet};
use sloop_replication::peer::{self, PeerRequest, VoteKind};
use sloop_replication::ring::{ChangeStep, View};
use sloop_wire::types::{Dot, Instant, Key, NodeId};

use super::Model;
use crate::event::NodeIndex;

/// The position of a register in the order of proposals.
pub(crate) type Rank = (Ballot, Dot);

/// The model of one linearizable key.
#[derive(Debug, Default)]
pub(crate) struct RegisterModel {
    pub proposals: BTreeMap<Rank, Proposal>,
}

impl RegisterModel {
    /// Iterates over the proposals that have been chosen, in order.
    pub(crate) fn chosen(&self) -> impl DoubleEndedIterator<Item = &Proposal> {
        self.proposals.values().filter(|proposal| proposal.chosen_at.is_some())
    }
}

/// A register, and the votes for it.
#[derive(Clone, Debug)]
pub(crate) struct Proposal {
    pub versions: Arc<VersionSet>,
    pub proposer: NodeIndex,
    pub proposed_at: Instant,
    /// The replicas of each layout in which it needs a majority.
    pub acceptors: Vec<Vec<NodeId>>,
    pub votes: BTreeSet<NodeId>,
    /// The nodes that have stored it durably, as a vote or otherwise.
    pub stored_by: BTreeSet<NodeId>,
    /// When it had the votes of its proposer and of these majorities.
    pub chosen_at: Option<Instant>,
}

impl Proposal {
    pub(crate) fn version(&self) -> &Version {
        &self.versions.as_slice()[0]
    }

    pub(crate) fn register(&self) -> &Register {
        self.versions.register().expect("only registers are proposed")
    }

    pub(crate) fn rank(&self) -> Rank {
        (self.register().ballot, self.version().dot)
    }

    /// Whether the nodes include each majority that it needs.
    pub(crate) fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.acceptors.iter().all(|ids| 2 * ids.iter().filter(|id| nodes.contains(id)).count() > ids.len())
    }

    /// Whether it records the result of the write that `earlier` proposed, and so makes that write take effect too.
    pub(crate) fn builds_on(&self, earlier: &Proposal) -> bool {
        let (results, earlier) = (&self.register().results, earlier.register());
        let is_last_write = |result: &&OperationResult| result.is_applied() && result.revision == earlier.revision;
        earlier.results.iter().filter(is_last_write).any(|result| results.contains(result))
    }

    /// Whether it has a value that never expires.
    pub(crate) fn is_permanent(&self) -> bool {
        !self.version().is_tombstone() && self.version().expires_at().is_none()
    }
}

/// The vote that a prepare or an accept request asks for.
#[derive(Clone, Debug)]
pub(crate) struct Vote {
    pub key: Key,
    pub ballot: Ballot,
    /// The dot of the register to accept, or `None` for a prepare.
    pub dot: Option<Dot>,
    pub proposer: NodeIndex,
    /// When the request arrived.
    pub requested_at: Instant,
}

impl Vote {
    pub(crate) fn requested_by(request: &PeerRequest, proposer: NodeIndex, requested_at: Instant) -> Option<Vote> {
        let PeerRequest::Vote(peer::Vote { key, ballot, kind }) = request else { return None };
        let dot = match kind {
            VoteKind::Prepare { .. } => None,
            VoteKind::Accept { register, .. } => Some(register.as_slice()[0].dot),
        };
        Some(Vote { key: key.clone(), ballot: *ballot, dot, proposer, requested_at })
    }
}

impl Model {
    /// Records that a shard with this view has appended a register. Returns false if the register was already known.
    pub(crate) fn on_register_appended(
        &mut self,
        now: Instant,
        (proposer, view): (NodeIndex, &View),
        key: &Key,
        versions: &Arc<VersionSet>,
    ) -> bool {
        let partition = self.ring.partition(key);
        let rank = versions.rank().expect("a linearizable key stores only registers");
        let proposals = &mut self.key(key).register.proposals;
        if proposals.contains_key(&rank) {
            return false;
        }
        let layouts = match &view.change {
            Some(change) if change.step < ChangeStep::Read => vec![&change.current, &change.pending],
            _ => vec![&view.layout],
        };
        let acceptors = layouts.iter().map(|layout| layout.replicas(partition).collect()).collect();
        proposals.insert(
            rank,
            Proposal {
                versions: Arc::clone(versions),
                proposer,
                proposed_at: now,
                acceptors,
                votes: BTreeSet::new(),
                stored_by: BTreeSet::new(),
                chosen_at: None,
            },
        );
        true
    }

    /// Records that a node has durably accepted a register. Returns whether the register is chosen by this vote.
    ///
    /// Votes count only while the proposer could act on them. Once it has restarted or lost the partition, it may have
    /// forgotten its own vote, and no client has been told of the register.
    pub(crate) fn on_accepted(&mut self, now: Instant, node: NodeIndex, key: &Key, rank: Rank) -> bool {
        let proposals = &mut self.keys.get_mut(key).expect("a client has used the key").register.proposals;
        let proposal = proposals.get_mut(&rank).expect("a proposer appends its register before others accept it");
        let proposer = &self.nodes[proposal.proposer];
        if proposal.chosen_at.is_some() || proposer.interrupted_at >= proposal.proposed_at {
            return false;
        }
        proposal.votes.insert(self.nodes[node].id);
        if proposal.votes.contains(&proposer.id) && proposal.is_majority(&proposal.votes) {
            proposal.chosen_at = Some(now);
        }
        proposal.chosen_at.is_some()
    }
}
