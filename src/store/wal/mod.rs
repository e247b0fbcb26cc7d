//! The write-ahead log of one core: what it writes and when, and how it is replayed after a crash.
//!
//! A [`log`] is a list of [`segment`]s. Each segment is a file that is filled with zeros before its first use. It is
//! used again when the LSM tree has all of its records. Each group commit is one write of [`record`]s.
//!
//! [`replay()`] reads the segments of all logs, and tells an unfinished tail from damage. The disk I/O is in
//! `sloop-runtime`.

pub mod log;
pub mod segment;
pub mod record;
pub mod replay;

pub use log::{SegmentRequest, Wal, WalWrite};
pub use replay::{LoggedRecord, Replay, ReplayError, SegmentFile, TornTail, WalCorruption, replay};
pub use segment::{SegmentId, SegmentSalt, SpareSegment};
