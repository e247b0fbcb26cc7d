//! Serves the comparisons with which a peer starts a [recovery](super::recovery).

use std::collections::VecDeque;

use sloop_wire::ring::Partition;

use crate::ids::Lsn;
use crate::merkle::{LeafSet, MerkleTrees, RegisterLeaves};
use crate::peer::{AcceptorState, AcceptorStatus, PeerResponse, PullScope};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester};
use crate::state::pending_responses::PendingResponse;

/// Partitions, each with the leaves of the peer's registers.
type Comparison = Box<[(Partition, RegisterLeaves)]>;

/// The comparisons that wait until all records that were appended before their arrival are durable.
///
/// Trees and scans show only durable data. Without this barrier, a peer would miss a register that this shard has
/// proposed, and for which the peer had voted before it forgot.
#[derive(Debug, Default)]
pub(crate) struct Barriers(VecDeque<(Lsn, Requester, Comparison)>);

impl Barriers {
    /// Queues a peer's comparison, and responds at once if the WAL is idle.
    pub(crate) fn on_request(&mut self, state: &mut ShardState, to: ReplyTo, peer: Comparison, trees: &MerkleTrees) {
        // With a hung disk, requests time out and the queue would only grow.
        self.0.retain(|(_, requester, _)| state.pending_responses.contains(requester));
        state.pending_responses.insert(to, PendingResponse::Barrier);
        self.0.push_back((state.keys.last_lsn(), to.requester, peer));
        self.respond(state, trees);
    }

    /// Responds to the comparisons whose barrier has passed. After a WAL failure, no further record becomes durable.
    #[inline]
    pub(crate) fn respond(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        while let Some((_, to, peer)) = self.0.pop_front_if(|(lsn, ..)| state.is_durable(*lsn) || state.wal_failed) {
            let states = peer.iter().map(|(partition, leaves)| compare(state, *partition, leaves, trees)).collect();
            state.respond_if_pending(to, PeerResponse::Acceptors(states));
        }
    }
}

fn compare(
    state: &ShardState,
    partition: Partition,
    peer: &RegisterLeaves,
    trees: &MerkleTrees,
) -> Option<AcceptorState> {
    if !state.serves(partition, PullScope::Registers) || state.is_on_other_shard(partition) {
        return None;
    }
    let status = match state.acceptor_statuses.get(partition) {
        // This is a new disk. The peer's view may not show that yet.
        _ if !state.view.serves_reads(partition) => AcceptorStatus::Damaged,
        // The store has yet to find out what it has lost, and the Merkle tree may be gone already.
        _ if state.missing.is_suspended(partition) => AcceptorStatus::Damaged,
        // A catch-up counts this response as a vote, so a crash must not take back the promise.
        AcceptorStatus::Recovered if !state.may_vote(partition) || !state.is_acceptor_durable(partition) => {
            AcceptorStatus::Restarted
        }
        status => status,
    };
    let leaves = trees.tree(partition).map_or_else(LeafSet::default, |tree| tree.registers().not_in(peer));
    Some(AcceptorState { record: state.acceptor(partition), status, leaves })
}
