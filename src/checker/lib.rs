//! A Jepsen-style checker that verifies recorded histories against the guarantees in docs/concepts/guarantees.md.
//!
//! A [`History`] records the requests of clients and the responses of one or more nodes, which may crash at any time.
//! [`check`] verifies that:
//! - no acknowledged write is lost, unless another write was allowed to replace it;
//! - deleted and overwritten data does not come back;
//! - reads return only what a client wrote;
//! - keys that start with `=` are [linearizable].
//!
//! [`jsonl`] is the file format. The crate does no I/O of its own.

pub mod history;
pub mod consistency;
pub mod linearizable;
pub mod jsonl;

pub use consistency::{Mode, Violation, ViolationKind, check};
pub use history::{
    AchievedLevel, Action, Event, History, InvalidEvent, ObservedVersion, OpId, Outcome, Replaces, RequestedLevel,
    Timestamp,
};
