//! Measures the CPU time of the pure code, without disk, network or other threads.
//!
//! `cargo bench` runs all benchmarks, and `cargo bench -- wire` only those with "wire" in their name.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod clock;
mod versions;
mod wire;
mod placement;
mod requests;
mod store;
mod fixtures;

fn main() {
    divan::main();
}
