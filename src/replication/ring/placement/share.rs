//! Computes each node's share of the replicas: proportional to its weight, as far as the zone and distinctness
//! constraints allow.
//!
//! With P partitions of K replicas each, the K * P replicas are divided among the regions by weight, within the bounds
//! of each region (`domains`), and any surplus or deficit is redistributed among the others. A region's share is
//! divided among its zones in the same way, and a zone's share among its nodes, with at most one replica of a partition
//! per node. Each node then stores its share, rounded down or up.
//!
//! Such a placement always exists: giving each node share / P of every partition is a fractional flow within all
//! bounds, and a flow problem with integer bounds that has a fractional solution also has an integral one.

use super::domains::{Domain, Domains, ROOT};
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

/// The weight and bounds of a domain or a node.
struct Demand {
    weight: u128,
    min: u128,
    max: u128,
}

/// Returns the share of each node, in the order of `nodes`.
pub(crate) fn shares(partitions: u16, nodes: &[LayoutNode], domains: &Domains<'_>) -> Vec<Share> {
    let partitions = u128::from(partitions);
    let members = |domain: &Domain<'_>| &domains.order[domain.nodes.clone()];
    let mut shares = vec![Share { floor: 0, ceil: 0 }; nodes.len()];
    let mut parts = vec![Fraction { numerator: partitions * domains.all[ROOT].min as u128, denominator: 1 }];
    for (index, domain) in domains.all.iter().enumerate() {
        if domain.children.is_empty() {
            let demand = |&i: &usize| Demand { weight: nodes[i].weight.into(), min: 0, max: partitions };
            let demands: Vec<_> = members(domain).iter().map(demand).collect();
            for (&i, part) in members(domain).iter().zip(spread_by_weight(parts[index], &demands)) {
                shares[i] = part.rounded();
            }
        } else {
            let demands = domains.all[domain.children.clone()].iter().map(|child| Demand {
                weight: members(child).iter().map(|&i| u128::from(nodes[i].weight)).sum(),
                min: partitions * child.min as u128,
                max: partitions * child.max as u128,
            });
            // Domains are numbered breadth first, so the children come next in `parts`.
            parts.extend(spread_by_weight(parts[index], &demands.collect::<Vec<_>>()));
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
