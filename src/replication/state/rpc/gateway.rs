//! The *gateway* of a write: the replica that passes the write on to the other replicas of its region, and returns
//! their responses together with its own. `coordinator/regions.rs` has the coordinator's side.
//!
//! The gateway decides nothing. Every copy, including its own, carries the coordinator's layout and GC round, so each
//! replica checks it exactly like a merge that came from the coordinator and was delayed in the network.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::timeouts::EXTRA_REPLICA_WAIT;
use sloop_wire::types::{Instant, NodeId};

use crate::ids::TicketId;
use crate::io::SenderState;
use crate::limits::MIN_REGION_BYTES_PER_SECOND;
use crate::peer::{Merge, PeerRequest, PeerResponse, PeerResult};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};
use crate::state::rpc::SendOptions;

/// The writes that this shard has passed on and not yet responded to, by the ticket of the coordinator's request.
#[derive(Debug, Default)]
pub(crate) struct PassedWrites(BTreeMap<TicketId, PassedWrite>);

#[derive(Debug)]
struct PassedWrite {
    /// Number of replicas, including this one, whose merge has not completed.
    outstanding: usize,
    /// Each distinct response, with the replicas that have sent it.
    responses: Vec<(Vec<NodeId>, PeerResponse)>,
    arrived_at: Instant,
    /// How far a healthy replica may lag behind the first one, apart from the speed of its disk. It has no allowance
    /// for distance, because within a region that only means that a replica is slow.
    max_lag: Duration,
    /// When to respond without the outstanding replicas.
    respond_at: Instant,
}

impl PassedWrites {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl PassedWrite {
    fn record(&mut self, now: Instant, replica: NodeId, response: PeerResponse) {
        // The time that this replica took tells how slow the region's disks are. A rejection starts the wait too,
        // because the coordinator needs it to turn to a fallback or a newer layout.
        self.respond_at = self.respond_at.min(now + now.since(self.arrived_at) + self.max_lag);
        match self.responses.iter_mut().find(|(_, other)| *other == response) {
            Some((replicas, _)) => replicas.push(replica),
            None => self.responses.push((vec![replica], response)),
        }
    }
}

impl ShardState {
    /// Sends a merge to the replicas in its `pass_to`, and returns where this node's own response to it must go.
    pub(crate) fn pass_on(&mut self, reply_to: ReplyTo, sender: SenderState, merge: &mut Merge) -> ReplyTo {
        let ReplyTo { requester: Requester::Peer(ticket), arrival } = reply_to else { return reply_to };
        let now = self.now.instant;
        let others = std::mem::take(&mut merge.pass_to);
        let partition = self.ring.partition(&merge.key);
        let options = SendOptions { sender: Some(sender), timeout: arrival.deadline.since(now), is_repeat: false };
        for &to in &others {
            self.send_with(to, partition, PeerRequest::Merge(merge.clone()), RpcPurpose::PassedOn(ticket), options);
        }
        let transfer_time = Duration::from_millis(1_000 * merge.versions.bytes() as u64 / MIN_REGION_BYTES_PER_SECOND);
        let write = PassedWrite {
            outstanding: others.len() + 1,
            responses: Vec::new(),
            arrived_at: now,
            max_lag: EXTRA_REPLICA_WAIT + transfer_time,
            respond_at: arrival.deadline,
        };
        self.passed_writes.0.insert(ticket, write);
        ReplyTo { requester: Requester::OwnCopy(ticket), arrival }
    }

    /// Records the result of one replica's merge, and responds to the coordinator if it was the last.
    pub(crate) fn on_passed_on(&mut self, ticket: TicketId, replica: NodeId, result: PeerResult) {
        let Some(write) = self.passed_writes.0.get_mut(&ticket) else { return };
        write.outstanding -= 1;
        // The coordinator may be able to reach a replica that this node cannot, so a failed RPC is not reported.
        if let Ok(response) = result
            && (response.is_stored() || matches!(response, PeerResponse::Rejected(_)))
        {
            write.record(self.now.instant, replica, response);
        }
        if write.outstanding == 0 {
            let responses = std::mem::take(&mut write.responses);
            self.passed_writes.0.remove(&ticket);
            self.respond(Requester::Peer(ticket), PeerResponse::PerReplica(responses));
        }
    }

    /// Responds to the coordinators that have waited long enough for a slow replica.
    pub(crate) fn respond_without_slow_replicas(&mut self) {
        let now = self.now.instant;
        let due: Vec<_> = self.passed_writes.0.extract_if(.., |_, write| now >= write.respond_at).collect();
        for (ticket, write) in due {
            self.respond(Requester::Peer(ticket), PeerResponse::PerReplica(write.responses));
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::timeouts::PEER_REQUEST_TIMEOUT;

    use super::*;
    use crate::peer::Rejection;

    #[test]
    fn rejection_is_not_withheld_for_slow_replicas() {
        let now = Instant(0);
        let mut write = PassedWrite {
            outstanding: 1,
            responses: Vec::new(),
            arrived_at: now,
            max_lag: EXTRA_REPLICA_WAIT,
            respond_at: now + PEER_REQUEST_TIMEOUT,
        };
        write.record(now, NodeId(1), PeerResponse::Rejected(Rejection::StaleRound(2)));
        assert_eq!(write.respond_at, now + EXTRA_REPLICA_WAIT);
    }
}
