//! The wide-area network of a run: which region a node is in, and how far apart the regions are.

use std::time::Duration;

use crate::event::NodeIndex;
use crate::rng::SimRng;

/// Size of a large value, in bytes.
pub(crate) const LARGE_VALUE_BYTES: u64 = 48 * 1_024;

/// Bytes per second in one Mbit/s.
pub(crate) const MBIT: u64 = 125_000;

/// Two or three regions, over which the nodes are dealt in turn. Each region is a zone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Regions {
    pub count: usize,
    /// The round-trip times between the regions a and b, a and c, and b and c.
    pub rtts: [Duration; 3],
    /// The bandwidth from each region to each other one.
    pub bytes_per_second: u64,
    /// Puts of [`LARGE_VALUE_BYTES`], per thousand puts.
    pub large_values: u64,
}

impl Regions {
    pub(crate) fn draw(rng: &mut SimRng) -> Regions {
        let max_rtt = Duration::from_millis(rng.pick(&[80, 200, 400]));
        Regions {
            count: 2 + rng.index(2),
            rtts: [(); 3].map(|()| rng.duration(Duration::from_millis(30), max_rtt)),
            bytes_per_second: rng.pick(&[16, 100, 1_000]) * MBIT,
            large_values: rng.pick(&[0, 0, 30]),
        }
    }

    /// Draws three zones that are either on one site, or up to 60 ms apart.
    pub(crate) fn draw_three_zones(rng: &mut SimRng) -> Regions {
        let mut rtts = [Duration::ZERO; 3];
        if rng.per_mille(500) {
            rtts = rtts.map(|_| rng.duration(Duration::from_millis(30), Duration::from_millis(60)));
        }
        Regions { count: 3, rtts, bytes_per_second: 1_000 * MBIT, large_values: 0 }
    }

    pub(crate) fn region_of(&self, node: NodeIndex) -> usize {
        node % self.count
    }

    pub(crate) fn zone_of(&self, node: NodeIndex) -> &'static str {
        ["a", "b", "c"][self.region_of(node)]
    }

    /// Returns the round-trip time between the regions of two nodes, which is zero within a region.
    pub(crate) fn rtt(&self, one: NodeIndex, other: NodeIndex) -> Duration {
        let (one, other) = (self.region_of(one), self.region_of(other));
        if one == other { Duration::ZERO } else { self.rtts[one + other - 1] }
    }

    pub(crate) fn max_rtt(&self) -> Duration {
        if self.count == 2 { self.rtts[0] } else { self.rtts[0].max(self.rtts[1]).max(self.rtts[2]) }
    }

    /// Returns how long the link between two regions takes to carry `bytes`.
    pub(crate) fn transmission_time(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes * 1_000_000 / self.bytes_per_second)
    }
}
