//! Bounded staleness (SAC): a read that reports a staleness bound returns every write that W replicas had acknowledged
//! longer ago than that bound. Between regions, the bound of a local read or one with R + W ≤ N also covers the local
//! writes of every region. Only clients that accept staleness get replies from fewer than R replicas. The invariant
//! also checks every bound that a shard could report for its local copy, and its replication lag.

use std::cell::LazyCell;
use std::time::Duration;

use sloop_protocol::causality::Context;
use sloop_protocol::quorum::Quorums;
use sloop_protocol::ring::View;
use sloop_protocol::shard::{RegionLag, Shard};
use sloop_wire::message::{Reply, RequestOptions};
use sloop_wire::types::{CoreId, Dot};

use super::quorum_read::has_no_value;
use super::{CheckResult, Instant, KeyModel, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::model::{AckedWrites, Call};

/// Tolerance for the latency of a fault-free request and for millisecond clocks.
const TOLERANCE: Duration = Duration::from_millis(5);

pub(super) fn observe(model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
    if let Observation::Tick { node, core, shard, .. } = observation {
        return check_local_staleness(model, now, (*node, *core), shard);
    }
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let (key, key_model) = model.key_of(call);
    let quorum = result.quorum;
    let accepted = call.request.options().max_staleness_ms;
    let is_known = model.replication_factors.contains(&quorum.n);
    let replication = if is_known { model.config.replication_with(quorum.n) } else { model.config.replication };
    if quorum.degraded && accepted.is_none() {
        return fail_on_key(
            key,
            format!("a read with R = {} got responses from only {} replicas", quorum.required, quorum.replicas),
        );
    }
    let has_regions = spans_regions(model, call);
    if let Some(accepted) = accepted.filter(|accepted| *accepted != RequestOptions::ANY_STALENESS)
        && (quorum.replicas < replication.r || (has_regions && call.is_local()))
        && quorum.staleness_ms.is_none_or(|staleness_ms| staleness_ms > accepted)
    {
        return fail_on_key(
            key,
            format!("a read is {:?} ms stale, but the client accepts only {accepted} ms", quorum.staleness_ms),
        );
    }
    // A cluster with fewer than N nodes uses different quorums, so it is not checked.
    if !is_known {
        return Ok(());
    }
    let Some(max_staleness_ms) = quorum.staleness_ms else { return Ok(()) };
    let Ok(context) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
    let bound = Duration::from_millis(max_staleness_ms.into());
    // With plain zones, a numeric R covers local writes only once the coordinator has measured a distance.
    let has_plain_zones = model.nodes[call.node].view.as_ref().is_some_and(|view| view.layout.has_only_plain_zones());
    let is_weak = call.is_local() || (!has_plain_zones && quorum.required + replication.w <= quorum.n);
    let writes = covered_writes(model, key_model, quorum.n, has_regions && is_weak);
    match find_missed_write(key_model, writes, (call.started_at, bound), |dot| context.history().covers(dot)) {
        Some(dot) if !(result.siblings.is_empty() && has_no_value(model, key, dot)) => {
            fail_on_key(key, format!("a read that is at most {bound:?} stale misses {dot}"))
        }
        _ => Ok(()),
    }
}

/// Whether every node has known the cluster to have several regions throughout a request.
fn spans_regions(model: &Model, call: &Call) -> bool {
    let mut views = model.nodes.iter().filter(|node| node.is_alive).filter_map(|node| node.view.as_deref());
    model.changed_at < call.started_at && views.all(|view| view.layout.has_several_regions())
}

/// Returns the writes that a bound has to cover in a layout with `n` replicas.
fn covered_writes<'a>(
    model: &'a Model,
    key_model: &'a KeyModel,
    n: u8,
    counts_local_writes: bool,
) -> impl Iterator<Item = &'a AckedWrites> {
    let default_w = model.config.replication_with(n).w;
    let by_w = key_model.acked_in(&model.config, n).filter(move |(w, _)| default_w <= *w).map(|(_, acked)| acked);
    by_w.chain(key_model.acked_by_region.values().filter(move |_| counts_local_writes))
}

/// Returns one of `writes` that was acknowledged more than `bound` before `now`, but for which `has_seen` is false.
fn find_missed_write<'a>(
    key_model: &KeyModel,
    writes: impl IntoIterator<Item = &'a AckedWrites>,
    (now, bound): (Instant, Duration),
    has_seen: impl Fn(Dot) -> bool,
) -> Option<Dot> {
    // Allow for clocks that run up to 10% fast or slow.
    let cutoff = now.saturating_sub(bound + bound / 10 + TOLERANCE);
    let dots = writes.into_iter().flat_map(|acked| &acked.dots);
    let mut old = dots.filter(|(_, (acked_at, _))| *acked_at < cutoff).map(|(dot, _)| *dot);
    old.find(|dot| !has_seen(*dot) && !key_model.purged.contains(dot))
}

/// Checks a shard's local copy of each key as if a client had read it.
fn check_local_staleness(model: &Model, now: Instant, (node, core): (NodeIndex, CoreId), shard: &Shard) -> CheckResult {
    let (node_model, layout_id) = (&model.nodes[node], shard.view().newest_layout_id());
    // A removed node that was only paused may not know of newer writes (docs/concepts/guarantees.md).
    if node_model.is_removed {
        return Ok(());
    }
    let mut views = model.nodes.iter().filter(|other| other.is_alive).filter_map(|other| other.view.as_deref());
    let is_settled = |view: &View| view.newest_layout_id() == layout_id && view.change.is_none();
    // Clients cannot read from a node that has not joined. During a layout change, only actual reads are checked.
    let n = Quorums::of(&shard.view().layout).n;
    let has_joined = shard.view().epoch > 0 && model.replication_factors.contains(&n);
    if !has_joined || !views.all(is_settled) {
        return Ok(());
    }
    let lags = LazyCell::new(|| shard.replication_lag());
    for (key, key_model) in &model.keys {
        let partition = model.ring.partition(key);
        if node_model.cores.core_of(partition) != core || !shard.view().layout.is_replica(node_model.id, partition) {
            continue;
        }
        // `has_seen` is called for every acknowledged write, so both lookups are hoisted out of it.
        let stored = node_model.data.get(key).map(|versions| versions.history());
        let dropped = node_model.dropped.get(key);
        let has_seen = |dot| stored.into_iter().chain(dropped).any(|history| history.covers(dot));
        // Computing the bounds is expensive, and none of them can be wrong about a replica that has every write.
        let mut acked = covered_writes(model, key_model, n, true).flat_map(|acked| acked.dots.keys());
        if acked.all(|dot| has_seen(*dot) || key_model.purged.contains(dot)) {
            continue;
        }
        let writes = covered_writes(model, key_model, n, shard.view().layout.has_several_regions());
        if let Some(bound) = shard.local_staleness(partition)
            && let Some(dot) = find_missed_write(key_model, writes, (now, bound), has_seen)
        {
            return fail_on_key(key, format!("n{node} reports a staleness bound of {bound:?}, but lacks {dot}"));
        }
        for RegionLag { region, lag } in &*lags {
            // After a layout change, a region may no longer replicate the keys that it has written.
            if let Some(lag) = *lag
                && shard.view().layout.replicas_in(region, partition).next().is_some()
                && let Some(dot) =
                    find_missed_write(key_model, key_model.acked_by_region.get(region), (now, lag), has_seen)
            {
                return fail_on_key(key, format!("n{node} reports a lag of {lag:?} behind {region}, but lacks {dot}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::ReadResult;

    use super::super::fixture::{Fixture, dot, found, get};
    use super::*;

    fn check(fixture: &Fixture, accepted: Option<u32>, edit_reply: impl FnOnce(&mut ReadResult)) -> CheckResult {
        let mut reply = found(fixture.context_key, &[], 1);
        edit_reply(&mut reply);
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
        let degraded = |reply: &mut ReadResult| {
            reply.quorum.degraded = true;
            reply.quorum.staleness_ms = Some(300);
        };
        assert!(check(&fixture, None, degraded).is_err());
        assert!(check(&fixture, Some(100), degraded).is_err());
        assert_eq!(check(&fixture, Some(500), degraded), Ok(()));
        assert_eq!(check(&fixture, Some(RequestOptions::ANY_STALENESS), degraded), Ok(()));
    }
}
