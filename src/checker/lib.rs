//! Checks histories of operations against the promises of docs/PROMISES.md. Pure code, which the tests, the load
//! generator and the command line share.
//!
//! A history has what clients asked and what one or more nodes replied. The nodes may have been killed at any moment.
//! The checkers verify three things:
//! - Every acknowledged write is there, unless another write was allowed to replace it.
//! - Deleted data stays deleted.
//! - Nothing is there that nobody wrote.
//!
//! There are two checkers. The one for clusters ([`cluster`]) accepts every history. The one for a single node
//! ([`judge`](mod@judge)) finds more errors, because all readers of a single node see the same writes.

pub mod history;
pub mod judge;
pub mod consistency;
pub mod jsonl;

pub use history::{
    AchievedLevel, Action, Event, History, InvalidEvent, ObservedVersion, OpId, Outcome, Replaces, RequestedLevel,
    Timestamp,
};
pub use judge::{Violation, judge};
