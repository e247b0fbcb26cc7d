//! Replica selection and request hedging, shared by the client and the coordinator.
//!
//! [`peers`] tracks the latency and health of each replica, which decide where a request goes and when it is hedged.
//! [`budget`] caps the extra load that hedges cause. Neither reads a clock or does any I/O.
//!
//! Source: Dean and Barroso, "The Tail at Scale" (CACM, 2013), on hedged requests.

pub mod peers;
mod latency;
pub mod budget;

use std::time::Duration;

/// How long a request without a quorum waits before the coordinator asks a further node (a hedge), as long as nothing
/// is known of the latencies of the owners. This is several times the round trip and disk write of a healthy node.
pub const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(25);

/// The coordinator never hedges a read earlier than this.
pub const MIN_HEDGE_DELAY: Duration = Duration::from_millis(1);

/// The coordinator never hedges a read later than this. What is known of an owner's latency includes past faults, and a
/// core with few reads remembers them for long.
pub const MAX_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// A core that has said that it is saturated gets no hedges for this long.
pub const SATURATION_COOLDOWN: Duration = Duration::from_millis(100);
