//! Derives the findings of a cluster from a view and the reports of its members.

use std::collections::{BTreeMap, BTreeSet};

use sloop_admin_api::cluster::{Liveness, MemberState, MemberStatus};
use sloop_admin_api::format::age;
use sloop_admin_api::health::{ClusterHealth, Finding, Goal, NoQuorum};
use sloop_replication::ids::ClusterVersion;
use sloop_replication::limits::LATE_WRITE_MARGIN;
use sloop_replication::membership::ClockOffset;
use sloop_replication::quorum::Quorums;
use sloop_replication::ring::{ChangeStep, Member, Resource, Slowness, View};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::availability::Availability;
use super::finding::Kind;
use super::model::{Disk, NodeReport, Reports};
use crate::api_types;

/// Under load, a few hints are always pending, and replicas always differ briefly.
const NORMAL_HINTS: u64 = 100;
const NORMAL_DIVERGENCE_MS: u64 = 5_000;

/// Anti-entropy is overdue if a divergence, or the last proof that there is none, is older than this.
const MAX_DIVERGENCE_MS: u64 = 60_000;
const MAX_IN_SYNC_AGE_MS: u64 = 300_000;

/// Maximum number of nodes that one finding names.
const MAX_NAMES: usize = 6;

/// Decides the health of a cluster. `nodes` are the members of `view`, and `clocks` the offsets of the other members.
pub(crate) fn assess(
    view: &View,
    nodes: &[MemberStatus],
    reports: &Reports,
    clocks: &BTreeMap<NodeId, ClockOffset>,
) -> ClusterHealth {
    let availability = Availability { view, reports };
    let (partitions, faulty) = availability.count();
    let rules = Rules { view, nodes, reports, faulty };

    let mut findings = Vec::new();
    findings.extend(rules.lost(partitions.lost));
    findings.extend(rules.unavailable(view.me, partitions.no_quorum));
    findings.extend(rules.unavailable_in_other_regions());
    findings.extend(nodes.iter().filter_map(|node| rules.liveness(node, partitions.no_quorum)));
    findings.extend(rules.layout_change());
    for node in nodes {
        findings.extend(rules.membership(node));
        findings.extend(rules.slowness(node));
        findings.extend(rules.reported(node));
    }
    findings.extend(rules.under_replicated(partitions.under_replicated, availability.wanted_replicas()));
    findings.extend(rules.gc_stopped());
    findings.extend(rules.outdated_layouts());
    findings.extend(rules.clock_skew(clocks));
    findings.extend(rules.missing_change_logs());
    // Otherwise the replicas are expected to differ, for a reason that has its own finding.
    if rules.faulty.is_empty() && view.change.is_none() {
        findings.extend(nodes.iter().filter_map(divergence));
    }
    findings.extend(rules.too_few_nodes());
    findings.extend(rules.upgrade());
    findings.sort_by_key(|finding| finding.severity);
    ClusterHealth { partitions, findings }
}

struct Rules<'a> {
    view: &'a View,
    nodes: &'a [MemberStatus],
    reports: &'a Reports<'a>,
    /// The nodes with a replica that does not work.
    faulty: BTreeSet<NodeId>,
}

impl Rules<'_> {
    fn lost(&self, count: u32) -> Option<Finding> {
        (count > 0).then(|| {
            let is_corruption =
                self.faulty.iter().all(|node| self.reports.get(node).is_some_and(|report| !report.corrupt.is_empty()));
            let advice = if is_corruption {
                "Check the disks. `sloop cluster scrub` explains how to continue."
            } else {
                "Bring back these nodes with their data. Only if it is gone for good, replace or remove them, run \
                 `sloop cluster commit --accept-data-loss`, and restore a backup."
            };
            let summary = format!("{}{} have no readable replica", self.dead_prefix(), self.of_all(count));
            Kind::PARTITIONS_LOST.of_cluster(summary, self.faulty_replicas(), advice)
        })
    }

    fn unavailable(&self, through: NodeId, counts: NoQuorum) -> Option<Finding> {
        let NoQuorum { any, reads, writes, linearizable_reads, linearizable_writes } = counts;
        (any > 0).then(|| {
            let mut summary = format!("{}{} have no quorum", self.dead_prefix(), self.of_all(any));
            if through != self.view.me {
                summary += &format!(" in region {}", self.view.region_of(through));
            }
            let cause = format!(
                "Through {}, ordinary keys cannot be read in {reads} and written in {writes} of them. Linearizable \
                 and Redis keys cannot be read in {linearizable_reads} and written in {linearizable_writes}.",
                self.view.node_name(through)
            );
            Kind::PARTITIONS_UNAVAILABLE.of_cluster(summary, cause, "Fix the nodes that the other findings name.")
        })
    }

    /// Checks the local quorums of each other region, through one of its nodes.
    fn unavailable_in_other_regions(&self) -> Vec<Finding> {
        let view = self.view;
        let quorums = Quorums::of(&view.layout);
        if !quorums.has_local_reads && !quorums.has_local_writes {
            return Vec::new();
        }
        let remote = self.reports.keys().copied();
        let remote = remote.filter(|node| view.layout.contains(*node) && !view.is_in_local_region(&view.layout, *node));
        let regions: BTreeMap<&str, NodeId> = remote.map(|node| (view.region_of(node), node)).collect();
        let mut findings = Vec::new();
        for me in regions.into_values() {
            let counts =
                Availability { view: &View { me, ..view.clone() }, reports: self.reports }.count_without_quorum();
            if counts.reads + counts.writes > 0 {
                findings.extend(self.unavailable(me, counts));
            }
        }
        findings
    }

    fn under_replicated(&self, count: u32, wanted: usize) -> Option<Finding> {
        (count > 0).then(|| {
            let cause = if self.faulty.is_empty() {
                format!("The layout gives them {} of {wanted} replicas.", self.view.layout.replica_count())
            } else {
                self.faulty_replicas()
            };
            let summary = format!("{} are under-replicated", self.of_all(count));
            Kind::PARTITIONS_UNDER_REPLICATED.of_cluster(
                summary,
                cause,
                "Do not stop another node until that is fixed.",
            )
        })
    }

    /// Returns the findings that a node has reported. Those of another node that is only staged block no goal, so that
    /// the members can be restarted to make room for it.
    fn reported(&self, node: &MemberStatus) -> Vec<Finding> {
        let mut findings = self.reports.get(&id(node)).map_or_else(Vec::new, |report| report.findings.clone());
        if node.state == MemberState::Staged && !self.has_partitions(node) && id(node) != self.view.me {
            for finding in &mut findings {
                finding.blocks.clear();
            }
        }
        findings
    }

    /// Reports a node that has announced that it lags.
    fn slowness(&self, node: &MemberStatus) -> Option<Finding> {
        let member = self.view.member(id(node))?;
        let Slowness { resource, core, lag_ms, is_avoidable } = member.slowness?;
        let (part, wait, advice) = match resource? {
            Resource::Cpu => ("CPU", "to run", "Check its CPU quota, steal time and swap, and other processes."),
            Resource::DiskWrites => ("disk", "per fsync", "Check the disk, its IOPS limit, and what else uses it."),
            Resource::DiskReads => ("disk", "per read", "Check the disk, its IOPS limit, and the node's memory."),
            Resource::Network => (
                "network",
                "per round trip",
                "Check for packet loss and delay. If the node is far away, give it its own region.",
            ),
        };
        let effect = match (member.is_demoted, is_avoidable) {
            (true, _) => "Requests prefer other replicas.",
            (false, true) => "Too many nodes are slow for requests to avoid them.",
            (false, false) => "No other replica is near enough to take its requests.",
        };
        let cause = format!("Core {core} has waited about {lag_ms} ms {wait}, far longer than other nodes. {effect}");
        Some(Kind::NODE_SLOW.of_node(&node.name, &format!("has a slow {part}"), cause, advice))
    }

    /// Reports a node that is down or suspect, or has sent no report.
    fn liveness(&self, node: &MemberStatus, no_quorum: NoQuorum) -> Option<Finding> {
        let MemberStatus { name, http, .. } = node;
        let mut finding = match node.liveness {
            _ if node.state == MemberState::Removed => return None,
            Liveness::Down => self.down(node, no_quorum),
            Liveness::Suspect => {
                let advice = "Wait a few seconds until it is marked up or down.";
                Kind::NODE_SUSPECT.of_node(name, "is not responding", "It has missed a probe.", advice)
            }
            Liveness::Up if self.reports.contains_key(&id(node)) => return None,
            Liveness::Up if node.ready == Some(false) => {
                let cause = "It responds to gossip, but not on its data links.";
                let me = self.view.node_name(self.view.me);
                let advice = format!("The other findings or the log of {me} give the cause.");
                Kind::UNREACHABLE.of_node(name, "is unreachable", cause, advice)
            }
            Liveness::Up => Kind::NO_REPORT.of_node(
                name,
                "did not report its health",
                "It may be starting or stopping.",
                format!(
                    "If this lasts, check that {} can reach {http}, and that both have the same cluster secret.",
                    self.view.node_name(self.view.me)
                ),
            ),
        };
        if !self.has_partitions(node) {
            finding.blocks.clear();
        }
        Some(finding)
    }

    fn down(&self, node: &MemberStatus, no_quorum: NoQuorum) -> Finding {
        let MemberStatus { name, address, partitions, .. } = node;
        if self.view.member(id(node)).is_some_and(|member| member.is_rolled_back) {
            let cause = "It has run from an old disk image or a snapshot, and lacks writes that it has acknowledged.";
            let advice = format!("Run `sloop cluster replace {name}`, and start it on an empty data directory.");
            return Kind::NODE_DOWN.of_node(name, "was rolled back", cause, advice);
        }
        let is_member = node.state == MemberState::Member;
        let blocks_change = self.view.change.is_some() && self.has_partitions(node);
        let cause = if blocks_change {
            "The layout change waits for it.".to_owned()
        } else if node.state == MemberState::Leaving {
            "It has not handed over all its data.".to_owned()
        } else if *partitions == 0 {
            "It stores no data.".to_owned()
        } else if no_quorum.any == 0 {
            "The other nodes serve its keys and keep hints for it.".to_owned()
        } else {
            format!("It is a replica of {partitions} partitions.")
        };
        let command = if is_member && !blocks_change { "replace" } else { "remove" };
        let advice = format!(
            "Start it again on its data (it was at {address}). If that is lost, run `sloop cluster {command} {name}`."
        );
        Kind::NODE_DOWN.of_node(name, "is down", cause, advice)
    }

    /// Reports a node that is on its way into or out of the layout.
    fn membership(&self, node: &MemberStatus) -> Option<Finding> {
        let MemberStatus { name, partitions, .. } = node;
        let view = self.view;
        let finish = if view.change.is_some() {
            "Wait for the layout change in progress."
        } else {
            "Review `sloop cluster plan`, and run `sloop cluster commit`."
        };
        match node.state {
            MemberState::Removed if self.has_partitions(node) => {
                let cause = "The partitions that are still assigned to it lack a replica.";
                Some(Kind::REMOVAL_INCOMPLETE.of_node(name, "is removed, but still in the layout", cause, finish))
            }
            MemberState::Leaving => {
                let report = self.reports.get(&NodeId::from_name(name));
                let advice = match report.and_then(|report| report.unreachable.first()) {
                    Some(peer) => format!(
                        "Keep it running until it exits by itself. It cannot reach {peer}, so it hands over through \
                         other nodes. If that stalls, repair that link."
                    ),
                    None => "Keep it running until it exits by itself.".to_owned(),
                };
                Some(Kind::NODE_LEAVING.of_node(name, "is leaving", "It has not handed over all its data.", advice))
            }
            MemberState::Staged => {
                let is_empty = self.nodes.iter().all(|node| node.holds_data != Some(true));
                let advice = if is_empty && view.change.is_none() {
                    "It gets its share within seconds, unless `sloop cluster plan` names an obstacle."
                } else {
                    finish
                };
                let mut finding =
                    Kind::NODE_STAGED.of_node(name, "is staged", "It has joined, but has no data yet.", advice);
                if id(node) == view.me {
                    finding.blocks.push(Goal::Ready);
                }
                Some(finding)
            }
            MemberState::Member if *partitions > 0 && !view.has_data(&view.layout, id(node)) => {
                let cause = format!("It replaces a lost node, and serves no reads of its {partitions} partitions.");
                Some(Kind::REPLACEMENT_EMPTY.of_node(name, "has not copied its data yet", cause, finish))
            }
            MemberState::Member | MemberState::Removed => None,
        }
    }

    fn layout_change(&self) -> Option<Finding> {
        let all: u64 = self.nodes.iter().filter_map(|node| node.stats.transfers).sum();
        let left: u64 = self.nodes.iter().filter_map(|node| node.stats.transfers_left).sum();
        let summary = match self.view.change.as_deref().map(api_types::layout_change) {
            Some(change) => format!("A change to layout {} is in progress ({})", change.to.number, change.step),
            None if left > 0 => "A layout change is in progress".to_owned(),
            None => return None,
        };
        let cause = if left > 0 {
            format!("{left} of {all} transfers are left.")
        } else {
            "Every node must confirm this step.".to_owned()
        };
        let cause = format!("{cause} Until then, garbage collection is stopped in all partitions.");
        let advice = self.change_obstacle().unwrap_or_else(|| {
            "Follow it with `sloop cluster transfers`. If it cannot finish, see `sloop cluster cancel`.".to_owned()
        });
        Some(Kind::LAYOUT_CHANGING.of_cluster(summary, cause, advice))
    }

    /// Returns the advice for a failed disk or a cut link that a layout change may be waiting for.
    fn change_obstacle(&self) -> Option<String> {
        let view = self.view;
        let takes_part = |node: NodeId| view.is_up(node) && view.write_layouts().any(|layout| layout.contains(node));
        let reports = || self.reports.iter().filter(|(node, _)| takes_part(**node));
        if let Some(obstacle) = reports().find_map(|(node, report)| report.change_obstacle(&view.node_name(*node))) {
            return Some(format!("It cannot finish, because {obstacle}."));
        }
        let can_cancel = view.change.as_ref().is_some_and(|change| change.step < ChangeStep::Read);
        let way_out = if can_cancel {
            ", or run `sloop cluster cancel`"
        } else if view.version < ClusterVersion::SIXTH {
            ", or upgrade all nodes and run `sloop cluster finalize-upgrade`"
        } else {
            ""
        };
        reports().find_map(|(node, report)| {
            let peer = report.unreachable.iter().find(|peer| takes_part(NodeId::from_name(peer)))?;
            let name = view.node_name(*node);
            Some(format!("{name} cannot reach {peer}. If the change stalls, repair that link{way_out}."))
        })
    }

    /// Reports the partitions whose rounds of garbage collection need a member that cannot take part. A layout change
    /// stops all rounds, which its own finding says.
    fn gc_stopped(&self) -> Option<Finding> {
        let view = self.view;
        let is_absent = |member: &&Member| {
            let lacks_data = view.layout.contains(member.node) && !view.has_data(&view.layout, member.node);
            let has_failed = self.reports.get(&member.node).is_some_and(|report| report.disk == Disk::Failed);
            member.is_removed || !view.is_up(member.node) || lacks_data || has_failed
        };
        let is_clean = |report: &&NodeReport| report.unreachable.is_empty() && report.corrupt.is_empty();
        let is_healthy = !view.members.iter().any(|member| is_absent(&member)) && self.reports.values().all(is_clean);
        if is_healthy || view.change.is_some() {
            return None;
        }
        let (mut count, mut awaited) = (0, BTreeSet::new());
        for partition in (0..view.layout.partitions()).map(Partition) {
            // The primary leads the rounds, for which it needs all of its keys, and a link to each participant.
            let primary = view.layout.replicas(partition).next()?;
            let report = self.reports.get(&primary);
            let is_unreachable =
                |member: &Member| report.is_some_and(|report| report.unreachable.contains(&*member.name));
            let missing = view.gc_participants(partition).filter(|member| is_absent(member) || is_unreachable(member));
            let is_restoring = report.is_some_and(|report| report.corrupt.contains(&partition.0));
            let missing = Vec::from_iter(missing.map(|member| member.node).chain(is_restoring.then_some(primary)));
            count += u32::from(!missing.is_empty());
            awaited.extend(missing);
        }
        (count > 0).then(|| {
            Kind::GC_STOPPED.of_cluster(
                format!("Garbage collection is stopped in {}", self.of_all(count)),
                format!("It waits for {}, so deleted and expired keys stay on disk.", self.names(&awaited)),
                "Follow the advice for those nodes. If one is gone for good, run `sloop cluster remove` for it.",
            )
        })
    }

    fn outdated_layouts(&self) -> impl Iterator<Item = Finding> {
        let newest = self.reports.values().map(|report| report.layout).max().unwrap_or(0);
        self.reports.iter().filter(move |(_, report)| report.layout < newest).map(move |(node, report)| {
            let name = self.view.node_name(*node);
            let advice = match report.change_obstacle(&name) {
                Some(obstacle) => format!("It never will, because {obstacle}."),
                None => "If this lasts, check its TCP and UDP ports and its cluster secret.".to_owned(),
            };
            Kind::LAYOUT_OUTDATED.of_node(
                &name,
                &format!("has not received layout {newest}"),
                format!("It still uses layout {}.", report.layout),
                advice,
            )
        })
    }

    /// Reports the clocks that differ by more than late writes tolerate, whatever the error of the measurements. Of two
    /// such clocks, the one that is further from the median is to blame.
    fn clock_skew(&self, clocks: &BTreeMap<NodeId, ClockOffset>) -> Vec<Finding> {
        let offset_of =
            |node| if node == self.view.me { Some(ClockOffset::default()) } else { clocks.get(&node).copied() };
        let mut offsets: Vec<_> = self.nodes.iter().filter_map(|node| Some((node, offset_of(id(node))?))).collect();
        offsets.sort_by_key(|(_, offset)| offset.ms);
        let median = offsets.get(offsets.len().saturating_sub(1) / 2).map_or(0, |(_, offset)| offset.ms);
        let margin_ms = LATE_WRITE_MARGIN.as_millis() as u64;
        let mut findings = Vec::new();
        for (node, offset) in &offsets {
            let skew_ms = offset.ms.abs_diff(median);
            let is_to_blame = offsets.iter().any(|(_, other)| {
                let least_ms =
                    offset.ms.abs_diff(other.ms).saturating_sub(offset.error_ms.saturating_add(other.error_ms));
                least_ms > margin_ms && other.ms.abs_diff(median) <= skew_ms
            });
            if is_to_blame {
                let skew = if skew_ms < 1_000 { format!("{skew_ms} ms") } else { age(skew_ms) };
                let direction = if offset.ms < median { "behind" } else { "ahead of" };
                let state = format!("has a clock that is {skew} {direction} the others");
                let effect =
                    format!("If clocks differ by over {margin_ms} ms, a late blind write can replace a newer one.");
                findings.push(Kind::CLOCK_SKEW.of_node(&node.name, &state, &effect, "Fix its NTP."));
            }
        }
        findings
    }

    /// Reports the nodes that keep no change log, if another node keeps one.
    fn missing_change_logs(&self) -> Option<Finding> {
        let nodes_with = |setting: bool| -> BTreeSet<NodeId> {
            let members = self.nodes.iter().filter(|node| node.state != MemberState::Removed).map(id);
            members
                .filter(|node| self.reports.get(node).is_some_and(|report| report.keeps_change_log == Some(setting)))
                .collect()
        };
        let missing = nodes_with(false);
        (!missing.is_empty() && !nodes_with(true).is_empty()).then(|| {
            Kind::CHANGE_LOG_MISSING.of_cluster(
                "Only some nodes keep a change log".to_owned(),
                format!("There is none on {}, so change feeds fail.", self.names(&missing)),
                "Set `change_retention` on every node or on none, and restart the nodes that you change.",
            )
        })
    }

    fn too_few_nodes(&self) -> Option<Finding> {
        let layout = &self.view.layout;
        let n = usize::from(layout.replication().n);
        let seed = self.view.member(self.view.me)?.address;
        (self.nodes.len() < n).then(|| {
            Kind::TOO_FEW_NODES.of_cluster(
                format!("Each key has {} of {n} replicas", layout.replica_count()),
                "The cluster has too few nodes.",
                format!("Add {} more: `sloop serve --join {seed}`.", n - self.nodes.len()),
            )
        })
    }

    /// Reports that some nodes support a newer version than the cluster's.
    fn upgrade(&self) -> Option<Finding> {
        let members = self.nodes.iter().filter(|node| node.state != MemberState::Removed);
        let versions: Vec<u16> = members.filter_map(|node| node.max_cluster_version).collect();
        let newest = *versions.iter().max()?;
        let upgraded = versions.iter().filter(|version| **version == newest).count();
        (newest > self.view.version.0).then(|| {
            Kind::UPGRADING.of_cluster(
                format!("The upgrade from cluster version {} to {newest} is not finalized", self.view.version),
                format!("{upgraded} of {} nodes support it.", versions.len()),
                "When all do, and you no longer need to downgrade, run `sloop cluster finalize-upgrade`.",
            )
        })
    }

    fn has_partitions(&self, node: &MemberStatus) -> bool {
        self.view.write_layouts().any(|layout| layout.contains(id(node)))
    }

    fn of_all(&self, count: u32) -> String {
        format!("{count} of {} partitions", self.view.layout.partitions())
    }

    /// Names the nodes with partitions that are down, which are the likely cause of an outage, to start its summary.
    fn dead_prefix(&self) -> String {
        let dead = self.nodes.iter().filter(|node| node.liveness == Liveness::Down && self.has_partitions(node));
        let dead: BTreeSet<NodeId> = dead.map(id).collect();
        match dead.len() {
            0 => String::new(),
            1 => format!("{} is down: ", self.names(&dead)),
            _ => format!("{} are down: ", self.names(&dead)),
        }
    }

    fn faulty_replicas(&self) -> String {
        format!("Replicas on {} do not work.", self.names(&self.faulty))
    }

    fn names(&self, nodes: &BTreeSet<NodeId>) -> String {
        let listed = self.nodes.iter().filter(|node| nodes.contains(&id(node)));
        let mut names = listed.take(MAX_NAMES).map(|node| &*node.name).collect::<Vec<_>>().join(", ");
        if nodes.len() > MAX_NAMES {
            names += &format!(" and {} other nodes", nodes.len() - MAX_NAMES);
        }
        names
    }
}

/// Reports a node whose data differs from the other replicas for longer than usual.
fn divergence(MemberStatus { name, stats, .. }: &MemberStatus) -> Option<Finding> {
    let (kind, state, cause) = match (stats.out_of_sync_ms.unwrap_or(0), stats.in_sync_age_ms, stats.hints) {
        (millis @ MAX_DIVERGENCE_MS.., ..) => {
            (Kind::OUT_OF_SYNC, "is out of sync", format!("It has differed from another replica for {}.", age(millis)))
        }
        (_, Some(millis @ MAX_IN_SYNC_AGE_MS..), _) => {
            (Kind::OUT_OF_SYNC, "may be out of sync", format!("It last matched all replicas {} ago.", age(millis)))
        }
        (.., Some(hints @ NORMAL_HINTS..)) => {
            (Kind::CATCHING_UP, "is delivering hints", format!("It has {hints} writes that other nodes have missed."))
        }
        (NORMAL_DIVERGENCE_MS.., ..) => {
            let cause = format!("{} partitions differ from another replica.", stats.out_of_sync_partitions?);
            (Kind::CATCHING_UP, "is repairing replicas", cause)
        }
        _ => return None,
    };
    Some(kind.of_node(name, state, cause, "Follow the progress with `sloop cluster repairs`."))
}

fn id(node: &MemberStatus) -> NodeId {
    NodeId::from_name(&node.name)
}
