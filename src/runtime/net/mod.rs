//! Sockets that never block: their buffers, which of them are ready, and in which order they are served. Also the means
//! to wake a core that waits for them.

pub mod notifier;
pub mod poller;
pub mod stream;
pub mod ready_queue;
pub mod auth;
pub mod slots;
pub mod inbound;
pub mod batch;
pub mod dial;
pub mod link;
pub mod outbound;
mod probe;

/// Requests in flight on one connection between nodes, at most: a fifth of a second at 20,000 a second, which is what
/// all clients of a core send together. Both ends know this limit, and a node that exceeds it is not read from.
pub const MAX_PEER_REQUESTS: usize = 16_384;
