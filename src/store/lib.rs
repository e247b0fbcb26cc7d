//! Keeps every acknowledged write, through every crash (docs/STORAGE.md).
//!
//! A write goes to the write-ahead log of its core first ([`wal`]), and is durable when that log write ends. The
//! [`memtable`] serves it from then on. Later a [`flush`] writes many keys to the LSM tree (`lsm`).
//!
//! The [`engine`] decides all of this for one core, and [`recovery`] restores the data after a crash. Both are pure
//! state machines. The runtime drives them with real files, and the tests drive them with the simulated disk of
//! [`memory`].

pub mod operations;
pub mod keyspace;
pub mod wal;
pub mod flush;
mod gc_queue;
mod slab;
pub mod memtable;
pub mod engine;
pub mod recovery;
pub mod portions;
pub mod memory;
#[cfg(any(test, feature = "test-util"))]
pub mod samples;

pub use engine::{Engine, EngineConfig, EngineStats, Lookup, Refusal};
pub use flush::{Flush, KeyState};
pub use gc_queue::QueueRead;
pub use keyspace::{Known, Place};
pub use memtable::PREFETCH_MAX;
