//! The load generator behind `sloop bench`, `sloop lab` and the comparisons with other stores.
//!
//! A [`workload`] generates operations, and a [`codec::Codec`] encodes them for the server under test ([`sloop_codec`]
//! for sloop itself). The [`driver`] sends them over many connections, which [`routing`] can choose by key, and
//! collects [`stats`]. A [`recorder`] can record the run as a history for the checker.

pub mod workload;
pub mod samples;
pub mod codec;
pub mod sloop_codec;
pub mod recorder;
pub mod routing;
pub mod driver;
pub mod ring_watcher;
pub mod stats;
mod report;

/// Reads the monotonic clock.
#[expect(clippy::disallowed_methods, reason = "a load generator measures real time")]
pub fn now() -> std::time::Instant {
    std::time::Instant::now()
}
