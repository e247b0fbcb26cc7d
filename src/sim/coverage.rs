//! Coverage of a run: the faults, errors and protocol states that it has reached. A point that no run reaches is
//! untested.

use sloop_protocol::io::{Append, Mutation};
use sloop_protocol::membership::MembershipEvent;
use sloop_protocol::peer::{GcStep, PeerRequest, PeerResponse, Rejection, RpcError, TreeLevel};
use sloop_protocol::ring::{ChangeStep, Liveness};
use sloop_store::wal::Replay;
use sloop_wire::message::{Outcome, Reply, ServerError};

macro_rules! points {
    ($($kind:ident { $($variant:ident $name:literal,)* })*) => {
        /// A fault, reply or protocol state whose occurrences are counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "their names say it")]
        pub enum Point {
            $($($variant,)*)*
        }

        /// The kind of a [`Point`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "their names say it")]
        pub enum Kind {
            $($kind,)*
        }

        impl Point {
            /// All points, in the order of reports.
            pub const ALL: &[Point] = &[$($(Point::$variant,)*)*];

            /// Returns its name in reports.
            pub fn name(self) -> &'static str {
                match self {
                    $($(Point::$variant => $name,)*)*
                }
            }

            /// Returns its category.
            pub fn kind(self) -> Kind {
                match self {
                    $($(Point::$variant => Kind::$kind,)*)*
                }
            }
        }
    };
}

points! {
    Fault {
        Lost "message lost",
        Late "message late",
        Doubled "message doubled",
        Swallowed "message lost on a cut link",
        Clogged "message delayed by a full link",
        Crash "process killed",
        PowerLoss "power lost",
        Pause "process paused",
        ControlPause "control thread paused",
        CorePause "core paused",
        Restart "process restarted cleanly",
        Rolling "rolling restart",
        CutOneWay "link cut in one direction",
        CutTwoWays "link cut in both directions",
        Isolated "node cut off",
        SlowLink "slow link",
        FullLink "full link",
        Reset "connections reset",
        SlowNode "slow node",
        SlowDisk "slow disk",
        FullDisk "full disk",
        BrokenLog "log write failed",
        StoreHang "store thread hangs",
        WrongTree "Merkle tree changed",
        BitFlip "bit flipped in a log",
        BlockDamage "block of the LSM tree damaged",
        DiskLost "disk lost",
        OldImage "restart from an old image",
        ClockJump "clock jumped",
        ClockDrift "clock drifts",
        Join "node joins",
        Leave "node leaves",
        Remove "node removed",
        Replace "node replaced",
        Weight "weight changed",
        Zone "zone changed",
        MessageFaults "random message faults",
    }
    Failure {
        ContextRefused "a context refused",
        OperationReused "an operation id reused",
        QuorumImpossible "a quorum impossible",
        QuorumNotMet "a quorum not met",
        GuardRefused "a conditional write refused",
        GuardUnchecked "a conditional write not decided",
        Overloaded "overloaded",
        TooLate "too late to begin",
        TooStale "too stale",
        BehindContext "behind the context of a read",
        DiskFull "disk full",
        WritesStopped "writes stopped",
        HungUp "connection lost",
        GivenUp "no reply in time",
    }
    Reply {
        Found "a value found",
        Nothing "nothing found",
        Siblings "siblings found",
        Written "written by owners",
        WithFallbacks "written with fallbacks",
        Remembered "remembered from an earlier try",
        Listed "listed",
    }
    PeerRequest {
        RequestMerge "merge",
        RequestFetch "fetch",
        RequestRecall "recall",
        RequestForward "forward",
        RequestCompare "compare",
        RequestLeaves "leaves",
        RequestPull "pull",
        RequestList "list",
        RoundAgree "round of tombstones: agree",
        RoundDrain "round of tombstones: drain",
        RoundFence "round of tombstones: fence",
        RoundRetire "round of tombstones: retire",
        RoundForget "round of tombstones: forget",
    }
    PeerResponse {
        RefusedLayout "refused: another layout",
        RefusedRound "refused: an older round",
        RefusedLostData "refused: lost data",
        RefusedOverloaded "refused: overloaded",
        RefusedDiskFull "refused: disk full",
        RefusedStopped "refused: writes stopped",
        RefusedTooLate "refused: too late",
        NotSent "not sent",
        NotTaken "not taken",
        RequestLost "lost",
    }
    State {
        StepWrite "change: writes by both",
        StepHold "change: holds all",
        StepRead "change: reads by the next",
        ChangeDone "change: done",
        LayoutOutdone "change: superseded by another",
        MemberSuspect "member suspected",
        MemberDown "member down",
        OwnLoopLate "own control loop late",
        HintKept "hint kept",
        CountedHint "hint that counted kept",
        HintDelivered "hint delivered",
        OperationsLearned "operations learned from a hint",
        SetDropped "set dropped",
        TailCut "torn log tail cut at a start",
        LogReplayed "log replayed at a start",
        Damage "damage found at a start",
        Bootstrap "requests during the bootstrap",
        ImageRejected "old image rejected",
        ImageStarted "recent image started",
        NodeLeft "node left",
        OrderDone "order done",
        OrderRefused "order refused",
        CameToRest "cluster came to rest",
        TombstonesForgotten "tombstones garbage-collected",
    }
}

/// How often runs have reached each point.
#[derive(Clone, Debug)]
pub struct Coverage {
    counts: [u64; Point::ALL.len()],
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage { counts: [0; Point::ALL.len()] }
    }
}

impl Coverage {
    /// Counts one occurrence of a point.
    pub fn hit(&mut self, point: Point) {
        self.counts[point as usize] += 1;
    }

    /// Returns the number of occurrences of a point.
    pub fn hits(&self, point: Point) -> u64 {
        self.counts[point as usize]
    }

    /// Iterates over the points of one category with their counts.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = (Point, u64)> {
        let all = Point::ALL.iter().filter(move |point| point.kind() == kind);
        all.map(|point| (*point, self.hits(*point)))
    }

    /// Returns the total number of injected faults.
    pub fn faults(&self) -> u64 {
        self.of(Kind::Fault).map(|(_, count)| count).sum()
    }

    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Coverage) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
    }

    /// Iterates over the points that were never reached.
    pub fn never(&self) -> impl Iterator<Item = Point> {
        Point::ALL.iter().copied().filter(|point| self.hits(*point) == 0)
    }

    pub(super) fn peer_request(&mut self, request: &PeerRequest) {
        self.hit(match request {
            PeerRequest::Merge(_) => Point::RequestMerge,
            PeerRequest::Fetch { .. } => Point::RequestFetch,
            PeerRequest::FindOperation { .. } => Point::RequestRecall,
            PeerRequest::Forward(_) => Point::RequestForward,
            PeerRequest::Compare(compare) => match compare.level {
                TreeLevel::Root => Point::RequestCompare,
                TreeLevel::Leaves => Point::RequestLeaves,
            },
            PeerRequest::Pull(_) => Point::RequestPull,
            PeerRequest::List(_) => Point::RequestList,
            PeerRequest::Gc(collect) => match collect.step {
                GcStep::Agree(_) => Point::RoundAgree,
                GcStep::Drain => Point::RoundDrain,
                GcStep::Fence => Point::RoundFence,
                GcStep::Hide(_) => Point::RoundRetire,
                GcStep::Purge(_) => Point::RoundForget,
            },
        });
    }

    pub(super) fn response(&mut self, response: &Result<PeerResponse, RpcError>) {
        let point = match response {
            Ok(PeerResponse::Rejected(refused)) => match refused {
                Rejection::LayoutMismatch(_) => Point::RefusedLayout,
                Rejection::StaleRound(_) => Point::RefusedRound,
                Rejection::NoData => Point::RefusedLostData,
                Rejection::Overloaded => Point::RefusedOverloaded,
                Rejection::DiskFull => Point::RefusedDiskFull,
                Rejection::WritesStopped => Point::RefusedStopped,
                Rejection::Timeout => Point::RefusedTooLate,
                Rejection::HintsFull | Rejection::Unreadable | Rejection::Undecodable | Rejection::Stopping => return,
            },
            Err(RpcError::NotConnected) => Point::NotSent,
            Err(RpcError::NotAccepted) => Point::NotTaken,
            Err(RpcError::Lost) => Point::RequestLost,
            Ok(_) => return,
        };
        self.hit(point);
    }

    pub(super) fn outcome(&mut self, outcome: &Outcome) {
        let point = match outcome {
            Ok(Reply::Read(found)) => match found.siblings.len() {
                0 => Point::Nothing,
                1 => Point::Found,
                _ => Point::Siblings,
            },
            Ok(Reply::Keys(_)) => Point::Listed,
            Ok(Reply::Write(written)) if written.deduplicated => Point::Remembered,
            Ok(Reply::Write(written)) if written.quorum.fallbacks > 0 => Point::WithFallbacks,
            Ok(_) => Point::Written,
            Err(ServerError::Context(_)) => Point::ContextRefused,
            Err(ServerError::OperationReused) => Point::OperationReused,
            Err(ServerError::QuorumImpossible { .. }) => Point::QuorumImpossible,
            Err(ServerError::QuorumNotMet { .. }) => Point::QuorumNotMet,
            Err(ServerError::PreconditionFailed { .. }) => Point::GuardRefused,
            Err(ServerError::PreconditionUnchecked { .. }) => Point::GuardUnchecked,
            Err(ServerError::Overloaded { .. }) => Point::Overloaded,
            Err(ServerError::TooLate { .. }) => Point::TooLate,
            Err(ServerError::TooStale { .. }) => Point::TooStale,
            Err(ServerError::BehindContext { .. }) => Point::BehindContext,
            Err(ServerError::DiskFull) => Point::DiskFull,
            Err(ServerError::WalFailed { .. }) => Point::WritesStopped,
            Err(_) => return,
        };
        self.hit(point);
    }

    pub(super) fn reached(&mut self, step: ChangeStep) {
        self.hit(match step {
            ChangeStep::Write => Point::StepWrite,
            ChangeStep::Transfer => Point::StepHold,
            ChangeStep::Read => Point::StepRead,
        });
    }

    pub(super) fn appended(&mut self, append: &Append) {
        let point = match &append.mutation {
            Mutation::Hint(hint) if hint.counted => Point::CountedHint,
            Mutation::Hint(_) => Point::HintKept,
            Mutation::HintDelivered { .. } => Point::HintDelivered,
            Mutation::Remove { .. } => Point::SetDropped,
            Mutation::Replaced(_) => Point::OperationsLearned,
            Mutation::Merge { .. } => return,
        };
        self.hit(point);
    }

    pub(super) fn replayed(&mut self, replayed: &Replay) {
        if !replayed.torn_tails.is_empty() {
            self.hit(Point::TailCut);
        }
        if replayed.logs.values().any(|records| !records.is_empty()) {
            self.hit(Point::LogReplayed);
        }
    }

    pub(super) fn noted(&mut self, note: &MembershipEvent) {
        let point = match note {
            MembershipEvent::Liveness { liveness: Liveness::Suspect, .. } => Point::MemberSuspect,
            MembershipEvent::Liveness { liveness: Liveness::Down, .. } => Point::MemberDown,
            MembershipEvent::ChangeCompleted { .. } => Point::ChangeDone,
            MembershipEvent::ChangeSuperseded { .. } => Point::LayoutOutdone,
            MembershipEvent::EventLoopStalled { .. } => Point::OwnLoopLate,
            _ => return,
        };
        self.hit(point);
    }
}
