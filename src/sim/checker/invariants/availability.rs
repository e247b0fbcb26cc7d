//! Availability: a request does not miss its quorum if enough replicas have been healthy for a while.

use std::time::Duration;

use sloop_wire::message::{Request, RequestOptions, ServerError};

use super::retry::is_reused;
use super::{Call, Checked, Instant, Model, Observation, about};

/// Time after the end of a fault by which every node has noticed the recovery.
const QUIET: Duration = Duration::from_secs(5);

/// Shorter timeouts may leave no time for a hedge or a fallback, so such requests are not checked.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    let Observation::Answered { call, outcome: Err(failure) } = seen else { return Ok(()) };
    match failure {
        ServerError::QuorumNotMet { needed, got } | ServerError::PreconditionUnchecked { needed, got } => {
            failed(model, call, *needed, *got)
        }
        ServerError::TooStale { .. } => failed(model, call, 0, 0),
        _ => Ok(()),
    }
}

fn failed(model: &Model, call: &Call, needed: u8, got: u8) -> Checked {
    let (node, request) = (&model.nodes[call.node], &call.request);
    if matches!(request, Request::Get(get) if get.after.is_some()) {
        // The context may refer to garbage-collected versions, which takes all replicas to establish.
        return Ok(());
    }
    if is_reused(model, call) {
        // One node rejects the operation id, but another may have applied the write, so the outcome is reported as
        // unknown.
        return Ok(());
    }
    let is_read = matches!(request, Request::Get(_) | Request::ListKeys(_));
    let is_checked = request.timeout() >= PATIENCE_MIN && (is_read || !request.options().strict);
    let is_settled = !model.is_changing() && model.changed_at + QUIET < call.begun;
    let Some(view) = node.view.as_ref().filter(|_| is_checked && is_settled) else { return Ok(()) };
    if !node.is_well_since(call.begun, QUIET) {
        return Ok(());
    }
    let partition = request.partition(model.ring);
    let owners = view.layout.replicas(partition).filter(|owner| view.has_data(&view.layout, *owner));
    let is_well = |at: &usize| model.nodes[*at].is_well_since(call.begun, QUIET);
    let well: Vec<usize> = owners.filter_map(|owner| model.at(owner)).filter(is_well).collect();
    // A write that was forwarded twice is a retry, which first asks more replicas about the earlier attempt. A delete
    // starts with a read.
    let copies = u8::try_from(view.layout.replicas(partition).count()).unwrap_or(u8::MAX);
    // If fewer replicas cannot prove the requested staleness bound, the read needs the cluster's R.
    let is_bounded =
        request.options().max_staleness_ms.is_some_and(|stale_ms| stale_ms != RequestOptions::ANY_STALENESS);
    let needed = if is_bounded { needed.max(view.layout.replication().r) } else { needed };
    let enough =
        if is_read { needed } else { needed.max((copies + 1).saturating_sub(needed)).max(view.layout.replication().r) };
    if well.len() < usize::from(enough) {
        return Ok(());
    }
    about(request.key(), format!("n{} got {got} of {needed}, and the owners {well:?} are well", call.node))
}

/// A read that has R responses succeeds, even if it was waiting for more.
pub(super) fn answered(_: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    let Observation::Answered { call, outcome: Err(ServerError::QuorumNotMet { needed, got }) } = seen else {
        return Ok(());
    };
    match &call.request {
        // A read with a staleness bound may fail if R replicas cannot prove it.
        Request::Get(get) if needed <= got && get.options.max_staleness_ms.is_none() => {
            about(&get.key, format!("n{} fails a read with {got} responses, although it needs {needed}", call.node))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, dot, get, put};
    use super::*;

    const BEGUN: Instant = Instant(60_000_000);

    fn check(fixture: &Fixture) -> bool {
        check_request(fixture, get())
    }

    fn check_request(fixture: &Fixture, request: Request) -> bool {
        let call = Call { begun: BEGUN, ..fixture.call(request) };
        let outcome = Err(ServerError::QuorumNotMet { needed: 2, got: 1 });
        observe(&fixture.model, BEGUN, &Observation::Answered { call: &call, outcome: &outcome }).is_ok()
    }

    #[test]
    fn requests_succeed_if_enough_owners_are_well() {
        let mut fixture = Fixture::new(3);
        assert!(!check(&fixture));
        fixture.model.disturb(BEGUN, 2);
        assert!(!check(&fixture), "two of three owners suffice");
        fixture.model.nodes[1].is_paused = true;
        assert!(check(&fixture), "two of three owners have a fault");
        fixture.model.nodes[1].is_paused = false;
        assert!(!check(&fixture));
        fixture.model.nodes[1].is_alive = false;
        assert!(check(&fixture), "a dead owner counts like a paused one");
    }

    #[test]
    fn a_write_whose_operation_id_was_used_for_another_may_fail() {
        let mut fixture = Fixture::new(3);
        let write = |value| put(value, WriteMode::Blind, Some("id"));
        fixture.name(dot(1, 1), write("a"));
        assert!(!check_request(&fixture, write("a")));
        assert!(check_request(&fixture, write("b")));
    }

    #[test]
    fn requests_may_fail_after_a_fault_or_a_layout_change() {
        let mut fixture = Fixture::new(3);
        fixture.model.disturb(BEGUN, 0);
        assert!(check(&fixture));
        let mut fixture = Fixture::new(3);
        fixture.model.changed_at = BEGUN;
        assert!(check(&fixture));
    }

    #[test]
    fn a_read_fails_only_if_too_few_owners_have_answered() {
        let fixture = Fixture::new(3);
        let call = fixture.call(get());
        let fails = |got| {
            let outcome = Err(ServerError::QuorumNotMet { needed: 2, got });
            answered(&fixture.model, Instant(12), &Observation::Answered { call: &call, outcome: &outcome })
        };
        assert!(fails(1).is_ok() && fails(2).is_err());
    }
}
