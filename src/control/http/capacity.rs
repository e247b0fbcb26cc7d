//! Checks that a layout change fits the file descriptors and the disks of its nodes, and that these disks work.
//!
//! Only a node's own report counts against a change. So a node that is down, or too old to report a limit, blocks none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_replication::membership::{ChangeKind, Plan, PlannedLoad};
use sloop_replication::ring::View;
use sloop_replication::throttle::ingest_cost;
use sloop_wire::timeouts::{PING_INTERVAL, REPORT_TIMEOUT};
use sloop_wire::types::NodeId;
use tokio::time::{Instant, sleep};

use super::node_stats::{NodeStats, collect_stats};
use crate::node::NodeContext;

const MIB: u64 = 1024 * 1024;

/// What the nodes lack for a change.
#[derive(Debug, Default)]
pub(super) struct Shortages {
    /// Why the change must not start.
    pub rejection: Option<String>,
    /// The shortages that are uncertain, or that must not delay a repair.
    pub warnings: Vec<String>,
}

impl Shortages {
    /// Checks the changes that an operator has staged.
    pub(super) fn of_plan(plan: &Plan, view: &View, stats: &BTreeMap<NodeId, NodeStats>) -> Shortages {
        let staged = |is_kind: fn(&ChangeKind) -> bool| -> BTreeSet<NodeId> {
            plan.staged.iter().filter(|change| is_kind(&change.kind)).map(|change| change.node).collect()
        };
        let change = Change {
            loads: &plan.loads,
            removed: staged(|kind| *kind == ChangeKind::Remove),
            replaced: staged(|kind| matches!(kind, ChangeKind::Replace { .. })),
        };
        let mut shortages = change.check(view, stats);
        // Such a commit only frees the change in progress from dead nodes.
        if plan.pending.is_some() {
            shortages.warnings.extend(shortages.rejection.take().map(|reason| format!("Afterwards, {reason}.")));
        }
        shortages
    }
}

/// Checks joins that would start without an operator.
///
/// # Errors
/// If they do not fit, with the reason.
pub(crate) async fn check_joins(node: &NodeContext, loads: &[PlannedLoad]) -> Result<(), String> {
    let (view, stats) = wait_for_reports(node, loads).await.ok_or("this node is starting")?;
    let change = Change { loads, removed: BTreeSet::new(), replaced: BTreeSet::new() };
    change.check(&view, &stats).rejection.map_or(Ok(()), Err)
}

/// Collects the statistics of the members, and waits a while for those in `loads` that are up but do not respond.
pub(super) async fn wait_for_reports(
    node: &NodeContext,
    loads: &[PlannedLoad],
) -> Option<(Arc<View>, BTreeMap<NodeId, NodeStats>)> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let mut stats = BTreeMap::new();
    loop {
        let view = node.snapshot.borrow().view.clone()?;
        let mut missing = View::clone(&view);
        missing.members.retain(|member| !stats.contains_key(&member.node));
        stats.extend(collect_stats(node, &missing, |_| None).await);
        let is_complete = loads.iter().all(|load| stats.contains_key(&load.node) || !view.is_up(load.node));
        if is_complete || Instant::now() >= deadline {
            return Some((view, stats));
        }
        sleep(PING_INTERVAL).await;
    }
}

struct Change<'a> {
    loads: &'a [PlannedLoad],
    /// The dead nodes that the change drops.
    removed: BTreeSet<NodeId>,
    /// The nodes that start again empty.
    replaced: BTreeSet<NodeId>,
}

impl Change<'_> {
    fn check(&self, view: &View, stats: &BTreeMap<NodeId, NodeStats>) -> Shortages {
        let participants = self.loads.iter().filter(|load| !self.removed.contains(&load.node));
        let mut reasons =
            Vec::from_iter(participants.filter_map(|load| stats.get(&load.node)?.health.change_obstacle(&load.name)));
        let mut warnings = Vec::new();
        if let Some(shortage) = self.descriptor_shortage(view, stats) {
            // Only a join adds links. Any other change, such as a replacement, leaves the shortage as it is.
            if self.loads.iter().any(|load| load.old_zone.is_none()) {
                reasons.push(shortage);
            } else {
                warnings.push(format!("The change may stall, because {shortage}."));
            }
        }
        let is_repair = !self.removed.is_empty() || !self.replaced.is_empty();
        let mean = MeanPartitionSize::new(view, stats);
        for load in self.loads {
            // The partitions that a node gives up do not count, because it deletes them only after the change.
            let Some(available) = stats.get(&load.node).and_then(|node| node.stats.transferable_bytes) else {
                continue;
            };
            let exceeds = |bytes: &u64| *bytes > available;
            let describe = |bytes: u64| {
                let (available, needed) = (available / MIB, bytes.div_ceil(MIB));
                format!("{} has room for {available} MiB, but has to copy about {needed} MiB", load.name)
            };
            let is_new = load.old_zone.is_none() || self.replaced.contains(&load.node);
            if let Some(bytes) = mean.estimate_stored_bytes(load.gains.into()).filter(exceeds)
                && (is_new || !is_repair)
            {
                reasons.push(format!("{}: enlarge its disk, lower its weight, or add more nodes", describe(bytes)));
            } else if let Some(bytes) = mean.estimate_bytes(load.gains.into()).filter(exceeds) {
                warnings
                    .push(format!("{}, so the change may stall. Free some space or add nodes first.", describe(bytes)));
            }
        }
        Shortages { rejection: (!reasons.is_empty()).then(|| reasons.join("; ")), warnings }
    }

    /// Describes the nodes that cannot link to all others during the change.
    fn descriptor_shortage(&self, view: &View, stats: &BTreeMap<NodeId, NodeStats>) -> Option<String> {
        let participants = self.loads.iter().filter(|load| !self.removed.contains(&load.node));
        let participants: Vec<_> = participants.filter_map(|load| view.member(load.node)).collect();
        // The names of the nodes, by the limit that they need and the one that they have.
        let mut short = BTreeMap::<(u64, u64), BTreeSet<&str>>::new();
        for member in &participants {
            let Some(budget) = stats.get(&member.node).map(|node| node.descriptors) else { continue };
            let peers = participants.iter().filter(|peer| peer.node != member.node);
            let peer_cores: Vec<u16> = peers.map(|peer| peer.cores.count).collect();
            if let Some(needed) = budget.needed_limit(member.cores.count, &peer_cores) {
                short.entry((needed, budget.limit)).or_default().insert(&member.name);
            }
        }
        if short.is_empty() {
            return None;
        }
        let limits = short.into_iter().map(|((needed, limit), names)| {
            format!("from {limit} to {needed} or more on {}", Vec::from_iter(names).join(", "))
        });
        Some(format!(
            "there are too few file descriptors for the links between {} nodes: raise the limit on open files (ulimit \
             -n, LimitNOFILE) {}, or use fewer cores (--cores)",
            participants.len(),
            limits.collect::<Vec<_>>().join(" and ")
        ))
    }
}

/// The mean size of a partition replica, stored as totals over the nodes that reported their size.
#[derive(Clone, Copy, Default)]
pub(super) struct MeanPartitionSize {
    bytes: u64,
    /// The size after compression, without garbage.
    stored_bytes: u64,
    keys: u64,
    partitions: u64,
}

impl MeanPartitionSize {
    pub(super) fn new(view: &View, stats: &BTreeMap<NodeId, NodeStats>) -> MeanPartitionSize {
        let mut totals = MeanPartitionSize::default();
        for (node, partitions) in view.layout.nodes().iter().zip(view.layout.partition_counts()) {
            if let Some(NodeStats { stats, .. }) = stats.get(&node.id)
                && view.has_data(&view.layout, node.id)
            {
                totals.bytes += stats.bytes.unwrap_or(0);
                let on_disk = stats.disk_bytes.unwrap_or(0) + stats.wal_bytes.unwrap_or(0);
                totals.stored_bytes += on_disk.min(stats.bytes.unwrap_or(0));
                totals.keys += stats.keys.unwrap_or(0);
                totals.partitions += u64::from(partitions);
            }
        }
        totals
    }

    /// Estimates the size of this many partitions. Returns `None` if no node reported its size.
    pub(super) fn estimate_bytes(self, partitions: u64) -> Option<u64> {
        self.scale(self.bytes, partitions)
    }

    /// Estimates the least disk space that this many partitions take.
    fn estimate_stored_bytes(self, partitions: u64) -> Option<u64> {
        self.scale(self.stored_bytes, partitions)
    }

    /// Estimates the bytes that the throttle charges for transferring this many partitions.
    pub(super) fn estimate_throttle_cost(self, partitions: u64) -> Option<u64> {
        self.scale(ingest_cost(self.keys, self.bytes), partitions)
    }

    fn scale(self, total: u64, partitions: u64) -> Option<u64> {
        let product = u128::from(total) * u128::from(partitions);
        Some(u64::try_from(product.checked_div(u128::from(self.partitions))?).unwrap_or(u64::MAX))
    }
}
