//! Withdraws the linearizable writes in flight whose clients have [given up](crate::net::client_status).

use sloop_replication::ids::RequestId;
use sloop_replication::io::Input;
use sloop_replication::pause::STUCK_AFTER;

use super::Worker;
use super::in_flight::{InFlight, Origin, Withdrawable};
use super::mailbox::WorkerMessage;
use crate::net::inbound::Connection;

/// With more requests in flight than this, checking them on every tick would slow down a busy worker.
const MAX_CHECKED_PER_TICK: usize = 64;

impl Worker {
    /// Withdraws the writes of clients that have given up. For a put that waits for its key, a hang-up is enough.
    pub(super) fn withdraw_abandoned_writes(&mut self) {
        let (now, batches) = (self.now.instant, &self.batches);
        let writes = self.requests.take_withdrawable(|InFlight { origin, first_sent, may_wait, .. }| {
            let connection: &Connection = match origin {
                Origin::Binary(connection, _) | Origin::Redis(connection, _) => connection,
                Origin::Batch(batch, _) => batches[*batch].connection(),
                Origin::Control(reply, _) => return reply.is_closed(),
                Origin::Worker(..) => return false,
            };
            let client_status = connection.client_status();
            client_status.has_given_up(first_sent.age(now)) || (*may_wait && client_status.has_hung_up())
        });
        self.withdraw(writes);
        if self.requests.len() > MAX_CHECKED_PER_TICK {
            self.check_abandoned_at = now + STUCK_AFTER / 4;
        }
    }

    /// Stops writes that are in flight. Each of them still gets an outcome.
    pub(super) fn withdraw(&mut self, writes: Vec<(RequestId, Withdrawable)>) {
        for (id, Withdrawable { core, tenant }) in writes {
            if core == self.parts.id {
                self.feed_shard(Input::Withdraw(id));
            } else {
                // If that worker has exited, so has the write.
                let message = WorkerMessage::Withdraw { from: self.parts.id, id, tenant };
                let _ = self.parts.inboxes[core.index()].send(message);
            }
        }
    }
}
