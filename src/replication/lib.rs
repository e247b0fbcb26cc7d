//! sloop's replication protocol, as deterministic sans-I/O state machines: `handle(now, input) -> effects`.
//!
//! This crate uses no clock, socket, disk, thread or random number generator. A state machine takes an [`io::Input`]
//! and returns [`io::Effect`]s, and the same inputs produce the same effects on every machine. The `runtime` crate
//! performs the effects and feeds their results back as inputs; `sim` does the same in virtual time. There is one
//! [`shard`] per CPU core, and one [`membership`] state machine per node.
//!
//! The design follows DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store" (SOSP 2007).
//!
//! A module uses only those that are declared before it (`src/cli/tests/tidy.rs` checks this).

// Data, and the rules for it.
pub mod ids;
pub mod limits;
pub mod pause;
pub mod collections;
pub mod causality;
pub mod ring;
pub mod quorum;
pub mod merkle;
pub mod changes;

// What a shard exchanges with its peers and with the runtime.
pub mod peer;
pub mod io;

// What it remembers between two inputs.
pub mod throttle;
mod hints;
mod staleness;
mod ballots;
mod state;

// The protocols.
pub mod admission;
mod paxos;
mod replica;
pub mod coordinator;
pub mod repair;
mod gc;

// The two state machines, and the encoding of their messages.
pub mod shard;
pub mod membership;
pub mod codec;

// What the HTTP port runs on top of the shards.
pub mod claim;

pub use self::causality::dedup::{KeyHash, OPERATION_BYTES, ReplacedOperation};
pub use self::io::stats::Stats;
pub use self::staleness::divergent_keys::VERIFICATION_TTL;
