//! Tells a claim (docs/internals/claims.md) that it is in a minority, where its add has to do without it.
//!
//! A node that has no link to a majority of a key's replicas may merely be cut off, or have just returned, while the
//! same add is claimed elsewhere. It therefore sends the put of the claim to the other holders, even to fallbacks. One
//! that has a majority passes the put on to a proposer, and any other answers it as *degraded*, without storing it. The
//! port gets that answer only once two nodes lack a majority, which one faulty node cannot cause.

use sloop_wire::message::{Outcome, QuorumReport, Reply, Request, WriteResult};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::rules::Nodes;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// Returns whether a request is the put of a claim that accepts a degraded answer.
pub(super) fn is_sloppy_claim(request: &Request) -> bool {
    matches!(request, Request::Put(put) if put.key.is_claim() && !put.options.strict)
}

/// Returns whether this shard has no link to a majority of a partition's replicas.
pub(super) fn lacks_majority(state: &ShardState, partition: Partition) -> bool {
    !state.is_majority_where(partition, |node| state.verdict(partition, node) < Verdict::Unreachable)
}

/// Returns the degraded answer. It is `incomplete` if an earlier attempt of the put may take effect.
pub(super) fn degraded(incomplete: bool) -> Reply {
    let quorum = QuorumReport { degraded: true, ..QuorumReport::default() };
    Reply::Write(WriteResult { incomplete, quorum, ..WriteResult::default() })
}

/// Returns whether an outcome is the [`degraded`] answer. No other write of a linearizable key is degraded.
pub(super) fn is_degraded(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Reply::Write(written)) if written.quorum.degraded)
}

/// Returns whether two nodes lack a majority, given the node that has said so before and the one that does now.
pub(super) fn is_confirmed(state: &ShardState, partition: Partition, before: Option<NodeId>, now: NodeId) -> bool {
    before.is_some_and(|before| before != now) || lacks_majority(state, partition)
}

/// Returns the other holders of a partition that respond, if this node or a `witness` lacks a majority.
pub(super) fn witnesses(state: &ShardState, partition: Partition, witness: Option<NodeId>) -> Nodes {
    if witness.is_none() && !lacks_majority(state, partition) {
        return Nodes::new();
    }
    let replicas = state.view.write_layouts().flat_map(|layout| layout.replicas(partition));
    let holders = replicas.chain(state.view.fallbacks(partition));
    holders.filter(|node| *node != state.view.me && state.verdict(partition, *node) < Verdict::Silent).collect()
}
