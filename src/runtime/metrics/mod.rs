//! What a core reports about itself: metrics, how much data it holds, and whether it responds.

mod register;
pub mod shard;
pub mod core;
pub mod holdings;
pub mod hotspots;
pub mod heartbeat;
