//! Coverage of a run: the faults, errors and protocol states that it has reached. A point that no run reaches is
//! untested.

use sloop_replication::io::{Append, Mutation};
use sloop_replication::membership::MembershipEvent;
use sloop_replication::peer::{GcStep, PeerRequest, PeerResponse, Rejection, RpcError, TreeLevel};
use sloop_replication::ring::{ChangeStep, Liveness};
use sloop_store::FlushedPositions;
use sloop_store::wal::Replay;
use sloop_wire::message::{Outcome, Reply, ServerError};

macro_rules! points {
    ($($kind:ident { $($variant:ident $name:literal,)* })*) => {
        /// A fault, reply or protocol state whose occurrences are counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "their names say it")]
        pub enum CoveragePoint {
            $($($variant,)*)*
        }

        /// The kind of a [`CoveragePoint`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "their names say it")]
        pub enum CoverageKind {
            $($kind,)*
        }

        impl CoveragePoint {
            /// All points, in the order of reports.
            pub const ALL: &[CoveragePoint] = &[$($(CoveragePoint::$variant,)*)*];

            /// Returns the name of the point in reports.
            pub fn name(self) -> &'static str {
                match self {
                    $($(CoveragePoint::$variant => $name,)*)*
                }
            }

            /// Returns the kind of the point.
            pub fn kind(self) -> CoverageKind {
                match self {
                    $($(CoveragePoint::$variant => CoverageKind::$kind,)*)*
                }
            }
        }
    };
}

points! {
    Fault {
        Lost "message lost",
        Late "message late",
        Duplicated "message duplicated",
        LostOnCutLink "message lost on a cut link",
        Congested "message delayed by a full link",
        Crash "process killed",
        PowerLoss "power lost",
        Pause "process paused",
        ControlPause "control thread paused",
        CorePause "core paused",
        Suspend "machine suspended",
        WallClockStop "machine suspended with its wall clock",
        Restart "process restarted cleanly",
        Rolling "rolling restart",
        CutOneWay "link cut in one direction",
        CutTwoWays "link cut in both directions",
        Isolated "node cut off",
        RegionCut "region cut off",
        SlowLink "slow link",
        FullLink "full link",
        Reset "connections reset",
        SlowNode "slow node",
        SlowDisk "slow disk",
        FullDisk "full disk",
        WalFailure "log write failed",
        StoreHang "store thread hangs",
        TreeCorruption "Merkle tree corrupted",
        BitFlip "bit flipped in a log",
        BlockCorruption "LSM tree block corrupted",
        ReadErrors "disk reads fail",
        AllCopiesUnreadable "key unreadable on all nodes",
        DiskLost "disk lost",
        OldImage "restart from an old image",
        RecentImage "restart from a recent image",
        ClockJump "clock jumped",
        ClockDrift "clock drifts",
        Join "node joins",
        Leave "node leaves",
        Remove "node removed",
        Replace "node replaced",
        Weight "weight changed",
        Zone "zone changed",
        Replicas "replicas changed",
        AfterForward "fault right after a forward",
        RacedSweep "request races a sweep",
        RacedRound "request races a collection round",
        AllDisks "same fault on all disks",
        HangUp "client hangs up",
        Idle "clients idle",
        MessageFaults "random message faults",
    }
    Failure {
        ContextRejected "context rejected",
        OperationReused "operation id reused",
        AddToField "add to a field rejected",
        QuorumImpossible "quorum impossible",
        QuorumNotMet "quorum not met",
        PreconditionFailed "precondition failed",
        ConditionFailed "condition on fields failed",
        NoMajority "no majority",
        Overloaded "overloaded",
        TooLate "expired on arrival",
        TooStale "too stale",
        BehindContext "behind the context of a read",
        DiskFull "disk full",
        WritesStopped "writes stopped",
        ConnectionLost "connection lost",
        TimedOut "client timeout",
    }
    Reply {
        Found "value found",
        Nothing "nothing found",
        Siblings "siblings found",
        Written "written by replicas",
        WithFallbacks "written with fallbacks",
        ClientHedge "hedged by the client",
        Edited "edit applied",
        EditDeclined "edit declined",
        Deduplicated "deduplicated",
        Listed "listed",
        CursorExpired "cursor expired",
    }
    Checked {
        CheckedOperation "operation with a known outcome",
        UnknownOperation "operation with an unknown outcome",
        RepeatedOperation "operation sent more than once",
        CheckedProgram "request with a program",
        CheckedPipeline "pipeline with a reply",
        CutPipeline "request that a pipeline has left out",
        CheckedVote "vote of an acceptor",
        CheckedLiveness "request that had to succeed",
        CheckedChangePage "complete page of changes",
        CheckedSloppyCatchUp "sloppy write checked after catching up",
        CheckedCopiedKey "key compared with a consumer's copy",
        CheckedClaimedAdd "add that had to be applied at most once",
        WaivedClaim "add that could get no claim",
        CheckedRoundTrips "linearizable request without faults",
    }
    PeerRequest {
        RequestMerge "merge",
        RequestGateway "merge to pass on",
        RequestRelay "request to relay",
        RequestOffer "offer",
        RequestSending "sending",
        RequestFetch "fetch",
        RequestForward "forward",
        RequestCompare "compare",
        RequestLeaves "leaves",
        RequestPull "pull",
        RequestRecover "recover",
        RequestList "list",
        RequestPrepare "prepare",
        RequestAccept "accept",
        RequestPing "ping",
        RequestConfirm "confirm",
        RequestQuorumRead "quorum read",
        RoundAgree "gc round: agree",
        RoundDrain "gc round: drain",
        RoundFence "gc round: fence",
        RoundHide "gc round: hide",
        RoundPurge "gc round: purge",
        RoundSettle "gc round: settle",
        RoundClose "gc round: close",
    }
    PeerResponse {
        RejectedLayout "rejected: another layout",
        RejectedRound "rejected: an older round",
        RejectedLostData "rejected: lost data",
        RejectedOverloaded "rejected: overloaded",
        RejectedDiskFull "rejected: disk full",
        RejectedWalFailed "rejected: writes stopped",
        RejectedTooLate "rejected: too late",
        OfferDeclined "offer declined",
        Outbid "outbid",
        RejectedSplice "splice without its base",
        NotSent "not sent",
        NotTaken "not taken",
        RequestLost "lost",
    }
    State {
        StepWrite "change: write step",
        StepTransfer "change: transfer step",
        StepRead "change: read step",
        ChangeDone "change: done",
        ChangeCancelled "change: cancelled",
        LayoutSuperseded "change: superseded by another",
        MemberSuspect "member suspected",
        MemberDown "member down",
        OwnLoopLate "own control loop late",
        HintKept "hint stored",
        CountedHint "counted hint stored",
        HintDelivered "hint delivered",
        OperationsLearned "operations learned from a hint",
        Spliced "register logged as a splice",
        PatchSpliced "patch logged as a splice",
        Ingested "keys ingested in bulk",
        KeyPurged "key purged",
        HeadRead "large key read without its values",
        TornTail "torn WAL tail truncated",
        LogReplayed "WAL replayed",
        IncompleteFlush "flush found in only some trees",
        RecoveryInterrupted "recovery interrupted",
        CoresChanged "restart with another number of cores",
        Corruption "corruption found at startup",
        TreeRebuilt "corrupt tree rebuilt",
        Bootstrap "requests during the bootstrap",
        LossInChange "data lost during a layout change",
        ImageRejected "old image rejected",
        ImageStarted "recent image started",
        NodeLeft "node left",
        CommandDone "admin command done",
        CommandRejected "admin command rejected",
        Quiesced "cluster became quiescent",
        TombstonesPurged "tombstones garbage-collected",
    }
}

/// How often runs have reached each point.
#[derive(Clone, Debug)]
pub struct Coverage {
    counts: [u64; CoveragePoint::ALL.len()],
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage { counts: [0; CoveragePoint::ALL.len()] }
    }
}

impl Coverage {
    /// Counts one occurrence of a point.
    pub fn hit(&mut self, point: CoveragePoint) {
        self.counts[point as usize] += 1;
    }

    pub(super) fn add_hits(&mut self, point: CoveragePoint, hits: usize) {
        self.counts[point as usize] += hits as u64;
    }

    /// Returns the number of occurrences of a point.
    pub fn hits(&self, point: CoveragePoint) -> u64 {
        self.counts[point as usize]
    }

    /// Iterates over the points of one kind with their counts.
    pub fn by_kind(&self, kind: CoverageKind) -> impl Iterator<Item = (CoveragePoint, u64)> {
        let points = CoveragePoint::ALL.iter().filter(move |point| point.kind() == kind);
        points.map(|point| (*point, self.hits(*point)))
    }

    /// Returns the total number of injected faults.
    pub fn faults(&self) -> u64 {
        self.by_kind(CoverageKind::Fault).map(|(_, count)| count).sum()
    }

    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Coverage) {
        for (count, added) in self.counts.iter_mut().zip(other.counts) {
            *count += added;
        }
    }

    /// Iterates over the points that were never reached.
    pub fn unreached(&self) -> impl Iterator<Item = CoveragePoint> {
        CoveragePoint::ALL.iter().copied().filter(|point| self.hits(*point) == 0)
    }

    pub(super) fn record_peer_request(&mut self, request: &PeerRequest) {
        self.hit(match request {
            PeerRequest::Merge(merge) if !merge.pass_to.is_empty() => CoveragePoint::RequestGateway,
            PeerRequest::Merge(_) => CoveragePoint::RequestMerge,
            PeerRequest::Offer(_) => CoveragePoint::RequestOffer,
            PeerRequest::Sending(_) => CoveragePoint::RequestSending,
            PeerRequest::Fetch(_) => CoveragePoint::RequestFetch,
            PeerRequest::Forward(_) | PeerRequest::Withdraw { .. } => CoveragePoint::RequestForward,
            PeerRequest::Compare(compare) => match compare.level {
                TreeLevel::Root | TreeLevel::CountedRoot => CoveragePoint::RequestCompare,
                TreeLevel::Leaves => CoveragePoint::RequestLeaves,
            },
            PeerRequest::Pull(_) => CoveragePoint::RequestPull,
            PeerRequest::Relay(..) => CoveragePoint::RequestRelay,
            PeerRequest::Recover(_) | PeerRequest::CountHints { .. } => CoveragePoint::RequestRecover,
            PeerRequest::Vote(vote) if vote.is_accept() => CoveragePoint::RequestAccept,
            PeerRequest::Vote(_) => CoveragePoint::RequestPrepare,
            PeerRequest::Confirm(_) => CoveragePoint::RequestConfirm,
            PeerRequest::QuorumRead(..) => CoveragePoint::RequestQuorumRead,
            PeerRequest::Ping(_) => CoveragePoint::RequestPing,
            PeerRequest::List(_) | PeerRequest::Changes(..) | PeerRequest::Gather(_) => CoveragePoint::RequestList,
            PeerRequest::Gc(gc) => match gc.step {
                GcStep::Agree(_) => CoveragePoint::RoundAgree,
                GcStep::Drain => CoveragePoint::RoundDrain,
                GcStep::Fence => CoveragePoint::RoundFence,
                GcStep::Hide(_) => CoveragePoint::RoundHide,
                GcStep::Purge(_) => CoveragePoint::RoundPurge,
                GcStep::Settle(..) => CoveragePoint::RoundSettle,
                GcStep::Close(_) => CoveragePoint::RoundClose,
            },
        });
    }

    pub(super) fn record_peer_response(&mut self, response: &Result<PeerResponse, RpcError>) {
        let point = match response {
            Ok(PeerResponse::Rejected(rejection)) => match rejection {
                Rejection::LayoutMismatch(_) => CoveragePoint::RejectedLayout,
                Rejection::StaleRound(_) => CoveragePoint::RejectedRound,
                Rejection::NoData | Rejection::Restoring => CoveragePoint::RejectedLostData,
                Rejection::Overloaded | Rejection::DiskHung => CoveragePoint::RejectedOverloaded,
                Rejection::DiskFull => CoveragePoint::RejectedDiskFull,
                Rejection::WalFailed => CoveragePoint::RejectedWalFailed,
                Rejection::Timeout => CoveragePoint::RejectedTooLate,
                Rejection::NoBase => CoveragePoint::RejectedSplice,
                Rejection::NotHolder
                | Rejection::NoRoute
                | Rejection::Unconfirmed
                | Rejection::HintsFull
                | Rejection::Unreadable
                | Rejection::Undecodable
                | Rejection::ShuttingDown => {
                    return;
                }
            },
            Ok(PeerResponse::Wanted(false)) => CoveragePoint::OfferDeclined,
            Ok(PeerResponse::Outbid(_)) => CoveragePoint::Outbid,
            Err(RpcError::NotConnected) => CoveragePoint::NotSent,
            Err(RpcError::NotAccepted) => CoveragePoint::NotTaken,
            Err(RpcError::Lost) => CoveragePoint::RequestLost,
            Ok(_) => return,
        };
        self.hit(point);
    }

    pub(super) fn record_outcome(&mut self, outcome: &Outcome) {
        let point = match outcome {
            Ok(Reply::Read(found)) => match found.siblings.len() {
                0 => CoveragePoint::Nothing,
                1 => CoveragePoint::Found,
                _ => CoveragePoint::Siblings,
            },
            Ok(Reply::Keys(_) | Reply::Changes(_)) => CoveragePoint::Listed,
            Err(ServerError::CursorExpired) => CoveragePoint::CursorExpired,
            Ok(Reply::Write(written)) if written.deduplicated => CoveragePoint::Deduplicated,
            Ok(Reply::Write(written)) if written.quorum.fallbacks > 0 => CoveragePoint::WithFallbacks,
            Ok(Reply::Edit(edited)) if edited.deduplicated => CoveragePoint::Deduplicated,
            Ok(Reply::Edit(edited)) if edited.applied => CoveragePoint::Edited,
            Ok(Reply::Edit(_)) => CoveragePoint::EditDeclined,
            Ok(_) => CoveragePoint::Written,
            Err(ServerError::Context(_)) => CoveragePoint::ContextRejected,
            Err(ServerError::NotACounter { .. }) => CoveragePoint::AddToField,
            Err(ServerError::OperationReused) => CoveragePoint::OperationReused,
            Err(ServerError::QuorumImpossible { .. }) => CoveragePoint::QuorumImpossible,
            Err(ServerError::QuorumNotMet { .. } | ServerError::PatchNotFound { .. }) => CoveragePoint::QuorumNotMet,
            Err(ServerError::PreconditionFailed { .. }) => CoveragePoint::PreconditionFailed,
            Err(ServerError::ConditionFailed { .. }) => CoveragePoint::ConditionFailed,
            Err(ServerError::NoMajority { .. }) => CoveragePoint::NoMajority,
            Err(ServerError::Overloaded { .. }) => CoveragePoint::Overloaded,
            Err(ServerError::TooLate { .. }) => CoveragePoint::TooLate,
            Err(ServerError::TooStale { .. }) => CoveragePoint::TooStale,
            Err(ServerError::BehindContext { .. }) => CoveragePoint::BehindContext,
            Err(ServerError::DiskFull) => CoveragePoint::DiskFull,
            Err(ServerError::WalFailed { .. }) => CoveragePoint::WritesStopped,
            Err(_) => return,
        };
        self.hit(point);
    }

    pub(super) fn record_change_step(&mut self, step: ChangeStep) {
        self.hit(match step {
            ChangeStep::Write => CoveragePoint::StepWrite,
            ChangeStep::Transfer | ChangeStep::Confirm | ChangeStep::Resync => CoveragePoint::StepTransfer,
            ChangeStep::Read | ChangeStep::Gather => CoveragePoint::StepRead,
        });
    }

    pub(super) fn record_append(&mut self, append: &Append) {
        let point = match &append.mutation {
            Mutation::Hint(hint) if hint.counted => CoveragePoint::CountedHint,
            Mutation::Hint(_) => CoveragePoint::HintKept,
            Mutation::HintDelivered { .. } => CoveragePoint::HintDelivered,
            Mutation::Ingest(_) => CoveragePoint::Ingested,
            Mutation::Remove { .. } => CoveragePoint::KeyPurged,
            Mutation::Replaced(_) => CoveragePoint::OperationsLearned,
            Mutation::Merge { splice: Some(splice), .. } if splice.is_of_fields() => CoveragePoint::PatchSpliced,
            Mutation::Merge { splice: Some(_), .. } => CoveragePoint::Spliced,
            Mutation::Merge { .. } | Mutation::Acceptor(..) => return,
        };
        self.hit(point);
    }

    pub(super) fn record_replay(&mut self, replay: &Replay, flushed: &FlushedPositions) {
        if replay.logs.keys().any(|log| !flushed.trees_ahead(*log).is_empty()) {
            self.hit(CoveragePoint::IncompleteFlush);
        }
        if !replay.torn_tails.is_empty() {
            self.hit(CoveragePoint::TornTail);
        }
        if replay.logs.values().any(|records| !records.is_empty()) {
            self.hit(CoveragePoint::LogReplayed);
        }
    }

    pub(super) fn on_membership_event(&mut self, event: &MembershipEvent) {
        let point = match event {
            MembershipEvent::Liveness { liveness: Liveness::Suspect, .. } => CoveragePoint::MemberSuspect,
            MembershipEvent::Liveness { liveness: Liveness::Down, .. } => CoveragePoint::MemberDown,
            MembershipEvent::ChangeCompleted { .. } => CoveragePoint::ChangeDone,
            MembershipEvent::ChangeCancelled { .. } => CoveragePoint::ChangeCancelled,
            MembershipEvent::ChangeSuperseded { .. } => CoveragePoint::LayoutSuperseded,
            MembershipEvent::EventLoopStalled { .. } => CoveragePoint::OwnLoopLate,
            _ => return,
        };
        self.hit(point);
    }
}
