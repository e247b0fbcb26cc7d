//! The meaning of an edit: a pure function from a key's current value to its next one, and to the reply.

use sloop_wire::message::{
    Change, Edit, EditError, EditResult, ServerError, SetCondition, TouchCondition, parse_integer,
};
use sloop_wire::types::{Value, WallTime};

/// A value that has not expired.
#[derive(Clone, Copy, Debug)]
pub struct Stored<'a> {
    /// The value.
    pub value: &'a Value,
    /// When it expires; `None` for never.
    pub expires_at: Option<WallTime>,
}

/// What an edit does to its key. The expiry of the resulting value is [`EditResult::expires_at`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EditAction {
    /// Write nothing.
    Keep,
    /// Change only the expiry.
    Touch,
    /// Replace the value.
    Put(Value),
    /// Delete the value. This includes one that has expired, because a concurrent touch may have extended it.
    Delete,
}

/// Applies an edit to the `current` value of its key. The caller adds the quorum to the result.
///
/// # Errors
/// [`ServerError::EditRejected`] if an addition is impossible, and [`ServerError::Malformed`] if the expiry is out of
/// range.
pub fn apply_edit(
    edit: &Edit,
    current: Option<Stored>,
    now: WallTime,
) -> Result<(EditAction, EditResult), ServerError> {
    let requested = edit.options.expiry.map(|expiry| expiry.resolve_even_if_past(now)).transpose()?;
    let is_past = |expires_at: Option<WallTime>| expires_at.is_some_and(|expires_at| expires_at <= now);
    let kept = current.map_or(requested, |current| current.expires_at);
    let mut result = EditResult {
        previous: if edit.returns_previous { current.map(|current| current.value.clone()) } else { None },
        expires_at: current.and_then(|current| current.expires_at),
        ..EditResult::default()
    };
    let (action, expires_at) = match (&edit.change, current) {
        (Change::Touch(condition), Some(current)) if may_touch(*condition, current.expires_at, requested) => {
            (if requested == current.expires_at { EditAction::Keep } else { EditAction::Touch }, requested)
        }
        (Change::Add(amount), _) => {
            let number = current.map_or(Some(0), |current| parse_integer(current.value.as_bytes()));
            result.sum = number.ok_or(EditError::NotAnInteger)?.checked_add(*amount).ok_or(EditError::Overflow)?;
            let is_unchanged = *amount == 0 && current.is_some();
            (if is_unchanged { EditAction::Keep } else { EditAction::Put(Value::new(result.sum.to_string())?) }, kept)
        }
        (Change::Set { value, condition, keeps_expiry }, _) if may_set(*condition, current.is_some()) => {
            (EditAction::Put(value.clone()), if *keeps_expiry { kept } else { requested })
        }
        (Change::Delete, Some(_)) => (EditAction::Delete, None),
        (Change::Delete, None) => return Ok((EditAction::Delete, result)),
        (Change::Touch(TouchCondition::Always), None) if is_past(requested) => return Ok((EditAction::Delete, result)),
        _ => return Ok((EditAction::Keep, result)),
    };
    result.applied = true;
    // A tombstone, unlike an expired value, is also absent on a node whose clock is behind.
    if is_past(expires_at) {
        return Ok((EditAction::Delete, EditResult { expires_at: None, ..result }));
    }
    Ok((action, EditResult { expires_at, ..result }))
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
    use sloop_wire::message::Expiry;
    use sloop_wire::types::Key;

    use super::*;

    /// A value and its expiry time.
    type Current = Option<(&'static str, Option<u64>)>;

    fn value(text: &'static str) -> Value {
        Value::new(text).unwrap()
    }

    /// Applies a change with the expiry time `at`, at time 100.
    fn apply(change: Change, at: Option<u64>, current: Current) -> Result<(EditAction, EditResult), ServerError> {
        let mut edit = Edit { returns_previous: true, ..Edit::new(Key::new("k").unwrap(), change) };
        edit.options.expiry = at.map(|at| Expiry::At(WallTime(at)));
        let current = current.map(|(text, expires_at)| (value(text), expires_at.map(WallTime)));
        let stored = current.as_ref().map(|(value, expires_at)| Stored { value, expires_at: *expires_at });
        apply_edit(&edit, stored, WallTime(100))
    }

    /// Returns the action, whether the edit applied, and the resulting expiry time.
    fn effect(change: Change, at: Option<u64>, current: Current) -> (EditAction, bool, Option<u64>) {
        let (action, result) = apply(change, at, current).unwrap();
        assert_eq!(result.previous, current.map(|(text, _)| value(text)));
        (action, result.applied, result.expires_at.map(|time| time.0))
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
            let applies = |current| effect(Change::Touch(condition), Some(300), Some(("v", current))).1;
            assert_eq!([None, Some(200), Some(300), Some(400)].map(applies), expected, "{condition:?}");
        }
    }

    #[test]
    fn touch_writes_only_a_different_expiry() {
        let touch = |at, current| effect(Change::Touch(TouchCondition::Always), at, current);
        assert_eq!(touch(Some(101), Some(("v", None))), (EditAction::Touch, true, Some(101)));
        assert_eq!(touch(None, Some(("v", Some(200)))), (EditAction::Touch, true, None));
        assert_eq!(touch(Some(200), Some(("v", Some(200)))), (EditAction::Keep, true, Some(200)));
        assert_eq!(touch(Some(100), Some(("v", None))), (EditAction::Delete, true, None));
        assert_eq!(touch(Some(100), None), (EditAction::Delete, false, None));
        assert_eq!(touch(Some(200), None), (EditAction::Keep, false, None));
    }

    #[test]
    fn add_sets_the_expiry_only_on_creation() {
        let add = |amount, current| effect(Change::Add(amount), Some(300), current);
        assert_eq!(add(0, None), (EditAction::Put(value("0")), true, Some(300)));
        assert_eq!(add(-3, Some(("1", None))), (EditAction::Put(value("-2")), true, None));
        assert_eq!(add(0, Some(("1", Some(200)))), (EditAction::Keep, true, Some(200)));
    }

    #[test]
    fn add_rejects_text_and_overflow() {
        let add = |amount, text| apply(Change::Add(amount), None, Some((text, None))).map(|(_, result)| result.sum);
        assert_eq!(add(i64::MAX, "0"), Ok(i64::MAX));
        assert_eq!(add(i64::MAX, "1"), Err(EditError::Overflow.into()));
        assert_eq!(add(i64::MIN, "-1"), Err(EditError::Overflow.into()));
        assert_eq!(add(0, "one"), Err(EditError::NotAnInteger.into()));
    }

    #[test]
    fn set_and_delete_follow_their_conditions() {
        let set = |condition, keeps_expiry, current| {
            effect(Change::Set { value: value("new"), condition, keeps_expiry }, None, current)
        };
        let (old, put) = (Some(("old", Some(200))), || EditAction::Put(value("new")));
        assert_eq!(set(SetCondition::IfAbsent, false, None), (put(), true, None));
        assert_eq!(set(SetCondition::IfAbsent, false, old), (EditAction::Keep, false, Some(200)));
        assert_eq!(set(SetCondition::IfPresent, false, None), (EditAction::Keep, false, None));
        assert_eq!(set(SetCondition::IfPresent, false, old), (put(), true, None));
        assert_eq!(set(SetCondition::Always, true, old), (put(), true, Some(200)));
        assert_eq!(effect(Change::Delete, None, old), (EditAction::Delete, true, None));
        assert_eq!(effect(Change::Delete, None, None), (EditAction::Delete, false, None));
    }
}
