//! The assumptions of docs/concepts/guarantees.md, in the same order. The fault injector stays within them, so that no
//! check of a history has to ask which faults have happened.
//!
//! 1. Disks honour fsync, and nodes are not malicious. No fault does otherwise.
//! 2. Fewer than W copies of a write are destroyed before repair: [`min_w`] and [`may_lose_data`].
//! 3. A removed node is shut down: [`may_resume_removed_nodes`].
//! 4. No node runs from an old disk image: [`may_roll_back`]. A node with an empty disk always has its `join` list.
//! 5. No monotonic clock jumps forward. One may drift, or stand still during a suspend.
//!
//! Clocks may be wrong. The guarantees that depend on them hold to within [`clock_error`], except that a linearizable
//! key expires at most 2 s early until half of the clocks have been wrong. Only one node's wall clock ever stops.
//!
//! Paxos defends itself against breaches of 3 and 4. Runs that have nothing but calls on linearizable keys test those
//! defences, and their histories must be just as correct.

use std::time::Duration;

use crate::run_config::RunConfig;

/// Maximum offset of a wall clock.
pub(super) const MAX_CLOCK_OFFSET_MS: i64 = 3_600_000;

/// The error of correct clocks, which count milliseconds, together with the latency of a healthy local network.
const MIN_CLOCK_ERROR: Duration = Duration::from_millis(3);

/// Returns the smallest W that clients may ask for, and the smallest N that the operator may choose.
pub(crate) fn min_w(config: &RunConfig) -> u8 {
    if config.fault_mix.losses + config.fault_mix.rollbacks > 0 { 2 } else { 1 }
}

/// Whether a node may lose data, given how many have done so since the cluster was last quiescent. Removing or
/// replacing a node counts as a loss, and so does corruption.
pub(crate) fn may_lose_data(config: &RunConfig, losses: u8) -> bool {
    losses + 1 < min_w(config)
}

/// Whether a node that was paused when the operator removed it may continue, instead of being shut down.
pub(crate) fn may_resume_removed_nodes(config: &RunConfig) -> bool {
    has_only_calls(config)
}

/// Whether a node may start from an image that is too recent for the cluster to reject, while clients are busy.
pub(crate) fn may_roll_back(config: &RunConfig) -> bool {
    has_only_calls(config)
}

fn has_only_calls(config: &RunConfig) -> bool {
    config.linearizable == 1_000 && !config.has_lister
}

/// Returns the most by which two nodes can disagree on when something happened. It includes the latency of a healthy
/// link, which a node does not count as part of a request's age.
pub(crate) fn clock_error(config: &RunConfig) -> Duration {
    if config.has_correct_clocks() {
        MIN_CLOCK_ERROR + config.max_rtt() / 2
    } else {
        // The third part is for drift.
        Duration::from_millis(3 * MAX_CLOCK_OFFSET_MS.unsigned_abs())
    }
}
