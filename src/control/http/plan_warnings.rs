//! Finds the likely mistakes in a plan, which an operator should see before committing it.

use std::collections::BTreeSet;

use sloop_replication::membership::{Plan, PlannedLoad};
use sloop_replication::ring::View;
use sloop_wire::ring::region_of;

/// A share is outsized from this percentage of what the node's weight alone would give it.
const OUTSIZED_PERCENT: u64 = 150;

/// With fewer partitions for each core of the cluster, the cores get uneven shares (docs/operating/scale.md).
const MIN_PARTITIONS_PER_CORE: usize = 4;

/// Warns if the nodes of the next layout have too many cores for the number of partitions.
pub(super) fn partition_warning(plan: &Plan, view: &View) -> Option<String> {
    let members = plan.loads.iter().filter(|load| load.zone.is_some()).filter_map(|load| view.member(load.node));
    let cores: usize = members.map(|member| usize::from(member.cores.count)).sum();
    let partitions = usize::from(view.layout.partitions());
    (partitions < MIN_PARTITIONS_PER_CORE * cores).then(|| {
        format!(
            "{cores} cores will share {partitions} partitions, fewer than {MIN_PARTITIONS_PER_CORE} per core, so \
             some will get far more work than others. Use fewer cores, or restore a backup into a cluster with more \
             `partitions`."
        )
    })
}

/// Warns about missing zones, new regions, outsized shares, and lost replicas that no node can take over.
pub(super) fn placement_warnings(plan: &Plan) -> Vec<String> {
    let loads = &plan.loads;
    let old_regions: BTreeSet<&str> = loads.iter().filter_map(|load| load.old_zone.as_deref()).map(region_of).collect();
    let had_zones = old_regions.iter().any(|region| !region.is_empty());
    let has_zones = loads.iter().filter_map(|load| load.zone.as_deref()).any(|zone| !zone.is_empty());
    let replicas: u64 = loads.iter().map(|load| u64::from(load.after)).sum();
    let total_weight: u64 = loads.iter().map(|load| u64::from(load.weight)).sum();

    let mut warnings = Vec::new();
    for PlannedLoad { name, zone, weight, before, after, .. } in loads {
        let Some(zone) = zone else { continue };
        let region = region_of(zone);
        if zone.is_empty() && has_zones {
            warnings.push(format!("{name} has no zone, unlike other nodes: run `sloop cluster zone {name} ZONE`."));
        } else if had_zones && has_zones && !old_regions.contains(region) {
            warnings.push(format!(
                "{name} is in the new region \"{region}\", and replicas are spread evenly over regions. If that is a \
                 mistake, run `sloop cluster zone {name} ZONE`."
            ));
        }
        let by_weight = (replicas * u64::from(*weight)).div_ceil(total_weight.max(1));
        if after > before && 100 * u64::from(*after) >= OUTSIZED_PERCENT * by_weight {
            warnings.push(format!(
                "{name} will store {after} partitions instead of the {by_weight} that match its weight. Give all \
                 zones and regions a similar total weight."
            ));
        }
    }
    let n = plan.next_replication.n;
    if plan.replication_factor < n.into() && loads.iter().any(|load| load.zone.is_none()) {
        warnings.push(format!("Too few nodes remain for {n} replicas. To restore them, add a node and commit again."));
    }
    warnings
}
