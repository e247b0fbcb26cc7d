//! Keeps every acknowledged write, through every crash (docs/STORAGE.md).
//!
//! A write goes to the write-ahead log of its core first ([`wal`]), and is durable when that log write ends. The
//! [`memtable`] serves it from then on. Later a [`Flush`] writes many keys to the LSM tree (`lsm`).
//!
//! The [`engine`] decides all of this for one core, and [`recovery`] restores the data after a crash. Both are pure
//! state machines. The runtime drives them with real files, and the tests drive them with the simulated disk of
//! [`sim_disk`].

pub mod dedup;
pub mod keyspace;
pub mod wal;
mod gc_queue;
pub mod memtable;
pub mod engine;
pub mod recovery;
pub mod sim_disk;
#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;

pub use engine::{AdmissionError, Engine, EngineConfig, EngineStats, Lookup};
pub use gc_queue::QueueRead;
pub use keyspace::{FlushedPositions, PartitionKey};
pub use memtable::MAX_PREFETCH;
pub use memtable::flush::{Flush, KeyVersions};
