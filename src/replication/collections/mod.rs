//! Containers whose behaviour is the same on every machine and in every run.

pub mod table;
pub(crate) mod timers;
