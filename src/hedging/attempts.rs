//! The rules for the attempts of a write, which clients and forwarding nodes share.
//!
//! **Majority first.** A sloppy write on one side of a partition is concurrent with its client's next write on the
//! other side. A write with the default quorum is therefore `strict` until every coordinator has failed, or half of its
//! timeout has passed.
//!
//! **At most once.** A second attempt of a patch could count an add twice, or bring a removed field back. Once an
//! attempt may have been stored, the others only look up its operation id.

use std::time::Duration;

use sloop_wire::message::Request;
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;

/// What the next attempt of a write must know about the earlier ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteAttempts {
    /// Number of coordinators that have failed a strict attempt.
    failures: u8,
    /// Whether the write has settled for a sloppy quorum.
    is_sloppy: bool,
    is_retry: bool,
    is_lookup: bool,
    is_resent: bool,
}

impl WriteAttempts {
    /// Returns whether the next attempt of `request` is strict, although its caller has not asked for that.
    pub fn seeks_majority(&self, request: &Request) -> bool {
        let options = request.options();
        !self.is_sloppy && options.quorum == 0 && !options.strict && is_ordinary_write(request)
    }

    /// Returns whether the next attempt of `request` only looks up its operation id.
    pub fn is_lookup(&self, request: &Request) -> bool {
        self.is_lookup && matches!(request, Request::Patch(_))
    }

    /// Returns whether `request` may have been applied twice.
    pub fn is_incomplete(&self, request: &Request) -> bool {
        match request {
            // A lookup cannot tell whether the caller's own earlier attempt has run too.
            Request::Patch(patch) => self.is_resent || (self.is_lookup && patch.options.retry && !patch.is_lookup),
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
    /// more than its `network_time`.
    pub fn strict_timeout(
        &self,
        replicas: usize,
        timeout: Duration,
        left: Duration,
        network_time: Duration,
    ) -> Duration {
        let shares = (replicas / 2 + 1).saturating_sub(self.failures.into()).max(1);
        let share = left.saturating_sub(timeout / 2) / u32::try_from(shares).unwrap_or(u32::MAX);
        share.max(STRAGGLER_TIMEOUT + network_time).min(left)
    }

    /// Records that a coordinator has failed a strict attempt, and whether there is an untried one.
    pub fn on_strict_failure(&mut self, has_other_coordinator: bool, timeout: Duration, left: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.is_sloppy |= !has_other_coordinator || left <= timeout / 2;
    }

    /// Records an attempt that may have been applied.
    pub fn on_unknown_outcome(&mut self) {
        self.is_retry = true;
        self.is_lookup = true;
    }

    /// Records an attempt that may have been applied, after which even a patch is sent again.
    pub fn on_resend(&mut self) {
        self.is_retry = true;
        self.is_resent |= !self.is_lookup;
    }
}

/// Returns whether a request writes a key that is not linearizable.
pub fn is_ordinary_write(request: &Request) -> bool {
    request.is_write() && request.key().is_some_and(|key| !key.is_linearizable())
}
