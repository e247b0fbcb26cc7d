//! Outgoing connections, to the cores of other nodes.

pub mod dial;
pub mod link;
pub mod links;
mod probe;
