//! Faults of one real process: kills, pauses, full disks, flipped bits, and clients that send random data or nothing.
//!
//! Some tests need root, a loop device or many file descriptors, and fail if the machine lacks them. The counts and the
//! random seed are settings (`crate::settings`).

mod canary;
mod slow_clients;
mod fairness;
mod garbage_handshakes;
mod bit_rot;
mod full_disk;
mod kill;
pub(crate) mod mount;
mod garbage_input;
mod read_only;
mod workload;
mod idle_clients;
mod pause;
