//! The control thread: HTTP API, metrics, membership, and the acceptor of the binary port. It reaches the cores through
//! one bounded [`Door`](crate::runtime::core::door::Door), and never delays them.

pub(crate) mod members_shown;
pub(crate) mod node;
pub(crate) mod listener;
pub(crate) mod handshake;
pub(crate) mod members;
pub(crate) mod gossip;
pub(crate) mod names;
pub(crate) mod bootstrap;
pub(crate) mod settle;
pub(crate) mod acceptor;
pub(crate) mod dialer;
pub(crate) mod http;
pub(crate) mod metrics;
mod histograms;
pub(crate) mod history;
pub(crate) mod notify;
#[cfg(test)]
mod testing;
