//! Detects nodes that start from an old image of their data directory, such as a restored snapshot.
//!
//! Such a node lacks writes that it has acknowledged, and may hold values whose tombstones have since been
//! garbage-collected. The boot count only reveals images from an earlier run. For images from the last run, each node
//! increments a durable counter, its [`Watermark`], and sends it with every gossip packet. A node
//! whose disk has a lower watermark than its peers have seen may not start
//! ([`LastBoot::check_restart`](super::LastBoot::check_restart)).
//!
//! A copy that has started while no peer was reachable is kept out when it meets one. A member follows only a boot that
//! continues the one it knows. It ignores the packets and the table of any other, so even a whole cluster of copies
//! leaves no trace in the original.
//!
//! If two members follow different boots of a third, each of these boots may lack what the other has acknowledged. The
//! members then [mark](MemberRecord::is_rolled_back) that node's record, which stops both. A running node that learns
//! of its own rollback marks its record too, on its disk as well. That includes a virtual machine that was reverted to
//! a snapshot, whose peers have seen a higher watermark from the same boot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};

use super::io::{ClusterState, MembershipEvent, Packet};
use super::local_table::LocalTable;
use super::member_table::{MemberRecord, MemberTable, Watermark};
use super::rejection::NodeRejection;
use super::swim::{Session, Swim};
use super::timers::Env;
use crate::ring::Liveness;

/// Interval between two watermark increments while the node is appending to its WAL. Each increment costs an fsync.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between two increments on an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Decides when this node increments its watermark.
#[derive(Debug)]
pub(super) struct WatermarkSchedule {
    incremented_at: Instant,
    /// Whether an image from the time of the last increment is out of date, usually because of a WAL append.
    needs_increment: bool,
    /// Whether another member has accepted this boot. Until then the watermark stands still, so that a copy that runs
    /// in isolation cannot catch up with its original.
    is_accepted: bool,
}

impl WatermarkSchedule {
    pub(super) fn new(now: Instant) -> WatermarkSchedule {
        WatermarkSchedule { incremented_at: now, needs_increment: false, is_accepted: false }
    }

    pub(super) fn on_accepted(&mut self) {
        self.is_accepted = true;
    }

    pub(super) fn can_advance(&self) -> bool {
        self.is_accepted
    }

    pub(super) fn request_increment(&mut self) {
        self.needs_increment = true;
    }

    /// Whether the state should be persisted just to increment the watermark.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let interval = if self.needs_increment { BUSY_INTERVAL } else { IDLE_INTERVAL };
        self.is_accepted && now.since(self.incremented_at) >= interval
    }

    /// Returns whether the next write to disk should increment the watermark.
    pub(super) fn take_watermark_increment(&mut self, now: Instant) -> bool {
        let increments = (self.is_accepted && self.needs_increment) || self.is_due(now);
        if increments {
            self.incremented_at = now;
            self.needs_increment = false;
        }
        increments
    }
}

/// Keeps the member tables of copies out of this node's.
#[derive(Debug, Default)]
pub(super) struct CloneFilter {
    /// The boot id of the last copy of each node that has been reported.
    reported: BTreeMap<NodeId, u64>,
}

impl CloneFilter {
    /// Checks the table that `sender` has sent. Returns `None` if it must not be merged, and otherwise the nodes of
    /// which the two tables follow different boots. Fails if this node is the copy.
    pub(super) fn admit(
        &mut self,
        (table, swim): (&LocalTable, &Swim),
        sender: Option<NodeId>,
        theirs: &MemberTable,
        env: &mut Env,
    ) -> Result<Option<Vec<NodeId>>, NodeRejection> {
        let records = sender.and_then(|node| table.get(node).zip(theirs.get(node)));
        let records = records.filter(|(ours, its)| ours.identity() == its.identity() && !ours.is_removed());
        let is_at_known_address = records.is_some_and(|(ours, its)| ours.boot.address == its.boot.address);
        let mut has_clone = false;
        let mut disputed = Vec::new();
        let mut rejection = None;
        for remote in theirs.iter() {
            let Some(local) = table.get(remote.node).filter(|local| is_same_data_dir(local, remote)) else { continue };
            let is_sender = sender == Some(remote.node);
            let is_me = local.node == table.local_id();
            if (local.boot.count, local.boot.id) == (remote.boot.count, remote.boot.id) {
                if is_me && remote.watermark.current > local.watermark.current {
                    return Err(NodeRejection::OldImage { name: local.name.to_string() });
                }
            } else if continues(local, remote) {
                has_clone |= is_sender;
            } else if is_me && !is_sender {
                let name = local.name.to_string();
                rejection = Some(if local.boot.count > remote.boot.count || remote.is_rolled_back() {
                    NodeRejection::OldImage { name }
                } else {
                    NodeRejection::Cloned { name, address: remote.boot.address }
                });
            } else if !is_me && continues(remote, local) {
                // The copy of an idle node lacks nothing, but it must not displace an original that still runs.
                has_clone |= swim.is_running_elsewhere(remote);
            } else {
                // A sender at a new address may be a copy that has started together with a copy of this member, unless
                // it has already given up on both boots.
                let may_be_copies = !is_at_known_address
                    && !remote.is_rolled_back()
                    && remote.boot.count >= local.boot.count
                    && swim.liveness(local.node) != Liveness::Down;
                if records.is_some() && !is_sender && !may_be_copies {
                    disputed.push(local.node);
                    continue;
                }
                has_clone = true;
                if self.reported.insert(remote.node, remote.boot.id) != Some(remote.boot.id) {
                    env.report(MembershipEvent::Rollback { name: Arc::clone(&remote.name) });
                }
            }
        }
        // To a cluster of copies, the originals look like copies. Only a member that this node follows may stop it.
        match rejection {
            Some(rejection) if is_at_known_address && !has_clone => Err(rejection),
            rejection => Ok((!has_clone && rejection.is_none()).then_some(disputed)),
        }
    }
}

/// Whether two records describe the same data directory, and it is still in use.
fn is_same_data_dir(one: &MemberRecord, other: &MemberRecord) -> bool {
    one.identity() == other.identity() && !one.is_removed() && !other.is_removed()
}

/// Whether the boot in `later` descends from the one in `earlier`, and has found all that one is known to have written.
fn continues(later: &MemberRecord, earlier: &MemberRecord) -> bool {
    let Some(between) = later.boot.count.checked_sub(earlier.boot.count.saturating_add(1)) else { return false };
    let ancestor = usize::try_from(between).ok().and_then(|index| later.watermark.ancestors.get(index));
    let is_sibling = earlier.boot.id != 0 && ancestor.is_some_and(|id| *id != 0 && *id != earlier.boot.id as u16);
    !is_sibling && later.watermark.recovered >= earlier.watermark.current
}

/// Whether a packet is from the boot in the member table, or from a plain restart of it. Any other sender has to get
/// into the table first, because SWIM would let it replace the original.
pub(super) fn is_from_member(table: &LocalTable, packet: &Packet) -> bool {
    let Some((record, sender)) = table.get(packet.sender).zip(packet.sender_identity()) else { return false };
    let is_restart = sender.session.epoch > Session::first(record).epoch
        && sender.address == record.boot.address
        && (record.watermark.current..Watermark::ROLLED_BACK).contains(&packet.watermark);
    !record.is_rolled_back() && (sender.session.boot_id == record.boot.id || is_restart)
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
