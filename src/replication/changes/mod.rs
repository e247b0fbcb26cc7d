//! The data of the change feed (docs/internals/changes.md): each node's log of changed keys, and a consumer's cursor,
//! which has a position in every log. `coordinator/changes.rs` reads the logs, and `sloop-store` writes them.

mod log;
mod cursor;

pub use self::cursor::{Barrier, ChangeCursor, MemberPosition, Proof, ReadState};
pub use self::log::{LogBlock, LogPage, LogPosition, LogQuery, SegmentName};
