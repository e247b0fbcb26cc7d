//! Deterministic simulation testing in the style of FoundationDB: whole clusters run in one thread on virtual time,
//! under random faults that are reproducible from a seed (docs/internals/simulation.md).
//!
//! Each module uses only the modules above it:
//! ```text
//!   event          the events of the simulation
//!   rng            the source of all random decisions
//!   coverage       counters of the faults and states that a run has reached
//!   trace          the event log of a run
//!   run_config     sizes, latencies and fault rates, drawn from the seed
//!   assumptions    the limits within which faults are injected
//!   programs       Redis commands and scripts, and their interpreter
//!   checker        the history of the clients, the model and the invariants
//!   trace_format   one-line descriptions of messages
//!   cluster        nodes, disks and the network
//!   registers      the part of the workload that uses linearizable keys
//!   call           sending a client request, and receiving its reply
//!   library        the failover of the client libraries
//!   lister         the client that lists keys
//!   http_adds      the clients that repeat adds over HTTP, and the ports that run them
//!   clients        the workload
//!   operator       admin commands that change the membership
//!   faults         fault injection
//!   world          the event loop
//!   liveness       the phase in which requests must succeed
//!   outages        the phase in which they must keep succeeding while the faults move
//!   slow_nodes     the phase in which they must not notice slow nodes
//!   progress       the phase in which the layout changes while a fault lasts
//!   repeats        the phases in which a repeated add must count once
//!   run            the phases of a run, and sweeps (runs of many seeds)
//!   program        the command line
//!   scripts        short scripted tests
//! ```
//! The protocol, the wire format, the WAL, crash recovery and the memtable are the production code. The LSM tree is a
//! model in which a flush is atomic per tree. The simulator reads no clock and has no source of randomness but the
//! seed.

// The simulator is a default member of the workspace, so that `cargo test` tests it. Users who build sloop skip it.
#![cfg(any(test, feature = "simulator"))]

mod event;
pub mod regions;
mod rng;
pub mod coverage;
pub mod trace;
mod run_config;
mod assumptions;
mod programs;
mod hashes;
mod checker;
mod trace_format;
mod cluster;
mod registers;
mod call;
mod library;
mod lister;
mod consumer;
mod http_adds;
mod clients;
mod operator;
mod faults;
mod world;
mod liveness;
mod outages;
mod slow_nodes;
mod progress;
mod repeats;
pub mod run;
pub mod program;
#[cfg(test)]
mod scripts;
#[cfg(test)]
mod tests;

pub use checker::Violation;
pub use coverage::Coverage;
pub use rng::SimRng;
pub use run::{Options, Report, Sweep, Totals, run};
pub use run_config::Scenario;
