//! The scenarios in which the protocol must hold, and the planted mistakes that must break it.

use super::*;

const PLAIN: Scenario = Scenario {
    name: "", ops: &[Add, Cas(0, 5), Get], of_one_writer: 0, has_value: false, proposers: A | B, ballots: 3,
    retries: 0, results: 2, batches: false, is_unreduced: false, crashes: 0, may_forget: 0, old: A | B | C,
    new: A | B | C, removed: 0, loses_disk: false, cancels: false, collects: false, quorum_reads: false,
    has_ttl: false, mutant: Correct,
};
const MOVE: Scenario = Scenario { new: B | C | D, proposers: A | C, ..PLAIN };
const CANCEL: Scenario = Scenario { cancels: true, ballots: 2, ..MOVE };
const COLLECT: Scenario = Scenario { has_value: true, collects: true, ..PLAIN };
const EXPIRE: Scenario = Scenario { has_ttl: true, ..COLLECT };
const READ: Scenario = Scenario { ops: &[Add, Get, Get], quorum_reads: true, ballots: 2, ..PLAIN };

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "crash", ops: &[Add, Cas(0, 5), Get, Get], crashes: 1, ..PLAIN },
    Scenario { name: "unreduced", is_unreduced: true, crashes: 1, ..PLAIN },
    Scenario { name: "batch", ops: &[Cas(0, 1), Cas(1, 5), Get], batches: true, retries: 1, ..PLAIN },
    Scenario { name: "retry", ops: &[Add, Add, Get], retries: 1, results: 1, ..PLAIN },
    Scenario { name: "writer", ops: &[Add, Add, Add], of_one_writer: 2, retries: 1, results: 1, ..PLAIN },
    Scenario { name: "lock", ops: &[Cas(0, 2), Delete, Get], has_value: true, retries: 1, ..PLAIN },
    Scenario { name: "lease", ops: &[Lease(1), Lease(2), Get, Get], ..PLAIN },
    Scenario { name: "grow", old: A, ..PLAIN },
    Scenario { name: "lost-disk", new: A | B | D, removed: C, loses_disk: true, ..PLAIN },
    Scenario { name: "remove", removed: A, ..MOVE },
    Scenario { name: "move", ballots: 2, ..MOVE },
    Scenario { name: "move-epochs", ops: &[Add, Cas(0, 5)], ..MOVE },
    Scenario { name: "forget", may_forget: A | B | C, crashes: 1, ..PLAIN },
    Scenario { name: "collect", ops: &[Delete, Add, Get, Get], crashes: 1, ..COLLECT },
    Scenario { name: "collect-retry", ops: &[Delete, Add, Get], retries: 1, ballots: 2, ..COLLECT },
    Scenario { name: "collect-forget", ops: &[Delete, Add], may_forget: B | C, ..COLLECT },
    Scenario { name: "collect-move", ops: &[Delete, Add], new: B | C | D, proposers: A | D, ..COLLECT },
    Scenario { name: "expire", ops: &[Get, Add, Get, Get], crashes: 1, ..EXPIRE },
    Scenario { name: "expire-retry", ops: &[Lease(2), Get, Get], retries: 1, ballots: 2, ..EXPIRE },
    Scenario { name: "expire-forget", ops: &[Get, Add, Get], may_forget: B | C, ballots: 2, ..EXPIRE },
    Scenario { name: "expire-read", ops: &[Get, Get, Get], quorum_reads: true, ballots: 2, ..EXPIRE },
    Scenario { name: "move-forget-b", ops: &[Add, Add], may_forget: B, ballots: 2, ..MOVE },
    Scenario { name: "move-forget-d", ops: &[Add, Add], may_forget: D, ballots: 2, ..MOVE },
    Scenario { name: "cancel", ..CANCEL },
    Scenario { name: "cancel-epochs", ops: &[Add, Cas(0, 5)], ballots: 3, ..CANCEL },
    Scenario { name: "cancel-forget", ops: &[Add, Add], may_forget: B, ..CANCEL },
    Scenario { name: "cancel-read", ops: &[Add, Get, Get], quorum_reads: true, ..CANCEL },
    Scenario { name: "read", ops: &[Add, Cas(0, 5), Get, Get], ballots: 3, crashes: 1, ..READ },
    Scenario { name: "read-lease", ops: &[Lease(1), Lease(2), Get, Get], ..READ },
    Scenario { name: "read-forget", may_forget: A | B | C, crashes: 1, ..READ },
    Scenario { name: "read-move", new: B | C | D, proposers: A | C, ..READ },
    Scenario { name: "read-remove", new: B | C | D, proposers: A | C, removed: A, ..READ },
    Scenario { name: "read-grow", old: A, ..READ },
    Scenario { name: "read-collect", ops: &[Delete, Add, Get, Get], has_value: true, collects: true, ..READ },
];

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Mutant {
    Correct,
    /// A crash forgets the promise.
    PromiseNotDurable,
    /// An accept is a merge: it does not look at the promise.
    AcceptIsMerge,
    /// The proposer answers a read from its own copy, without a round.
    ReadOwnCopy,
    /// A register counts as chosen if a majority holds it.
    MajorityIsChosen,
    /// A register counts as chosen if all replicas hold it.
    AllIsChosen,
    /// A refusal is sent without a rewrite of the register that it depends on.
    RefusalNotRewritten,
    /// A rewrite sends the register with its old ballot.
    RewriteKeepsBallot,
    /// A rewrite changes the revision.
    RewriteNewRevision,
    /// The ballot goes on after a round has timed out.
    TimeoutKeepsBallot,
    /// The proposer has promises for the partition, and so trusts its own copy of each key.
    BaseUnprepared,
    /// An operation that the register no longer lists counts as new.
    EvictedIsNew,
    /// The refusal of a retry is not recorded.
    RefusalNotRecorded,
    /// An expired value is hidden from readers, as with ordinary keys, and nothing is written.
    ExpiryOnRead,
    /// A prepare asks the layout of the reads, and ballots have the number of the newest layout.
    PrepareInOneLayout,
    /// During a change, a majority of the old layout is enough.
    OldMajority,
    /// An acceptor votes for a proposer that has an older layout.
    StaleLayout,
    /// A new replica copies from one old replica.
    OneSource,
    /// Ballots do not begin with the epoch.
    BallotWithoutEpoch,
    /// A node with a new disk votes in place of its old disk.
    NewDiskVotes,
    /// A node that has forgotten votes at once.
    NoRecovery,
    /// Recovery copies registers and no promises.
    RecoveryWithoutPromise,
    /// Recovery copies what is durable, and does not wait for what is appended.
    RecoveryWithoutBarrier,
    /// In step Read, recovery copies from the new replicas only.
    RecoveryFromReadLayout,
    /// Recovery does not start again when a layout change is complete.
    RecoveryNotRestarted,
    /// A majority counts without the proposer's own durable copy.
    OwnVoteNotNeeded,
    /// The fence of garbage collection refuses merges only.
    AcceptNotFenced,
    /// Garbage collection does not wait for the rounds of proposers.
    RoundNotDrained,
    /// The replicas confirm that they still hold the dead register when they have drained, rather than at their fence.
    CheckedBeforeFence,
    /// A replica agrees to collect an expired value, but keeps that value.
    ValueNotDropped,
    /// Garbage collection leaves no floor.
    NoFloor,
    /// A transfer does not copy the floor.
    TransferWithoutFloor,
    /// A node starts from an image that is older than a garbage collection.
    ImageBeforeCollection,
    /// A quorum read counts a copy that came by repair.
    CopyIsVote,
    /// A quorum read continues although its node has lost the register. A node that is not a replica would do the same.
    ReaderWithoutCopy,
    /// A quorum read counts a node that has not recovered.
    ReadBeforeRecovery,
    /// A quorum read counts a node that is in a later epoch.
    ReadInOldEpoch,
    /// A change is cancelled although a node has reached step Read.
    CancelAfterRead,
}

/// Each mutant, the scenario that catches it, and how many of its operations and ballots that takes.
pub(super) const MUTANTS: &[(Mutant, &str, usize, usize)] = &[
    (PromiseNotDurable, "crash", 2, 2), (AcceptIsMerge, "crash", 2, 2), (ReadOwnCopy, "crash", 3, 2),
    (MajorityIsChosen, "crash", 4, 3), (RewriteKeepsBallot, "crash", 4, 3), (RewriteNewRevision, "crash", 3, 2),
    (TimeoutKeepsBallot, "crash", 4, 2), (BaseUnprepared, "crash", 2, 2), (RefusalNotRewritten, "crash", 3, 3),
    (RefusalNotRecorded, "lock", 2, 2), (EvictedIsNew, "retry", 2, 1), (ExpiryOnRead, "lease", 4, 1),
    (PrepareInOneLayout, "move", 2, 2), (OldMajority, "move", 2, 2), (OneSource, "move", 2, 2),
    (BallotWithoutEpoch, "move", 3, 2), (StaleLayout, "remove", 2, 2), (NewDiskVotes, "lost-disk", 2, 2),
    (NoRecovery, "forget", 2, 2), (RecoveryWithoutPromise, "forget", 2, 2), (RecoveryWithoutBarrier, "forget", 2, 2),
    (OwnVoteNotNeeded, "forget", 2, 2), (RecoveryNotRestarted, "move-forget-d", 2, 2),
    (AcceptNotFenced, "collect", 3, 1), (ValueNotDropped, "expire", 3, 2), (CheckedBeforeFence, "expire", 4, 3),
    (RoundNotDrained, "collect", 3, 2), (CheckedBeforeFence, "collect", 4, 3), (NoFloor, "collect-retry", 2, 1),
    (ImageBeforeCollection, "collect-forget", 2, 2), (TransferWithoutFloor, "collect-move", 2, 2),
    (AllIsChosen, "crash", 4, 3), (RecoveryFromReadLayout, "move-forget-d", 2, 2),
    (CopyIsVote, "read", 4, 2), (ReaderWithoutCopy, "read-forget", 3, 2), (ReadBeforeRecovery, "read-forget", 2, 1),
    (ReadInOldEpoch, "read-remove", 2, 1), (CancelAfterRead, "cancel", 2, 2),
];
