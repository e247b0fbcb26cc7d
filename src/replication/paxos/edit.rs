//! The meaning of an edit: a pure function from a key's current value to its next one.

use sloop_wire::message::{Change, EditError, SetCondition, TouchCondition, parse_integer};
use sloop_wire::types::{Value, WallTime};

/// A value that has not expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored<'a> {
    pub(super) value: &'a Value,
    pub(super) expires_at: Option<WallTime>,
}

/// The state of a key after an edit has applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Edited {
    /// `None` if the edit has deleted the value.
    pub(super) value: Option<Value>,
    pub(super) expires_at: Option<WallTime>,
    /// The number after an add, and 0 after any other change.
    pub(super) sum: i64,
}

/// Applies a change with the `requested` expiry to the `current` value of its key. Returns `None` if its condition does
/// not hold, or if a touch or delete finds no value. The caller checks the mode of a patch, like that of a put.
pub(super) fn apply_edit(
    change: &Change,
    requested: Option<WallTime>,
    current: Option<Stored>,
    now: WallTime,
) -> Result<Option<Edited>, EditError> {
    let kept = current.map_or(requested, |current| current.expires_at);
    let mut sum = 0;
    let (value, expires_at) = match (change, current) {
        (Change::Touch(condition), Some(current)) if may_touch(*condition, current.expires_at, requested) => {
            (Some(current.value.clone()), requested)
        }
        (Change::Add(amount), _) => {
            let number = current.map_or(Some(0), |current| parse_integer(current.value.as_bytes()));
            sum = number.ok_or(EditError::NotAnInteger)?.checked_add(*amount).ok_or(EditError::Overflow)?;
            (Some(Value::new(sum.to_string()).expect("an integer fits into a value")), kept)
        }
        (Change::Set { value, condition, keeps_expiry }, _) if may_set(*condition, current.is_some()) => {
            (Some(value.clone()), if *keeps_expiry { kept } else { requested })
        }
        (Change::Patch(patch), _) => {
            let value = patch.apply(current.map(|current| current.value))?;
            let expires_at = if value.is_none() || patch.clears_ttl { None } else { requested.or(kept) };
            (value, expires_at)
        }
        (Change::Delete, Some(_)) => (None, None),
        _ => return Ok(None),
    };
    // A tombstone, unlike an expired value, is also absent on a node whose clock is behind.
    if expires_at.is_some_and(|expires_at| expires_at <= now) {
        return Ok(Some(Edited { value: None, expires_at: None, sum }));
    }
    Ok(Some(Edited { value, expires_at, sum }))
}

fn may_touch(condition: TouchCondition, current: Option<WallTime>, requested: Option<WallTime>) -> bool {
    let never = WallTime(u64::MAX);
    let order = requested.unwrap_or(never).cmp(&current.unwrap_or(never));
    match condition {
        TouchCondition::Always => true,
        TouchCondition::IfPersistent => current.is_none(),
        TouchCondition::IfExpiring => current.is_some(),
        TouchCondition::IfLater => order.is_gt(),
        TouchCondition::IfEarlier => order.is_lt(),
        TouchCondition::IfExpiringAndEarlier => current.is_some() && order.is_lt(),
    }
}

fn may_set(condition: SetCondition, has_value: bool) -> bool {
    match condition {
        SetCondition::Always => true,
        SetCondition::IfAbsent => !has_value,
        SetCondition::IfPresent => has_value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A value and its expiry time.
    type Current = Option<(&'static str, Option<u64>)>;

    fn value(text: &'static str) -> Value {
        Value::new(text).unwrap()
    }

    /// Applies a change with the expiry time `at`, at time 100.
    fn apply(change: Change, at: Option<u64>, current: Current) -> Result<Option<Edited>, EditError> {
        let current = current.map(|(text, expires_at)| (value(text), expires_at.map(WallTime)));
        let stored = current.as_ref().map(|(value, expires_at)| Stored { value, expires_at: *expires_at });
        apply_edit(&change, at.map(WallTime), stored, WallTime(100))
    }

    fn edited(text: Option<&'static str>, expires_at: Option<u64>, sum: i64) -> Edited {
        Edited { value: text.map(value), expires_at: expires_at.map(WallTime), sum }
    }

    #[test]
    fn touch_conditions_treat_never_as_latest() {
        for (condition, expected) in [
            (TouchCondition::Always, [true, true, true, true]),
            (TouchCondition::IfPersistent, [true, false, false, false]),
            (TouchCondition::IfExpiring, [false, true, true, true]),
            (TouchCondition::IfLater, [false, true, false, false]),
            (TouchCondition::IfEarlier, [true, false, false, true]),
            (TouchCondition::IfExpiringAndEarlier, [false, false, false, true]),
        ] {
            let applies = |current| apply(Change::Touch(condition), Some(300), Some(("v", current))).unwrap().is_some();
            assert_eq!([None, Some(200), Some(300), Some(400)].map(applies), expected, "{condition:?}");
        }
    }

    #[test]
    fn touch_changes_the_expiry_or_deletes() {
        let touch = |at, current| apply(Change::Touch(TouchCondition::Always), at, current);
        assert_eq!(touch(Some(101), Some(("v", None))), Ok(Some(edited(Some("v"), Some(101), 0))));
        assert_eq!(touch(None, Some(("v", Some(200)))), Ok(Some(edited(Some("v"), None, 0))));
        assert_eq!(touch(Some(200), Some(("v", Some(200)))), Ok(Some(edited(Some("v"), Some(200), 0))));
        assert_eq!(touch(Some(100), Some(("v", None))), Ok(Some(edited(None, None, 0))));
        assert_eq!(touch(Some(100), None), Ok(None));
        assert_eq!(touch(Some(200), None), Ok(None));
    }

    #[test]
    fn add_sets_the_expiry_only_on_creation() {
        let add = |amount, current| apply(Change::Add(amount), Some(300), current);
        assert_eq!(add(0, None), Ok(Some(edited(Some("0"), Some(300), 0))));
        assert_eq!(add(-3, Some(("1", None))), Ok(Some(edited(Some("-2"), None, -2))));
        assert_eq!(add(0, Some(("1", Some(200)))), Ok(Some(edited(Some("1"), Some(200), 1))));
    }

    #[test]
    fn add_rejects_text_and_overflow() {
        let add = |amount, text| apply(Change::Add(amount), None, Some((text, None))).map(|edited| edited.unwrap().sum);
        assert_eq!(add(i64::MAX, "0"), Ok(i64::MAX));
        assert_eq!(add(i64::MAX, "1"), Err(EditError::Overflow));
        assert_eq!(add(i64::MIN, "-1"), Err(EditError::Overflow));
        assert_eq!(add(0, "one"), Err(EditError::NotAnInteger));
    }

    #[test]
    fn set_and_delete_follow_their_conditions() {
        let set = |condition, keeps_expiry, current| {
            apply(Change::Set { value: value("new"), condition, keeps_expiry }, None, current)
        };
        let old = Some(("old", Some(200)));
        assert_eq!(set(SetCondition::IfAbsent, false, None), Ok(Some(edited(Some("new"), None, 0))));
        assert_eq!(set(SetCondition::IfAbsent, false, old), Ok(None));
        assert_eq!(set(SetCondition::IfPresent, false, None), Ok(None));
        assert_eq!(set(SetCondition::IfPresent, false, old), Ok(Some(edited(Some("new"), None, 0))));
        assert_eq!(set(SetCondition::Always, true, old), Ok(Some(edited(Some("new"), Some(200), 0))));
        assert_eq!(apply(Change::Delete, None, old), Ok(Some(edited(None, None, 0))));
        assert_eq!(apply(Change::Delete, None, None), Ok(None));
    }
}
