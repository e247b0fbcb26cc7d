//! Tests the health of clusters that are described by a view and reports.

use std::collections::BTreeMap;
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

use super::finding::Kind;
use super::report::{Disk, load_findings};
use super::{NodeReport, assess};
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
    let node = |i: usize| LayoutNode { id: id(i), data_dir_id: 0, zone: zones[i].into(), weight: 1 };
    Arc::new(
        Layout::bootstrap(PARTITIONS, replication, node(0)).next((0..zones.len()).map(node).collect(), replication),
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
            self.nodes[index].liveness = Liveness::Down.into();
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
    assert_eq!(cluster.findings(), ["node_down", "partitions_under_replicated"]);
    assert!(cluster.says("The other nodes serve its keys"));

    cluster.stop(&[4, 5]);
    let [one, two, three] = [1, 2, 3].map(|count| with_replicas_on(&cluster.view.layout, &[3, 4, 5], count));
    let partitions = cluster.health().partitions;
    assert_eq!((partitions.under_replicated, partitions.lost), (one, three));
    assert_eq!(cluster.failing(), [two, 0, two, two], "fallbacks take the writes");
    assert!(two > 0 && !cluster.says("The other nodes serve its keys"));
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
    cluster.view.change = Some(Arc::new(LayoutChange { current, pending, step: ChangeStep::Transfer }));
    assert_eq!(cluster.failing(), [0, stuck, stuck, stuck]);
    assert!(stuck > 0 && cluster.says("The layout change waits for it"));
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
fn upgrade_is_a_warning_while_it_holds_up_garbage_collection() {
    for (version, severity) in [(ClusterVersion::FIRST, Severity::Warning), (ClusterVersion::SECOND, Severity::Info)] {
        let mut cluster = Cluster::new(3);
        cluster.view.version = version;
        for node in &mut cluster.nodes {
            node.max_cluster_version = Some(version.0 + 1);
        }
        cluster.reports[1].findings.push(Kind::DISK_FULL.of_node("n1", "has a full disk", "Cause.", "Delete keys."));
        let [disk, upgrade] = &cluster.health().findings[..] else { panic!("{:?}", cluster.findings()) };
        assert!(upgrade.severity == severity && upgrade.advice.contains("finalize-upgrade"), "{upgrade}");
        assert_eq!(disk.advice.contains("finalize-upgrade"), severity == Severity::Warning);
    }
}
