//! Replica selection, failover and request hedging (speculative retry), shared by the client and the coordinator.
//!
//! [`peers`] tracks the latency and health of each replica, which decide where a request goes and when it is hedged.
//! [`distance`] tells how far away a replica is, and [`budget`] caps the extra load that hedges cause. [`call`] decides
//! every attempt of a client's request, from its [`failure`]s and what the [`hedger`] knows about slow nodes. None of
//! them reads a clock or does any I/O.
//!
//! Source: Dean and Barroso, "The Tail at Scale" (CACM, 2013), on hedged requests.

pub mod distance;
pub mod peers;
mod latency;
pub mod budget;
pub mod failure;
pub mod hedger;
pub mod call;

use std::time::Duration;

/// Minimum hedge delay of a read.
pub const MIN_HEDGE_DELAY: Duration = Duration::from_millis(1);

/// How long a peer core is excluded from hedged requests after it reports that it is saturated.
pub const SATURATION_COOLDOWN: Duration = Duration::from_millis(100);
