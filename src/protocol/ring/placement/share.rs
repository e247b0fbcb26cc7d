//! Computes each node's share of the replicas: proportional to its weight, as far as the zone and distinctness
//! constraints allow.
//!
//! Consider P partitions with K replicas each, on nodes in Z zones. A partition spans min(Z, K) zones, so a zone has at
//! most K - min(Z, K) + 1 of its replicas, and at least one if Z ≤ K. Within these bounds, the K * P replicas are
//! divided among the zones by weight, and any surplus or deficit is redistributed among the other zones. A zone's share
//! is divided among its nodes in the same way, with at most one replica of a partition per node. Each node then stores
//! its share, rounded down or up.
//!
//! Such a placement always exists: giving each node share / P of every partition is a fractional flow within all
//! bounds, and a flow problem with integer bounds that has a fractional solution also has an integral one.

use crate::ring::LayoutNode;

/// The number of replicas that a node should store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// The share, rounded down.
    pub(crate) floor: u32,
    /// The share, rounded up.
    pub(crate) ceil: u32,
}

/// A fractional number of replicas.
#[derive(Clone, Copy)]
struct Fraction {
    numerator: u128,
    denominator: u128,
}

/// The weight and bounds of a zone or a node.
struct Demand {
    weight: u128,
    min: u128,
    max: u128,
}

/// The zones of a layout, numbered in the order of their names.
pub(crate) struct Zones {
    /// The zone number of each node.
    pub(crate) zone_of: Vec<u16>,
    pub(crate) count: usize,
}

impl Zones {
    pub(crate) fn new(nodes: &[LayoutNode]) -> Zones {
        let mut names: Vec<&str> = nodes.iter().map(|node| &*node.zone).collect();
        names.sort_unstable();
        names.dedup();
        let number = |node: &LayoutNode| names.binary_search(&&*node.zone).expect("every zone is listed");
        let zone_of = nodes.iter().map(|node| u16::try_from(number(node)).expect("there are no more zones than nodes"));
        Zones { zone_of: zone_of.collect(), count: names.len() }
    }
}

/// Returns the share of each node, for `replicas` replicas per partition.
pub(crate) fn shares(partitions: u16, replicas: usize, nodes: &[LayoutNode], zones: &Zones) -> Vec<Share> {
    let partitions = u128::from(partitions);
    let spread = replicas.min(zones.count);
    let in_zone = |zone| (0..nodes.len()).filter(move |i| usize::from(zones.zone_of[*i]) == zone);
    let zone_demands = (0..zones.count).map(|zone| Demand {
        weight: in_zone(zone).map(|i| u128::from(nodes[i].weight)).sum(),
        min: if zones.count <= replicas { partitions } else { 0 },
        max: partitions * in_zone(zone).count().min(replicas - spread + 1) as u128,
    });
    let total = Fraction { numerator: partitions * replicas as u128, denominator: 1 };
    let mut shares = vec![Share { floor: 0, ceil: 0 }; nodes.len()];
    for (zone, part) in spread_by_weight(total, &zone_demands.collect::<Vec<_>>()).into_iter().enumerate() {
        let demands = in_zone(zone).map(|i| Demand { weight: nodes[i].weight.into(), min: 0, max: partitions });
        let parts = spread_by_weight(part, &demands.collect::<Vec<_>>());
        for (i, part) in in_zone(zone).zip(parts) {
            shares[i] = part.rounded();
        }
    }
    shares
}

/// Divides `total` by weight, within the bounds of each demand. A demand that would violate a bound is fixed at that
/// bound, and the rest is divided again until no bound is violated. If both lower and upper bounds are violated, those
/// with the larger total violation are fixed first.
fn spread_by_weight(total: Fraction, demands: &[Demand]) -> Vec<Fraction> {
    let mut fixed: Vec<Option<u128>> = vec![None; demands.len()];
    loop {
        let free = || demands.iter().zip(&fixed).filter(|(_, fixed)| fixed.is_none()).map(|(demand, _)| demand);
        let weight: u128 = free().map(|demand| demand.weight).sum();
        let taken: u128 = fixed.iter().flatten().sum();
        let remaining = total.numerator - taken * total.denominator;
        // A demand that is not fixed at a bound gets remaining * weight / scale. Cross-multiplying avoids the division.
        let scale = total.denominator * weight;
        let deficit: u128 = free().map(|demand| (demand.min * scale).saturating_sub(remaining * demand.weight)).sum();
        let excess: u128 = free().map(|demand| (remaining * demand.weight).saturating_sub(demand.max * scale)).sum();
        if deficit == 0 && excess == 0 {
            let part = |(demand, fixed): (&Demand, &Option<u128>)| match fixed {
                Some(replicas) => Fraction { numerator: *replicas, denominator: 1 },
                None => Fraction { numerator: remaining * demand.weight, denominator: scale },
            };
            return demands.iter().zip(&fixed).map(part).collect();
        }
        for (demand, fixed) in demands.iter().zip(&mut fixed).filter(|(_, fixed)| fixed.is_none()) {
            let part = remaining * demand.weight;
            if excess <= deficit && part < demand.min * scale {
                *fixed = Some(demand.min);
            }
            if excess >= deficit && part > demand.max * scale {
                *fixed = Some(demand.max);
            }
        }
    }
}

impl Fraction {
    fn rounded(self) -> Share {
        let to_u32 = |replicas: u128| u32::try_from(replicas).expect("no node holds a partition twice");
        let floor = to_u32(self.numerator / self.denominator);
        Share { floor, ceil: to_u32(self.numerator.div_ceil(self.denominator)).max(floor) }
    }
}
