//! Preconditions of conditional writes (compare-and-set). The coordinator checks the precondition and creates the
//! version in one atomic step.

use sloop_wire::message::Precondition;
use sloop_wire::types::WallTime;

use super::{CreatedVersion, VersionSet};

/// Returns whether a write satisfies its precondition. `before` and `created` are the key's versions before and after
/// the write, and `has_read` is whether the writer's context covers any version.
pub fn precondition_holds(
    precondition: Precondition,
    now: WallTime,
    before: Option<&VersionSet>,
    has_read: bool,
    created: &CreatedVersion,
) -> bool {
    let before = before.filter(|versions| !versions.as_slice().is_empty());
    match (precondition, before) {
        (Precondition::Absent, _) => before.is_none_or(|versions| versions.visible(now).next().is_none()),
        // Anything that the writer has read has since been deleted and garbage-collected.
        (Precondition::Unchanged, None) => !has_read,
        // A version that the writer has not read would remain as a sibling.
        (Precondition::Unchanged, Some(_)) => created.versions.as_slice().len() == 1,
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Context, Supersedes, Write};

    fn apply_write(
        versions: &VersionSet,
        actor: u64,
        value: Option<&'static str>,
        supersedes: Supersedes,
    ) -> CreatedVersion {
        let dot = Dot { actor: ActorId(actor), counter: versions.history().max_counter(ActorId(actor)) + 1 };
        let value = value.map(|value| Value::new(value).unwrap());
        versions.create(dot, Write::for_test(value, supersedes)).unwrap()
    }

    /// Returns whether a compare-and-set with `context` succeeds.
    fn is_unchanged(current: Option<&VersionSet>, context: &Context) -> bool {
        let empty = VersionSet::default();
        let created = apply_write(current.unwrap_or(&empty), 9, Some("new"), Supersedes::Seen(context.clone()));
        precondition_holds(
            Precondition::Unchanged,
            WallTime(0),
            current,
            !context.history().ranges().is_empty(),
            &created,
        )
    }

    #[test]
    fn unchanged_fails_after_write_or_delete() {
        let first = apply_write(&VersionSet::default(), 1, Some("a"), Supersedes::All).versions;
        let read = first.context();
        let with_sibling = apply_write(&first, 2, Some("b"), Supersedes::Nothing).versions;
        let deleted = apply_write(&first, 2, None, Supersedes::All).versions;

        assert!(is_unchanged(Some(&first), &read));
        assert!(
            !is_unchanged(Some(&with_sibling), &read) && is_unchanged(Some(&with_sibling), &with_sibling.context())
        );
        assert!(!is_unchanged(Some(&deleted), &read) && is_unchanged(Some(&deleted), &deleted.context()));
        assert!(!is_unchanged(None, &read), "it was deleted and garbage-collected");
        assert!(is_unchanged(None, &Context::default()) && !is_unchanged(Some(&first), &Context::default()));
    }

    #[test]
    fn absent_holds_for_missing_and_deleted_keys() {
        let is_absent = |current: Option<&VersionSet>| {
            let created = apply_write(current.unwrap_or(&VersionSet::default()), 9, Some("new"), Supersedes::All);
            precondition_holds(Precondition::Absent, WallTime(0), current, false, &created)
        };
        let first = apply_write(&VersionSet::default(), 1, Some("a"), Supersedes::All).versions;
        let deleted = apply_write(&first, 2, None, Supersedes::All).versions;
        assert!(is_absent(None) && is_absent(Some(&deleted)) && !is_absent(Some(&first)));
    }
}
