//! Availability: a request does not miss its quorum if enough replicas have been healthy for a while. A local
//! quorum needs only its region: it succeeds while that is cut off, and in no more time than on a single site.

use std::time::Duration;

use sloop_protocol::limits::MIN_LARGE_SET_BYTES;
use sloop_wire::message::{Request, RequestOptions, ServerError};

use super::retry::is_reused;
use super::{Call, CheckResult, Instant, Model, Observation, fail_on_key};
use crate::regions::LARGE_VALUE_BYTES;

/// Time after the end of a fault by which every node has noticed the recovery.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Minimum timeout of a checked request. A shorter timeout may leave no time to send a hedge or try a fallback node.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Round trips between regions by which the quiet period grows, because the failure detector slows down with distance.
const QUIET_RTTS: u32 = 20;

/// Round trips between regions by which the minimum timeout grows. A write may be forwarded twice, and each coordinator
/// may read before it writes, write in two rounds, and wait for a fallback.
const TIMEOUT_RTTS: u32 = 10;

/// Time by which a sender notices that its link has stalled.
const MAX_STALL: Duration = Duration::from_secs(4);

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Err(failure) } = observation else { return Ok(()) };
    match failure {
        ServerError::QuorumNotMet { needed, got } => check_failure(model, call, *needed, *got),
        ServerError::TooStale { .. } => check_failure(model, call, 0, 0),
        _ => Ok(()),
    }
}

/// Returns the time after the end of a fault by which every node of this run has noticed the recovery.
pub(super) fn quiet_period(model: &Model) -> Duration {
    QUIET_PERIOD + QUIET_RTTS * model.config.max_rtt()
}

fn check_failure(model: &Model, call: &Call, needed: u8, got: u8) -> CheckResult {
    let (node, request) = (&model.nodes[call.node], &call.request);
    if matches!(request, Request::Get(get) if get.after.is_some()) {
        // The context may refer to garbage-collected versions, and the read needs all replicas to confirm that.
        return Ok(());
    }
    if is_reused(model, call) {
        // One node rejects the operation id, but another may have applied the write, so the outcome is reported as
        // unknown.
        return Ok(());
    }
    let is_read = matches!(request, Request::Get(_) | Request::ListKeys(_));
    let quiet_period = quiet_period(model);
    let is_checked = is_read || !request.options().strict;
    let is_settled = !model.is_changing() && model.changed_at + quiet_period < call.started_at;
    if !is_checked || !is_settled {
        return Ok(());
    }
    let Some(view) = &node.view else { return Ok(()) };
    // A read with a staleness bound falls back to the cluster's R if fewer replicas cannot prove the bound.
    let is_bounded = request
        .options()
        .max_staleness_ms
        .is_some_and(|max_staleness_ms| max_staleness_ms != RequestOptions::ANY_STALENESS);
    if call.is_local() && is_bounded {
        // Its bound depends on every region.
        return Ok(());
    }
    if call.is_local() && (call.region.is_some() || node.region().is_none()) {
        return check_local_failure(model, call);
    }
    if request.timeout() < min_timeout(model, call) || !node.is_healthy_since(call.started_at, quiet_period) {
        return Ok(());
    }
    let partition = request.partition(model.ring);
    let replicas = view.layout.replicas(partition).filter(|replica| view.has_data(&view.layout, *replica));
    let is_healthy = |index: &usize| model.nodes[*index].is_healthy_since(call.started_at, quiet_period);
    let healthy: Vec<usize> = replicas.filter_map(|replica| model.index_of(replica)).filter(is_healthy).collect();
    // A write may need more than W replicas: if it was forwarded twice, it is a retry, which first asks N + 1 - W
    // replicas about the earlier attempt, and a delete starts with a read from R replicas.
    let replica_count = u8::try_from(view.layout.replicas(partition).count()).unwrap_or(u8::MAX);
    let needed = if is_bounded { needed.max(view.layout.replication().r) } else { needed };
    let min_healthy = if is_read {
        needed
    } else {
        needed.max((replica_count + 1).saturating_sub(needed)).max(view.layout.replication().r)
    };
    if healthy.len() < usize::from(min_healthy) {
        return Ok(());
    }
    fail_on_key(
        request.key(),
        format!("n{} got {got} of {needed} responses, although the replicas {healthy:?} are healthy", call.node),
    )
}

/// Checks a request that has missed its local quorum.
fn check_local_failure(model: &Model, call: &Call) -> CheckResult {
    let is_healthy = |index: &usize| {
        model.is_same_site(*index, call.node)
            && model.nodes[*index].is_locally_healthy_since(call.started_at, quiet_period(model))
    };
    let min_timeout = if is_large(call) { MIN_TIMEOUT + MAX_STALL } else { MIN_TIMEOUT };
    let Some(view) = &model.nodes[call.node].view else { return Ok(()) };
    let replicas = model.local_replicas(call);
    let with_data = replicas.iter().filter(|replica| view.has_data(&view.layout, **replica));
    let healthy: Vec<usize> = with_data.filter_map(|replica| model.index_of(*replica)).filter(is_healthy).collect();
    let min_healthy = replicas.len() / 2 + 1;
    if call.request.timeout() < min_timeout || !is_healthy(&call.node) || healthy.len() < min_healthy {
        return Ok(());
    }
    let message = format!("n{} misses its local quorum, although the replicas {healthy:?} are healthy", call.node);
    fail_on_key(call.request.key(), message)
}

fn is_large(call: &Call) -> bool {
    matches!(&call.request, Request::Put(put) if put.value.as_bytes().len() >= MIN_LARGE_SET_BYTES)
}

/// Returns the shortest timeout within which a request must succeed.
pub(super) fn min_timeout(model: &Model, call: &Call) -> Duration {
    let Some(regions) = model.config.regions else { return MIN_TIMEOUT };
    // Any message may carry a few large siblings. A large put is not hedged, and waits until a stalled link has failed.
    let large_bytes = if regions.large_values > 0 { 4 * LARGE_VALUE_BYTES } else { 0 };
    let stall = if is_large(call) { MAX_STALL } else { Duration::ZERO };
    MIN_TIMEOUT + TIMEOUT_RTTS * (regions.max_rtt() + regions.transmission_time(large_bytes)) + stall
}

/// Checks that a read with R responses succeeds, even if it was waiting for more.
pub(super) fn on_reply(_: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Err(ServerError::QuorumNotMet { needed, got }) } = observation else {
        return Ok(());
    };
    match &call.request {
        // A read with a staleness bound may fail if R replicas cannot prove the bound.
        Request::Get(get) if got >= needed && get.options.max_staleness_ms.is_none() => fail_on_key(
            &get.key,
            format!("n{} fails a read with {got} responses, although it needs {needed}", call.node),
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {

    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, dot, get, put};
    use super::*;

    const STARTED_AT: Instant = Instant(60_000_000);

    fn check(fixture: &Fixture) -> bool {
        check_request(fixture, get())
    }

    fn check_request(fixture: &Fixture, request: Request) -> bool {
        let call = Call { started_at: STARTED_AT, ..fixture.call(request) };
        let outcome = Err(ServerError::QuorumNotMet { needed: 2, got: 1 });
        observe(&fixture.model, STARTED_AT, &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
    }

    #[test]
    fn requests_succeed_with_enough_healthy_replicas() {
        let mut fixture = Fixture::new(3);
        assert!(!check(&fixture));
        fixture.model.record_fault(STARTED_AT, 2);
        assert!(!check(&fixture), "two of three replicas suffice");
        fixture.model.nodes[1].is_paused = true;
        assert!(check(&fixture), "two of three replicas have a fault");
        fixture.model.nodes[1].is_paused = false;
        assert!(!check(&fixture));
        fixture.model.nodes[1].is_alive = false;
        assert!(check(&fixture), "a dead replica counts like a paused one");
    }

    #[test]
    fn write_with_reused_operation_id_may_fail() {
        let mut fixture = Fixture::new(3);
        let write = |value| put(value, WriteMode::Blind, Some("id"));
        fixture.create_from_put(dot(1, 1), write("a"));
        assert!(!check_request(&fixture, write("a")));
        assert!(check_request(&fixture, write("b")));
    }

    #[test]
    fn requests_may_fail_after_faults_or_layout_changes() {
        let mut fixture = Fixture::new(3);
        fixture.model.record_fault(STARTED_AT, 0);
        assert!(check(&fixture));
        let mut fixture = Fixture::new(3);
        fixture.model.changed_at = STARTED_AT;
        assert!(check(&fixture));
    }

    #[test]
    fn read_fails_only_below_quorum() {
        let fixture = Fixture::new(3);
        let call = fixture.call(get());
        let check_responses = |got| {
            let outcome = Err(ServerError::QuorumNotMet { needed: 2, got });
            on_reply(&fixture.model, Instant(12), &Observation::Replied { call: &call, outcome: &outcome })
        };
        assert!(check_responses(1).is_ok() && check_responses(2).is_err());
    }
}
