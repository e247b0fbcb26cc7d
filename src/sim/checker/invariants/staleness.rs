//! Bounded staleness (SAC): a read that reports a staleness bound returns every write that W replicas had acknowledged
//! longer ago than that bound. Only clients that accept staleness get replies from fewer than R replicas. The invariant
//! also checks every bound that a shard could report for its local copy.

use std::time::Duration;

use sloop_protocol::causality::Context;
use sloop_protocol::ring::View;
use sloop_protocol::shard::Shard;
use sloop_wire::message::{Reply, RequestOptions};
use sloop_wire::types::{CoreId, Dot};

use super::quorum_read::has_no_value;
use super::{CheckResult, Instant, KeyModel, Model, NodeIndex, Observation, fail_on_key};

/// Tolerance for the latency of a fault-free request and for millisecond clocks.
const TOLERANCE: Duration = Duration::from_millis(5);

pub(super) fn observe(model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
    if let Observation::Tick { node, core, shard, .. } = observation {
        return check_copies(model, now, (*node, *core), shard);
    }
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let (key, key_model) = model.key_of(call);
    let (quorum, accepted, replication) =
        (result.quorum, call.request.options().max_staleness_ms, model.config.replication);
    if quorum.degraded && accepted.is_none() {
        return fail_on_key(
            key,
            format!("a read of R {} is answered by only {} replicas", quorum.required, quorum.replicas),
        );
    }
    if let Some(accepted) = accepted.filter(|accepted| *accepted != RequestOptions::ANY_STALENESS)
        && quorum.replicas < replication.r
        && quorum.staleness_ms.is_none_or(|max_staleness_ms| accepted < max_staleness_ms)
    {
        return fail_on_key(
            key,
            format!("a read is {:?} ms stale, and the client accepts {accepted} ms", quorum.staleness_ms),
        );
    }
    // A cluster with fewer than N nodes uses different quorums, so it is not checked.
    let Some(max_staleness_ms) = quorum.staleness_ms.filter(|_| quorum.n == replication.n) else { return Ok(()) };
    let Ok(context) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
    let bound = Duration::from_millis(max_staleness_ms.into());
    match missed(model, key_model, (call.started_at, bound), |dot| context.history().covers(dot)) {
        Some(dot) if !(result.siblings.is_empty() && has_no_value(model, key, dot)) => {
            fail_on_key(key, format!("a read that is at most {bound:?} stale misses {dot}"))
        }
        _ => Ok(()),
    }
}

/// Returns a write that W replicas had acknowledged more than `bound` before `now`, but for which `has` is false.
fn missed(
    model: &Model,
    key_model: &KeyModel,
    (now, bound): (Instant, Duration),
    has: impl Fn(Dot) -> bool,
) -> Option<Dot> {
    // Allow for clocks that run up to 10% fast or slow.
    let bound = bound + bound / 10 + TOLERANCE;
    let until = now.0.saturating_sub(bound.as_micros() as u64);
    let by_w = key_model
        .acked_by_quorum
        .iter()
        .filter(|(w, _)| model.config.replication.w <= **w)
        .flat_map(|(_, known)| &known.dots);
    let mut old = by_w.filter(|(_, (at, _))| at.0 < until).map(|(dot, _)| *dot);
    old.find(|dot| !has(*dot) && !key_model.purged.contains(dot))
}

/// Checks a shard's local copy of each key as if a client had read it.
fn check_copies(model: &Model, now: Instant, (node, core): (NodeIndex, CoreId), shard: &Shard) -> CheckResult {
    let (node_model, stamp) = (&model.nodes[node], shard.view().newest_layout_id());
    // A removed node that was only paused may not know of newer writes (docs/concepts/guarantees.md).
    if node_model.is_removed {
        return Ok(());
    }
    let mut views = model.nodes.iter().filter(|other| other.is_alive).filter_map(|other| other.view.as_deref());
    let is_settled = |view: &View| view.newest_layout_id() == stamp && view.change.is_none();
    // Clients cannot read from a node that has not joined. During a layout change, only actual reads are checked.
    let has_joined =
        shard.view().epoch > 0 && shard.view().layout.replica_count() == usize::from(model.config.replication.n);
    if !has_joined || !views.all(is_settled) {
        return Ok(());
    }
    for (key, key_model) in &model.keys {
        let partition = model.ring.partition(key);
        if node_model.cores.core_of(partition) != core {
            continue;
        }
        let Some(bound) = shard.local_staleness(partition) else { continue };
        // `missed` calls `has_seen` for every acknowledged write, so both lookups are hoisted out of it.
        let (held, gone) = (node_model.data.get(key).map(|set| set.history()), node_model.dropped.get(key));
        let has_seen = |dot| held.into_iter().chain(gone).any(|history| history.covers(dot));
        if let Some(dot) = missed(model, key_model, (now, bound), has_seen) {
            return fail_on_key(key, format!("the copy of n{node} is at most {bound:?} stale, and lacks {dot}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::ReadResult;

    use super::super::fixture::{Fixture, dot, found, get};
    use super::*;
    use crate::checker::model::Call;

    fn check(fixture: &Fixture, accepted: Option<u32>, quorum: impl FnOnce(&mut ReadResult)) -> CheckResult {
        let mut reply = found(fixture.context_key, &[], 1);
        quorum(&mut reply);
        let mut request = get();
        request.options_mut().unwrap().max_staleness_ms = accepted;
        let call = Call { started_at: Instant(1_000_000), ..fixture.call(request) };
        let outcome = Ok(Reply::Read(reply));
        observe(&fixture.model, Instant(1_000_001), &Observation::Replied { call: &call, outcome: &outcome })
    }

    #[test]
    fn read_sees_writes_older_than_its_bound() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        assert!(check(&fixture, None, |reply| reply.quorum.staleness_ms = Some(100)).is_err());
        assert_eq!(check(&fixture, None, |reply| reply.quorum.staleness_ms = Some(2_000)), Ok(()));
        assert_eq!(check(&fixture, None, |reply| reply.quorum.staleness_ms = None), Ok(()));
    }

    #[test]
    fn stale_reads_require_client_consent() {
        let fixture = Fixture::new(3);
        let degraded = |reply: &mut ReadResult| (reply.quorum.degraded, reply.quorum.staleness_ms) = (true, Some(300));
        assert!(check(&fixture, None, degraded).is_err());
        assert!(check(&fixture, Some(100), degraded).is_err());
        assert_eq!(check(&fixture, Some(500), degraded), Ok(()));
        assert_eq!(check(&fixture, Some(RequestOptions::ANY_STALENESS), degraded), Ok(()));
    }
}
