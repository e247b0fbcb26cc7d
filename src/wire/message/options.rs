//! The options of a request, and the expiry of a write.

use std::time::Duration;

use super::{ServerError, malformed};
use crate::limits::{DEFAULT_TIMEOUT, MAX_TIMEOUT, MAX_TTL, MIN_TTL};
use crate::types::WallTime;

/// Per-request options. Zero selects the cluster's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestOptions {
    /// The R of a read or the W of a write (the consistency level): a number of replicas, or
    /// [`LOCAL_QUORUM`](crate::quorum::LOCAL_QUORUM).
    pub quorum: u8,
    /// Disables the sloppy quorum: only replicas count towards W, and fallback nodes do not.
    pub strict: bool,
    /// Marks the request as a retry. The coordinator then creates a version only if none of the replicas that it asks
    /// has seen an earlier attempt.
    pub retry: bool,
    /// For a write to an ordinary key, the milliseconds since its first attempt was sent. The write's timestamp and TTL
    /// count from then, and a blind write keeps the values that were written since.
    pub age_ms: u32,
    /// The timeout in milliseconds, from the arrival of the request.
    pub timeout_ms: u32,
    /// The maximum staleness that a read accepts, in milliseconds, or [`RequestOptions::ANY_STALENESS`]. With `None`, R
    /// replicas must respond.
    pub max_staleness_ms: Option<u32>,
    /// When the request was sent, which lets a node drop it if it was queued for too long.
    pub send_time: Option<SendTime>,
    /// When the value of a PUT or edit, or the key of a patch, expires, or `None` for never. Invalid on other requests.
    pub expiry: Option<Expiry>,
    /// Asks for the names of the replicas that responded to a GET.
    pub replica_names: bool,
    /// Allows the reply to a GET to have empty values, which then need not be read. It is not encoded, so only a node's
    /// own front ends can set it.
    pub may_omit_values: bool,
}

impl RequestOptions {
    /// The staleness bound that accepts the best result available before the timeout, however stale it is.
    pub const ANY_STALENESS: u32 = u32::MAX;

    /// Returns the timeout: the default for 0, and at most [`MAX_TIMEOUT`].
    #[inline]
    pub fn timeout(&self) -> Duration {
        match self.timeout_ms {
            0 => DEFAULT_TIMEOUT,
            ms => Duration::from_millis(ms.into()).min(MAX_TIMEOUT),
        }
    }

    /// Returns the remaining timeout of a request that was sent `waited` ago.
    ///
    /// # Errors
    /// [`ServerError::TooLate`] if the request has timed out, or has exceeded [`SendTime::max_delay_ms`].
    #[inline]
    pub fn time_left(&self, waited: Duration) -> Result<Duration, ServerError> {
        let max_delay_ms = self.send_time.map_or(0, |sent| sent.max_delay_ms);
        let is_abandoned = max_delay_ms != 0 && waited > Duration::from_millis(max_delay_ms.into());
        match self.timeout().checked_sub(waited) {
            Some(left) if !left.is_zero() && !is_abandoned => Ok(left),
            _ => Err(ServerError::TooLate { waited_ms: u32::try_from(waited.as_millis()).unwrap_or(u32::MAX) }),
        }
    }
}

/// When a request was sent. A paused or overloaded node finds old requests in its socket buffers, and uses this to shed
/// those whose clients have already failed over to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendTime {
    /// The time in milliseconds, on a clock that all requests of a connection share. It may wrap around.
    pub sent_at_ms: u32,
    /// The node rejects the request if it was in transit for longer than this. With 0, only the timeout applies.
    pub max_delay_ms: u16,
}

/// The expiry of a value, as specified by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// A time to live in milliseconds, from [`MIN_TTL`] to [`MAX_TTL`]. It starts at the write's timestamp.
    After(u64),
    /// An absolute expiry time, which must be in the future and at most [`MAX_TTL`] from now.
    At(WallTime),
}

impl Expiry {
    /// Returns the expiry time of a value that is written at `now`.
    ///
    /// # Errors
    /// [`ServerError::AlreadyExpired`] if the time is not after `now`, and [`ServerError::Malformed`] if the value
    /// would live for less than [`MIN_TTL`] or more than [`MAX_TTL`].
    pub fn resolve(self, now: WallTime) -> Result<WallTime, ServerError> {
        match self {
            Expiry::After(ms) => check_ttl(ms).map(|()| WallTime(now.0.saturating_add(ms))),
            Expiry::At(expires_at) if expires_at <= now => Err(ServerError::AlreadyExpired { expires_at, now }),
            Expiry::At(expires_at) if Duration::from_millis(expires_at.0 - now.0) > MAX_TTL => Err(malformed(format!(
                "the expiry time {} is more than 100 years away: give it in milliseconds since 1970",
                expires_at.0
            ))),
            Expiry::At(expires_at) => Ok(expires_at),
        }
    }

    /// Like [`Expiry::resolve`], but accepts a time that has passed.
    ///
    /// # Errors
    /// [`ServerError::Malformed`], as for [`Expiry::resolve`].
    pub fn resolve_even_if_past(self, now: WallTime) -> Result<WallTime, ServerError> {
        match self {
            // A reply encodes "never" as 0.
            Expiry::At(expires_at) if expires_at <= now => Ok(expires_at.max(WallTime(1))),
            _ => self.resolve(now),
        }
    }
}

pub(super) fn check_ttl(ms: u64) -> Result<(), ServerError> {
    if (MIN_TTL..=MAX_TTL).contains(&Duration::from_millis(ms)) {
        return Ok(());
    }
    Err(malformed(format!("the time to live must be 1 ms to 100 years, not {ms} ms")))
}
