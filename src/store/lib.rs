//! The storage engine: write-ahead log (WAL, or commit log), memtable and crash recovery (docs/internals/storage.md).
//!
//! A write is appended to its shard's [`wal`], and is durable once the group commit that contains it completes. From
//! then on the [`memtable`] serves it, until a [`Flush`] moves it to the LSM tree.
//!
//! The [`engine`] ties these together for one shard, and [`recovery`] replays the WAL after a crash. Both are pure
//! state machines: the runtime drives them with real files, and tests drive them with [`sim_disk`].

mod error;
mod tree_map;
pub mod dedup;
pub mod keyspace;
mod positions;
pub mod wal;
mod gc_queue;
pub mod memtable;
pub mod read;
pub mod scan;
pub mod changes;
pub mod engine;
pub mod driver;
pub mod recovery;
pub mod sim_disk;
#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;

pub use driver::{Fetch, ShardDriver};
pub use engine::{Engine, EngineConfig, EngineStats, Lookup};
pub use error::DiskError;
pub use gc_queue::QueueRead;
pub use keyspace::PartitionKey;
pub use memtable::MAX_PREFETCH;
pub use memtable::flush::{Flush, FlushPart, UnflushedKey};
pub use positions::FlushedPositions;
pub use tree_map::{TreeId, TreeMap};
