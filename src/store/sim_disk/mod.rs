//! A simulated disk and LSM tree, for tests and for the simulator. The [`SimDisk`] loses, tears and reorders writes that
//! were not durable yet, and flips bits. After a crash, the [`SimLsm`] has each flush completely or not at all.

mod disk;
mod rng;
mod tree;

#[cfg(test)]
mod tests;

pub use disk::SimDisk;
pub use rng::Rng;
pub use tree::SimLsm;
