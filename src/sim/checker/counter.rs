//! Counters whose value tells which adds it includes: each add increments a base-4 digit of its own.

use sloop_wire::types::Key;

/// Number of adds to one counter: as many digits as fit into an `i64`.
const DIGITS: u64 = 31;

const PREFIX: &str = "=counter";

/// Returns the key of the add with this number.
pub(crate) fn key(add: u64) -> Key {
    Key::new(format!("{PREFIX}{}", add / DIGITS)).expect("a short key")
}

/// Returns the amount of the add with this number.
pub(crate) fn delta(add: u64) -> i64 {
    1 << (2 * (add % DIGITS))
}

pub(crate) fn is_counter(key: &Key) -> bool {
    key.as_bytes().starts_with(PREFIX.as_bytes())
}

/// Returns how often `sum` includes the add of `delta`.
pub(super) fn times_added(sum: i64, delta: i64) -> i64 {
    sum / delta % 4
}

/// Returns the amounts that `sum` includes.
pub(super) fn adds(sum: i64) -> impl Iterator<Item = i64> {
    (0..DIGITS).map(delta).filter(move |delta| times_added(sum, *delta) > 0)
}

/// Returns the amounts that `sum` includes more than once.
pub(super) fn repeated_adds(sum: i64) -> impl Iterator<Item = i64> {
    (0..DIGITS).map(delta).filter(move |delta| times_added(sum, *delta) > 1)
}
