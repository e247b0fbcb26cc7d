//! Decides whether clients are better off with another node, because this one cannot reach a quorum.
//!
//! [`Availability`] tells which requests fail through a node, as it does for the status. A node *defers* to others if
//!
//! 1. it cannot read any partition, or
//! 2. its side of the network does not serve most partitions, and the nodes outside could serve more, or
//! 3. a peer serves more. If this node serves most partitions, the peer must also serve everything that it serves.
//!
//! An unreachable node is indistinguishable from a dead one, so the second case assumes that it is running. The third
//! leaves the best node ready, because every node ranks the same reports in the same order.

#![expect(clippy::disallowed_types, reason = "the front-end threads share the cache, and no shard uses it")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sloop_replication::quorum::Quorums;
use sloop_replication::ring::View;
use sloop_wire::types::NodeId;

use super::availability::{Availability, peers};
use super::model::{NodeReport, Outage, Reports};

/// What a node serves, compared with the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assessment {
    pub(super) outage: Outage,
    pub(super) defers_to: Option<Alternative>,
}

/// Where a node's clients should go instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alternative {
    /// Any node that this one does not reach.
    UnreachableNodes,
    Peer(NodeId),
}

impl Assessment {
    /// Assesses the node `view.me`, which has no link to the `unreachable` members. `reports` are from its other peers.
    /// Only links count, because failed disks and corrupt data have rules of their own.
    pub(super) fn assess(view: &View, unreachable: &BTreeSet<String>, reports: &Reports) -> Assessment {
        let mut links: BTreeMap<NodeId, NodeReport> = reports
            .iter()
            .map(|(node, report)| (*node, NodeReport::with_unreachable(report.unreachable.clone())))
            .collect();
        links.insert(view.me, NodeReport::with_unreachable(unreachable.clone()));
        let availability = Availability { view, reports: &links.iter().map(|(node, links)| (*node, links)).collect() };
        let outage = availability.outage();

        let partitions = view.layout.partitions();
        if outage.is_total(partitions) || (!outage.serves_most(partitions) && is_on_weaker_side(&availability)) {
            return Assessment { outage, defers_to: Some(Alternative::UnreachableNodes) };
        }
        let quorums = Quorums::of(&view.layout);
        let has_local_quorums = quorums.has_local_reads || quorums.has_local_writes;
        let better = reports.iter().find(|(peer, report)| {
            let Some(theirs) = &report.outage else { return false };
            // A peer that is cut off from the same nodes looks better only if one of the two has stale reports.
            if report.unreachable.is_superset(unreachable) || theirs.rank() >= outage.rank() {
                return false;
            }
            let is_comparable = !has_local_quorums || view.is_in_local_region(&view.layout, **peer);
            !outage.serves_most(partitions) || (is_comparable && theirs.is_subset(&outage))
        });
        let defers_to = better.map(|(peer, _)| Alternative::Peer(*peer));
        Assessment { outage, defers_to }
    }

    /// Returns the outage for other nodes to compare theirs with. A node that defers to a peer still has one, because
    /// following such nodes leads to one that is ready.
    pub(super) fn reported_outage(&self) -> Option<Outage> {
        (self.defers_to != Some(Alternative::UnreachableNodes)).then(|| self.outage.clone())
    }
}

/// Returns whether the nodes that this one reaches, directly or through a peer, cannot serve most partitions together,
/// and the others could serve more.
fn is_on_weaker_side(availability: &Availability) -> bool {
    let view = availability.view;
    let (inside, outside): (Vec<NodeId>, Vec<NodeId>) =
        peers(view).map(|peer| peer.node).chain([view.me]).partition(|node| availability.is_reachable(*node));
    let outage_without = |me: NodeId, missing: &[NodeId]| {
        let links = NodeReport::with_unreachable(missing.iter().map(|node| view.node_name(*node)).collect());
        Availability { view: &View { me, ..view.clone() }, reports: &[(me, &links)].into() }.outage()
    };
    let ours = outage_without(view.me, &outside);
    // With local quorums, the outage depends on the region of the client.
    let regions: BTreeMap<&str, NodeId> = outside.iter().map(|node| (view.region_of(*node), *node)).collect();
    !ours.serves_most(view.layout.partitions())
        && regions.into_values().any(|node| outage_without(node, &inside).rank() < ours.rank())
}

/// The latest assessment of this node, and the reports that it is based on. An assessment visits every partition, which
/// is too slow for each health check.
#[derive(Debug, Default)]
pub struct AssessmentCache(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    /// The members that were unreachable when the other fields were set.
    unreachable: BTreeSet<String>,
    reports: BTreeMap<NodeId, NodeReport>,
    assessment: Option<(Arc<View>, Arc<Assessment>)>,
}

impl AssessmentCache {
    /// Assesses this node. Reports from before its links last changed are ignored.
    pub(super) fn get(&self, view: &Arc<View>, unreachable: &BTreeSet<String>) -> Arc<Assessment> {
        let mut cached = self.lock();
        if cached.unreachable != *unreachable {
            *cached = Cached { unreachable: unreachable.clone(), ..Cached::default() };
        }
        if let Some((assessed, assessment)) = &cached.assessment
            && Arc::ptr_eq(assessed, view)
        {
            return Arc::clone(assessment);
        }
        let reports = cached.reports.iter().map(|(node, report)| (*node, report)).collect();
        let assessment = Arc::new(Assessment::assess(view, unreachable, &reports));
        cached.assessment = Some((Arc::clone(view), Arc::clone(&assessment)));
        assessment
    }

    /// Replaces the reports with those that were collected while these members were `unreachable`.
    pub(super) fn set_reports(&self, unreachable: BTreeSet<String>, reports: BTreeMap<NodeId, NodeReport>) {
        *self.lock() = Cached { unreachable, reports, assessment: None };
    }

    fn lock(&self) -> MutexGuard<'_, Cached> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
