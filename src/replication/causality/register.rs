//! The state of a linearizable key (docs/internals/paxos.md; Rystsov, "CASPaxos: Replicated State Machines without
//! logs", 2018).
//!
//! A *register* is stored as a [`VersionSet`] with a single version. Registers are totally ordered by their
//! [rank](VersionSet::rank), and a merge keeps the higher one. That is also what a Paxos acceptor does, so hints,
//! repair and transfers can spread registers like any other versions.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::EditError;
use sloop_wire::types::{ActorId, Dot, NodeId, Value, WallTime};
use smallvec::SmallVec;

use super::nominal_sizes::{REGISTER_BYTES, RESULT_BYTES};
use super::{CausalHistory, DotRange, Kind, Version, VersionExtras, VersionSet};
use crate::limits::DEDUP_WINDOW;

/// A Paxos ballot, which covers all keys of a partition. The default is lower than any ballot in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// Increases with each layout change, so that a proposer with a newer layout outbids all older ones.
    pub epoch: u64,
    /// Orders the ballots of one epoch.
    pub count: u64,
    /// Breaks ties. It is random for each start of a shard, so no ballot is ever used twice.
    pub proposer: ActorId,
}

/// What a partition remembers of the registers that garbage collection has removed. A key that is not stored continues
/// from here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Floor {
    /// Their highest revision.
    pub revision: u64,
    /// Their highest operation number.
    pub operation: u64,
}

/// The durable state of a partition's acceptor, apart from its registers. It only ever rises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct AcceptorRecord {
    /// The acceptor votes for no lower ballot.
    pub promise: Ballot,
    /// The starting point of keys that are not stored.
    pub floor: Floor,
}

/// The state of a linearizable key, apart from the value and the expiry in its [`Version`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Register {
    /// The ballot in which the register was proposed.
    pub ballot: Ballot,
    /// The revision of the last write, even if that was a delete.
    pub revision: u64,
    /// The last operation of each recent writer, sorted by writer.
    pub results: Vec<OperationResult>,
    /// The highest operation number that has been evicted from `results`.
    pub forgotten: u64,
    /// The node that stored this copy as its vote. Hints, repair and transfers leave it as it is, so their copies name
    /// another node than the one that holds them. It is not part of the digest.
    pub voter: Option<NodeId>,
}

/// The result of a write. Together with the request, it determines the reply, so a retry gets the same one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationResult {
    /// The first half of the operation id. A writer has one operation in flight per key.
    pub writer: u64,
    /// The second half, which increases with each operation of the writer. It is 0 for an opaque id.
    pub number: u64,
    /// Distinguishes a retry from a different write with the same id.
    pub digest: u64,
    /// When the proposer evaluated the write, in cluster time.
    pub decided_at: WallTime,
    /// Whether the write was applied.
    pub verdict: Verdict,
    /// The revision that the write created. After a rejection, the revision of the value, or 0 if there was none.
    pub revision: u64,
    /// When the key's value expires after the write.
    pub expires_at: Option<WallTime>,
    /// The number after an add.
    pub sum: i64,
    /// The value before an edit that asked for it, or the encoded reply to a group.
    pub previous: Option<Value>,
    /// The encoded counts of a patch, or the fields for which its condition did not hold. Unlike the rest of the
    /// result, they may be dropped to save space. They need cluster version 6.
    pub fields: Option<Arc<[u8]>>,
}

/// How a write ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It created a revision with a value.
    Written,
    /// It created a revision without a value.
    Deleted,
    /// Its condition did not hold, or its expiry was invalid.
    #[default]
    Rejected,
    /// It is an edit that could not be applied to the value.
    Failed(EditError),
    /// Its reply had a previous value that is too large to store.
    Lost,
}

impl OperationResult {
    /// Whether the verdict says that the write created a revision.
    pub fn is_applied(&self) -> bool {
        matches!(self.verdict, Verdict::Written | Verdict::Deleted)
    }

    /// Returns whether the result must stay, because its id is opaque and within the deduplication window. No number
    /// could stand in for it. `steady_for` is the time since `now` last jumped forward.
    pub fn is_pinned(&self, now: WallTime, steady_for: Duration) -> bool {
        self.number == 0
            && Duration::from_millis(now.0.saturating_sub(self.decided_at.0)).min(steady_for) < DEDUP_WINDOW
    }
}

impl Default for Ballot {
    fn default() -> Ballot {
        Ballot { epoch: 0, count: 0, proposer: ActorId(0) }
    }
}

impl AcceptorRecord {
    /// Returns the lowest record that is at least as high as both.
    #[must_use]
    pub fn join(self, other: AcceptorRecord) -> AcceptorRecord {
        let revision = self.floor.revision.max(other.floor.revision);
        let operation = self.floor.operation.max(other.floor.operation);
        AcceptorRecord { promise: self.promise.max(other.promise), floor: Floor { revision, operation } }
    }
}

impl Register {
    /// Returns the floor that a partition needs before this register may be removed.
    pub fn floor(&self) -> Floor {
        let operation = self.results.iter().map(|result| result.number).fold(self.forgotten, u64::max);
        Floor { revision: self.revision, operation }
    }

    /// Returns the approximate size in bytes.
    pub(super) fn bytes(&self) -> usize {
        let previous: usize = self.results.iter().flat_map(|result| &result.previous).map(Value::len).sum();
        let fields: usize = self.results.iter().flat_map(|result| &result.fields).map(|fields| fields.len()).sum();
        REGISTER_BYTES + self.results.len() * RESULT_BYTES + previous + fields
    }

    /// Builds the versions that store this register. `counter` numbers the proposals of the ballot's proposer, from 1.
    pub fn into_versions(
        self,
        counter: u64,
        value: Option<Value>,
        written_at: WallTime,
        expires_at: Option<WallTime>,
    ) -> VersionSet {
        let dot = Dot { actor: self.ballot.proposer, counter };
        let extras = VersionExtras { expires_at, kind: Kind::Register(Box::new(self)), ..VersionExtras::default() };
        let version = Version { dot, value, written_at, logical_time: 0, extras: Some(Arc::new(extras)) };
        let history = CausalHistory::from_iter([DotRange::up_to(dot)]);
        VersionSet { history, versions: SmallVec::inline([version]).into(), omitted_bytes: 0 }
    }
}

impl Version {
    /// Returns the register if this is the version of a linearizable key.
    #[inline]
    pub fn register(&self) -> Option<&Register> {
        if let Kind::Register(register) = self.kind() { Some(register) } else { None }
    }
}

impl VersionSet {
    /// Returns the register if these are the versions of a linearizable key.
    #[inline]
    pub fn register(&self) -> Option<&Register> {
        self.versions.first()?.register()
    }

    /// Returns the copy of a register that `voter` stores as its vote.
    #[must_use]
    pub fn with_voter(mut self: Arc<Self>, voter: NodeId) -> Arc<VersionSet> {
        let checksum = self.versions.known_checksum();
        let extras = Arc::make_mut(&mut self).versions.first_mut().and_then(|version| version.extras.as_mut());
        if let Some(Kind::Register(register)) = extras.map(|extras| &mut Arc::make_mut(extras).kind) {
            register.voter = Some(voter);
        }
        self.versions.set_checksum(checksum);
        self
    }

    /// Returns the position of a register in the order of proposals, or `None` for ordinary versions.
    #[inline]
    pub fn rank(&self) -> Option<(Ballot, Dot)> {
        let version = self.versions.first()?;
        Some((version.register()?.ballot, version.dot))
    }

    /// Records in a proposal that its ballot has no proposal for the key with a counter between `parent` and its own.
    #[must_use]
    pub fn with_parent(mut self, parent: u64) -> VersionSet {
        if let Some(version) = self.versions.first_mut() {
            version.logical_time = parent;
        }
        self
    }

    /// Returns whether two registers of one ballot were each proposed without knowledge of the other. This proves that
    /// their proposer was rolled back.
    pub fn is_fork_of(&self, other: &VersionSet) -> bool {
        let (Some(a), Some(b)) = (self.versions.first(), other.versions.first()) else { return false };
        let (Some(ours), Some(theirs)) = (a.register(), b.register()) else { return false };
        if ours.ballot != theirs.ballot {
            return false;
        }
        if a.dot == b.dot {
            let id = |result: &OperationResult| (result.writer, result.number, result.digest);
            return ours.revision != theirs.revision || ours.results.iter().map(id).ne(theirs.results.iter().map(id));
        }
        let (lower, higher) = if a.dot < b.dot { (a, b) } else { (b, a) };
        // Release 0.1.0 records no parent.
        higher.logical_time > 0 && higher.logical_time < lower.dot.counter
    }

    /// Returns whether this copy of a register is the vote of a node other than its proposer.
    pub fn is_seconded(&self) -> bool {
        let Some(Register { ballot, voter: Some(voter), .. }) = self.register() else { return false };
        !ballot.proposer.belongs_to(*voter)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::causality::encoding::{decode_versions, decode_versions_or_head, encode_head, encode_versions};

    /// Generates registers in which, as in a cluster, the dot determines everything else.
    fn register() -> impl Strategy<Value = VersionSet> {
        (0..3u64, 1..7u64).prop_map(|(proposer, counter)| {
            let ballot = Ballot { epoch: counter / 4, count: counter / 2, proposer: ActorId(proposer) };
            let value = (counter != 3).then(|| Value::new(vec![7; counter as usize]).unwrap());
            let result = |writer| OperationResult {
                writer,
                number: counter,
                verdict: Verdict::Failed(EditError::Overflow),
                sum: -1,
                expires_at: (writer == 1).then_some(WallTime(5)),
                previous: value.clone(),
                fields: (counter > 4).then(|| [1, 2].into()),
                ..OperationResult::default()
            };
            let results = (0..proposer).map(result).collect();
            let register = Register { ballot, revision: 9 - counter, results, forgotten: 2, voter: None };
            register.into_versions(counter, value, WallTime(1), None)
        })
    }

    #[test]
    fn join_of_inconsistent_copies_is_commutative() {
        let [a, b] = [1, 2].map(|at| Register::default().into_versions(1, None, WallTime(at), None));
        assert_eq!(a.rank(), b.rank());
        assert_eq!(a.join(&b), b.join(&a));
    }

    #[test]
    fn fork_skips_a_proposal_or_reuses_its_dot() {
        let proposal = |parent, counter, revision| {
            let register = Register { revision, ..Register::default() };
            register.into_versions(counter, None, WallTime(1), None).with_parent(parent)
        };
        let stored = proposal(3, 5, 1);
        for (other, is_fork) in [
            (proposal(3, 5, 1), false),
            (proposal(5, 9, 2), false),
            (proposal(7, 9, 2), false),
            (proposal(0, 9, 2), false),
            (proposal(3, 4, 2), true),
            (proposal(3, 5, 2), true),
            (proposal(3, 9, 2), true),
        ] {
            assert_eq!((stored.is_fork_of(&other), other.is_fork_of(&stored)), (is_fork, is_fork), "{other:?}");
        }
    }

    proptest! {
        #[test]
        fn join_keeps_the_higher_register_whole(a in register(), b in register()) {
            let higher = if a.rank() < b.rank() { &b } else { &a };
            prop_assert_eq!(&a.join(&b), higher);
            prop_assert_eq!(&b.join(&a), higher);
            prop_assert_eq!(&VersionSet::default().join(&a), &a);
            prop_assert_eq!(a.supersedes(&b), a.rank() > b.rank());
            prop_assert_eq!(a.digest() == b.digest(), a == b);
            prop_assert_eq!(a.is_in_sync(&b), a == b);
            prop_assert!(higher.replacements(&a, Some(&b)).is_empty());
        }

        #[test]
        fn head_survives_only_if_values_are_needed(stored in register(), incoming in register()) {
            let is_head = stored.head().join(&incoming).is_head();
            prop_assert_eq!(is_head, stored.has_value_bytes() && stored.rank() > incoming.rank());
            prop_assert!(!is_head || !incoming.replaces_values_of(&stored.head()));
        }

        #[test]
        fn registers_and_heads_round_trip(versions in register()) {
            prop_assert_eq!(&decode_versions(&encode_versions(&versions)).unwrap(), &versions);
            prop_assert_eq!(decode_versions_or_head(&encode_head(&versions)).unwrap(), versions.head());
        }

        #[test]
        fn register_cannot_have_siblings(a in register(), b in register()) {
            let mut history = a.history().clone();
            history.join(b.history());
            let mut versions = [a.as_slice(), b.as_slice()].concat();
            versions.sort();
            prop_assert!(VersionSet::new(history, versions).is_err());
        }
    }
}
