//! Mutants: deliberate mistakes, with which the simulator proves that its checks work (docs/SIMULATION.md).
//!
//! Each mutant changes one decision in the code. Only `sim` switches a mutant on; everywhere else the value is
//! [`ActiveMutant::NONE`].

/// One mutant, or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ActiveMutant(Option<Mutant>);

impl ActiveMutant {
    /// No mutant: the code is correct.
    pub const NONE: ActiveMutant = ActiveMutant(None);

    /// Switches a mutant on. Only `sim` may call this, which `src/cli/tests/tidy.rs` checks.
    pub fn only(mutant: Mutant) -> ActiveMutant {
        ActiveMutant(Some(mutant))
    }

    /// Whether this mutant is switched on.
    pub fn is(self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }
}

macro_rules! mutants {
    ($($(#[doc = $doc:literal])* $mutant:ident $name:literal,)*) => {
        /// All mutants.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $($(#[doc = $doc])* $mutant,)*
        }

        impl Mutant {
            /// All mutants, in the order of `sloop sim --mutant list`.
            pub const ALL: &[Mutant] = &[$(Mutant::$mutant,)*];

            /// The name on the command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Mutant::$mutant => $name,)*
                }
            }

            /// What the mutant does wrong.
            pub fn about(self) -> &'static str {
                match self {
                    $(Mutant::$mutant => concat!($($doc,)*).trim_ascii(),)*
                }
            }
        }
    };
}

mutants! {
    /// A write counts a copy as stored when the record is queued, not when the record is durable.
    AckBeforeSync "ack-before-sync",
    /// After a crash, a core keeps its old actor, and continues with the last counter on its disk.
    ActorKept "actor-kept",
    /// A conditional write checks its guard against the coordinator's own copy only.
    GuardOwnCopy "guard-own-copy",
    /// A node uses its own clock, not the cluster time, to decide whether a value has expired.
    EndByOwnClock "end-by-own-clock",
    /// Read repair creates a new version instead of merging the existing ones.
    RepairCreates "repair-creates",
    /// If a write leaves siblings, its delta claims all earlier dots of the actor.
    GapClosed "gap-closed",
    /// If a write leaves siblings, its reply has an empty context.
    LoneDotLost "lone-dot-lost",
    /// A write does not name the retried operations that it replaces.
    NameLost "name-lost",
    /// The context of a read does not name the operations that wrote the returned versions.
    NameNotShown "name-not-shown",
    /// A replica drops every copy of a replaced operation, even copies with a higher rank than the replacing write.
    RankIgnored "rank-ignored",
    /// If a replica gets two copies of one operation, it drops one of them, although no write has replaced it.
    CopiesMeet "copies-meet",
    /// A replica does not remember which operations were replaced.
    ReplacedForgotten "replaced-forgotten",
    /// Recovery replays the records that follow a torn record.
    TailKept "tail-kept",
    /// Recovery replays old records that are still in a recycled segment file.
    OldLife "old-life",
    /// Recovery replays only the first segment of each log.
    FirstSegment "first-segment",
    /// A core deletes a hint when it sends the data, before the target has stored the data.
    HintForgotten "hint-forgotten",
    /// A core drops hints that counted towards W if it has many hints.
    CountedHintDropped "counted-hint-dropped",
    /// A fallback that stores hints for two owners counts as two copies.
    FallbackTwice "fallback-twice",
    /// Nodes delete old tombstones even if some members have not seen them.
    TombstoneTimer "tombstone-timer",
    /// Garbage collection asks only the owners of a partition, not all members.
    OwnersOnly "owners-only",
    /// Replicas accept copies that were sent before a round of garbage collection.
    NoFence "no-fence",
    /// A merge of two sets drops one of several concurrent siblings.
    SiblingDropped "sibling-dropped",
    /// During a layout change, a write needs W owners in total, not W owners in each layout.
    UnionQuorum "union-quorum",
    /// A new owner copies a partition from one old owner only.
    OneSource "one-source",
    /// When the layout changes, writes in flight still count their copies by the old layout.
    NoDrain "no-drain",
    /// A member begins the next step of a layout change when most members, not all, have completed the last step.
    MarksOfMost "marks-of-most",
    /// A second layout change begins while the first one is in progress.
    ChangesApart "changes-apart",
    /// A replica accepts requests that use an older layout than its own.
    StaleLayout "stale-layout",
    /// A node forwards a request that was forwarded to it.
    EndlessForward "endless-forward",
    /// A read asks silent nodes first, and sends no hedge.
    DeadReader "dead-reader",
    /// After a comparison, copies count as in sync at the time of the response, not at the start of the comparison.
    ProofAtResponse "proof-at-response",
    /// A read computes its staleness as if it had read the coordinator's own copy, even if it has not.
    ProofThroughAnother "proof-through-another",
    /// Near its deadline, a read replies with fewer than R owners, even if the client does not accept that.
    ReducedUnasked "reduced-unasked",
    /// Hedges to slow owners do not count towards the hedge budget.
    FreeHedges "free-hedges",
    /// A core treats silent peers as slow ones, and replaces them only if the hedge budget allows it.
    SilenceMissed "silence-missed",
    /// One slow owner increases the time after which reads send a hedge.
    SlowestPace "slowest-pace",
    /// An owner that has lost its data takes part in comparisons.
    LostDataCompared "lost-data-compared",
    /// A core checks for late responses before it has read the responses in its sockets.
    TimersFirst "timers-first",
    /// A node begins a write even if it arrives after the client has stopped waiting.
    LateCreate "late-create",
    /// A read does not wait for the versions that the client's context has seen.
    ContextIgnored "context-ignored",
    /// A node recognises a retry by its operation id alone, even on another key.
    IdAlone "id-alone",
    /// After a clean restart, a core uses the same operation ids again for other writes.
    IdsRepeat "ids-repeat",
    /// A node replies that nothing was written, although another coordinator may have done the write.
    DoubtDropped "doubt-dropped",
    /// A node accepts a context that belongs to another key.
    ForeignContext "foreign-context",
    /// A listing shows the page of the first owner that responds, even if R is above 1.
    ListOneOwner "list-one-owner",
    /// A listing also shows keys after the end of the shortest page.
    ListPastHorizon "list-past-horizon",
    /// In a listing, a former owner counts its old copy as that of an owner.
    ListByOldOwners "list-by-old-owners",
    /// A former owner deletes its data before the new owners have copied it.
    EarlyCleanup "early-cleanup",
    /// A write updates its leaf of the Merkle tree twice.
    LeafTwice "leaf-twice",
    /// A core corrects a wrong Merkle tree a second time, before the first correction is stored.
    CorrectedTwice "corrected-twice",
    /// Repairs always take the most urgent difference, and never the oldest one.
    UrgentAlways "urgent-always",
    /// A core repairs one partition at a time, even if the other owner is slow.
    OneRepair "one-repair",
    /// Data that a core copies from other nodes does not count towards its budget.
    UnpaidCopies "unpaid-copies",
    /// After a failed repair, a core forgets how long the copies have been out of sync.
    AgeForgotten "age-forgotten",
    /// A node repairs copies again and again, although only their Merkle trees differ, and never checks its tree.
    TreeTrusted "tree-trusted",
    /// If the copies of a key may differ, only one read asks all owners. Later reads never do so again.
    MarkStays "mark-stays",
    /// The first read of a key waits for more than R owners until its deadline, and then fails.
    FirstReadWaits "first-read-waits",
    /// A node serves reads from a damaged partition before it has copied the data again.
    MissingRead "missing-read",
    /// A node accepts writes to a damaged partition, which its next start will drop.
    DamagedWritten "damaged-written",
    /// A node with an empty disk founds a cluster, although some nodes in its list do not answer.
    SecondCluster "second-cluster",
}
