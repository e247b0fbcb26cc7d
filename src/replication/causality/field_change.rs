//! What one change of a patch does to the field and the counter with its name.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use sloop_wire::limits::MAX_SIBLINGS;
use sloop_wire::message::{EditError, FieldChange, ServerError, VersionLimit};
use sloop_wire::types::{ActorId, Dot, Value, WallTime};

use super::key_ttl::Expiries;
use super::old_counters::OldCount;
use super::sums::Count;
use super::{Kind, Removals, Sum, Version, old_counters};

/// What all changes of a patch know about it and its key.
pub(super) struct PatchContext<'a> {
    /// The actor of the coordinator.
    pub(super) actor: ActorId,
    pub(super) written_at: WallTime,
    /// The timestamps of the versions that are later than the patch.
    pub(super) later: Range<WallTime>,
    pub(super) expiries: Expiries,
    pub(super) removals: Cow<'a, Removals>,
}

/// What a patch does with a stored version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Kept,
    /// The patch would replace or remove it, but it is later than the patch.
    KeptAsLater,
    /// A newer state takes its place.
    Replaced,
    /// Nothing takes its place, except that a sum leaves its floor.
    Removed,
}

/// One change of a patch, and what it has found among the versions with its name.
pub(super) struct Target<'a> {
    change: &'a FieldChange,
    /// The timestamp of the new version.
    written_at: WallTime,
    /// Number of versions that stay because they are later.
    later_versions: usize,
    /// Whether an add has found a field with its name.
    has_field: bool,
    count: Count,
    /// The count of the old counter, if there is one.
    pub(super) old_count: Option<OldCount>,
    /// The sum of the coordinator's actor, which an add extends.
    own_sum: Option<Sum>,
}

impl<'a> Target<'a> {
    pub(super) fn new(change: &'a FieldChange, written_at: WallTime) -> Target<'a> {
        Target {
            change,
            written_at,
            later_versions: 0,
            has_field: false,
            count: Count::default(),
            old_count: None,
            own_sum: None,
        }
    }

    /// Takes note of a live field, sum or base with the name of the change.
    pub(super) fn visit(&mut self, version: &Version, cx: &PatchContext) -> Fate {
        match (self.change, version.kind()) {
            (FieldChange::Set(_), Kind::Field(_)) | (FieldChange::Remove, _) if version.is_later(&cx.later) => {
                self.later_versions += 1;
                Fate::KeptAsLater
            }
            (FieldChange::Set(_), Kind::Field(_)) => Fate::Replaced,
            (FieldChange::Set(_), _) => Fate::Kept,
            (FieldChange::Remove, _) => Fate::Removed,
            (FieldChange::Add(_), Kind::Field(_)) => {
                self.has_field = true;
                Fate::Kept
            }
            (FieldChange::Add(_), kind) => {
                self.count.add(version, &cx.removals);
                match kind {
                    Kind::Sum(_, sum) if self.may_extend(version, cx) => self.extend(version, sum, cx),
                    _ => Fate::Kept,
                }
            }
        }
    }

    /// Returns whether an add can build on a sum. All adds of a sum expire together.
    fn may_extend(&self, version: &Version, cx: &PatchContext) -> bool {
        version.dot.actor == cx.actor
            && self.own_sum.is_none()
            && !cx.expiries.has_expired(version, cx.written_at)
            && cx.expiries.by_removed_ttl(version).is_none()
    }

    fn extend(&mut self, version: &Version, sum: &Sum, cx: &PatchContext) -> Fate {
        self.own_sum = Some(*sum);
        // Keep the newest timestamp that is not in the future, so that a late add makes no count expire early.
        if version.written_at < cx.later.end.max(cx.later.start) {
            self.written_at = self.written_at.max(version.written_at);
        }
        Fate::Replaced
    }

    /// Returns whether the change can make the key larger.
    pub(super) fn may_grow(&self) -> bool {
        *self.change != FieldChange::Remove && self.own_sum.is_none()
    }

    /// Returns whether the change adds to a counter of which the key has no version.
    pub(super) fn starts_counter(&self) -> bool {
        matches!(self.change, FieldChange::Add(_)) && self.count.is_empty() && self.old_count.is_none()
    }

    /// Returns the version that a set or an add creates, once it has visited all stored ones.
    pub(super) fn new_version(&self, name: &Arc<str>, dot: Dot) -> Result<Option<Version>, ServerError> {
        let (kind, value) = match *self.change {
            FieldChange::Remove => return Ok(None),
            FieldChange::Set(_) if self.later_versions >= MAX_SIBLINGS => {
                return Err(VersionLimit::Siblings { siblings: self.later_versions + 1, max: MAX_SIBLINGS }.into());
            }
            FieldChange::Set(ref value) => (Kind::Field(Arc::clone(name)), value.clone()),
            FieldChange::Add(amount) => {
                (Kind::Sum(Arc::clone(name), Box::new(self.add(name, dot, amount)?)), Value::default())
            }
        };
        Ok(Some(Version { dot, ..Version::draft(kind, Some(value), self.written_at) }))
    }

    fn add(&self, name: &str, dot: Dot, amount: i64) -> Result<Sum, ServerError> {
        // A counter would start at 0 next to the field, although the client means to count on from its value.
        if self.has_field && self.count.is_empty() && !self.old_count.is_some_and(|old| old.is_visible) {
            return Err(ServerError::not_a_counter(name));
        }
        if !self.count.has_room_for(self.old_count.map_or(0, |old| old.count), amount) {
            return Err(EditError::Overflow.into());
        }
        let sum = self.own_sum.unwrap_or(Sum { start: dot.counter, started_at: self.written_at, total: 0 });
        Ok(Sum { total: sum.total.wrapping_add(amount.into()), ..sum })
    }
}

impl Version {
    /// Returns whether a late write keeps the version, because its timestamp is among the `later` ones. The adds to a
    /// counter cannot be told apart, and a busy one would never be removed. It is kept only if it began later.
    pub fn is_later(&self, later: &Range<WallTime>) -> bool {
        !later.is_empty()
            && match self.kind() {
                Kind::Removals(_) => false,
                Kind::Sum(_, sum) => later.contains(&sum.started_at),
                _ => later.contains(&old_counters::reset_at(self).unwrap_or(self.written_at)),
            }
    }
}
