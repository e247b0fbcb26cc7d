//! The protocol: everything that sloop decides, as state machines with `handle(now, input) -> effects`.
//!
//! This crate uses no clock, socket, disk, thread or random numbers. A state machine takes an [`io::Input`] and
//! returns [`io::Effect`]s; the same inputs give the same effects on every machine. `runtime` carries out the effects,
//! and returns their results as inputs; `sim` does the same on virtual time. [`shard`] decides for one core,
//! [`membership`] for the whole node.

pub mod ids;
pub mod limits;
mod digest;
pub mod table;
pub mod queueing_delay;
mod state;
mod dedup;
mod timers;
mod stats;
pub mod background_work;
pub mod throttle;
mod hints;
mod view_change;
pub mod causality;
pub mod ring;
pub mod merkle;
pub mod quorum;
pub mod peer;
pub mod event;
pub mod io;
pub mod store;
pub mod scan;
pub mod gc_queue;
pub mod shard;
pub mod coordinator;
mod replica;
pub mod repair;
mod gc;
pub mod membership;
pub mod codec;
#[cfg(any(test, feature = "test-util"))]
pub mod adversary;

pub use self::dedup::{KeyHash, OPERATION_BYTES, ReplacedOperation};
pub use self::repair::divergent_keys::VERIFICATION_TTL;
pub use self::stats::Stats;
