//! The additional rules of [`Mode::SingleNode`](super::Mode::SingleNode).
//!
//! On a single node all clients observe the same state. A write is therefore committed as soon as any read returns it,
//! a version that has disappeared never comes back, and reads that return tombstones are checked like any other. An
//! outcome is unknown only if the node was killed, so such a write cannot take effect after its recorded end.

use sloop_wire::types::Dot;

use super::KeyChecker;
use crate::history::{Operation, Outcome, Read, Replaces};

impl<'a> KeyChecker<'a> {
    /// Returns the deletes that may have created the unattributed tombstones in a read.
    pub(super) fn unknown_deletes_before(&self, read: &Operation) -> impl Iterator<Item = usize> {
        self.writes_where(|write| {
            write.operation.outcome == Outcome::Unknown && write.operation.may_delete_before(read)
        })
    }

    /// Returns the writes that the write at `index` may have replaced, apart from those that a response identifies.
    /// This takes the place of the much looser rules for indeterminate writes in a cluster.
    pub(super) fn implicitly_replaced(&self, index: usize) -> Vec<usize> {
        let write = &self.writes[index];
        let mut replaced = vec![];
        if write.replaces == Replaces::Current && write.operation.outcome == Outcome::Unknown {
            replaced.extend(self.writes_where(|other| other.operation.start < write.operation.end));
        }
        // The context of a GET covers tombstones, although the GET does not return them.
        if let Some(read) = self.context_source(write.replaces).and_then(Operation::as_read)
            && !read.tombstones
        {
            replaced.extend(self.writes_where(|other| other.operation.may_delete_before(read.operation)));
        }
        if write.replaced.union(&write.maybe_replaced).any(|dot| !self.write_by_dot.contains_key(dot)) {
            replaced
                .extend(self.writes_where(|other| other.dot.is_none() && other.operation.outcome == Outcome::Unknown));
        }
        replaced
    }

    /// Finds a write that `read` returns as a sibling of the version `dot`, although it should have replaced that
    /// version: either its context covers the version, or it is a blind write that started after the version committed.
    pub(super) fn superseding_sibling(&self, dot: Dot, read: &Read<'_>) -> Option<&'a Operation> {
        let committed_at = self.write_of(dot)?.committed_at;
        let mut siblings = read.versions.iter().filter_map(|version| self.write_of(version.dot));
        let sibling = siblings.find(|sibling| match sibling.replaces {
            Replaces::Current => committed_at < sibling.operation.start,
            Replaces::Context(_) => self.context_dots(sibling.replaces).contains(&dot),
            Replaces::Nothing => false,
        })?;
        Some(sibling.operation)
    }

    /// Finds a read between the commit of the version `dot` and the start of `read` that did not return the version.
    pub(super) fn earlier_read_without(&self, dot: Dot, read: &Read<'_>) -> Option<&'a Operation> {
        let write = self.write_of(dot)?;
        let first = self.reads.partition_point(|other| other.operation.start <= write.committed_at);
        let mut between = self.reads[first..].iter().take_while(|other| other.operation.start < read.operation.start);
        let earlier = between.find(|other| {
            other.operation.end < read.operation.start
                && (other.tombstones || write.value.is_some())
                && other.versions.iter().all(|version| version.dot != dot)
        })?;
        Some(earlier.operation)
    }
}
