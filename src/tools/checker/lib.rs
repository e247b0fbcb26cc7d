//! Checks recorded histories against the guarantees in docs/concepts/guarantees.md, in the style of Jepsen.
//!
//! A [`History`] has only what clients have seen: requests, values, the flags of replies, and time. It has no version
//! ids, no state of any node, and no record of faults. The simulator, `sloop torture` and `sloop check` all use this
//! crate.
//!
//! [`jsonl`] is the file format. The crate does no I/O of its own.

pub mod history;
mod violation;
mod ordinary;
mod fields;
pub mod linearizable;
mod register;
pub mod jsonl;

pub use history::{
    AchievedLevel, Action, Event, History, InvalidEvent, OpId, Operation, Options, Outcome, Patch, Replaces, Timeline,
    Timestamp,
};
use sloop_wire::types::Key;
pub use violation::{Violation, ViolationKind};

/// Returns all violations in a history, ordered by key.
pub fn check(history: &History) -> Vec<Violation> {
    history.keys().flat_map(|(key, operations)| check_key(key, operations, &history.timeline)).collect()
}

/// Returns the violations among the operations on one key, which has no value at first. Calls on a key that does not
/// start with `=` are not checked.
pub fn check_key(key: &Key, operations: &[Operation], timeline: &Timeline) -> Vec<Violation> {
    let mut violations = if key.is_linearizable() {
        register::check(key, operations, timeline)
    } else if operations
        .iter()
        .any(|one| matches!(one.action, Action::Patch(_)) || matches!(one.outcome, Outcome::Fields { .. }))
    {
        fields::check(key, operations, timeline)
    } else {
        ordinary::check(key, operations, timeline, None)
    };
    for operation in operations {
        if operation.options.must_succeed && matches!(operation.outcome, Outcome::Rejected | Outcome::Unknown) {
            let message = "fails, although enough nodes are healthy";
            violations.push(Violation::new(key, ViolationKind::Unavailable, operation, [], message));
        }
    }
    violations
}
