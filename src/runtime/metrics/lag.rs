//! The replication lag of a worker behind each region (docs/reference/metrics.md).

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::Gauge;
use sloop_replication::shard::RegionLag;
use sloop_wire::types::Instant;

use super::register::Registrar;

const REPLICATION_LAG: &str = "sloop_replication_lag_seconds";

const HELP: &str = "Upper bound on how far this node is behind the region; +Inf until one is proven.";

/// How often the lag is computed, which visits every partition. In between, it grows with the time that has passed.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// One gauge per region. The gauges of all workers are exported as their maximum.
pub struct LagMetrics {
    core: Registrar,
    measured_at: Option<Instant>,
    /// Each region's gauge, and its value in seconds at `measured_at`.
    regions: BTreeMap<String, (Gauge, f64)>,
}

impl LagMetrics {
    pub(super) fn new(core: Registrar) -> LagMetrics {
        LagMetrics { core, measured_at: None, regions: BTreeMap::new() }
    }

    /// Updates the gauges, and calls `measure` if that is due.
    pub fn publish(&mut self, now: Instant, measure: impl FnOnce() -> Vec<RegionLag>) {
        if self.measured_at.is_none_or(|time| now.since(time) >= MEASURE_INTERVAL) {
            self.measured_at = Some(now);
            self.replace(measure());
        }
        let elapsed = now.since(self.measured_at.unwrap_or(now)).as_secs_f64();
        for (gauge, seconds) in self.regions.values() {
            gauge.set(seconds + elapsed);
        }
    }

    fn replace(&mut self, lags: Vec<RegionLag>) {
        let mut previous = std::mem::take(&mut self.regions);
        for RegionLag { region, lag } in lags {
            let register = || self.core.with("region", &region).gauge(REPLICATION_LAG, HELP);
            let gauge = previous.remove(&region).map_or_else(register, |(gauge, _)| gauge);
            self.regions.insert(region, (gauge, lag.map_or(f64::INFINITY, |lag| lag.as_secs_f64())));
        }
        // A series cannot be removed, and a region that has left must not raise an alert.
        for (gauge, _) in previous.into_values() {
            gauge.set(0);
        }
    }
}
