//! The load generator behind `sloop bench`, `sloop lab` and the comparisons with other stores.
//!
//! A [`workload`] chooses the operations and keys, and a [`dialect::Codec`] encodes the requests: [`sloop`] for
//! sloop's own protocol. The [`driver`] sends them over many connections and counts the results in a [`tally`]. A
//! [`recorder`] writes a history, and the [`report`] prints the result.

pub mod workload;
pub mod samples;
pub mod codec;
pub mod sloop_codec;
pub mod recorder;
pub mod driver;
pub mod stats;
pub mod report;

/// Reads the monotonic clock.
#[expect(clippy::disallowed_methods, reason = "latencies of real processes are what this is about")]
pub fn now() -> std::time::Instant {
    std::time::Instant::now()
}
