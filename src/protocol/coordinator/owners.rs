//! Which owners a read asks, and in which order.

use std::time::Duration;

use sloop_hedging::peers::{Rank, hedge_delay};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use crate::ring::View;
use crate::state::ShardState;

/// Finds the other owners of a partition that are up and have their data, in the order in which they are asked, and the
/// time after which the response to a read of one key is late.
pub(super) fn find_other_owners(state: &ShardState, partition: Partition) -> (SmallVec<[NodeId; 3]>, Duration) {
    let View { me, layout, .. } = &*state.view;
    let is_good = |owner: &NodeId| owner != me && state.view.is_up(*owner) && state.view.has_data(layout, *owner);
    let owners = layout.replicas(partition).filter(is_good);
    let mut others: SmallVec<[(Rank, NodeId); 3]> = owners.map(|owner| (state.rank(partition, owner), owner)).collect();
    others.sort_unstable();
    let late = hedge_delay(others.iter().map(|(rank, _)| rank.p99));
    (others.into_iter().map(|(_, owner)| owner).collect(), late)
}

/// The time after which a read of a partition is late, and the time in which the fastest other owner answers 99 of 100
/// reads. `None` without other owners.
pub(crate) fn read_pace(state: &ShardState, partition: Partition) -> Option<(Duration, Duration)> {
    let (owners, late) = find_other_owners(state, partition);
    Some((late, owners.iter().map(|owner| state.rank(partition, *owner).p99).min()?))
}
