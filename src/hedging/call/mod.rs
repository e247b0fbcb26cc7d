//! The state machine that decides every attempt of a client's request. The Rust client and the simulator perform its
//! effects, and `python/src/sloop/_call.py` is a port that must make the same decisions.
//!
//! ```text
//!             ┌────────────────────── BackingOff ◄───────────────────────┐
//!             ▼                            ▲                             │
//!   ──► Connecting ──► Waiting ──► (all attempts failed) ──► Discovering ┴ Pinging, Rotating
//!                       │   ▲
//!                       ▼   │
//!                      Hedging
//! ```
//!
//! **Majority first.** A sloppy write on one side of a partition is concurrent with its client's next write on the
//! other side. A write with the default quorum is therefore strict until every coordinator has failed, or half of its
//! timeout has passed.
//!
//! **At most once.** Once an attempt of a patch may have been stored, the others only look up its operation id. Lookups
//! search for a majority too. If none answers, they settle for fallbacks at the node that has taken the patch.
//!
//! **No false denial.** A rejection does not hide that another attempt may have been applied.

mod profile;
mod events;
mod sending;
mod retrying;
#[cfg(test)]
mod tests;

use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};
use smallvec::SmallVec;

pub use self::events::{Attempt, Effect, Input};
pub use self::profile::{Id, Kind, Profile, Route};
use crate::failure::Cause;
use crate::hedger::{Hedger, Nodes};

/// Delay before the first retry that has to wait.
const MIN_BACKOFF: Duration = Duration::from_millis(10);

/// Limit on how far transfers can postpone a deadline. With the maximum timeout, it keeps every attempt within the
/// nodes' deduplication window of 10 minutes.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(480);

/// One request, from its first attempt to its result. A *round* is an attempt together with its hedge.
#[derive(Clone, Debug)]
pub struct Call {
    profile: Profile,
    phase: Phase,
    quorum: Quorum,
    /// The end of the timeout, without the `transfer_time` of this round.
    deadline: Instant,
    /// The time beyond which transfers never postpone the deadline.
    limit: Instant,
    transfer_time: Duration,
    first_sent_at: Option<Instant>,
    /// The attempts without a result, each with the time of sending plus the network time.
    in_flight: SmallVec<(NodeId, Instant), 2>,
    /// When this round is hedged, without its `transfer_time`.
    hedge_at: Option<Instant>,
    is_hedged: bool,
    /// Whether this round is part of the search for a majority.
    is_searching: bool,
    /// The replicas that this round avoids.
    slow: Nodes,
    /// The nodes that have failed, once for each time.
    tried: Nodes,
    /// The node that has just shed the request, which the next round avoids.
    overloaded: Option<NodeId>,
    /// The node for the next attempt, if routing does not choose it.
    next_node: Option<NodeId>,
    /// The node at which a search ends: the one that may have stored the patch, or else the first that has answered.
    last_resort: Option<NodeId>,
    /// Number of failures so far, and the cause of the last one.
    failures: usize,
    cause: Cause,
    /// The last failure after which the write may have been applied.
    unknown: Option<usize>,
    backoff: Duration,
    jitter: u32,
    has_send_time: bool,
    needs_number: bool,
    /// Whether the attempt in flight is a part of a batch.
    is_in_batch: bool,
}

/// The input that a call is waiting for.
#[derive(Clone, Debug)]
enum Phase {
    Connecting,
    /// Attempts are in flight.
    Waiting,
    /// The first attempt is late, and the call looks for a second node, at first among those that are not slow.
    Hedging {
        accepts_slow: bool,
    },
    /// The call looks for the next coordinator. `excluded` adds those that have failed a ping to the tried ones.
    Discovering {
        excluded: Nodes,
        until: Instant,
    },
    /// An idle connection may lead into a partition, where a write would get an unknown outcome, so the next
    /// coordinator has to answer a ping first.
    Pinging {
        node: NodeId,
        excluded: Nodes,
        until: Instant,
    },
    /// The call finds out whether an untried node is connected. If none is, it backs off.
    Rotating,
    BackingOff(Instant),
}

/// Whether the attempts of a write may count fallbacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quorum {
    /// Not yet: the call searches for a majority, and has failed in this many rounds.
    Seeking { rounds: u64, is_missed_by_majority: bool },
    /// Never: a majority lacks the patch, and the client's next write would miss it too.
    Strict,
    /// As the caller has asked.
    Requested,
}

/// What a call knows when it handles an input.
#[derive(Debug)]
pub struct Context<'a> {
    /// The client's monotonic clock.
    pub now: Instant,
    /// The nodes for the request.
    pub route: &'a Route,
    /// The state that all calls of the client share.
    pub hedger: &'a mut Hedger,
}

impl Call {
    /// Creates a call whose timeout starts `now`. Its first input is [`Input::Start`].
    pub fn new(profile: Profile, now: Instant) -> Call {
        // Without an operation id, a write that a strict attempt has stored could not go on to the fallbacks.
        let seeks = profile.kind.is_ordinary_write() && profile.has_default_quorum && profile.id != Id::None;
        let deadline = now + profile.timeout;
        Call {
            profile,
            phase: Phase::Connecting,
            quorum: if seeks { Quorum::Seeking { rounds: 0, is_missed_by_majority: false } } else { Quorum::Requested },
            deadline,
            limit: deadline + MAX_TRANSFER_TIME,
            transfer_time: Duration::ZERO,
            first_sent_at: None,
            in_flight: SmallVec::new(),
            hedge_at: None,
            is_hedged: false,
            is_searching: false,
            slow: Nodes::new(),
            tried: Nodes::new(),
            overloaded: None,
            next_node: None,
            last_resort: None,
            failures: 0,
            cause: Cause::Final,
            unknown: None,
            backoff: MIN_BACKOFF,
            jitter: 0,
            has_send_time: true,
            needs_number: profile.id == Id::Numbered,
            is_in_batch: false,
        }
    }

    /// Returns the call of one request of this batch, which has failed in the reply of `node`. Its first input is that
    /// [`Input::Failed`], and its timeout starts again at `since`.
    #[must_use]
    pub fn split(&self, profile: Profile, node: NodeId, since: Instant) -> Call {
        let deadline = since + profile.timeout;
        Call {
            profile,
            deadline,
            limit: self.limit.max(deadline),
            transfer_time: Duration::ZERO,
            in_flight: SmallVec::from_iter([(node, self.due_at(node).unwrap_or(since))]),
            is_in_batch: true,
            ..self.clone()
        }
    }

    /// Handles an input, and returns what to do next.
    pub fn handle(&mut self, input: Input, cx: &mut Context) -> Effect {
        match input {
            Input::Start => self.connect(cx),
            Input::Connected(node) => match self.phase {
                Phase::Hedging { .. } => self.hedge(node, cx),
                Phase::Rotating => self.retry_after(self.delay(), cx),
                _ => self.send_first(node, cx),
            },
            Input::NoStandby => match self.phase {
                Phase::Hedging { accepts_slow } => self.on_no_hedge(accepts_slow),
                _ => self.on_all_tried(cx),
            },
            Input::Replied { node, is_saturated } => self.on_reply(node, is_saturated, cx),
            Input::Failed { node, failure, jitter } => self.on_failure(node, failure, jitter, cx),
            Input::Discovered { connected, replicas } => self.on_discovered(&connected, &replicas, cx),
            Input::Pinged(has_answered) => self.on_pinged(has_answered, cx),
            Input::Timer => self.on_timer(cx),
        }
    }

    /// Records for how long the connections of this round have been transferring large frames. That time counts neither
    /// towards the deadline and the hedge delay, nor as latency.
    pub fn set_transfer_time(&mut self, time: Duration) {
        self.transfer_time = time.min(self.limit.since(self.deadline));
    }

    /// Returns when the timeout ends.
    pub fn deadline(&self) -> Instant {
        self.deadline + self.transfer_time
    }

    /// Returns when [`Input::Timer`] is due, if the call is connecting or waiting.
    pub fn wake_at(&self) -> Instant {
        match self.phase {
            Phase::BackingOff(until) => until,
            _ => self.hedge_at.map_or(self.deadline, |at| at.min(self.deadline)) + self.transfer_time,
        }
    }

    fn on_timer(&mut self, cx: &mut Context) -> Effect {
        match self.phase {
            _ if cx.now < self.wake_at() => Effect::Wait,
            Phase::BackingOff(_) if cx.now + self.min_attempt_time() < self.deadline => self.connect(cx),
            Phase::BackingOff(_) => self.fail(),
            _ if cx.now < self.deadline() => self.on_late(cx),
            _ if self.is_lookup() => self.fail(),
            _ => Effect::TimeOut,
        }
    }

    /// Ends the call after a failure. That of a lookup says nothing about the patch, so it is not reported.
    fn fail(&self) -> Effect {
        let error = if self.is_lookup() { self.unknown } else { None };
        Effect::Fail { error: error.unwrap_or(self.failures - 1), unknown: self.unknown }
    }

    /// Returns when the attempt at `node` was sent, plus the network time.
    fn due_at(&self, node: NodeId) -> Option<Instant> {
        self.in_flight.iter().find(|(other, _)| *other == node).map(|(_, due_at)| *due_at)
    }

    fn is_lookup(&self) -> bool {
        self.profile.kind == Kind::Patch && self.unknown.is_some()
    }
}
