//! What a core reports about itself: metrics, how much data it holds, and whether it responds.

mod register;
pub mod shard;
pub mod worker;
pub mod status;
pub mod hotspots;
pub mod heartbeat;
