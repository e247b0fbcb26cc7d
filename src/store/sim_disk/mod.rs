//! A simulated disk and LSM tree, for tests and for the simulator. The [`Disk`] loses, tears and reorders writes that
//! were not durable yet, and flips bits. After a crash, the [`Tree`] has each flush completely or not at all.

mod disk;
mod rng;
mod tree;

#[cfg(test)]
mod tests;

pub use disk::Disk;
pub use rng::Rng;
pub use tree::Tree;
