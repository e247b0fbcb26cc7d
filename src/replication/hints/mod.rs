//! Hinted handoff (Dynamo, §4.6).
//!
//! A hint is a durable record that a target node lacks the newest versions of a key. [`table`] holds the hints of a
//! shard, and [`delivery`] replays them when their target is reachable again.

pub(crate) mod delivery;
pub(crate) mod table;
