//! Membership, which runs on the control thread, and the HTTP API and the handshakes of all ports, which run on the
//! [`frontend`] threads. They reach the workers only through the bounded channels of a
//! [`WorkerHandle`](sloop_runtime::worker::handle::WorkerHandle), so they never block the data path.

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

mod api_types;
pub mod cluster_snapshot;
pub mod node;
pub mod frontend;
mod time_slice;
pub mod pool;
pub mod health;
pub mod descriptors;
pub mod peer_slots;
pub mod listener;
mod auth_failures;
pub mod handshake;
pub mod link_failures;
pub mod member_rpc;
pub mod gossip;
pub mod dns;
pub mod bootstrap;
pub mod startup;
pub mod acceptor;
pub mod redis;
pub mod dialer;
pub mod http;
pub mod metrics;
mod histogram;
pub mod recorder;
pub mod timeseries;
pub mod systemd;
#[cfg(test)]
mod testing;
