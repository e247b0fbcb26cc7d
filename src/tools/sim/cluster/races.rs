//! Races between garbage collection and clients. Collection acts on keys that no client has used for a while, and each
//! of its steps is short, so random requests would hardly ever fall between two of them.

use std::time::Duration;

use sloop_replication::causality::deletion::{Deletion, QueuePage};
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::env::Env;
use crate::coverage::CoveragePoint;
use crate::event::{Event, NodeIndex, WorldEvent};

/// Upper bounds on the delay of a step. The request is then still on its way, being written, or long finished.
const MAX_DELAYS_MS: [u64; 4] = [3, 30, 100, 400];

/// Maximum number of keys in one race.
const MAX_KEYS: usize = 3;

impl Env {
    /// Sometimes starts a race for keys that a sweep has found. Returns how long the page is then held up.
    pub(super) fn race_sweep(&mut self, node: NodeIndex, page: &QueuePage) -> Option<Duration> {
        if self.now >= self.races_until || !self.rng.per_mille(700) {
            return None;
        }
        self.race(
            node,
            page.entries.iter().map(|(position, _)| position.key.clone()).collect(),
            CoveragePoint::RacedSweep,
        )
    }

    /// Sometimes starts a race for keys that a round may be collecting. Returns how long the step that has just
    /// reached the node is then held up.
    pub(super) fn race_round(&mut self, node: NodeIndex, partition: Partition) -> Option<Duration> {
        if self.now >= self.races_until || !self.rng.per_mille(150) {
            return None;
        }
        let model = &self.checker.model.nodes[node];
        let horizon = model.latest_time.0.saturating_sub(self.config.min_expiry_delay().as_millis() as u64);
        let due = model.data.iter().filter(|(key, versions)| {
            self.ring().partition(key) == partition
                && Deletion::of(versions).is_some_and(|deletion| deletion.time.0 <= horizon)
        });
        self.race(node, due.map(|(key, _)| key.clone()).collect(), CoveragePoint::RacedRound)
    }

    fn race(&mut self, node: NodeIndex, mut keys: Vec<Key>, point: CoveragePoint) -> Option<Duration> {
        if keys.is_empty() {
            return None;
        }
        while keys.len() > MAX_KEYS {
            keys.swap_remove(self.rng.index(keys.len()));
        }
        self.coverage.hit(point);
        self.log(|_| format!("-- n{node}: {}: {keys:?}", point.name()));
        self.schedule(Duration::ZERO, Event::World(WorldEvent::Collecting(node, keys)));
        let max_delay = Duration::from_millis(self.rng.pick(&MAX_DELAYS_MS));
        Some(self.rng.duration(Duration::ZERO, max_delay))
    }
}
