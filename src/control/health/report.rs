//! What a node reports about its own health.

use std::collections::BTreeSet;

use sloop_admin_api::format::age;
use sloop_admin_api::health::Finding;
use sloop_lsm::Shortage;
use sloop_replication::ring::{Member, View};
use sloop_runtime::disk_threads::maintenance::StoreHealth;
use sloop_tls::EXPIRY_WARNING;

use super::availability::peers;
use super::connections::rejection_findings;
use super::finding::Kind;
use super::model::{Disk, NodeReport};
use super::readiness::{self, Problem};
use crate::link_failures::LinkFailure;
use crate::node::NodeContext;
use crate::peer_slots::peer_cores;
use crate::timeseries::{Sample, TimeSeries};

/// Number of samples in which failed and slow requests are reported, which cover 30 s.
const RECENT_SAMPLES: usize = 15;
/// Failed requests are critical from this number and this percentage of all requests. A few fail whenever a node stops.
const CRITICAL_FAILURES: u64 = 10;
const CRITICAL_FAILURE_PERCENT: u64 = 1;
const MAX_P99_MS: f64 = 500.0;
const MAX_BACKPRESSURE: f64 = 0.25;
/// Minimum fraction of the disk that should be available for puts.
const MIN_WRITABLE: f64 = 0.2;

impl NodeReport {
    /// Reports on this node. It never touches the disk, which may hang.
    pub(crate) fn of(node: &NodeContext) -> NodeReport {
        let name = &*node.name;
        let problems = readiness::problems(node);
        let store = node.store_health.borrow().clone();
        let voting = node.heartbeats.voting();
        let disk = if problems.iter().any(Problem::is_disk_failure) {
            Disk::Failed
        } else if node.heartbeats.is_disk_full() {
            Disk::Full
        } else {
            Disk::Working
        };

        let mut findings: Vec<Finding> = problems.iter().map(|problem| problem.finding(name)).collect();
        findings.extend(space_finding(node, disk));
        findings.extend(store_findings(name, &store));
        if voting.has_lost_majority {
            findings.push(Kind::MAJORITY_LOST.of_node(
                name,
                "cannot recover some linearizable keys",
                "A majority of their replicas have lost data, so acknowledged writes may be missing.",
                "Stop the applications that hold locks, and run `sloop cluster scrub --accept-data-loss`.",
            ));
        } else if !voting.recovering.is_empty() && !voting.is_rejoining {
            findings.push(Kind::NOT_VOTING.of_node(
                name,
                &format!("does not vote in {} partitions", voting.recovering.len()),
                "After a restart or corruption, it first copies their linearizable keys from the other replicas.",
                "Start any replicas that are down, and do not stop another node.",
            ));
        }
        findings.extend(load_findings(name, &node.time_series.borrow()));
        findings.extend(rejection_findings(node));
        if !problems.contains(&Problem::CertificateInvalid) {
            findings.extend(certificate_finding(node));
        }

        let view = node.snapshot.borrow().view.clone();
        let mut unreachable = BTreeSet::new();
        let mut outage = None;
        if let Some(view) = &view {
            findings.extend(descriptor_finding(node, view));
            findings.extend(peers(view).filter_map(|peer| link_finding(node, view, peer)));
            unreachable = readiness::unreachable(node, view);
            if problems.iter().all(|problem| matches!(problem, Problem::NoQuorum { .. })) {
                outage = node.assessment.get(view, &unreachable).reported_outage();
            }
        }
        NodeReport {
            is_ready: !problems.iter().any(|problem| problem.is_blocking(node)),
            findings,
            layout: view.map_or(0, |view| view.newest_layout_id().number),
            disk,
            unreachable,
            corrupt: store.unreadable.union(&store.missing).map(|partition| partition.0).collect(),
            not_voting: voting.recovering.iter().map(|partition| partition.0).collect(),
            outage,
            keeps_change_log: Some(node.keeps_change_log),
        }
    }
}

fn space_finding(node: &NodeContext, disk: Disk) -> Option<Finding> {
    let advice = "Delete keys, enlarge the disk, or add nodes.";
    if disk == Disk::Full {
        let shortage = (node.status)().shortage;
        let cause = match shortage {
            Shortage::Space => "It stores no puts, but still serves reads and deletes.",
            Shortage::Inodes | Shortage::Quota => "It stores no puts, but still serves reads.",
        };
        let (summary, advice) = match shortage {
            Shortage::Space => ("has a full disk", advice),
            Shortage::Inodes => ("has no free inodes", "Delete other files on its file system: `df -i` counts them."),
            Shortage::Quota => ("has reached its disk quota", "Raise the quota, or delete other files under it."),
        };
        return Some(Kind::DISK_FULL.of_node(&node.name, summary, cause, advice));
    }
    let size = *node.time_series.borrow().current.levels.get("diskSize")?;
    let writable = (node.status)().writable_bytes as f64 / size;
    (disk == Disk::Working && writable < MIN_WRITABLE).then(|| {
        let cause = format!("Only {:.0}% of its disk is available for puts.", 100.0 * writable);
        Kind::DISK_LOW.of_node(&node.name, "is low on disk space", cause, advice)
    })
}

fn store_findings(name: &str, store: &StoreHealth) -> Vec<Finding> {
    let follow = "Follow the repair with `sloop cluster scrub`, and check the disk.";
    let mut findings = Vec::new();
    if !store.blocked.is_empty() {
        findings.push(Kind::REPAIR_BLOCKED.of_node(
            name,
            "has corrupt data that it cannot repair",
            "No healthy replica is known to have the unreadable keys.",
            "Check the disk, and start any replicas that are down. `sloop cluster scrub` explains how to continue.",
        ));
    } else if store.has_read_errors {
        let cause = "Its disk returns I/O errors. The node keeps the data, and tries again.";
        findings.push(Kind::STORE_CORRUPT.of_node(name, "cannot read its store", cause, "Check the kernel log."));
    } else if store.is_corrupt || !store.unreadable.is_empty() {
        let cause = "Some files of its store are unreadable.";
        findings.push(Kind::STORE_CORRUPT.of_node(name, "has corrupt data", cause, follow));
    }
    if !store.missing.is_empty() {
        let state = format!("is restoring {} partitions", store.missing.len());
        let cause = "It has dropped corrupt keys, and copies them from the other replicas.";
        findings.push(Kind::RESTORING.of_node(name, &state, cause, follow));
    }
    if let Some(path) = &store.unrestored_files {
        let cause = "It has dropped corrupt keys while another replica was corrupt or missing too, or there was none.";
        let advice = format!(
            "Restore the partitions that `sloop cluster scrub` lists from a backup, and then delete {}.",
            path.display()
        );
        findings.push(Kind::KEYS_LOST.of_node(name, "may have lost keys", cause, advice));
    }
    findings
}

pub(super) fn load_findings(name: &str, series: &TimeSeries) -> Vec<Finding> {
    let count = |counter| series.latest(RECENT_SAMPLES).filter_map(|sample| sample.counts.get(counter)).sum::<u64>();
    let find_bottleneck = "Look for a node with a slow disk or a busy CPU.";
    let reduce_load = "Reduce the write load, or add nodes.";
    let mut findings = Vec::new();
    if let failures @ 1.. = count("flushFailures") {
        let cause = format!("{failures} flushes failed in the last 30 s. Writes stop once its memory is full.");
        findings.push(Kind::FLUSH_FAILED.of_node(name, "cannot write its store", cause, "Check its log and its disk."));
    }
    if let failed @ 1.. = count("quorum") + count("error") {
        let cause = format!("{failed} requests failed in the last 30 s because of replica timeouts or errors.");
        let advice = "Unless another finding explains it, look for a node with a slow disk or a busy CPU.";
        let is_critical =
            failed >= CRITICAL_FAILURES && 100 * failed >= CRITICAL_FAILURE_PERCENT * (failed + count("ok"));
        let kind = if is_critical { Kind::REQUESTS_FAILING } else { Kind::FEW_REQUESTS_FAILING };
        findings.push(kind.of_node(name, "has failed requests", cause, advice));
    }
    if let rejected @ 1.. = count("overloaded") {
        let cause = format!("It rejected {rejected} requests in the last 30 s. Its log names the cause.");
        findings.push(Kind::OVERLOADED.of_node(name, "is overloaded", cause, reduce_load));
    }
    if series.current.levels.get("backpressure").is_some_and(|level| *level > MAX_BACKPRESSURE) {
        let cause = "It slows down writes until compaction has caught up.";
        findings.push(Kind::COMPACTION_BEHIND.of_node(name, "is behind with compaction", cause, reduce_load));
    }
    if series.latest(RECENT_SAMPLES).filter(|sample| is_slow(sample)).count() > RECENT_SAMPLES / 2 {
        let cause = format!("Its p99 latency was above {MAX_P99_MS} ms for most of the last 30 s.");
        findings.push(Kind::REQUESTS_SLOW.of_node(name, "is slow", cause, find_bottleneck));
    }
    findings
}

fn is_slow(sample: &Sample) -> bool {
    ["read", "write"].iter().filter_map(|kind| sample.times.get(*kind)?.percentile(0.99)).any(|p99| p99 > MAX_P99_MS)
}

fn certificate_finding(node: &NodeContext) -> Option<Finding> {
    let left = node.identity.tls.borrow().server.as_ref()?.time_left();
    let (kind, state) = if left.is_zero() {
        (Kind::CERTIFICATE_INVALID, "has an expired certificate".to_owned())
    } else if left < EXPIRY_WARNING {
        (Kind::CERTIFICATE_EXPIRING, format!("has a certificate that expires in {}", age(1_000 * left.as_secs())))
    } else {
        return None;
    };
    let advice = "Renew it (`sloop tls init`), or its CA if the node's log names that.";
    Some(kind.of_node(&node.name, &state, "Clients and nodes reject an expired certificate.", advice))
}

fn descriptor_finding(node: &NodeContext, view: &View) -> Option<Finding> {
    let (budget, peers) = (node.peer_slots.budget, peer_cores(view));
    let needed = budget.needed_limit(node.cores.count, &peers)?;
    let cause = format!("Its limit of {} open files is too low for links to {} nodes.", budget.limit, peers.len());
    let advice = format!("Raise it to {needed} or more (ulimit -n, LimitNOFILE), or use fewer cores (--cores).");
    Some(Kind::DESCRIPTORS_LOW.of_node(&node.name, "has too few file descriptors", cause, advice))
}

fn link_finding(node: &NodeContext, view: &View, peer: &Member) -> Option<Finding> {
    if !view.is_up(peer.node) {
        return None;
    }
    let (kind, LinkFailure { cause, advice }) = readiness::link_problem(node, peer.node)?;
    let cause = format!("{} responds to gossip, but {cause}.", peer.name);
    Some(kind.of_node(&node.name, &format!("cannot reach {}", peer.name), cause, advice))
}
