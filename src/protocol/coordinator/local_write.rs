//! Writes whose only owner is this node, as with N 1. They wait for the log, and count no copies. With pipelines, that
//! makes a single node faster (docs/RESULTS.md).
//!
//! If the layouts change meanwhile, the write becomes a [`Replication`], and goes to its new owners too.

use std::sync::Arc;

use super::joint_quorum::JointQuorum;
use super::replicate::{Replication, acknowledge};
use super::{Coordinated, Coordinator};
use crate::protocol::causality::VersionSet;
use crate::protocol::core::Core;
use crate::protocol::core::waiters::Requester;
use crate::protocol::message::{Level, Written};
use crate::protocol::ring::{Partition, View};
use crate::protocol::types::Key;

/// A write that waits for this node's log.
#[derive(Debug)]
pub(super) struct LocalWrite {
    /// The reply, without its counts.
    pub(super) written: Written,
    /// The W that the client asks for, 0 for the layout's W.
    pub(super) asked: u8,
    pub(super) strict: bool,
    pub(super) key: Key,
    pub(super) partition: Partition,
    pub(super) state: Arc<VersionSet>,
}

/// Whether writes of this partition have no owner but this node.
pub(super) fn is_only_owner(core: &Core, partition: Partition) -> bool {
    core.quorums.n == 1 && core.view.change.is_none() && core.view.layout.is_owner(core.view.me, partition)
}

impl Coordinator {
    /// The only copy is durable: replies to the client.
    pub(super) fn acknowledge_local_write(&mut self, core: &mut Core, requester: Requester) {
        if let Some((_, Coordinated::LocalWrite(write))) = self.take(core, requester) {
            let level = Level { n: 1, quorum: 1, owners: 1, ..Level::default() };
            acknowledge(core, requester, Written { level, ..write.written });
        }
    }

    /// Turns each local write into a write that counts its copies, under the view `before` the layouts changed.
    pub(super) fn replicate_local_writes(&mut self, core: &mut Core, before: &View) {
        for requester in self.waiting.all(|request| matches!(request, Coordinated::LocalWrite(_))) {
            if let Some((reply_to, Coordinated::LocalWrite(write))) = self.take(core, requester) {
                let quorum = JointQuorum::new(before, write.partition, write.asked, core.mutant);
                self.wait(core, reply_to, Coordinated::Write(Box::new(Replication::new(*write, quorum))));
            }
        }
    }
}
