//! Bounded staleness (SAC): every bound that a shard could report for its local copy is true, and so is its replication
//! lag. A reply is no staler than its client accepts, and not older than the client's context.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use sloop_replication::causality::Context;
use sloop_replication::quorum::Quorums;
use sloop_replication::shard::{RegionLag, Shard};
use sloop_wire::message::{Reply, Request, RequestOptions};
use sloop_wire::types::{CoreId, Dot, Key};

use super::{CheckResult, Instant, Invariant, KeyModel, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::model::{AckedWrites, Call};

/// Tolerance for the latency of a fault-free request and for millisecond clocks.
const TOLERANCE: Duration = Duration::from_millis(5);

pub(super) fn observe(model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
    if let Observation::Tick { node, core, shard, .. } = observation {
        return check_local_staleness(model, now, (*node, *core), shard);
    }
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let key = call.key();
    let quorum = result.quorum;
    let accepted = call.request.options().max_staleness_ms;
    let replication = model.config.replication_with(quorum.n);
    if quorum.degraded && accepted.is_none() {
        return fail_on_key(
            key,
            format!("a read with R = {} got responses from only {} replicas", quorum.required, quorum.replicas),
        );
    }
    let is_local = spans_regions(model, call) && call.is_local();
    let limit = accepted.filter(|accepted| *accepted != RequestOptions::ANY_STALENESS);
    let Some(limit) = limit.filter(|_| quorum.replicas < replication.r || is_local) else { return Ok(()) };
    let is_fresh = match quorum.staleness_ms {
        Some(staleness_ms) => staleness_ms <= limit,
        None if model.nodes.len() <= usize::from(quorum.n) => false,
        // A fallback voids the reply's bound, but the limit still holds for the writes that replicas have acknowledged.
        None => {
            let key_model = model.key_of(call).1;
            let returned = Context::decode_unverified(&result.context).expect("nodes encode valid contexts");
            let writes = covered_writes(model, key_model, quorum.n, is_local);
            let has_seen = |dot| returned.history().covers(dot) || is_hidden(model, key, &returned, dot, quorum.n);
            let cutoff = (call.started_at, Duration::from_millis(limit.into()));
            model.nodes.iter().any(|node| node.clock_stopped_until.is_some())
                || find_missed_write(key_model, writes, cutoff, has_seen).is_none()
        }
    };
    if !is_fresh {
        let staleness_ms = quorum.staleness_ms;
        return fail_on_key(
            key,
            format!("a read is {staleness_ms:?} ms stale, but the client accepts only {limit} ms"),
        );
    }
    Ok(())
}

/// Whether a read may lack `dot` because garbage collection hides the key: it has found no trace of the key, and all
/// `n` replicas have deleted it since.
pub(super) fn is_hidden(model: &Model, key: &Key, returned: &Context, dot: Dot, n: u8) -> bool {
    let deleted = model.nodes.iter().filter(|node| node.has_deleted(key, dot));
    returned.history().ranges().is_empty() && deleted.count() >= n.into()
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
    // Allow for clocks that run up to 1% fast or slow.
    let cutoff = now.saturating_sub(bound + bound / 50 + TOLERANCE);
    let dots = writes.into_iter().flatten();
    let mut old = dots.filter(|(_, acked_at)| **acked_at < cutoff).map(|(dot, _)| *dot);
    old.find(|dot| !has_seen(*dot) && !key_model.purged.contains(dot))
}

/// Checks a shard's local copy of each key as if a client had read it.
fn check_local_staleness(model: &Model, now: Instant, (node, core): (NodeIndex, CoreId), shard: &Shard) -> CheckResult {
    let node_model = &model.nodes[node];
    // Clients cannot read from a node that has not joined, and one that has been removed is shut down.
    let n = Quorums::of(&shard.view().layout).n;
    let has_joined = shard.view().epoch > 0 && model.replication_factors.contains(&n);
    // The guarantees promise bounds only for clocks that keep running.
    if !has_joined || node_model.is_removed || node_model.clock_stopped_until.is_some() {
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
        let mut acked = covered_writes(model, key_model, n, true).flat_map(|acked| acked.keys());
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

/// Age from which the bound of a read covers a write that has needed a fallback, apart from round trips.
const SLOPPY_WRITE_AGE: Duration = Duration::from_millis(1_500);

/// The writes with the default W that have needed a fallback, each with the times of its start and acknowledgement.
#[derive(Default)]
pub(super) struct SloppyWrites(BTreeMap<Key, Vec<(Dot, Instant, Instant)>>);

impl Invariant for SloppyWrites {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Replied { call, outcome: Ok(reply) } = observation else { return Ok(()) };
        let result = match reply {
            Reply::Write(written) if written.quorum.fallbacks > 0 && call.request.options().quorum == 0 => {
                self.0.entry(call.key().clone()).or_default().push((written.dot, call.started_at, now));
                return Ok(());
            }
            Reply::Read(result) => result,
            _ => return Ok(()),
        };
        let (key, key_model) = model.key_of(call);
        let (Some(bound_ms), Some(writes)) = (result.quorum.staleness_ms, self.0.get(key)) else { return Ok(()) };
        let Ok(returned) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
        let bound = Duration::from_millis(bound_ms.into()) + SLOPPY_WRITE_AGE + 3 * model.config.max_rtt();
        let cutoff = call.started_at.saturating_sub(bound + bound / 50);
        // A hint does not survive its disk, and a layout change does not wait for it.
        let is_intact = |since| {
            model.changed_at < since
                && model.nodes.iter().all(|node| node.lost_data_at < since && node.has_clock_run_since(since))
        };
        for &(dot, started_at, acked_at) in writes {
            let is_missed = dot != Dot::NONE && !returned.history().covers(dot) && !key_model.purged.contains(&dot);
            if is_missed
                && acked_at < cutoff
                && is_intact(started_at)
                && !is_hidden(model, key, &returned, dot, result.quorum.n)
            {
                let age = call.started_at.since(acked_at);
                return fail_on_key(key, format!("a read with a bound of {bound_ms} ms lacks {dot} of {age:?} ago"));
            }
        }
        Ok(())
    }
}

/// Checks the session guarantee: a read with a context token returns everything that the token covers. If it cannot,
/// its reply must say so, and either all replicas have responded or the client accepts any staleness.
pub(super) fn session(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let Request::Get(get) = &call.request else { return Ok(()) };
    let decode = |token: &Bytes| Context::decode(token, model.config.context_key, &get.key).ok();
    let Some((after, returned)) = get.after.as_ref().and_then(decode).zip(decode(&result.context)) else {
        return Ok(());
    };
    let quorum = result.quorum;
    let is_behind = !returned.history().covers_all(&after.into_required());
    if is_behind != quorum.behind_context {
        return fail_on_key(
            &get.key,
            format!("a read reports behind_context = {}, expected {is_behind}", quorum.behind_context),
        );
    }
    let accepts_any = get.options.max_staleness_ms == Some(RequestOptions::ANY_STALENESS);
    if is_behind && quorum.replicas < quorum.n && !accepts_any {
        let (replicas, n) = (quorum.replicas, quorum.n);
        return fail_on_key(&get.key, format!("a read is behind its context after asking {replicas} of {n} replicas"));
    }
    Ok(())
}
