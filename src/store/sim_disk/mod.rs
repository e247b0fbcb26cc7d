//! A simulated disk and LSM tree for tests and the simulator. [`SimDisk`] loses, tears and reorders writes that were
//! not fsynced, and flips bits. After a crash, [`SimLsm`] may have a flush in only some of its trees.

mod disk;
mod rng;
mod tree;

#[cfg(test)]
mod tests;

pub use disk::SimDisk;
pub use rng::Rng;
pub use tree::SimLsm;
