//! sloop's replication protocol, as deterministic sans-I/O state machines: `handle(now, input) -> effects`.
//!
//! This crate uses no clock, socket, disk, thread or random number generator. A state machine takes an [`io::Input`]
//! and returns [`io::Effect`]s, and the same inputs produce the same effects on every machine. The `runtime` crate
//! performs the effects and feeds their results back as inputs; `sim` does the same in virtual time. There is one
//! [`shard`] per CPU core, and one [`membership`] state machine per node.
//!
//! The design follows DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store" (SOSP 2007).

pub mod ids;
pub mod tenant;
pub mod limits;
mod digest;
pub mod table;
pub mod queueing_delay;
mod state;
mod dedup;
mod timers;
mod pipelining;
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
pub mod ingest;
pub mod gc_queue;
pub mod admission;
pub mod shard;
pub mod coordinator;
mod replica;
mod paxos;
pub mod repair;
mod gc;
pub mod membership;
pub mod codec;
#[cfg(any(test, feature = "test-util"))]
pub mod adversary;

pub use self::dedup::{KeyHash, OPERATION_BYTES, ReplacedOperation};
pub use self::repair::divergent_keys::VERIFICATION_TTL;
pub use self::stats::Stats;
