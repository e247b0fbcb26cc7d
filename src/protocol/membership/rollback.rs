//! Detects nodes that start from an old image of their data directory, such as a restored snapshot.
//!
//! Such a node lacks writes that it has acknowledged, and may hold values whose tombstones were garbage-collected
//! since. The start count only reveals images from an earlier run. For images from the last run, each node increments a
//! durable counter, its [`Watermark`], and sends it with every gossip packet. A node whose disk has a lower watermark
//! than its peers have seen may not start ([`LastBoot::check_restart`](super::Past::may_start)). If it started while no peer
//! responded, the first exchange reveals the rollback, and the node stops.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::NodeId;

use super::Membership;
use super::io::{ClusterState, Effect, MembershipEvent, Packet};
use super::member_table::{MemberRecord, Watermark};

/// Interval between two increments while the node writes to its log. Each increment costs an fsync.
const INTERVAL_BUSY: Duration = Duration::from_secs(1);

/// Interval between two increments on an idle node.
const INTERVAL_IDLE: Duration = Duration::from_secs(60);

impl MemberRecord {
    /// Returns the watermark of a start that finds this row on its disk.
    pub(super) fn recovered_watermark(&self) -> Watermark {
        let current = self.watermark.current;
        Watermark { current, recovered: current, recovered_from: self.boot.id }
    }

    /// Whether this start replaces the run `other` in a merge, although it recovered less than that run had written.
    fn rolls_back(&self, other: &MemberRecord) -> bool {
        (self.boot.count, self.boot.id) > (other.boot.count, other.boot.id)
            && self.watermark.recovered < other.watermark.current
    }
}

impl Membership {
    /// Schedules a write of the membership's state if the watermark is due.
    pub(super) fn advance_watermark(&mut self) {
        let interval = if self.has_appended { INTERVAL_BUSY } else { INTERVAL_IDLE };
        if self.rows.len() > 1 && self.now.instant.since(self.watermark_at) >= interval {
            self.is_dirty = true;
        }
    }

    /// Whether the state that is about to be written increments the watermark. A start alone does not, so a copy of the
    /// data directory that is rejected before it stores anything leaves the original running.
    pub(super) fn take_watermark_increment(&mut self) -> bool {
        let is_due = self.has_appended || self.now.instant.since(self.watermark_at) >= INTERVAL_IDLE;
        if is_due {
            self.has_appended = false;
            self.watermark_at = self.now.instant;
        }
        is_due
    }

    /// Records the watermark in a gossip packet, unless the packet is from another start than the sender's row.
    pub(super) fn learn_watermark(&mut self, packet: &Packet) {
        if let Some(row) = self.rows.get_mut(packet.sender)
            && packet.watermark > row.watermark.current
            && packet.sender_stamp() == Some(row.boot.id)
        {
            row.watermark.current = packet.watermark;
        }
    }

    /// Marks the nodes that turn out to run on an old image. This must precede the merge of the two tables, which keeps
    /// only the newest start of each node.
    pub(super) fn detect_rollbacks(&mut self, theirs: &ClusterState) {
        for other in theirs.members.iter() {
            let Some(row) = self.rows.get_mut(other.node) else { continue };
            if row.is_rolled_back || row.identity() != other.identity() {
                continue;
            }
            // `other` may come from an image that has run in isolation, whose watermark says nothing about the real
            // directory. It counts only if `row` continues that run, or if a peer reports it about this node.
            let is_evidence = row.watermark.recovered_from == other.boot.id || row.node == self.me;
            let is_rolled_back =
                other.is_rolled_back || other.rolls_back(row) || (is_evidence && row.rolls_back(other));
            // Of two starts with the same count, the one that loses the merge stops without a mark.
            let is_fork = row.boot.count == other.boot.count && row.boot.id != other.boot.id;
            if is_rolled_back || is_fork {
                self.effects.push(Effect::Event(MembershipEvent::Rollback { name: Arc::clone(&other.name) }));
            }
            if is_rolled_back {
                row.is_rolled_back = true;
                self.on_table_changed();
            }
        }
    }

    /// Reports a node that has refused to start from an old image. It sends its row from that image, and no cluster.
    pub(super) fn note_refused_image(&mut self, from: NodeId, theirs: &ClusterState) {
        if theirs.cluster.is_none()
            && let (Some(image), Some(row)) = (theirs.members.get(from), self.rows.get(from))
            && image.identity() == row.identity()
            && image.watermark.current < row.watermark.current
        {
            self.effects.push(Effect::Event(MembershipEvent::Rollback { name: Arc::clone(&row.name) }));
        }
    }
}
