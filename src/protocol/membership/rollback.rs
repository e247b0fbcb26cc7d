//! Detects nodes that start from an old image of their data directory, such as a restored snapshot.
//!
//! Such a node lacks writes that it has acknowledged, and may hold values whose tombstones have since been
//! garbage-collected. The boot count only reveals images from an earlier run. For images from the last run, each node
//! increments a durable counter, its [`Watermark`](super::Watermark), and sends it with every gossip packet. A node
//! whose disk has a lower watermark than its peers have seen may not start
//! ([`LastBoot::check_restart`](super::LastBoot::check_restart)). If it started while no peer was reachable, the first
//! push-pull exchange reveals the rollback, and the node stops.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};

use super::io::{ClusterState, MembershipEvent};
use super::local_table::LocalTable;
use super::member_table::{MemberRecord, MemberTable};
use super::timers::Env;

/// Interval between two watermark increments while the node is appending to its WAL. Each increment costs an fsync.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between two increments on an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Decides when this node increments its watermark.
#[derive(Debug)]
pub(super) struct WatermarkSchedule {
    incremented_at: Instant,
    /// Whether a shard has appended to its WAL since the last increment.
    has_appended: bool,
}

impl WatermarkSchedule {
    pub(super) fn new(now: Instant) -> WatermarkSchedule {
        WatermarkSchedule { incremented_at: now, has_appended: false }
    }

    pub(super) fn on_append(&mut self) {
        self.has_appended = true;
    }

    /// Whether the state should be persisted just to increment the watermark.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let interval = if self.has_appended { BUSY_INTERVAL } else { IDLE_INTERVAL };
        now.since(self.incremented_at) >= interval
    }

    /// Returns whether the next write to disk should increment the watermark. Booting alone does not increment it, so
    /// that starting a copy of the data directory, which is rejected before it stores anything, does not stop the
    /// original node.
    pub(super) fn take_watermark_increment(&mut self, now: Instant) -> bool {
        let increments = self.has_appended || self.is_due(now);
        if increments {
            *self = WatermarkSchedule::new(now);
        }
        increments
    }
}

/// Flags the nodes that are found to be running from an old image. This must be called before the two tables are
/// merged, because the merge keeps only the newest boot of each node.
pub(super) fn detect(table: &mut LocalTable, theirs: &MemberTable, env: &mut Env) {
    for remote in theirs.iter() {
        let Some(local) = table.get(remote.node) else { continue };
        if local.is_rolled_back || local.identity() != remote.identity() {
            continue;
        }
        // `remote` may come from an image that ran in isolation, whose watermark says nothing about the real data
        // directory. It is evidence only if `local` was recovered from that boot, or if the record is this node's own.
        let is_evidence = local.watermark.recovered_from == remote.boot.id || local.node == table.local_id();
        let is_rolled_back =
            remote.is_rolled_back || is_rollback_of(remote, local) || (is_evidence && is_rollback_of(local, remote));
        // Of two boots with the same count, the one that loses the merge stops without being flagged.
        let is_fork = local.boot.count == remote.boot.count && local.boot.id != remote.boot.id;
        if is_rolled_back || is_fork {
            env.report(MembershipEvent::Rollback { name: Arc::clone(&remote.name) });
        }
        if is_rolled_back {
            table.update(remote.node, |record| record.is_rolled_back = true);
        }
    }
}

/// Whether the boot in `record` is a rollback of the one in `other`: it wins the merge, but recovered a lower watermark
/// than `other` had reached.
fn is_rollback_of(record: &MemberRecord, other: &MemberRecord) -> bool {
    (record.boot.count, record.boot.id) > (other.boot.count, other.boot.id)
        && record.watermark.recovered < other.watermark.current
}

/// Logs a rollback if the sender is a node that refused to start from an old image. Such a node sends its record from
/// that image, and no cluster id.
pub(super) fn report_rejected_image(table: &LocalTable, from: NodeId, theirs: &ClusterState, env: &mut Env) {
    if theirs.cluster.is_none()
        && let (Some(image), Some(record)) = (theirs.members.get(from), table.get(from))
        && image.identity() == record.identity()
        && image.watermark.current < record.watermark.current
    {
        env.report(MembershipEvent::Rollback { name: Arc::clone(&record.name) });
    }
}
