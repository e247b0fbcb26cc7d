//! Tests the health of clusters that are described by a view and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::json;
use sloop_admin_api::cluster::{MemberState, MemberStatus};
use sloop_admin_api::health::{ClusterHealth, Goal, NoQuorum, Severity};
use sloop_replication::ids::ClusterVersion;
use sloop_replication::membership::ClockOffset;
use sloop_replication::ring::{
    ChangeStep, Layout, LayoutChange, LayoutNode, Liveness, Member, ReplicationConfig, View,
};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::{Partition, ShardMap};
use sloop_wire::types::NodeId;

use super::assessment::Assessment;
use super::availability::Availability;
use super::model::{Disk, Outage};
use super::report::load_findings;
use super::{NodeReport, assess};
use crate::api_types;
use crate::timeseries::{CurrentStats, Sample, TimeSeries};

const PARTITIONS: u16 = 64;
const ALL: u32 = PARTITIONS as u32;

/// The nodes n0, n1, ... as seen by n0.
struct Cluster {
    view: View,
    nodes: Vec<MemberStatus>,
    reports: Vec<NodeReport>,
    clocks: BTreeMap<NodeId, ClockOffset>,
}

fn id(index: usize) -> NodeId {
    NodeId::from_name(&format!("n{index}"))
}

fn layout(zones: &[&str], replication: ReplicationConfig) -> Arc<Layout> {
    layout_with_partitions(PARTITIONS, zones, replication)
}

fn layout_with_partitions(partitions: u16, zones: &[&str], replication: ReplicationConfig) -> Arc<Layout> {
    let node = |i: usize| LayoutNode { id: id(i), data_dir_id: 0, zone: zones[i].into(), weight: 1 };
    Arc::new(
        Layout::bootstrap(partitions, replication, node(0)).next((0..zones.len()).map(node).collect(), replication),
    )
}

impl Cluster {
    fn new(count: usize) -> Cluster {
        Cluster::with_layout(count, layout(&vec![""; count], ReplicationConfig::default()))
    }

    fn with_layout(count: usize, layout: Arc<Layout>) -> Cluster {
        let standalone = |i| View::standalone(&format!("n{i}"), ShardMap { count: 1, salt: 0 }, PARTITIONS);
        let mut members: Vec<Member> = (0..count).flat_map(|i| standalone(i).members).collect();
        members.sort_by_key(|member| member.node);
        let status = |i| {
            let (state, partitions) = if layout.contains(id(i)) { ("member", 1) } else { ("staged", 0) };
            json!({"name": format!("n{i}"), "address": "", "http": "", "state": state, "liveness": "up", "zone": "",
                   "weight": 1, "partitions": partitions, "share": 0, "cores": 1, "holdsData": true})
        };
        let nodes = serde_json::from_value((0..count).map(status).collect()).unwrap();
        let view = View { epoch: 1, layout, members, ..standalone(0) };
        Cluster { view, nodes, reports: vec![NodeReport::default(); count], clocks: BTreeMap::new() }
    }

    fn member(&mut self, index: usize) -> &mut Member {
        self.view.members.iter_mut().find(|member| member.node == id(index)).unwrap()
    }

    fn stop(&mut self, indexes: &[usize]) {
        for &index in indexes {
            self.member(index).liveness = Liveness::Down;
            self.nodes[index].liveness = api_types::liveness(Liveness::Down);
            for report in &mut self.reports {
                report.unreachable.insert(format!("n{index}"));
            }
        }
    }

    fn health(&self) -> ClusterHealth {
        let reports = self.reports.iter().enumerate().map(|(i, report)| (id(i), report));
        assess(&self.view, &self.nodes, &reports.filter(|(node, _)| self.view.is_up(*node)).collect(), &self.clocks)
    }

    fn findings(&self) -> Vec<String> {
        let mut names: Vec<String> = self.health().findings.into_iter().map(|finding| finding.name).collect();
        names.dedup();
        names
    }

    /// Returns the partitions without a quorum for ordinary reads and writes, and for linearizable ones.
    fn failing(&self) -> [u32; 4] {
        let NoQuorum { reads, writes, linearizable_reads, linearizable_writes, .. } =
            self.health().partitions.no_quorum;
        [reads, writes, linearizable_reads, linearizable_writes]
    }

    fn cut(&mut self, side: &[usize], other_side: &[usize]) {
        for a in side {
            for b in other_side {
                self.reports[*a].unreachable.insert(format!("n{b}"));
                self.reports[*b].unreachable.insert(format!("n{a}"));
            }
        }
    }

    /// Returns the running nodes that a node has links to, including itself.
    fn neighbors(&self, index: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| !self.reports[index].unreachable.contains(&format!("n{i}"))).collect()
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| self.view.member(id(*i)).unwrap().liveness == Liveness::Up).collect()
    }

    /// Returns the view of a node, in which gossip marks as down whoever is more than two links away.
    fn view_of(&self, index: usize) -> View {
        let near: BTreeSet<NodeId> = self.neighbors(index).iter().flat_map(|i| self.neighbors(*i)).map(id).collect();
        let mut view = View { me: id(index), ..self.view.clone() };
        for member in view.members.iter_mut().filter(|member| !near.contains(&member.node)) {
            member.liveness = Liveness::Down;
        }
        view
    }

    /// Returns what really fails through a node.
    fn outage(&self, index: usize) -> Outage {
        let reports = self.reports.iter().enumerate().map(|(i, report)| (id(i), report)).collect();
        Availability { view: &self.view_of(index), reports: &reports }.outage()
    }

    /// Lets the running nodes exchange reports with their neighbors, and returns those that are ready.
    fn ready(&mut self) -> Vec<usize> {
        let assessment = |cluster: &Cluster, index: usize| {
            let others = cluster.neighbors(index).into_iter().filter(|i| *i != index);
            let reports = others.map(|i| (id(i), &cluster.reports[i])).collect();
            Assessment::assess(&cluster.view_of(index), &cluster.reports[index].unreachable, &reports)
        };
        for index in self.running() {
            self.reports[index].outage = assessment(self, index).reported_outage();
        }
        self.running().into_iter().filter(|index| assessment(self, *index).defers_to.is_none()).collect()
    }

    fn says(&self, text: &str) -> bool {
        self.health().findings.iter().any(|finding| finding.to_string().contains(text))
    }
}

/// Counts the partitions with at least `count` replicas on these nodes.
fn with_replicas_on(layout: &Layout, nodes: &[usize], count: usize) -> u32 {
    let replicas = |partition| nodes.iter().filter(|i| layout.is_replica(id(**i), Partition(partition))).count();
    (0..PARTITIONS).map(|partition| u32::from(replicas(partition) >= count)).sum()
}

#[test]
fn quorums_are_counted_per_partition() {
    let mut cluster = Cluster::new(6);
    assert!(cluster.findings().is_empty());
    cluster.stop(&[3]);
    assert_eq!(cluster.findings(), ["node_down", "partitions_under_replicated", "gc_stopped"]);
    assert!(cluster.says("The other nodes serve its keys"));

    cluster.stop(&[4, 5]);
    let [one, two, three] = [1, 2, 3].map(|count| with_replicas_on(&cluster.view.layout, &[3, 4, 5], count));
    let partitions = cluster.health().partitions;
    assert_eq!((partitions.under_replicated, partitions.lost), (one, three));
    assert_eq!(cluster.failing(), [two, 0, two, two], "fallbacks take the writes");
    assert!(two > 0 && !cluster.says("The other nodes serve its keys"));
}

#[test]
fn outage_names_the_dead_nodes_first() {
    let mut cluster = Cluster::new(3);
    cluster.stop(&[1, 2]);
    assert_eq!(cluster.health().findings[0].summary, "n1, n2 are down: 64 of 64 partitions have no quorum");
}

#[test]
fn local_quorums_do_not_cover_linearizable_keys() {
    let replication = ReplicationConfig { n: 6, r: LOCAL_QUORUM, w: LOCAL_QUORUM };
    let mut cluster = Cluster::with_layout(6, layout(&["eu", "eu", "eu", "us", "us", "us"], replication));
    cluster.stop(&[3, 4]);
    assert_eq!(cluster.failing(), [0; 4]);
    assert!(cluster.says("64 of 64 partitions have no quorum in region us"));
    cluster.stop(&[5]);
    assert_eq!(cluster.failing(), [0, 0, ALL, ALL]);
}

fn ready_after_cut(zones: &[&str], replication: ReplicationConfig, side: &[usize], other_side: &[usize]) -> Vec<usize> {
    let mut cluster = Cluster::with_layout(zones.len(), layout(zones, replication));
    cluster.cut(side, other_side);
    cluster.ready()
}

#[test]
fn only_the_side_that_serves_more_is_ready() {
    let default = ReplicationConfig::default();
    assert_eq!(ready_after_cut(&["a", "a", "b", "b", "c", "c"], default, &[0, 1], &[2, 3, 4, 5]), [2, 3, 4, 5]);
    assert_eq!(ready_after_cut(&[""; 5], default, &[0, 1], &[2, 3, 4]), [2, 3, 4]);
    assert_eq!(ready_after_cut(&["a", "b", "c", "c", "c"], default, &[0, 1], &[2, 3, 4]), [0, 1]);
    assert_eq!(ready_after_cut(&[""; 3], ReplicationConfig { n: 1, r: 1, w: 1 }, &[0], &[1, 2]), [1, 2]);
    assert_eq!(ready_after_cut(&[""; 3], ReplicationConfig { n: 2, r: 2, w: 2 }, &[0], &[1, 2]), [1, 2]);
    assert_eq!(ready_after_cut(&[""; 7], ReplicationConfig { n: 5, r: 3, w: 3 }, &[0, 1, 2], &[3, 4, 5, 6]).len(), 4);
    assert!(ready_after_cut(&[""; 2], default, &[0], &[1]).is_empty());
}

#[test]
fn node_that_misses_partitions_of_its_peers_is_not_ready() {
    let default = ReplicationConfig::default();
    assert_eq!(ready_after_cut(&[""; 5], default, &[0], &[3, 4]), [1, 2, 3, 4]);
    assert_eq!(ready_after_cut(&[""; 5], default, &[0], &[4]), [0, 1, 2, 3, 4], "one cut link fails no request");

    let mut cluster = Cluster::new(6);
    cluster.stop(&[5]);
    cluster.cut(&[0], &[4]);
    assert_eq!(cluster.ready(), [0, 1, 2, 3, 4], "the same partitions fail through every node");
    cluster.cut(&[0], &[3]);
    assert_eq!(cluster.ready(), [1, 2, 3, 4]);
}

#[test]
fn regions_with_local_quorums_stay_ready() {
    let local = ReplicationConfig { n: 6, r: LOCAL_QUORUM, w: LOCAL_QUORUM };
    let zones = ["eu/a", "eu/b", "eu/c", "us/a", "us/b", "us/c", "us/c"];
    assert_eq!(ready_after_cut(&zones, local, &[0, 1, 2], &[3, 4, 5, 6]).len(), 7);
    assert_eq!(ready_after_cut(&zones, local, &[0], &[1, 2]), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn dead_joining_nodes_leave_the_members_ready() {
    let [current, pending] = [1, 3].map(|count| layout(&vec![""; count], ReplicationConfig::default()));
    let mut cluster = Cluster::with_layout(4, Arc::clone(&current));
    cluster.view.change =
        Some(Arc::new(LayoutChange { current, pending, step: ChangeStep::Transfer, has_transferred: false }));
    assert_eq!(cluster.ready(), [0, 1, 2, 3]);
    cluster.stop(&[1, 2]);
    assert_eq!(cluster.ready(), [0, 3], "they still serve all reads");
}

/// Checks readiness for every `step`th set of cut links, with all nodes running and with one dead.
fn check_readiness_under_cuts(step: usize) {
    let partitions = 16;
    let quorums = |n, r, w| ReplicationConfig { n, r, w };
    let topologies = [
        (&[""; 4][..], quorums(3, 2, 2)),
        (&[""; 5], quorums(1, 1, 1)),
        (&[""; 5], quorums(2, 2, 2)),
        (&[""; 5], quorums(3, 2, 2)),
        (&[""; 5], quorums(3, 1, 3)),
        (&[""; 5], quorums(5, 3, 3)),
        (&["a", "a", "b", "b", "c"], quorums(3, 2, 2)),
        (&["eu/a", "eu/b", "us/a", "us/b", "us/c"], quorums(4, LOCAL_QUORUM, LOCAL_QUORUM)),
    ];
    for (zones, replication) in topologies {
        let layout = layout_with_partitions(partitions, zones, replication);
        let links: Vec<(usize, usize)> = (0..zones.len()).flat_map(|a| (0..a).map(move |b| (a, b))).collect();
        for faults in (0..2 << links.len()).step_by(step) {
            let mut cluster = Cluster::with_layout(zones.len(), Arc::clone(&layout));
            for (bit, (a, b)) in links.iter().enumerate() {
                if faults & (2 << bit) != 0 {
                    cluster.cut(&[*a], &[*b]);
                }
            }
            // Without zones, the other sets of cuts differ only in the names of the nodes.
            let is_renamed =
                zones[0].is_empty() && !cluster.reports[1..].is_sorted_by_key(|node| node.unreachable.len());
            let is_first_dead = faults & 1 != 0;
            if is_renamed || (is_first_dead && !cluster.reports[0].unreachable.is_empty()) {
                continue;
            }
            if is_first_dead {
                cluster.stop(&[0]);
            }
            let case = format!("{zones:?}, {replication:?}, faults {faults:b}");
            let ready = cluster.ready();
            let outages: BTreeMap<usize, Outage> =
                cluster.running().into_iter().map(|i| (i, cluster.outage(i))).collect();
            assert!(!ready.is_empty() || !outages.values().any(|outage| outage.serves_most(partitions)), "{case}");
            for (index, outage) in &outages {
                let mut neighbors = cluster.neighbors(*index).into_iter();
                let has_flawless_neighbor = neighbors.any(|i| outages[&i].count() == 0);
                if outage.count() == 0 {
                    assert!(ready.contains(index), "n{index} serves everything: {case}");
                } else if outage.is_total(partitions) || (has_flawless_neighbor && replication.r != LOCAL_QUORUM) {
                    assert!(!ready.contains(index), "n{index} fails requests: {case}");
                }
            }
        }
    }
}

#[test]
fn cluster_that_serves_most_keys_has_a_ready_node() {
    check_readiness_under_cuts(11);
}

#[test]
#[ignore = "slow"]
fn readiness_is_right_for_every_set_of_cuts() {
    check_readiness_under_cuts(1);
}

#[test]
fn removed_node_in_the_layout_blocks_all_goals() {
    let mut cluster = Cluster::new(4);
    cluster.stop(&[3]);
    cluster.member(3).is_removed = true;
    cluster.nodes[3].state = MemberState::Removed;
    assert_eq!(cluster.health().partitions.under_replicated, ALL * 3 / 4);
    for goal in [Goal::Ready, Goal::NoTransfers, Goal::Converged] {
        assert_eq!(cluster.health().blocker(goal).unwrap().name, "removal_incomplete");
    }
}

#[test]
fn layout_change_needs_majorities_in_both_layouts() {
    let current = layout(&[""; 3], ReplicationConfig::default());
    let pending = layout(&[""; 5], ReplicationConfig::default());
    let stuck = with_replicas_on(&pending, &[3, 4], 2);
    let mut cluster = Cluster::with_layout(5, Arc::clone(&current));
    cluster.stop(&[3, 4]);
    assert!(cluster.health().blocker(Goal::Ready).is_none(), "staged nodes store nothing");
    cluster.view.change =
        Some(Arc::new(LayoutChange { current, pending, step: ChangeStep::Transfer, has_transferred: false }));
    assert_eq!(cluster.failing(), [0, stuck, stuck, stuck]);
    assert!(stuck > 0 && cluster.says("The layout change waits for it"));
}

#[test]
fn layout_change_names_a_cut_link_or_a_failed_disk() {
    let mut cluster = Cluster::new(4);
    let (current, pending) = (Arc::clone(&cluster.view.layout), Arc::clone(&cluster.view.layout));
    cluster.view.change =
        Some(Arc::new(LayoutChange { current, pending, step: ChangeStep::Write, has_transferred: false }));
    let advice = |cluster: &Cluster| cluster.health().blocker(Goal::NoTransfers).unwrap().advice.clone();
    cluster.cut(&[1], &[2]);
    assert!(advice(&cluster).contains("repair that link, or run `sloop cluster cancel`"));
    Arc::make_mut(cluster.view.change.as_mut().unwrap()).step = ChangeStep::Read;
    cluster.view.version = sloop_replication::ids::ClusterVersion::PREVIOUS;
    assert!(advice(&cluster).contains("or upgrade all nodes and run `sloop cluster finalize-upgrade`"));
    cluster.reports[3].disk = Disk::Failed;
    assert!(advice(&cluster).contains("the disk of n3 has failed"));
    for report in &mut cluster.reports[..3] {
        report.layout = 2;
    }
    assert!(advice(&cluster).contains("stop n3 and run `sloop cluster remove n3`"));
}

#[test]
fn full_and_failed_disks_still_serve_reads() {
    let mut cluster = Cluster::new(3);
    cluster.reports[0].disk = Disk::Failed;
    assert_eq!((cluster.failing(), cluster.health().partitions.under_replicated), ([0; 4], ALL));
    cluster.reports[1].disk = Disk::Full;
    assert_eq!(cluster.failing(), [0, ALL, 0, ALL]);
    cluster.reports[2].disk = Disk::Failed;
    assert_eq!((cluster.failing(), cluster.health().partitions.lost), ([0, ALL, ALL, ALL], 0));
}

#[test]
fn corrupt_and_recovering_replicas_do_not_count() {
    let mut cluster = Cluster::new(3);
    cluster.reports[0].corrupt = [1, 2, 3].into();
    cluster.reports[1].corrupt = [1, 2].into();
    cluster.reports[2].corrupt = [1].into();
    cluster.reports[2].not_voting = [3].into();
    assert_eq!(cluster.health().partitions.by_working_replicas, [1, 1, 1, ALL - 3]);
    assert_eq!((cluster.failing(), cluster.health().partitions.lost), ([2, 0, 3, 3], 1));
    assert!(!cluster.says("--accept-data-loss"));
}

#[test]
fn staged_node_makes_small_layout_under_replicated() {
    assert_eq!(Cluster::new(2).findings(), ["too_few_nodes"]);
    let cluster = Cluster::with_layout(3, layout(&[""; 2], ReplicationConfig::default()));
    assert_eq!(cluster.findings(), ["partitions_under_replicated", "node_staged"]);
    assert!(cluster.health().blocker(Goal::Converged).is_some());
}

#[test]
fn change_logs_are_reported_if_only_some_nodes_keep_one() {
    let with_logs = |settings: [Option<bool>; 3]| {
        let mut cluster = Cluster::new(3);
        for (report, setting) in cluster.reports.iter_mut().zip(settings) {
            report.keeps_change_log = setting;
        }
        cluster
    };
    for settings in [[Some(true); 3], [Some(false); 3], [Some(true), None, Some(true)], [Some(false), None, None]] {
        assert!(with_logs(settings).findings().is_empty(), "{settings:?}");
    }
    let mixed = with_logs([Some(true), None, Some(false)]);
    assert_eq!(mixed.findings(), ["change_log_missing"]);
    assert!(mixed.says("There is none on n2, so"));
    assert!(mixed.health().blocker(Goal::Ready).is_none(), "a rolling restart must be able to continue");
}

#[test]
fn clock_skew_is_measured_from_the_median() {
    let mut cluster = Cluster::new(3);
    cluster.clocks =
        [(id(1), ClockOffset { ms: 9_000, error_ms: 1 }), (id(2), ClockOffset { ms: 9_200, error_ms: 200 })].into();
    assert!(cluster.health().findings.len() == 1 && cluster.says("n0 has a clock that is 9.0 s behind"));
}

#[test]
fn clock_skew_is_reported_once_it_provably_exceeds_the_margin() {
    let mut cluster = Cluster::new(3);
    for (offsets, error_ms, count) in [([0, 16], 1, 0), ([0, 90], 80, 0), ([-10, 10], 1, 2), ([0, 20], 1, 1)] {
        cluster.clocks = [1, 2].map(id).into_iter().zip(offsets.map(|ms| ClockOffset { ms, error_ms })).collect();
        assert_eq!(cluster.health().findings.len(), count, "{offsets:?}");
    }
    assert!(cluster.says("n2 has a clock that is 20 ms ahead of the others"));
}

#[test]
fn only_lasting_divergence_is_reported() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].stats.out_of_sync_partitions = Some(3);
    for (millis, expected) in [(1_000, &[][..]), (9_000, &["catching_up"]), (90_000, &["out_of_sync"])] {
        cluster.nodes[1].stats.out_of_sync_ms = Some(millis);
        assert_eq!(cluster.findings(), expected);
    }
}

#[test]
fn failed_requests_are_reported_for_thirty_seconds() {
    let mut series = TimeSeries::default();
    for t in 0..=15 {
        let counts = [("quorum".to_owned(), u64::from(t == 0)), ("rejected".to_owned(), 9)].into();
        series.add((Sample { t, counts, ..Sample::default() }, CurrentStats::default()));
        assert_eq!(load_findings("n0", &series).len(), usize::from(t < 15));
    }
}

#[test]
fn few_failed_requests_are_not_critical() {
    use sloop_admin_api::health::Severity::{Critical, Warning};
    for (failed, ok, severity) in [(1, 0, Warning), (50, 100_000, Warning), (50, 1_000, Critical)] {
        let mut series = TimeSeries::default();
        let counts = [("quorum".to_owned(), failed), ("ok".to_owned(), ok)].into();
        series.add((Sample { counts, ..Sample::default() }, CurrentStats::default()));
        assert_eq!(load_findings("n0", &series)[0].severity, severity, "{failed} failed and {ok} succeeded");
    }
}

#[test]
fn upgrade_that_is_not_finalized_gets_advice() {
    let mut cluster = Cluster::new(3);
    cluster.view.version = ClusterVersion::PREVIOUS;
    for node in &mut cluster.nodes {
        node.max_cluster_version = Some(ClusterVersion::LATEST.0);
    }
    let [upgrade] = &cluster.health().findings[..] else { panic!("{:?}", cluster.findings()) };
    assert!(upgrade.severity == Severity::Info && upgrade.advice.contains("finalize-upgrade"), "{upgrade}");
}

#[test]
fn stopped_garbage_collection_names_its_share_and_its_cause() {
    let stopped = |cluster: &Cluster| {
        let finding = cluster.health().findings.into_iter().find(|finding| finding.name == "gc_stopped")?;
        Some(format!("{}. {}", finding.summary, finding.cause))
    };
    let mut cluster = Cluster::with_layout(13, layout(&[""; 12], ReplicationConfig::default()));
    cluster.view.cleaned_up = Some(cluster.view.members.iter().map(|member| member.node).collect());
    cluster.stop(&[12]);
    assert_eq!(stopped(&cluster), None, "the staged node has confirmed that it stores nothing");
    cluster.reports[0].corrupt = (0..PARTITIONS).collect();
    assert!(stopped(&cluster).unwrap().contains("It waits for n0,"));
    cluster.reports[0].corrupt.clear();

    cluster.stop(&[3]);
    let held = (0..PARTITIONS).filter(|partition| cluster.view.layout.holders(Partition(*partition)).contains(&id(3)));
    let finding = stopped(&cluster).unwrap();
    assert!(finding.contains(&format!("in {} of 64 partitions. It waits for n3,", held.count())), "{finding}");

    cluster.view.cleaned_up.as_mut().unwrap().retain(|node| *node != id(12));
    let finding = stopped(&cluster).unwrap();
    assert!(finding.contains("in 64 of 64 partitions. It waits for n3, n12,"), "{finding}");
}
