//! The formats that only nodes use: peer RPCs, gossip and layouts.
//!
//! They share the framing and the primitives of [`sloop_wire`]. The state machines never call this module.

pub mod layout;
pub mod auth;
pub mod peer_handshake;
pub mod gossip;
pub mod members;
pub mod peer;
mod sets;
mod changes;
#[cfg(test)]
mod tests;
