//! How the workers' values of a metric become the series that a node exports.
//!
//! Each worker registers its metrics with a [`CORE`] label, and gets values of its own to update, so that no two cores
//! write to the same one. Few series keep that label, or a node with 64 cores would export tens of thousands.

use metrics::Key;

use super::worker::OPERATIONS;

/// The label that identifies a worker.
pub const CORE: &str = "core";

/// Returns whether a series is exported for each core, which lets an operator find a hot or stalled one.
pub fn is_per_core(key: &Key) -> bool {
    let is_success = || key.labels().any(|label| (label.key(), label.value()) == ("outcome", "ok"));
    key.name().starts_with("sloop_core_") || (key.name() == OPERATIONS && is_success())
}

/// Combines two workers' values of a gauge. Amounts are added, and for all else the worse value counts. The result is
/// NaN, which means unknown, if either value is.
pub fn combine_gauges(name: &str, a: f64, b: f64) -> f64 {
    if a.is_nan() || b.is_nan() {
        return f64::NAN;
    }
    match name {
        "sloop_dedup_window_seconds" => a.min(b),
        "sloop_peer_health" | "sloop_members_cleaning_up" => a.max(b),
        _ if name.ends_with("_seconds") => a.max(b),
        _ => a + b,
    }
}
