//! Counters whose value tells which adds it includes: each add increments a base-4 digit of its own.

use sloop_checker::linearizable::{Reply, Request};
use sloop_checker::{Action, Operation, Outcome};
use sloop_wire::types::Key;

/// Number of adds to one counter: as many digits as fit into an `i64`.
const DIGITS: u64 = 31;

const PREFIX: &str = "=db0/counter";

/// Returns the key of the add with this number.
pub(crate) fn key(add: u64) -> Key {
    Key::new(format!("{PREFIX}{}", add / DIGITS)).expect("a short key")
}

/// Whether the add with this number goes to a field of a Redis hash.
pub(crate) fn is_hash(add: u64) -> bool {
    add / DIGITS % 2 == 1
}

/// Returns the amount of the add with this number.
pub(crate) fn delta(add: u64) -> i64 {
    1 << (2 * (add % DIGITS))
}

/// Drops the adds without a reply that no sum in a reply includes. That can only make the check stricter, and spares
/// the search from trying every subset of them. The first one stays, because a listing may have seen the key.
pub(super) fn drop_unseen_adds(key: &Key, operations: &mut Vec<Operation>) {
    if !key.as_bytes().starts_with(PREFIX.as_bytes()) {
        return;
    }
    let mut seen = 0;
    for operation in operations.iter() {
        if let Outcome::Reply(Reply::Read { value: Some(sum), .. } | Reply::Written { value: Some(sum), .. }) =
            &operation.outcome
        {
            seen |= sum.parse::<i64>().unwrap_or(0);
        }
    }
    let mut is_first = true;
    operations.retain(|operation| match (&operation.action, &operation.outcome) {
        (Action::Call(Request::Add { delta, .. }), Outcome::Unknown) => {
            std::mem::take(&mut is_first) || seen & delta != 0
        }
        _ => true,
    });
}
