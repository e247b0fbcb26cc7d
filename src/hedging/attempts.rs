//! The rules for the attempts of a write, which clients and forwarding nodes share.
//!
//! **Majority first.** A sloppy write on one side of a partition is concurrent with its client's next write on the
//! other side. A write with the default quorum is therefore `strict` until every coordinator has failed, or half of its
//! timeout has passed.
//!
//! **At most once.** A second attempt of a patch could count an add twice, or bring a removed field back. Once an
//! attempt may have been stored, the others only look up its operation id. Lookups search for a majority too. If none
//! answers, they settle for fallbacks at the node that has taken the patch.

use std::time::Duration;

use sloop_wire::message::{Request, ServerError};
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;

/// What the next attempt of a write must know about the earlier ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteAttempts {
    /// Number of coordinators that have failed a strict attempt.
    failures: u8,
    is_search_over: bool,
    is_retry: bool,
    is_lookup: bool,
    /// Whether a majority has answered a lookup, and lacks the patch. The client's next write would miss it too.
    is_missed_by_majority: bool,
}

impl WriteAttempts {
    /// Returns whether the next attempt of `request` is strict, although its caller has not asked for that.
    pub fn seeks_majority(&self, request: &Request) -> bool {
        let options = request.options();
        let may_be_sloppy = self.is_search_over && !self.is_missed_by_majority;
        !may_be_sloppy && options.quorum == 0 && !options.strict && is_ordinary_write(request)
    }

    /// Returns whether the search for a majority has run out of coordinators or time.
    pub fn is_search_over(&self) -> bool {
        self.is_search_over
    }

    /// Returns whether the next attempt of `request` only looks up its operation id.
    pub fn is_lookup(&self, request: &Request) -> bool {
        self.is_lookup && matches!(request, Request::Patch(_))
    }

    /// Returns whether `request` may have been applied twice.
    pub fn is_incomplete(&self, request: &Request) -> bool {
        match request {
            // A lookup cannot tell whether the caller's own earlier attempt has run too.
            Request::Patch(patch) => self.is_lookup && patch.options.retry && !patch.is_lookup,
            _ => self.is_retry && is_ordinary_write(request),
        }
    }

    /// Turns a copy of the request into its next attempt.
    pub fn prepare(&self, request: &mut Request, is_strict: bool) {
        if !request.is_write() {
            return;
        }
        if let Request::Patch(patch) = request {
            patch.is_lookup |= self.is_lookup;
        }
        if let Some(options) = request.options_mut() {
            options.retry |= self.is_retry;
            options.strict |= is_strict;
        }
    }

    /// Returns the timeout of a strict attempt for a key with `replicas` replicas, of which only a minority can be cut
    /// off from the majority. A write is not failed for being merely slow, so it gets at least [`STRAGGLER_TIMEOUT`]
    /// more than its `network_time`, unless that would take the time of the sloppy attempt.
    pub fn strict_timeout(
        &self,
        replicas: usize,
        timeout: Duration,
        left: Duration,
        network_time: Duration,
    ) -> Duration {
        let shares = (replicas / 2 + 1).saturating_sub(self.failures.into()).max(1);
        let budget = left.saturating_sub(timeout / 2);
        let share = budget / u32::try_from(shares).unwrap_or(u32::MAX);
        share.max(STRAGGLER_TIMEOUT.min(budget.max(timeout / 10)) + network_time).min(left)
    }

    /// Records that a coordinator has failed a strict attempt, and whether there is an untried one.
    pub fn on_strict_failure(&mut self, has_other_coordinator: bool, timeout: Duration, left: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.is_search_over |= !has_other_coordinator || left <= timeout / 2;
    }

    /// Records an attempt that may have been applied.
    pub fn on_unknown_outcome(&mut self) {
        self.is_retry = true;
        self.is_lookup = true;
    }

    /// Records the error of a strict lookup.
    pub fn on_failed_lookup(&mut self, error: &ServerError) {
        self.is_missed_by_majority |= matches!(error, ServerError::QuorumNotMet { needed: 2.., got: 0 });
    }
}

/// Returns whether a request writes a key that is not linearizable.
pub fn is_ordinary_write(request: &Request) -> bool {
    request.is_write() && request.key().is_some_and(|key| !key.is_linearizable())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::Patch;
    use sloop_wire::types::Key;

    use super::*;

    #[test]
    fn strict_attempt_leaves_half_of_a_short_timeout() {
        let timeout = Duration::from_millis(300);
        assert_eq!(WriteAttempts::default().strict_timeout(3, timeout, timeout, Duration::ZERO), timeout / 2);
    }

    #[test]
    fn lookup_settles_for_fallbacks_unless_a_majority_lacks_the_patch() {
        let patch = Request::Patch(Patch::new(Key::new("k").unwrap(), Vec::new()));
        for (got, stays_strict) in [(1, false), (0, true)] {
            let mut attempts = WriteAttempts::default();
            attempts.on_unknown_outcome();
            attempts.on_failed_lookup(&ServerError::QuorumNotMet { needed: 2, got });
            attempts.on_strict_failure(false, STRAGGLER_TIMEOUT, STRAGGLER_TIMEOUT);
            assert_eq!(attempts.seeks_majority(&patch), stays_strict);
        }
    }
}
