//! Attributes requests to their clients: counts them by access token, and logs the slow ones.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use sloop_wire::message::Outcome;
use sloop_wire::types::Instant;

use super::Worker;
use super::in_flight::{InFlight, Origin};
use crate::metrics::worker::WorkerMetrics;
use crate::net::auth::Access;

/// A worker logs up to `BURST_LINES` slow requests at once, and then one per `LINE_INTERVAL`.
const BURST_LINES: u32 = 10;
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Keys are truncated to this length in the log.
const MAX_LOGGED_KEY_BYTES: usize = 64;

/// The counters and the rate limit of one worker.
#[derive(Debug, Default)]
pub(super) struct RequestLog {
    pub(super) threshold: Option<Duration>,
    counters: BTreeMap<String, Counter>,
    /// The token and the counter of the previous request, which usually save the lookup.
    latest: Option<(Arc<Access>, Counter)>,
    /// When a full burst of lines is allowed again.
    refilled_at: Instant,
    suppressed: u64,
}

struct Client<'a> {
    address: SocketAddr,
    protocol: &'static str,
    /// `None` if the token has been revoked since the request started.
    access: Option<&'a Arc<Access>>,
}

impl Worker {
    /// Counts a completed request, and logs it if it was slow. That is up to the worker that received it.
    #[inline]
    pub(super) fn attribute(&mut self, request: &InFlight, outcome: &Outcome) {
        let (now, metrics) = (self.now.instant, &self.parts.metrics);
        let connection = match &request.origin {
            Origin::Connection(connection, _) => &**connection,
            Origin::Batch(batch, _) => self.batches[*batch].connection(),
            Origin::Control(_, Some(http)) => {
                let client = Client { address: http.address, protocol: "http", access: Some(&http.access) };
                return self.request_log.record(now, metrics, &client, request, outcome);
            }
            Origin::Control(_, None) | Origin::Worker(..) => return,
        };
        let access = connection.access();
        let client = Client { address: connection.peer, protocol: connection.protocol(), access: access.as_ref() };
        self.request_log.record(now, metrics, &client, request, outcome);
    }
}

impl RequestLog {
    #[inline]
    fn record(
        &mut self,
        now: Instant,
        metrics: &WorkerMetrics,
        client: &Client,
        request: &InFlight,
        outcome: &Outcome,
    ) {
        match (client.access, &self.latest) {
            (Some(access), Some((latest, counter))) if Arc::ptr_eq(access, latest) => counter.increment(1),
            (Some(access), _) => self.count_by_name(metrics, access),
            (None, _) => {}
        }
        let latency = request.delay + now.since(request.started_at);
        if self.threshold.is_some_and(|threshold| latency >= threshold)
            && !request.may_wait
            && let Some(suppressed) = self.admit(now)
        {
            log(client, request, outcome, latency, suppressed);
        }
    }

    fn count_by_name(&mut self, metrics: &WorkerMetrics, access: &Arc<Access>) {
        let name = access.name();
        let counter = match self.counters.get(name) {
            Some(counter) => counter,
            None => self.counters.entry(name.to_owned()).or_insert(metrics.token_requests(name)),
        };
        counter.increment(1);
        self.latest = Some((Arc::clone(access), counter.clone()));
    }

    /// Returns how many lines were suppressed since the last one, or `None` to suppress this one too.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let refilled_at = self.refilled_at.max(now) + LINE_INTERVAL;
        if refilled_at > now + BURST_LINES * LINE_INTERVAL {
            self.suppressed += 1;
            return None;
        }
        self.refilled_at = refilled_at;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cold]
fn log(client: &Client, request: &InFlight, outcome: &Outcome, latency: Duration, suppressed: u64) {
    let key = request.key.as_ref().map(|key| match key.as_bytes().split_at_checked(MAX_LOGGED_KEY_BYTES) {
        Some((start, [_, ..])) => format!("\"{}\"...", start.escape_ascii()),
        _ => key.to_string(),
    });
    tracing::warn!(
        kind = request.kind.name(),
        key = key.map(tracing::field::display),
        protocol = client.protocol,
        token = client.access.map(|access| access.name()),
        from = %client.address,
        latency_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX),
        error = outcome.as_ref().err().map(ToString::to_string),
        suppressed,
        "slow request"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_rate_limited_after_a_burst() {
        let mut log = RequestLog::default();
        let mut burst =
            |seconds| Vec::from_iter((0..100).filter_map(|_| log.admit(Instant(0) + Duration::from_secs(seconds))));
        assert_eq!(burst(0), [0; 10]);
        assert!(burst(4).is_empty());
        assert_eq!(burst(5), [190]);
        assert_eq!(burst(3_600).len(), 10);
    }
}
