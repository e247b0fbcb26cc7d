//! Replica selection and request hedging (speculative retry), shared by the client and the coordinator.
//!
//! [`peers`] tracks the latency and health of each replica, which decide where a request goes and when it is hedged.
//! [`distance`] tells how far away a replica is, and [`budget`] caps the extra load that hedges cause. None of them
//! reads a clock or does any I/O.
//!
//! Source: Dean and Barroso, "The Tail at Scale" (CACM, 2013), on hedged requests.

pub mod distance;
pub mod peers;
mod latency;
pub mod budget;

use std::time::Duration;

/// Hedge delay while the replicas' latencies are unknown. It is several times the round trip and fsync of a healthy
/// node on the same site. Round trips to other sites are added to this and the following delays.
pub const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(25);

/// Minimum hedge delay of a read.
pub const MIN_HEDGE_DELAY: Duration = Duration::from_millis(1);

/// Maximum hedge delay of a read. Latency estimates include past failures, which take long to decay at a low read rate.
pub const MAX_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// How long a peer core is excluded from hedged requests after it reports that it is saturated.
pub const SATURATION_COOLDOWN: Duration = Duration::from_millis(100);
