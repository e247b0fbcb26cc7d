//! Routing of the writes that [prefer the first replica](Request::prefers_first_replica) of their key.
//!
//! Such a write tries the replicas in the order of the preference list, including this node, and is never hedged. All
//! nodes that use the same layout for reads and reach the same replicas thus choose the same coordinator, or the same
//! one in each region for a local quorum.
//!
//! A replica with a full disk could still execute deletes, but passes them on to the next replica, which gets the key's
//! other writes. It gets such a delete again as a last resort, so that deletes can free space when all disks are full.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_wire::message::{Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use crate::limits::{FIRST_REPLICA_TIMEOUT, FORWARD_RETRY_DELAY};
use crate::peer::Rejection;
use crate::ring::View;
use crate::state::ShardState;

/// The routing state of a forwarded write that prefers the first replica.
#[derive(Debug)]
pub(super) struct FirstReplicaRoute {
    is_delete: bool,
    /// The nodes that have passed the delete on because their disk is full.
    last_resorts: Vec<NodeId>,
}

/// A coordinator's failure to execute a forwarded request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub(super) node: NodeId,
    pub(super) rejection: Option<Rejection>,
    /// Whether `node` is the candidate that was tried last.
    pub(super) is_latest: bool,
    /// Whether the latest candidate's [timeout](FirstReplicaRoute::timeout) has yet to expire.
    pub(super) is_early: bool,
    /// Whether another candidate still has the request.
    pub(super) has_other_attempts: bool,
}

/// What a forwarded request does after a coordinator has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failover {
    /// Try the next candidate.
    Next,
    /// Wait for any outstanding response, and try the next candidate only when the timer fires.
    Wait,
    /// Reject the request as overloaded.
    Overloaded,
}

impl FirstReplicaRoute {
    /// Returns the route of a request, or `None` if any replica may coordinate it.
    pub(super) fn of(request: &Request) -> Option<FirstReplicaRoute> {
        let route = FirstReplicaRoute { is_delete: request.is_delete(), last_resorts: Vec::new() };
        request.prefers_first_replica().then_some(route)
    }

    /// Returns the replicas in the order in which to try them. This node keeps its place while it rebuilds the
    /// partition, because the others cannot tell.
    pub(super) fn replicas(view: &View, partition: Partition) -> impl Iterator<Item = NodeId> {
        view.layout.replicas(partition).filter(|&node| view.has_data(&view.layout, node))
    }

    /// Returns how long to wait for a replica, not counting round trips.
    pub(super) fn timeout(time_left: Duration) -> Duration {
        (time_left / 2).clamp(FORWARD_RETRY_DELAY, FIRST_REPLICA_TIMEOUT)
    }

    /// Decides how to continue after a coordinator has failed.
    pub(super) fn on_failure(&mut self, failure: Failure, candidates: &mut VecDeque<NodeId>) -> Failover {
        if failure.rejection == Some(Rejection::DiskFull) && self.is_delete {
            self.keep_as_last_resort(failure.node, candidates);
        }
        match failure.rejection {
            // Another replica still has the request, and may complete it.
            Some(Rejection::Overloaded) if failure.has_other_attempts => Failover::Wait,
            // The replica is still applying other writes, with which another coordinator would race.
            Some(Rejection::Overloaded) => Failover::Overloaded,
            // The request cannot have expired yet, so the replica has misjudged its queueing delay and has not failed.
            Some(Rejection::Timeout) if failure.is_early => Failover::Wait,
            _ if failure.has_other_attempts && !failure.is_latest => Failover::Wait,
            _ => Failover::Next,
        }
    }

    /// Makes a node with a full disk the last candidate. Returns false if it is a last resort already.
    pub(super) fn keep_as_last_resort(&mut self, node: NodeId, candidates: &mut VecDeque<NodeId>) -> bool {
        let is_new = !self.last_resorts.contains(&node);
        if is_new {
            self.last_resorts.push(node);
            candidates.push_back(node);
        }
        is_new
    }

    /// Marks the request for `node` if that is a last resort: see [`is_last_resort`].
    pub(super) fn mark_last_resort(&self, node: NodeId, options: &mut RequestOptions) {
        options.retry |= self.last_resorts.contains(&node);
    }
}

/// Returns whether this node, which must be a replica, leaves a client's request to another replica.
#[inline]
pub(super) fn prefers_other_replica(state: &ShardState, request: &Request, partition: Partition) -> bool {
    request.prefers_first_replica()
        && (!is_first_replica(state, request, partition) || passes_delete_on(state, request))
}

/// Returns whether this node, which must be a replica, is the first candidate for a write that prefers the first one.
fn is_first_replica(state: &ShardState, request: &Request, partition: Partition) -> bool {
    let view = &*state.view;
    let is_local = state.quorums.is_local_write(request.options().quorum);
    let mut earlier = view.layout.replicas(partition).take_while(|&node| node != view.me);
    !earlier.any(|node| {
        let is_eligible = if is_local {
            view.is_in_local_region(&view.layout, node) && state.has_live_link(partition, node)
        } else {
            state.can_reach(partition, node)
        };
        is_eligible && view.has_data(&view.layout, node)
    })
}

/// Returns whether this node leaves a delete to the next replica because its disk is full.
pub(super) fn passes_delete_on(state: &ShardState, request: &Request) -> bool {
    state.throttle.is_disk_full && request.is_delete() && request.prefers_first_replica() && !is_last_resort(request)
}

/// Returns whether a delete may have no other replica left to go to. That is true of every retry, so a last resort is
/// sent as one and needs no flag of its own.
fn is_last_resort(request: &Request) -> bool {
    request.options().retry
}
