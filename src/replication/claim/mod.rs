//! Runs an add with an operation id at most once, however often and wherever its sender repeats it
//! (docs/internals/claims.md).
//!
//! The HTTP port cannot know whether a request is a repeat. It therefore *claims* the id first, with a put-if-absent of
//! a hidden linearizable key, and runs the patch only if it wins.
//!
//! ```text
//!   Claiming ── won, or no claim is possible ──> Patching ── wrote nothing ──> Releasing
//!    │  ^  │                                                                      ^
//!    │  │  └─── unknown outcome ───────────────> Settling ── won ─────────────────┘
//!    │  └────── released ───────┐
//!    └─ lost ─> LookingUp <──> Watching
//! ```

#[cfg(test)]
mod tests;

use std::time::Duration;

use sloop_wire::message::{
    Delete, Expiry, Get, Outcome, Patch, Put, Refusal, Reply, Request, RequestOptions, ServerError, WriteMode,
    WriteResult,
};
use sloop_wire::ring::Ring;
use sloop_wire::timeouts::{DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY};
use sloop_wire::types::{Instant, Key, OperationId, Value};

use crate::codec::auth::sha256;
use crate::ids::ClusterVersion;
use crate::limits::DEDUP_WINDOW;
use crate::quorum::Quorums;
use crate::ring::View;

/// A repeat waits for the claim's holder for its timeout divided by this. The holder may have died.
const WAIT_DIVISOR: u32 = 4;

/// Delay between the attempts to release a claim.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);

/// One request to add to an ordinary key. It has one request to a shard in flight at a time.
#[derive(Debug)]
pub struct ClaimedAdd {
    patch: Patch,
    /// The key of the claim.
    claim: Key,
    /// Tells this request from all others with the same operation id.
    token: u128,
    /// Number of claims that this request has lost.
    losses: u32,
    /// The size of a majority of the key's replicas.
    majority: u8,
    started_at: Instant,
    phase: Phase,
}

/// What the request in flight is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Claiming,
    Patching(Hold),
    /// It looks for the attempt that holds the claim, which may still be running.
    LookingUp,
    /// It looks for an earlier attempt once, because no claim is possible.
    LookingUpUnclaimed(Hold),
    /// It reads the claim of another attempt.
    Watching,
    /// It repeats a claim with an unknown outcome, which nobody else would release.
    Settling,
    /// It deletes the claim with this revision.
    Releasing(u64),
}

/// Whether a request holds its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    No,
    Unknown,
    /// It does, with this revision.
    Yes(u64),
}

/// What the port does next. A step with neither part ends the add.
#[derive(Debug, Default)]
#[must_use]
pub struct Step {
    /// The client's answer, which exactly one step has. The requests from then on release a claim.
    pub answer: Option<Result<Reply, AddError>>,
    /// A request for this node's shard, and the delay before it is sent. [`ClaimedAdd::on_outcome`] takes its outcome.
    pub next: Option<(Duration, Request)>,
}

/// Why an add has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddError {
    /// The error says whether this attempt may have written.
    Failed(ServerError),
    /// This attempt wrote nothing. An earlier one was not found, but may have counted, or may still count.
    EarlierAttemptUnknown,
}

impl ClaimedAdd {
    /// Returns whether a request is a patch that has to be run by a `ClaimedAdd`.
    pub fn is_needed(request: &Request) -> bool {
        matches!(request, Request::Patch(patch) if patch.adds() && patch.operation.is_some())
    }

    /// Starts a valid patch for which [`ClaimedAdd::is_needed`] holds. `token` must be random.
    ///
    /// # Panics
    /// If the patch has no operation id.
    pub fn start(mut patch: Patch, view: &View, token: u128, now: Instant) -> (ClaimedAdd, Step) {
        let quorums = Quorums::of(&view.layout);
        let (is_local, quorum) = quorums.resolve(patch.options.quorum, true);
        let is_weak = is_local || quorum.needed() < quorum.min_intersecting();
        let is_strict_retry = patch.options.strict && patch.options.retry;
        // Such a patch reads too few replicas to find an earlier attempt, unless it is marked.
        patch.options.retry |= is_weak;
        let ring = Ring::new(view.layout.partitions());
        let claim = claim_key(ring, &patch.key, patch.operation.as_ref().expect("the patch has an operation id"));
        let majority = quorums.n / 2 + 1;
        let mut add = ClaimedAdd { patch, claim, token, losses: 0, majority, started_at: now, phase: Phase::Claiming };
        let step = if !is_weak && view.version >= ClusterVersion::SIXTH {
            add.claim(now)
        } else if is_strict_retry {
            add.look_up_unclaimed(Hold::No, now)
        } else {
            add.run(Hold::No, now)
        };
        (add, step)
    }

    /// Takes the outcome of the last step's request.
    pub fn on_outcome(&mut self, outcome: Outcome, now: Instant) -> Step {
        match self.phase {
            Phase::Claiming => self.on_claimed(outcome, now),
            Phase::Patching(hold) => match outcome {
                Err(error) if !error.may_have_written() => self.give_up(hold, error),
                // The shard cannot know that the claim rules out another attempt.
                Ok(Reply::Write(written)) if matches!(hold, Hold::Yes(_)) => {
                    Step::answer(Ok(Reply::Write(WriteResult { incomplete: false, ..written })))
                }
                outcome => Step::answer(outcome.map_err(AddError::Failed)),
            },
            Phase::LookingUp => self.on_looked_up(outcome, now),
            Phase::LookingUpUnclaimed(hold) => match outcome {
                Ok(reply) => Step::answer(Ok(reply)),
                Err(error @ ServerError::OperationReused) => self.give_up(hold, error),
                Err(_) => self.fail(hold, AddError::EarlierAttemptUnknown),
            },
            Phase::Watching => self.on_watched(outcome, now),
            Phase::Settling | Phase::Releasing(_) => self.on_cleaned_up(outcome, now),
        }
    }

    fn claim(&mut self, now: Instant) -> Step {
        match self.options_at(now) {
            Ok(RequestOptions { timeout_ms, strict, .. }) => {
                let put = self.put_claim(RequestOptions { timeout_ms, strict, ..RequestOptions::default() });
                self.send(Phase::Claiming, Duration::ZERO, put)
            }
            Err(error) => Step::answer(Err(AddError::Failed(error))),
        }
    }

    fn on_claimed(&mut self, outcome: Outcome, now: Instant) -> Step {
        match outcome {
            Ok(Reply::Write(claim)) if claim.quorum.degraded => {
                self.run_unclaimed(if claim.incomplete { Hold::Unknown } else { Hold::No }, now)
            }
            Ok(Reply::Write(claim)) => self.run(Hold::Yes(claim.revision()), now),
            Ok(other) => unreachable!("unexpected reply to a put: {other:?}"),
            // The key of a claim runs out of operation ids only if thousands of attempts have lost it.
            Err(
                ServerError::PreconditionFailed { .. }
                | ServerError::LeaseFromFuture { .. }
                | ServerError::Overloaded { cause: Some(Refusal::OperationIds), .. },
            ) => {
                self.losses += 1;
                self.look_up(if self.losses == 1 { Duration::ZERO } else { self.backoff(now) }, now)
            }
            Err(ServerError::QuorumNotMet { got, .. }) => self.give_up(Hold::Unknown, self.no_majority(got)),
            Err(error) if error.may_have_written() => self.give_up(Hold::Unknown, self.no_majority(0)),
            Err(error) => self.give_up(Hold::No, error),
        }
    }

    /// Keeps the key writable where no claim can be had. A known repeat is only looked up.
    fn run_unclaimed(&mut self, hold: Hold, now: Instant) -> Step {
        if self.patch.options.retry { self.look_up_unclaimed(hold, now) } else { self.run(hold, now) }
    }

    fn run(&mut self, hold: Hold, now: Instant) -> Step {
        match self.options_at(now) {
            Ok(options) => {
                let patch = Patch { options, ..self.patch.clone() };
                self.send(Phase::Patching(hold), Duration::ZERO, Request::Patch(patch))
            }
            Err(error) => self.give_up(hold, error),
        }
    }

    fn look_up(&mut self, delay: Duration, now: Instant) -> Step {
        match self.lookup_at(now + delay) {
            Some(lookup) => self.send(Phase::LookingUp, delay, lookup),
            None => self.fail(Hold::No, AddError::EarlierAttemptUnknown),
        }
    }

    fn look_up_unclaimed(&mut self, hold: Hold, now: Instant) -> Step {
        match self.lookup_at(now) {
            Some(lookup) => self.send(Phase::LookingUpUnclaimed(hold), Duration::ZERO, lookup),
            None => self.fail(hold, AddError::EarlierAttemptUnknown),
        }
    }

    fn on_looked_up(&mut self, outcome: Outcome, now: Instant) -> Step {
        let may_wait = now.since(self.started_at) < self.patch.options.timeout() / WAIT_DIVISOR;
        match (outcome, self.options_at(now)) {
            (Ok(reply), _) => Step::answer(Ok(reply)),
            (Err(error @ ServerError::OperationReused), _) => Step::answer(Err(AddError::Failed(error))),
            (Err(_), Ok(RequestOptions { timeout_ms, .. })) if may_wait => {
                let options = RequestOptions { timeout_ms, ..RequestOptions::default() };
                self.send(
                    Phase::Watching,
                    Duration::ZERO,
                    Request::Get(Get { options, ..Get::new(self.claim.clone()) }),
                )
            }
            (Err(_), _) => Step::answer(Err(AddError::EarlierAttemptUnknown)),
        }
    }

    fn on_watched(&mut self, outcome: Outcome, now: Instant) -> Step {
        if let Ok(Reply::Read(claim)) = outcome {
            match claim.siblings.first() {
                None => return self.claim(now),
                Some(held) if held.value != self.claim_value() => {
                    return Step::answer(Err(AddError::Failed(ServerError::OperationReused)));
                }
                Some(_) => {}
            }
        }
        self.look_up(self.backoff(now), now)
    }

    /// Returns the delay before the next lookup, which grows with the time waited.
    fn backoff(&self, now: Instant) -> Duration {
        now.since(self.started_at).clamp(DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }

    fn give_up(&mut self, hold: Hold, error: ServerError) -> Step {
        self.fail(hold, AddError::Failed(error))
    }

    /// Fails an attempt that has written nothing, and releases its claim so that a repeat can succeed.
    fn fail(&mut self, hold: Hold, error: AddError) -> Step {
        Step { answer: Some(Err(error)), ..self.release(hold, Duration::ZERO) }
    }

    fn release(&mut self, hold: Hold, delay: Duration) -> Step {
        match hold {
            Hold::No => Step::default(),
            Hold::Unknown => {
                let put = self.put_claim(RequestOptions { strict: true, retry: true, ..RequestOptions::default() });
                self.send(Phase::Settling, delay, put)
            }
            Hold::Yes(revision) => {
                let (key, mode) = (self.claim.clone(), WriteMode::Revision(revision));
                let delete = Delete { key, mode, operation: None, options: RequestOptions::default() };
                self.send(Phase::Releasing(revision), delay, Request::Delete(delete))
            }
        }
    }

    fn on_cleaned_up(&mut self, outcome: Outcome, now: Instant) -> Step {
        match (self.phase, outcome) {
            (Phase::Settling, Ok(Reply::Write(claim))) => self.release(Hold::Yes(claim.revision()), Duration::ZERO),
            (_, Ok(_) | Err(ServerError::PreconditionFailed { .. })) => Step::default(),
            // The claim has expired.
            _ if now.since(self.started_at) > DEDUP_WINDOW => Step::default(),
            (Phase::Releasing(revision), _) => self.release(Hold::Yes(revision), RELEASE_INTERVAL),
            _ => self.release(Hold::Unknown, RELEASE_INTERVAL),
        }
    }

    fn send(&mut self, phase: Phase, delay: Duration, request: Request) -> Step {
        self.phase = phase;
        Step { answer: None, next: Some((delay, request)) }
    }

    /// Returns the put-if-absent of the claim. Its operation id is opaque, so that it depends on no clock, and a repeat
    /// gets the same verdict. Unless it is `strict`, a minority answers it as degraded.
    fn put_claim(&self, options: RequestOptions) -> Request {
        let operation = OperationId::new(format!("claim {:x} {}", self.token, self.losses)).expect("a short id");
        let expiry = Some(Expiry::After(u64::try_from(DEDUP_WINDOW.as_millis()).expect("a short window")));
        Request::Put(Put {
            key: self.claim.clone(),
            value: self.claim_value(),
            mode: WriteMode::Absent,
            operation: Some(operation),
            options: RequestOptions { expiry, ..options },
        })
    }

    /// Returns the lookup of the patch if it is sent at `time`, unless its deadline has passed by then.
    fn lookup_at(&self, time: Instant) -> Option<Request> {
        let options = RequestOptions { retry: true, ..self.options_at(time).ok()? };
        Some(Request::Patch(Patch { is_lookup: true, options, ..self.patch.clone() }))
    }

    /// Returns the digest of the patch, which tells a repeat from another patch with the same id.
    fn claim_value(&self) -> Value {
        Value::new(self.patch.digest().to_le_bytes().to_vec()).expect("a small value")
    }

    /// Returns the options of the patch if it is sent at `time`, or an error if its deadline has passed by then.
    fn options_at(&self, time: Instant) -> Result<RequestOptions, ServerError> {
        let (options, elapsed) = (self.patch.options, time.since(self.started_at));
        let millis = |duration: Duration| u32::try_from(duration.as_millis()).unwrap_or(u32::MAX);
        let timeout_ms = millis(options.time_left(elapsed)?).max(1);
        Ok(RequestOptions { timeout_ms, age_ms: options.age_ms.saturating_add(millis(elapsed)), ..options })
    }

    fn no_majority(&self, got: u8) -> ServerError {
        ServerError::NoMajority { needed: self.majority, got }
    }
}

impl Step {
    fn answer(answer: Result<Reply, AddError>) -> Step {
        Step { answer: Some(answer), next: None }
    }
}

/// Returns the key of the claim on an operation id of `key`. The hash is cryptographic, so that no client can block the
/// id of another.
pub fn claim_key(ring: Ring, key: &Key, operation: &OperationId) -> Key {
    let id = operation.as_bytes();
    let length = u8::try_from(id.len()).expect("an operation id is short");
    let hash = sha256(&[&[length][..], id, key.as_bytes()].concat());
    // The claims of a hot key share its partition, but spread over the leaves of its Merkle tree.
    let free_bits = u16::MAX >> ring.partitions().trailing_zeros();
    let [high, low, ..] = key.ring_hash().to_be_bytes();
    let tag = u16::from_be_bytes([high, low]) & !free_bits | u16::from_be_bytes([hash[16], hash[17]]) & free_bits;
    Key::claim(tag, hash.first_chunk().expect("the hash is longer than a name"))
}
