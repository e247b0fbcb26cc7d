//! Checks a key that starts with `=`: its calls are linearizable, and listings reflect them.

use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::types::Key;

use crate::history::{Action, Operation, Outcome, Timeline, Timestamp};
use crate::linearizable::{self, Reply, Request, Unexplained};
use crate::violation::{Violation, ViolationKind};

pub(crate) fn check(key: &Key, operations: &[Operation], timeline: &Timeline) -> Vec<Violation> {
    let (mut sources, mut calls) = (vec![], vec![]);
    for operation in operations {
        let (request, reply) = match (&operation.action, &operation.outcome) {
            (Action::Call(request), Outcome::Reply(reply)) => (request.clone(), Some(reply.clone())),
            (Action::Call(request), Outcome::Unknown) => (request.clone(), None),
            _ => continue,
        };
        sources.push(operation);
        calls.push(linearizable::Operation { start: operation.start.0, end: operation.end.0, request, reply });
    }
    let mut violations = vec![];
    if let Err(Unexplained { operation, related, message }) = linearizable::check(&calls, timeline.expiry_error()) {
        let related = related.into_iter().map(|i| sources[i]);
        let message = format!("is not linearizable: {message}");
        violations.push(Violation::new(key, ViolationKind::NotLinearizable, sources[operation], related, message));
    }
    for listing in operations {
        // A listing overlaps every majority if it has read half of the replicas. A strict one is for backups, and
        // also has the keys that it cannot prove to be absent.
        if let Outcome::Listed { present, level } = listing.outcome
            && listing.options.quorum != LOCAL_QUORUM
            && level.n > 0
            && level.quorum >= level.n.div_ceil(2)
            && !(present && listing.options.strict)
            && !may_be_listed(&calls, listing, present, timeline)
        {
            let (kind, message) = if present {
                (ViolationKind::Resurrected, "lists the key, which has no value")
            } else {
                (ViolationKind::MissedWrite, "does not list the key, which has a value")
            };
            violations.push(Violation::new(key, kind, listing, [], message));
        }
    }
    violations
}

/// Returns whether some write explains a listing. A listing is not linearizable, but reads a regular register (Lamport,
/// "On Interprocess Communication", 1986): it reflects the last write before it, or one that is still in progress.
fn may_be_listed(calls: &[linearizable::Operation], listing: &Operation, present: bool, timeline: &Timeline) -> bool {
    let is_acknowledged = |call: &linearizable::Operation| matches!(call.reply, Some(Reply::Written { .. }));
    // Other writes may keep the TTL of an earlier one.
    let is_overwrite =
        |request: &Request| !matches!(request, Request::Add { .. } | Request::Put { keeps_ttl: true, .. });
    let earlier = calls.iter().filter(|call| is_acknowledged(call) && call.end < listing.start.0);
    let last_write = earlier.clone().map(|call| call.start).max();
    let last_overwrite = earlier.filter(|call| is_overwrite(&call.request)).map(|call| call.start).max();
    let explains = |call: &linearizable::Operation| {
        let end = match call.reply {
            Some(Reply::Written { .. }) => Some(call.end),
            None if call.request != Request::Get => Some(timeline.quiescence_after(Timestamp(call.end)).0),
            _ => return false,
        };
        let is_delete = matches!(call.request, Request::Delete { .. });
        let fits = present != is_delete;
        let may_have_expired = call.expiry(timeline.expiry_error()).0 <= listing.end.0;
        call.start <= listing.end.0
            && (fits && end >= last_write || !present && may_have_expired && end >= last_overwrite)
    };
    (!present && last_write.is_none()) || calls.iter().any(explains)
}
