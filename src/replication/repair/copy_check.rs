//! Checks that every other replica can read all of a partition, before the store drops keys that it cannot read.
//!
//! An acknowledged write may be on this node and just one other, so no smaller set of replicas will do. A replica fails
//! the check while it is suspended or being restored. As a node suspends a partition before it asks, at most one
//! replica at a time drops keys without the operator's approval.
//!
//! The check also fails while a key has hints for all other replicas, since its last write may be on this node alone.
//! The hints of an unreadable key stay until the disk works again or the operator accepts the loss.
//!
//! The replicas are asked one after another, with pulls that make them scan the partition but return no keys.

use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{Key, NodeId};

use super::anti_entropy::other_replicas;
use crate::io::Effect;
use crate::merkle::LeafSet;
use crate::peer::background_work::BackgroundWork;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Pull, PullScope};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;
use crate::state::verdict::Verdict;

/// Starts a check, which ends with exactly one [`Effect::CopiesChecked`].
pub(crate) fn start(state: &mut ShardState, partition: Partition) {
    let view = &state.view;
    let is_usable = |node| state.verdict(partition, node) < Verdict::Unreachable && view.has_data(&view.layout, node);
    let first = other_replicas(state, partition).next();
    match first {
        Some(node)
            if other_replicas(state, partition).all(is_usable)
                && unreplicated_keys(state, partition).next().is_none() =>
        {
            scan(state, partition, node, None)
        }
        _ => state.effects.push(Effect::CopiesChecked { partition, are_intact: false }),
    }
}

/// Returns the keys of a partition that have a write which may be on no other replica.
pub(crate) fn unreplicated_keys(state: &ShardState, partition: Partition) -> impl Iterator<Item = &Key> {
    let keys = state.hints.keys_missed_by_all(other_replicas(state, partition).collect());
    keys.filter(move |key| state.ring.partition(key) == partition)
}

/// Continues a check that started in `layout` with the next page of `node`, or with the next replica.
pub(crate) fn on_response(
    state: &mut ShardState,
    layout: LayoutId,
    (partition, node): (Partition, NodeId),
    response: PeerResult,
) {
    let page = match response {
        Ok(PeerResponse::Pulled(page)) if layout == state.view.layout.id() => page,
        _ => return state.effects.push(Effect::CopiesChecked { partition, are_intact: false }),
    };
    if page.next.is_some() {
        return scan(state, partition, node, page.next);
    }
    let next = other_replicas(state, partition).skip_while(|other| *other != node).nth(1);
    match next {
        Some(node) => scan(state, partition, node, None),
        None => state.effects.push(Effect::CopiesChecked { partition, are_intact: true }),
    }
}

fn scan(state: &mut ShardState, partition: Partition, node: NodeId, after: Option<Key>) {
    let pull = Pull {
        partition,
        leaves: LeafSet::ALL,
        scope: PullScope::All,
        after,
        through: None,
        known: [].into(),
        skipped: [].into(),
        work: BackgroundWork::Cleanup,
    };
    let purpose = RpcPurpose::CopyCheck(state.view.layout.id());
    state.send(node, partition, PeerRequest::Pull(Box::new(pull)), purpose);
}
