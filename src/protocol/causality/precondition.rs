//! The guard of a conditional write. The coordinator checks the guard in the step that creates the version.

use sloop_wire::message::Precondition;
use sloop_wire::types::WallTime;

use super::{CreatedVersion, VersionSet};

/// Whether the condition holds. `before` is the state of the key before the write, and `created` is the result of
/// the write. `has_read` says whether the writer's context covers any version.
pub fn precondition_holds(
    guard: Precondition,
    now: WallTime,
    before: Option<&VersionSet>,
    has_read: bool,
    created: &CreatedVersion,
) -> bool {
    let before = before.filter(|set| !set.as_slice().is_empty());
    match (guard, before) {
        (Precondition::Absent, _) => before.is_none_or(|set| set.visible(now).next().is_none()),
        // The versions that the writer has read were deleted and garbage-collected since.
        (Precondition::Unchanged, None) => !has_read,
        // Any version that the writer has not read stays as a sibling.
        (Precondition::Unchanged, Some(_)) => created.versions.as_slice().len() == 1,
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Context, Supersedes, Write};

    fn apply_write(to: &VersionSet, actor: u64, value: Option<&'static str>, supersedes: Supersedes) -> CreatedVersion {
        let dot = Dot { actor: ActorId(actor), counter: to.history().max_counter(ActorId(actor)) + 1 };
        let value = value.map(|value| Value::new(value).unwrap());
        to.create(
            dot,
            Write { value, supersedes, operation: None, is_retry: false, written_at: WallTime(0), expires_at: None },
        )
        .unwrap()
    }

    /// Whether a write with a context is allowed as a change of `now`.
    fn is_unchanged(now: Option<&VersionSet>, context: &Context) -> bool {
        let empty = VersionSet::default();
        let created = apply_write(now.unwrap_or(&empty), 9, Some("new"), Supersedes::Seen(context.clone()));
        precondition_holds(Precondition::Unchanged, WallTime(0), now, !context.history().ranges().is_empty(), &created)
    }

    #[test]
    fn unchanged_fails_after_write_or_delete() {
        let first = apply_write(&VersionSet::default(), 1, Some("a"), Supersedes::All).versions;
        let read = first.context();
        let beside = apply_write(&first, 2, Some("b"), Supersedes::Nothing).versions;
        let deleted = apply_write(&first, 2, None, Supersedes::All).versions;

        assert!(is_unchanged(Some(&first), &read));
        assert!(!is_unchanged(Some(&beside), &read) && is_unchanged(Some(&beside), &beside.context()));
        assert!(!is_unchanged(Some(&deleted), &read) && is_unchanged(Some(&deleted), &deleted.context()));
        assert!(!is_unchanged(None, &read), "it was deleted and garbage-collected");
        assert!(is_unchanged(None, &Context::default()) && !is_unchanged(Some(&first), &Context::default()));
    }

    #[test]
    fn absent_holds_for_missing_and_deleted_keys() {
        let is_absent = |now: Option<&VersionSet>| {
            let created = apply_write(now.unwrap_or(&VersionSet::default()), 9, Some("new"), Supersedes::All);
            precondition_holds(Precondition::Absent, WallTime(0), now, false, &created)
        };
        let first = apply_write(&VersionSet::default(), 1, Some("a"), Supersedes::All).versions;
        let deleted = apply_write(&first, 2, None, Supersedes::All).versions;
        assert!(is_absent(None) && is_absent(Some(&deleted)) && !is_absent(Some(&first)));
    }
}
