//! Faults of one real process: kills, pauses, full disks, flipped bits, and clients that send random data or nothing.
//!
//! Some tests need root, a loop device or many file descriptors, and fail if the machine lacks them. The counts and the
//! random seed are settings (`crate::dice`).

mod bystander;
mod dripping;
mod fairness;
mod first_bytes;
mod flips;
mod full_disk;
mod kill;
pub(crate) mod mount;
mod noise;
mod read_only;
mod recorded;
mod silent;
mod stop;
