//! Incoming connections, from clients and from other nodes.

pub mod access;
pub mod slots;
pub mod connection;
pub mod gather;
