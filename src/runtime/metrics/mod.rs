//! What a worker reports about itself: Prometheus metrics, key counts and repair progress, hot keys, and liveness.

pub mod register;
pub mod export;
pub mod shard;
pub mod redis;
pub mod worker;
pub mod lag;
pub mod lsm;
pub mod status;
pub mod hotspots;
pub mod heartbeat;
