//! A delete without a context removes every value that W replicas had acknowledged before it started.

use sloop_wire::message::{Delete, Reply, Request, WriteMode, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, CheckResult, Instant, Model, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    let is_blind_delete = matches!(&call.request, Request::Delete(Delete { mode: WriteMode::Blind, .. }));
    if !is_blind_delete || may_be_earlier_attempt(model, call, written) {
        return Ok(());
    }
    let WriteResult { dot: write, quorum, .. } = written;
    let (key, key_model) = model.key_of(call);
    let history = &key_model.history;
    let r = if call.is_local() { 1 } else { model.config.replication_with(quorum.n).r };
    let is_purged = |dot: &Dot| key_model.purged.contains(dot);
    // A removed node that was only paused may read its own stale copy. With R = 2 it would need another replica, and
    // those reject its reads.
    if (r == 1 && model.may_run_on_removed_node(call)) || model.overlaps_resize(call) {
        return Ok(());
    }
    for (w, acked) in model.visible_to(call, key_model, (r, quorum.n)) {
        let survives = |dot: &Dot| !is_purged(dot) && !history.descends_from([*write], *dot);
        if let Some(dot) = acked.dots_before(call).find(survives) {
            return fail_on_key(key, format!("the delete {write} missed {dot}, which {w} replicas had acknowledged"));
        }
    }
    Ok(())
}

/// Whether the reply may describe an earlier request, which cannot have seen the writes that were acknowledged since.
///
/// A client that reuses an operation id for an identical delete repeats the operation without the `retry` flag. A node
/// that forwards such a request twice attributes the duplicate to its own first attempt, and reports `incomplete`.
fn may_be_earlier_attempt(model: &Model, call: &Call, written: &WriteResult) -> bool {
    let is_unflagged_retry = match &call.request {
        Request::Delete(Delete { operation: Some(id), options, .. }) => {
            !options.retry && model.key_of(call).1.history.is_delete_retried(id)
        }
        _ => false,
    };
    written.deduplicated || (written.incomplete && is_unflagged_retry)
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{QuorumReport, RequestOptions};
    use sloop_wire::types::OperationId;

    use super::super::fixture::{Fixture, dot, key, written};
    use super::*;

    #[test]
    fn repeated_delete_need_not_remove_later_values() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], None);
        fixture.create(dot(2, 1), &[], Some("a"));
        fixture.acknowledge(dot(2, 1), 2);
        let operation = Some(OperationId::new("id").unwrap());
        let options = RequestOptions::default();
        let request = Request::Delete(Delete { key: key(), mode: WriteMode::Blind, operation, options });
        let mut send = |incomplete| {
            let call = fixture.model.start_call(Instant(11), 0, &request);
            let quorum = QuorumReport { n: 3, required: 2, replicas: 2, ..QuorumReport::default() };
            let outcome = Ok(Reply::Write(WriteResult { quorum, incomplete, ..written(dot(1, 1), &[], false) }));
            observe(&fixture.model, Instant(12), &Observation::Replied { call: &call, outcome: &outcome })
        };
        assert!(send(true).is_err(), "there is no earlier request");
        assert_eq!(send(true), Ok(()));
        assert!(send(false).is_err(), "the reply says that this request wrote the tombstone");
    }
}
