//! Fault injection on a single real process: kills, pauses, full disks, flipped bits and misbehaving clients.
//!
//! Some tests need root, a loop device or many file descriptors, and fail if those are unavailable. Iteration counts
//! and the random seed come from the environment (`crate::settings`).

mod canary;
pub(crate) mod corrupt_block;
mod slow_clients;
mod slow_transfers;
mod fairness;
mod garbage_handshakes;
mod bit_rot;
mod full_disk;
mod kill;
pub(crate) mod mount;
mod garbage_input;
pub(crate) mod raw;
mod read_only;
mod refusals;
mod workload;
mod idle_clients;
mod pause;
