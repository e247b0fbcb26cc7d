//! Measures the CPU time of the pure code, without disk, network or other threads.
//!
//! `cargo bench` runs all benchmarks, and `cargo bench -- sets` those with "sets" in their name.

#![allow(clippy::unwrap_used, reason = "a benchmark that cannot go on ends")]

mod clock;
mod sets;
mod wire;
mod placement;
mod requests;
mod store;
mod samples;

fn main() {
    divan::main();
}
