//! Asks the fallbacks whether they hold [sloppy writes](crate::staleness::sloppy_writes), and answers that question.

use std::collections::BTreeMap;

use sloop_wire::timeouts::MIN_BACKLOG_AGE;

use super::ShardState;
use super::continuations::RpcPurpose;
use crate::peer::{PeerRequest, PeerResponse};

impl ShardState {
    /// Determines the other nodes that may have hints for this shard's partitions without being their replicas.
    pub(crate) fn find_fallbacks(&mut self) {
        let mut cores = BTreeMap::new();
        let view = &*self.view;
        if view.members.len() > view.layout.replica_count() {
            for partition in self.partitions().filter(|partition| view.is_write_replica(view.me, *partition)) {
                for member in view.gc_participants(partition) {
                    if !member.is_removed && member.node != view.me && !view.layout.is_replica(member.node, partition) {
                        cores.insert((member.node, member.cores.core_of(partition)), partition);
                    }
                }
            }
        }
        self.sloppy_writes.set_fallbacks(cores);
    }

    /// Asks the fallbacks that are due.
    pub(crate) fn poll_fallbacks(&mut self) {
        for (core @ (node, _), partition) in self.sloppy_writes.take_due(self.now.instant) {
            self.send(node, partition, PeerRequest::CountHints { partition, target: node }, RpcPurpose::HintPoll(core));
        }
    }

    /// Tells a replica whether this shard has any hints. The newest are left out, since they come and go under load.
    pub(crate) fn report_hints(&self) -> PeerResponse {
        let has_backlog = self.hints.oldest().is_some_and(|oldest| self.now.instant.since(oldest) >= MIN_BACKLOG_AGE);
        PeerResponse::Backlog(has_backlog.into())
    }
}
