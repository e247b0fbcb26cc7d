//! The share of each node: its part of all copies by weight, as far as distinct nodes and zones allow.
//!
//! Assume K copies of P partitions, on nodes in Z zones. Each partition is in min(Z, K) zones. So a zone has
//! at most K - min(Z, K) + 1 copies of one partition. If there are no more zones than copies, a zone also has at least
//! one. Within these bounds, the K * P copies are divided among the zones by weight. What a bound takes or leaves is
//! divided among the other zones. The part of a zone is divided among its nodes in the same way, and each node holds a
//! partition at most once. A node owns its share, rounded down or up.
//!
//! Such a placement always exists. Give every node share / P of each partition: this keeps every bound. If a flow of
//! fractions keeps bounds in whole numbers, a flow of whole numbers keeps them too.

use crate::ring::LayoutNode;

/// How many copies one node should own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// The share, rounded down.
    pub(crate) floor: u32,
    /// The share, rounded up.
    pub(crate) ceil: u32,
}

/// A number of copies, as a fraction.
#[derive(Clone, Copy)]
struct Fraction {
    numerator: u128,
    denominator: u128,
}

/// A zone or a node that gets its part by weight, within bounds.
struct Demand {
    weight: u128,
    min: u128,
    max: u128,
}

/// The zones of a layout, by name.
pub(crate) struct Zones {
    /// The zone of each row, as an index.
    pub(crate) zone_of: Vec<u16>,
    pub(crate) count: usize,
}

impl Zones {
    pub(crate) fn new(rows: &[LayoutNode]) -> Zones {
        let mut names: Vec<&str> = rows.iter().map(|row| &*row.zone).collect();
        names.sort_unstable();
        names.dedup();
        let place = |row: &LayoutNode| names.binary_search(&&*row.zone).expect("all names are there");
        let of = rows.iter().map(|row| u16::try_from(place(row)).expect("no more zones than rows"));
        Zones { zone_of: of.collect(), count: names.len() }
    }
}

/// The share of each row.
pub(crate) fn shares(partitions: u16, copies: usize, rows: &[LayoutNode], zones: &Zones) -> Vec<Share> {
    let (once, spread) = (u128::from(partitions), copies.min(zones.count));
    let in_zone = |zone| (0..rows.len()).filter(move |row| usize::from(zones.zone_of[*row]) == zone);
    let zone_claims = (0..zones.count).map(|zone| Demand {
        weight: in_zone(zone).map(|row| u128::from(rows[row].weight)).sum(),
        min: if zones.count <= copies { once } else { 0 },
        max: once * in_zone(zone).count().min(copies - spread + 1) as u128,
    });
    let total = Fraction { numerator: once * copies as u128, denominator: 1 };
    let mut shares = vec![Share { floor: 0, ceil: 0 }; rows.len()];
    for (zone, part) in spread_by_weight(total, &zone_claims.collect::<Vec<_>>()).into_iter().enumerate() {
        let claims = in_zone(zone).map(|row| Demand { weight: rows[row].weight.into(), min: 0, max: once });
        let parts = spread_by_weight(part, &claims.collect::<Vec<_>>());
        in_zone(zone).zip(parts).for_each(|(row, part)| shares[row] = part.rounded());
    }
    shares
}

/// Divides `total` by weight, within the bounds of each claim. A claim whose part would break a bound gets exactly that
/// bound, and the others divide the rest. If both kinds of bounds are broken, the kind with the larger excess comes
/// first. This repeats until no bound is broken.
fn spread_by_weight(total: Fraction, claims: &[Demand]) -> Vec<Fraction> {
    let mut held: Vec<Option<u128>> = vec![None; claims.len()];
    loop {
        let free = || claims.iter().zip(&held).filter(|(_, held)| held.is_none()).map(|(claim, _)| claim);
        let weight: u128 = free().map(|claim| claim.weight).sum();
        let taken: u128 = held.iter().flatten().sum();
        let left = total.numerator - taken * total.denominator;
        // A part is left * weight / scale. The bounds are compared without a division.
        let scale = total.denominator * weight;
        let lacking: u128 = free().map(|claim| (claim.min * scale).saturating_sub(left * claim.weight)).sum();
        let beyond: u128 = free().map(|claim| (left * claim.weight).saturating_sub(claim.max * scale)).sum();
        if lacking == 0 && beyond == 0 {
            let part = |(claim, held): (&Demand, &Option<u128>)| match held {
                Some(copies) => Fraction { numerator: *copies, denominator: 1 },
                None => Fraction { numerator: left * claim.weight, denominator: scale },
            };
            return claims.iter().zip(&held).map(part).collect();
        }
        for (claim, held) in claims.iter().zip(&mut held).filter(|(_, held)| held.is_none()) {
            let part = left * claim.weight;
            if beyond <= lacking && part < claim.min * scale {
                *held = Some(claim.min);
            }
            if lacking <= beyond && claim.max * scale < part {
                *held = Some(claim.max);
            }
        }
    }
}

impl Fraction {
    fn rounded(self) -> Share {
        let whole = |copies: u128| u32::try_from(copies).expect("no node holds a partition twice");
        let floor = whole(self.numerator / self.denominator);
        Share { floor, ceil: whole(self.numerator.div_ceil(self.denominator)).max(floor) }
    }
}
