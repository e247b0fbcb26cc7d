//! Bounded staleness (SAC): a read that reports a staleness bound returns everything that W replicas had acknowledged
//! before that bound. Only clients that accept staleness get replies from fewer than R replicas. The invariant also
//! checks every bound that a shard could report for its local copy.

use std::time::Duration;

use sloop_protocol::causality::Context;
use sloop_protocol::ring::View;
use sloop_protocol::shard::Shard;
use sloop_wire::message::{Reply, RequestOptions};
use sloop_wire::types::{CoreId, Dot};

use super::reading::has_no_value;
use super::{Checked, Instant, KeyModel, Model, NodeIndex, Observation, about};

/// Tolerance for the latency of a fault-free request and for millisecond clocks.
const SLACK: Duration = Duration::from_millis(5);

pub(super) fn observe(model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
    if let Observation::Core { node, core, shard, .. } = seen {
        return check_copies(model, now, (*node, *core), shard);
    }
    let Observation::Answered { call, outcome: Ok(Reply::Read(found)) } = seen else { return Ok(()) };
    let (key, of_key) = model.key_of(call);
    let (level, accepted, wanted) = (found.quorum, call.request.options().max_staleness_ms, model.config.wanted);
    if level.degraded && accepted.is_none() {
        return about(key, format!("a read of R {} is answered by only {} owners", level.required, level.replicas));
    }
    if let Some(accepted) = accepted.filter(|accepted| *accepted != RequestOptions::ANY_STALENESS)
        && level.replicas < wanted.r
        && level.staleness_ms.is_none_or(|stale_ms| accepted < stale_ms)
    {
        return about(
            key,
            format!("a read is {:?} ms stale, and the client accepts {accepted} ms", level.staleness_ms),
        );
    }
    // With fewer nodes than N, the quorums differ.
    let Some(stale_ms) = level.staleness_ms.filter(|_| level.n == wanted.n) else { return Ok(()) };
    let Ok(context) = Context::decode(&found.context, model.config.context_key, key) else { return Ok(()) };
    let bound = Duration::from_millis(stale_ms.into());
    match missed(model, of_key, (call.begun, bound), |dot| context.history().covers(dot)) {
        Some(dot) if !(found.siblings.is_empty() && has_no_value(model, key, dot)) => {
            about(key, format!("a read that is at most {bound:?} stale misses {dot}"))
        }
        _ => Ok(()),
    }
}

/// Returns a write that W replicas had acknowledged more than `bound` before `now`, but for which `has` is false.
fn missed(
    model: &Model,
    of_key: &KeyModel,
    (now, bound): (Instant, Duration),
    has: impl Fn(Dot) -> bool,
) -> Option<Dot> {
    // Allow for clocks that run up to 10% fast or slow.
    let bound = bound + bound / 10 + SLACK;
    let until = now.0.saturating_sub(bound.as_micros() as u64);
    let by_w = of_key.known.iter().filter(|(w, _)| model.config.wanted.w <= **w).flat_map(|(_, known)| &known.dots);
    let mut old = by_w.filter(|(_, (at, _))| at.0 < until).map(|(dot, _)| *dot);
    old.find(|dot| !has(*dot) && !of_key.forgotten.contains(dot))
}

/// Checks a shard's local copy of each key as if a client had read it.
fn check_copies(model: &Model, now: Instant, (node, core): (NodeIndex, CoreId), shard: &Shard) -> Checked {
    let (of_node, stamp) = (&model.nodes[node], shard.view().newest_layout_id());
    // A removed node that was only paused may not know of newer writes (docs/PROMISES.md).
    if of_node.is_removed {
        return Ok(());
    }
    let mut views = model.nodes.iter().filter(|other| other.is_alive).filter_map(|other| other.view.as_deref());
    let is_settled = |view: &View| view.newest_layout_id() == stamp && view.change.is_none();
    // Clients cannot read from a node that has not joined. During a layout change, only actual reads are checked.
    let has_joined =
        shard.view().epoch > 0 && shard.view().layout.replica_count() == usize::from(model.config.wanted.n);
    if !has_joined || !views.all(is_settled) {
        return Ok(());
    }
    for (key, of_key) in &model.keys {
        let partition = model.ring.partition(key);
        if of_node.cores.core_of(partition) != core {
            continue;
        }
        let Some(bound) = shard.staleness_of_own_copy(partition) else { continue };
        // `missed` calls `has_seen` for every acknowledged write, so both lookups are hoisted out of it.
        let (held, gone) = (of_node.sets.get(key).map(|set| set.history()), of_node.gone.get(key));
        let has_seen = |dot| held.into_iter().chain(gone).any(|history| history.covers(dot));
        if let Some(dot) = missed(model, of_key, (now, bound), has_seen) {
            return about(key, format!("the copy of n{node} is at most {bound:?} stale, and lacks {dot}"));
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

    fn check(fixture: &Fixture, accepted: Option<u32>, level: impl FnOnce(&mut ReadResult)) -> Checked {
        let mut reply = found(fixture.context_key, &[], 1);
        level(&mut reply);
        let mut request = get();
        request.options_mut().unwrap().max_staleness_ms = accepted;
        let call = Call { begun: Instant(1_000_000), ..fixture.call(request) };
        let outcome = Ok(Reply::Read(reply));
        observe(&fixture.model, Instant(1_000_001), &Observation::Answered { call: &call, outcome: &outcome })
    }

    #[test]
    fn a_write_that_is_older_than_the_bound_must_be_seen() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        assert!(check(&fixture, None, |reply| reply.quorum.staleness_ms = Some(100)).is_err());
        assert_eq!(check(&fixture, None, |reply| reply.quorum.staleness_ms = Some(2_000)), Ok(()));
        assert_eq!(check(&fixture, None, |reply| reply.quorum.staleness_ms = None), Ok(()));
    }

    #[test]
    fn only_clients_that_accept_staleness_get_stale_reads() {
        let fixture = Fixture::new(3);
        let reduced = |reply: &mut ReadResult| (reply.quorum.degraded, reply.quorum.staleness_ms) = (true, Some(300));
        assert!(check(&fixture, None, reduced).is_err());
        assert!(check(&fixture, Some(100), reduced).is_err());
        assert_eq!(check(&fixture, Some(500), reduced), Ok(()));
        assert_eq!(check(&fixture, Some(RequestOptions::ANY_STALENESS), reduced), Ok(()));
    }
}
