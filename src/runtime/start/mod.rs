//! The start and the end of a node.

pub mod memory;
pub mod config;
pub mod opening;
mod repairing;
pub mod launch;
pub mod node;
