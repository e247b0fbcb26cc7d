//! A worker's networking: non-blocking sockets, epoll, inbound connections with their authorization, and the pool of
//! outbound links to other nodes.

pub mod notifier;
pub mod poller;
pub mod stream;
pub mod client_status;
pub mod ready_queue;
pub(crate) mod audit;
pub mod auth;
pub mod slots;
pub mod redis;
pub mod inbound;
pub mod batch;
pub mod dial;
pub mod lane;
pub mod link;
pub mod outbound;

/// Maximum number of requests in flight on one client connection. The handshake announces this limit.
pub const MAX_CLIENT_REQUESTS: usize = 1_024;

/// Maximum number of requests in flight on one connection between nodes, which carries the requests of all clients of a
/// worker. Both ends know this limit, and the receiver stops reading from a peer that exceeds it.
pub const MAX_PEER_REQUESTS: usize = 16_384;
