//! Creates the version of a write. The coordinator creates it from the state that it holds, and other replicas merge
//! it.

use sloop_wire::limits::{MAX_CLOCK_ENTRIES, MAX_SIBLINGS, MAX_VERSION_SET_BYTES};
use sloop_wire::message::VersionLimit;
use sloop_wire::types::{Dot, Value, WallTime};
use smallvec::{SmallVec, smallvec};

use super::version_set::is_replaced;
use super::{CausalHistory, Context, DotRange, Operation, OperationHash, Version, VersionExtras, VersionSet};

/// Which versions a write replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supersedes {
    /// Everything that the coordinator holds when it creates the version: a write without a context.
    All,
    /// Nothing: the writer wants a sibling in any case.
    Nothing,
    /// Exactly the versions that the writer has seen.
    Seen(Context),
}

/// A write as a client requests it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The new value; `None` deletes the key.
    pub value: Option<Value>,
    /// The versions that the write replaces.
    pub supersedes: Supersedes,
    /// The client's name for the write.
    pub operation: Option<Operation>,
    /// Whether the client says that this is a retry.
    pub is_retry: bool,
    /// When the coordinator creates the version, by the time of the cluster.
    pub written_at: WallTime,
    /// When the value expires; `None` for never.
    pub expires_at: Option<WallTime>,
}

/// The result of creating a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedVersion {
    /// The coordinator's set with the new version.
    pub versions: VersionSet,
    /// The write as a set of its own, which other replicas merge. `None` if `set` itself is the delta, since it has no
    /// other version.
    pub delta: Option<VersionSet>,
    /// The versions that the write replaced here, by dot.
    pub superseded: SmallVec<[Dot; 1]>,
}

impl VersionSet {
    /// Creates one version on top of this set. The set must have all versions that the actor of `dot` ever wrote to
    /// this key.
    ///
    /// # Errors
    /// [`VersionLimit`] if a put would take the set beyond a limit. Nothing is changed. A delete never fails.
    ///
    /// # Panics
    /// If the set has seen `dot` before, since a dot is used only once.
    pub fn create(&self, dot: Dot, write: Write) -> Result<CreatedVersion, VersionLimit> {
        // Copies of a write without a context may replace different versions. So a copy ranks just above what it
        // replaces, and below every write that has seen it.
        let step = if write.supersedes == Supersedes::All && write.operation.is_some() { 1 } else { 2 };
        self.create_version(dot, write, step)
    }

    /// Creates a second version of the put that created `first`. It replaces `first`, the other copies of the put, and
    /// the `missed` versions of this set.
    ///
    /// # Errors
    /// [`VersionLimit`], as for [`VersionSet::create`].
    ///
    /// # Panics
    /// If the set has seen `dot` before.
    pub fn rewrite(&self, dot: Dot, first: &Version, missed: &[&Version]) -> Result<CreatedVersion, VersionLimit> {
        let copies = self.versions.iter().filter(|other| other.dot != first.dot && other.is_duplicate_of(first));
        let mut versions: SmallVec<[Version; 1]> =
            copies.chain(missed.iter().copied()).chain([first]).cloned().collect();
        versions.sort_unstable_by_key(|version| version.dot);
        let history = versions.iter().map(|version| DotRange::single(version.dot)).collect();
        let write = Write {
            value: first.value.clone(),
            supersedes: Supersedes::Seen(VersionSet { history, versions }.context()),
            operation: Some(first.operation().cloned().unwrap_or_else(|| Operation::implicit(first.dot))),
            is_retry: first.is_retry(),
            written_at: first.written_at,
            expires_at: first.expires_at(),
        };
        self.create_version(dot, write, 1)
    }

    /// Creates a version that ranks `step` above everything that it has seen.
    fn create_version(&self, dot: Dot, write: Write, step: u64) -> Result<CreatedVersion, VersionLimit> {
        assert!(!self.history.covers(dot), "dot {dot} is used a second time");
        let Write { value, supersedes, operation, is_retry, written_at, expires_at } = write;
        let seen = match supersedes {
            Supersedes::All => self.context(),
            Supersedes::Nothing => Context::default(),
            Supersedes::Seen(context) => context,
        };
        let rank = seen.logical_time.saturating_add(step);
        let shown: SmallVec<[OperationHash; 1]> = seen.visible.iter().map(|shown| shown.operation).collect();
        let mut history = seen.into_history(rank);
        let replaced = self.replaced_operations(&history, shown);
        let is_copy = |held: &&Version| held.operation().is_some_and(|one| replaced.contains(&one.hash()));
        for copy in self.versions.iter().filter(is_copy).filter(|held| held.logical_time < rank) {
            history.mark_version_replaced(copy, rank);
        }
        history.insert(DotRange { actor: dot.actor, after: self.history.max_counter(dot.actor), through: dot.counter });
        let is_retry = is_retry && operation.is_some();
        let extras = VersionExtras { expires_at, operation, is_retry, replaced }.boxed();
        let is_put = value.is_some();
        let mut delta =
            VersionSet { history, versions: smallvec![Version { dot, value, written_at, logical_time: rank, extras }] };
        // Most writes have seen everything that is stored. Then their delta is the whole state.
        let is_whole =
            delta.supersedes(self) && !delta.versions.iter().any(|version| is_replaced(&delta.history, version));
        if is_whole {
            if is_put {
                self.check_limits(&delta, dot)?;
            }
            let superseded = self.versions.iter().map(|old| old.dot).collect();
            return Ok(CreatedVersion { versions: delta, delta: None, superseded });
        }
        let mut set = self.join(&delta);
        if is_put {
            self.check_limits(&set, dot)?;
        } else if set.versions.len() > MAX_SIBLINGS {
            // Deletes with an outdated context would pile up tombstones, so this one replaces them. It leaves one, by
            // which a conditional delete still sees that the key has changed.
            for tombstone in set.versions.iter().filter(|held| held.is_tombstone() && held.dot != dot).skip(1) {
                delta.history.insert(DotRange::single(tombstone.dot));
            }
            set = self.join(&delta);
        }
        let superseded = self.versions.iter().map(|old| old.dot).filter(|old| !set.contains(*old)).collect();
        let is_alone = set.versions.len() == 1 && set.contains(dot);
        Ok(CreatedVersion { versions: set, delta: (!is_alone).then_some(delta), superseded })
    }

    /// The operations that a write replaces here: those whose versions the writer was shown, and those whose versions
    /// `history` has seen or replaced.
    fn replaced_operations(
        &self,
        history: &CausalHistory,
        mut shown: SmallVec<[OperationHash; 1]>,
    ) -> SmallVec<[OperationHash; 1]> {
        for held in &self.versions {
            if let Some(operation) = held.operation()
                && shown.last() != Some(&operation.hash())
                && (history.covers(held.dot) || is_replaced(history, held))
            {
                shown.push(operation.hash());
            }
        }
        shown.sort_unstable();
        shown.dedup();
        // The format counts the operations in one byte. A copy of an operation beyond that may come back for a while.
        shown.truncate(usize::from(u8::MAX));
        shown
    }

    /// Whether the set `after` a write is within the limits. Merges may take a set beyond a limit. Then only a write
    /// that replaces enough versions is allowed. If smaller steps were allowed, writes on several owners at once could
    /// make the set larger and larger.
    #[inline(always)]
    fn check_limits(&self, after: &VersionSet, dot: Dot) -> Result<(), VersionLimit> {
        let (siblings, bytes, entries) = (after.versions.len(), after.bytes(), after.history.ranges().len());
        if MAX_SIBLINGS < siblings {
            return Err(VersionLimit::Siblings { siblings, max: MAX_SIBLINGS });
        }
        if MAX_VERSION_SET_BYTES < bytes {
            return Err(VersionLimit::Bytes { bytes, max: MAX_VERSION_SET_BYTES });
        }
        // No write makes the history shorter, so a put may always add its own dot. Only its context is limited.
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
    /// The write as a set of its own, which other replicas merge. Its context is what the writer has seen after the
    /// write.
    pub fn delta(&self) -> &VersionSet {
        self.delta.as_ref().unwrap_or(&self.versions)
    }
}
