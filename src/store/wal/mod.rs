//! A shard's write-ahead log (WAL): its format, group commit, and replay after a crash.
//!
//! A [`log`] is a sequence of [`segment`]s: preallocated files that are recycled once all of their records have been
//! flushed to the LSM tree. Each group commit is a single write of [`record`]s, which are numbered by consecutive log
//! sequence numbers (LSNs).
//!
//! [`replay()`] reads the segments of all WALs, and distinguishes a torn tail from corruption. The file I/O, and with
//! it the fsync, is in `runtime/wal_writer.rs`.

pub mod log;
pub mod segment;
pub mod record;
pub mod replay;

pub use log::{SegmentRequest, Wal, WalWrite};
pub use replay::{LoggedRecord, Replay, ReplayError, SegmentFile, TornTail, WalCorruption, check_log_ends, replay};
pub use segment::{SegmentId, SegmentSalt, SpareSegment};
