//! Simulates whole clusters in one thread, on virtual time, with random faults that a seed repeats
//! (docs/SIMULATION.md).
//!
//! Each module uses only the modules above it:
//! ```text
//!   event        everything that can happen, and to whom
//!   chance       the random decisions of a run
//!   coverage     what a run has reached
//!   trace        the lines that a run prints
//!   run_config   sizes, times and fault rates of a run
//!   checker      the model of what is true, and the invariants
//!   describe     requests and responses in a few words
//!   cluster      nodes, disks and the network between them
//!   clients      the requests of clients
//!   operator     changes of the cluster's members
//!   faults       the fault schedule
//!   world        the cluster, its clients and its operator
//!   run          one run from its beginning to its end, and many of them
//!   scenes       short scripted runs, as tests
//! ```
//! The protocol, the wire format, the log, its recovery and the memtable are the daemon's own code. The LSM tree is a
//! model: after a crash each flush is there as a whole or not at all. Only the seed decides: the simulator reads no
//! clock and no other source of random numbers.

mod event;
pub mod chance;
pub mod coverage;
pub mod trace;
mod run_config;
mod checker;
mod describe;
mod cluster;
mod clients;
mod operator;
mod faults;
mod world;
pub mod run;
#[cfg(test)]
mod scenes;
#[cfg(test)]
mod tests;

pub use chance::Random;
pub use checker::Violation;
pub use coverage::Coverage;
pub use run::{Options, Report, Sweep, Totals, run};
pub use run_config::Scenario;
