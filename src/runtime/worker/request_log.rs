//! Attributes requests to their clients: counts them by access token, and logs the slow ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use sloop_wire::error::error_code;
use sloop_wire::message::Outcome;
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Key};
use tracing::Level;

use super::Worker;
use super::in_flight::{InFlight, Origin};
use crate::log_limit::LogLimit;
use crate::metrics::worker::{OperationKind, WorkerMetrics};
use crate::net::auth::Access;

/// Maximum number of slow requests that a worker logs per minute.
const MAX_LINES: usize = 12;

/// The counters and the rate limit of one worker.
#[derive(Debug)]
pub(super) struct RequestLog {
    pub(super) threshold: Option<Duration>,
    ring: Ring,
    counters: BTreeMap<String, Counter>,
    /// The token and the counter of the previous request, which usually save the lookup.
    latest: Option<(Arc<Access>, Counter)>,
    /// Limits the lines about each client, kind of request and key.
    limit: LogLimit<(IpAddr, OperationKind, Option<Key>)>,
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
            Origin::Binary(connection, _) | Origin::Redis(connection, _) => &**connection,
            Origin::Batch(batch, _) => self.batches[*batch].connection(),
            Origin::Control(_, Some(http)) => {
                let client = Client { address: http.address, protocol: "http", access: Some(&http.access) };
                return self.request_log.record(now, metrics, &client, request, outcome);
            }
            Origin::Control(_, None) | Origin::Worker(..) => return,
        };
        let access = connection.access();
        let client = Client { address: connection.peer, protocol: connection.protocol.name(), access: access.as_ref() };
        self.request_log.record(now, metrics, &client, request, outcome);
    }
}

impl RequestLog {
    pub(super) fn new(ring: Ring) -> RequestLog {
        RequestLog {
            threshold: None,
            ring,
            counters: BTreeMap::new(),
            latest: None,
            limit: LogLimit::per_minute(MAX_LINES),
        }
    }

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
        let latency = request.sent.age(now);
        if self.threshold.is_some_and(|threshold| latency >= threshold)
            && !request.may_wait
            && let Some(suppressed) = self.limit.admit((client.address.ip(), request.kind, request.key.clone()))
        {
            log(self.ring, client, request, outcome, latency, suppressed);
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
}

/// Logs a slow request. A key may be a secret, such as a session id, so only the debug level reveals it.
#[cold]
fn log(ring: Ring, client: &Client, request: &InFlight, outcome: &Outcome, latency: Duration, suppressed: u64) {
    let is_debug = tracing::enabled!(Level::DEBUG);
    let key = request.key.as_ref();
    let error = outcome.as_ref().err().map(|error| match error_code(error) {
        // The message for an invalid request may quote it.
        code @ ..100 if !is_debug => format!("code {code}"),
        _ => error.to_string(),
    });
    tracing::warn!(
        kind = request.kind.name(),
        partition = key.map(|key| ring.partition(key).0),
        key_bytes = key.map(|key| key.as_bytes().len()),
        key = if is_debug { key.map(tracing::field::display) } else { None },
        protocol = client.protocol,
        token = client.access.map(|access| access.name()),
        from = %client.address,
        latency_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX),
        error,
        suppressed,
        "slow request"
    );
}
