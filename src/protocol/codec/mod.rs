//! Encodes what only nodes read: messages between peers, gossip, layouts and stored versions.
//!
//! The framing and the primitives are those of [`sloop_wire`]. The state machines never use this module.

pub mod versions;
pub mod layout;
pub mod auth;
pub mod peer_handshake;
pub mod gossip;
pub mod members;
pub mod peer;
#[cfg(test)]
mod tests;
