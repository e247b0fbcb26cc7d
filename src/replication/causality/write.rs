//! Creates the version of a write. The coordinator builds it on its local versions, and the other replicas merge it.

use sloop_wire::limits::{MAX_CLOCK_ENTRIES, MAX_SIBLINGS, MAX_VERSION_SET_BYTES};
use sloop_wire::message::VersionLimit;
use sloop_wire::types::{Dot, DotList, Value, WallTime};
use smallvec::SmallVec;

use super::version_set::is_replaced;
use super::{CausalHistory, Context, DotRange, Operation, OperationHash, Version, VersionExtras, VersionSet};

/// Which versions a write replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supersedes {
    /// All versions that the coordinator has: a blind write, without a context.
    All,
    /// No version: the write adds a sibling.
    Nothing,
    /// Exactly the versions that the writer has read.
    Seen(Context),
}

/// The parameters of a new version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The new value; `None` deletes the key.
    pub value: Option<Value>,
    /// The versions that the write replaces.
    pub supersedes: Supersedes,
    /// The idempotency key, if the client gave the write an id.
    pub operation: Option<Operation>,
    /// Whether the client marked the request as a retry.
    pub is_retry: bool,
    /// For a blind write, the number of replicas whose versions it replaces.
    pub replicas_read: u8,
    /// When the write was first sent, in cluster time.
    pub written_at: WallTime,
    /// When the value expires, in cluster time; `None` if it has no TTL.
    pub expires_at: Option<WallTime>,
}

#[cfg(any(test, feature = "test-util"))]
impl Write {
    /// Creates a write at time 0, without an operation id or a TTL.
    pub fn for_test(value: Option<Value>, supersedes: Supersedes) -> Write {
        Write {
            value,
            supersedes,
            operation: None,
            is_retry: false,
            replicas_read: 0,
            written_at: WallTime(0),
            expires_at: None,
        }
    }
}

/// The result of creating a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedVersion {
    /// The coordinator's versions of the key, including the new one.
    pub versions: VersionSet,
    /// The delta that other replicas merge. `None` if `versions` is the delta, as for a version without siblings.
    pub delta: Option<VersionSet>,
    /// The dots of the versions that the write replaced at the coordinator, sorted. Fields are left out.
    pub superseded: DotList,
}

impl VersionSet {
    /// Creates a new version. `self` must reflect all earlier writes to this key by the actor of `dot`.
    ///
    /// # Errors
    /// [`VersionLimit`] if a put would exceed the limit on siblings, bytes or history entries. A delete never fails.
    ///
    /// # Panics
    /// If the history already covers `dot`.
    pub fn create(&self, dot: Dot, write: Write) -> Result<CreatedVersion, VersionLimit> {
        // Duplicates of a blind write may replace different versions. A smaller logical time step orders each duplicate
        // just after the versions that it replaces, and before every write that has seen it.
        let step = if write.supersedes == Supersedes::All && write.operation.is_some() { 1 } else { 2 };
        assert!(!self.history.covers(dot), "dot {dot} is used a second time");
        let Write { value, supersedes, operation, is_retry, replicas_read, written_at, expires_at } = write;
        let seen = match supersedes {
            Supersedes::All => self.context_without_removals(),
            Supersedes::Nothing => Context::default(),
            Supersedes::Seen(context) => context,
        };
        let logical_time = seen.logical_time.saturating_add(step);
        let visible: SmallVec<OperationHash, 1> = seen.visible.iter().map(|visible| visible.operation).collect();
        let mut history = seen.into_history(logical_time);
        let replaced = self.replaced_operations(&history, visible);
        let is_duplicate = |stored: &&Version| stored.operation().is_some_and(|one| replaced.contains(&one.hash()));
        for duplicate in self.versions.iter().filter(is_duplicate).filter(|stored| stored.logical_time < logical_time) {
            history.mark_version_replaced(duplicate, logical_time);
        }
        history.insert(DotRange { actor: dot.actor, after: self.history.max_counter(dot.actor), through: dot.counter });
        let is_retry = is_retry && operation.is_some();
        let replicas_read = if operation.is_some() { replicas_read } else { 0 };
        let extras =
            VersionExtras { expires_at, operation, is_retry, replicas_read, replaced, ..VersionExtras::default() }
                .boxed();
        let is_put = value.is_some();
        let version = Version { dot, value, written_at, logical_time, extras };
        let mut delta = VersionSet { history, versions: SmallVec::inline([version]).into(), omitted_bytes: 0 };
        // Fast path: most writes have seen all stored versions, so their delta is the new state.
        let replaces_all =
            delta.supersedes(self) && !delta.versions.iter().any(|version| is_replaced(&delta.history, version));
        if replaces_all {
            if is_put {
                self.check_limits(&delta, dot)?;
            }
            let superseded = self.unnamed_versions().map(|old| old.dot).collect();
            return Ok(CreatedVersion { versions: delta, delta: None, superseded });
        }
        let mut merged = self.join(&delta);
        if is_put {
            self.check_limits(&merged, dot)?;
        } else if merged.unnamed_versions().count() > MAX_SIBLINGS {
            // Deletes with a stale context would accumulate tombstones, so this delete replaces all older tombstones.
            for tombstone in merged.unnamed_versions().filter(|stored| stored.is_tombstone() && stored.dot != dot) {
                delta.history.insert(DotRange::single(tombstone.dot));
            }
            merged = self.join(&delta);
        }
        let superseded = self.unnamed_versions().map(|old| old.dot).filter(|old| !merged.contains(*old)).collect();
        let has_no_siblings = merged.versions.len() == 1 && merged.contains(dot);
        Ok(CreatedVersion { versions: merged, delta: (!has_no_siblings).then_some(delta), superseded })
    }

    /// Returns the operations that a write replaces: those that the writer has read, and those of stored versions that
    /// `history` covers or lists as replaced.
    fn replaced_operations(
        &self,
        history: &CausalHistory,
        mut visible: SmallVec<OperationHash, 1>,
    ) -> SmallVec<OperationHash, 1> {
        for stored in &self.versions {
            if let Some(operation) = stored.operation()
                && visible.last() != Some(&operation.hash())
                && (history.covers(stored.dot) || is_replaced(history, stored))
            {
                visible.push(operation.hash());
            }
        }
        visible.sort_unstable();
        visible.dedup();
        // The encoding has a one-byte count. A duplicate of a truncated operation may reappear for a while.
        visible.truncate(usize::from(u8::MAX));
        visible
    }

    /// Returns the versions that belong to no field.
    fn unnamed_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(|version| !version.is_of_fields())
    }

    /// Checks the per-key limits after a put. If merges have exceeded a limit, the put must bring the key back below
    /// it. Accepting any put that merely shrinks the key would let concurrent puts on several replicas grow it without
    /// bound.
    #[inline(always)]
    fn check_limits(&self, after: &VersionSet, dot: Dot) -> Result<(), VersionLimit> {
        let siblings = after.unnamed_versions().count();
        if siblings > MAX_SIBLINGS {
            return Err(VersionLimit::Siblings { siblings, max: MAX_SIBLINGS });
        }
        let bytes = after.bytes();
        if bytes > MAX_VERSION_SET_BYTES {
            return Err(VersionLimit::Bytes { bytes, max: MAX_VERSION_SET_BYTES });
        }
        // Writes never shorten the history, so a put may always add its own dot. The limit only applies to entries from
        // its context.
        let entries = after.history.ranges().len();
        if entries > MAX_CLOCK_ENTRIES {
            let mut known = self.history.clone();
            known.insert(DotRange { actor: dot.actor, after: known.max_counter(dot.actor), through: dot.counter });
            if !known.covers_all(&after.history) {
                return Err(VersionLimit::Clock { entries, max: MAX_CLOCK_ENTRIES });
            }
        }
        Ok(())
    }
}

impl CreatedVersion {
    /// Returns the delta that other replicas merge. The delta's context is also the writer's context after the write.
    pub fn delta(&self) -> &VersionSet {
        self.delta.as_ref().unwrap_or(&self.versions)
    }
}
