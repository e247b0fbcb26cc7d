//! Quorum intersection: if R + W > N, a read from R replicas sees every write that W replicas had acknowledged, even
//! during a layout change. Besides checking each read, the invariant checks the stored data whenever a write is
//! acknowledged or a node switches layouts: an acknowledged write must not be missing from R or more replicas, because
//! a read could ask exactly those. The same holds within a region for local quorums, whose R is a majority there.

use bytes::Bytes;
use sloop_protocol::causality::Context;
use sloop_protocol::quorum::Quorums;
use sloop_protocol::ring::View;
use sloop_wire::message::{ReadResult, Reply, Request, RequestOptions, WriteResult};
use sloop_wire::types::{Dot, Key, NodeId};

use super::{Call, CheckResult, Failure, Instant, Model, NodeModel, Observation, fail_on_key};
use crate::checker::model::layouts_of;

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => check_read(model, call, result),
        Observation::Received { call, outcome: Some(Ok(Reply::Write(written))) } => check_write(model, call, written),
        Observation::ViewChanged { node, view } => check_view(model, &model.nodes[*node], view),
        _ => Ok(()),
    }
}

/// Checks that every later read would see this write, whichever node coordinates it.
fn check_write(model: &Model, call: &Call, written @ WriteResult { dot, quorum, .. }: &WriteResult) -> CheckResult {
    if !model.is_replica_acknowledged(call, written) {
        return Ok(());
    }
    let mut views = model.nodes.iter().filter_map(view_for_reads);
    views.try_for_each(|view| {
        if let Some(region) = model.region_of(call) {
            check_visible_locally(model, view, call.key(), [*dot], region)?;
        }
        let w = match (Quorums::of(&view.layout).n, call.request.options().quorum) {
            _ if call.is_local() => 1,
            (n, _) if n == quorum.n => quorum.required,
            (n, 0) => model.config.replication_with(n).w,
            (n, requested) => requested.min(n),
        };
        check_visible(model, view, call.key(), [*dot], w)
    })
}

/// Checks that reads through a node still see all acknowledged writes after the node has switched to a new view.
fn check_view(model: &Model, node: &NodeModel, view: &View) -> CheckResult {
    let is_same = node.view.as_ref().is_some_and(|before| layouts_of(before) == layouts_of(view));
    if node.is_removed || is_same || !coordinates(view) {
        return Ok(());
    }
    for (key, key_model) in &model.keys {
        for (w, acked) in key_model.acked_in(&model.config, Quorums::of(&view.layout).n) {
            check_visible(model, view, key, acked.dots.keys().copied(), w)?;
        }
        for (region, acked) in &key_model.acked_by_region {
            check_visible_locally(model, view, key, acked.dots.keys().copied(), region)?;
        }
    }
    Ok(())
}

/// Returns the view that a node uses for reads, or `None` if the guarantee does not apply to the node.
fn view_for_reads(node: &NodeModel) -> Option<&View> {
    node.view.as_deref().filter(|view| node.is_alive && !node.is_removed && coordinates(view))
}

/// Whether a node with this view coordinates reads. A node that is not in the layout forwards them.
fn coordinates(view: &View) -> bool {
    view.write_layouts().any(|layout| layout.contains(view.me))
}

/// Checks that the smallest sufficient read quorum under `view` sees `dots`, which `w` replicas have acknowledged.
fn check_visible(model: &Model, view: &View, key: &Key, dots: impl IntoIterator<Item = Dot>, w: u8) -> CheckResult {
    let replicas: Vec<NodeId> = view.layout.replicas(model.ring.partition(key)).collect();
    check_visible_on(model, view, key, dots, &replicas, w.into())
}

/// Checks that a local read in `region` sees `dots`, which a local quorum has acknowledged there.
fn check_visible_locally(
    model: &Model,
    view: &View,
    key: &Key,
    dots: impl IntoIterator<Item = Dot>,
    region: &str,
) -> CheckResult {
    let partition = model.ring.partition(key);
    let mut replicas: Vec<NodeId> = view.layout.replicas_in(region, partition).collect();
    if replicas.is_empty() {
        replicas.extend(view.layout.replicas(partition));
    }
    // A majority intersects any set of this size.
    check_visible_on(model, view, key, dots, &replicas, replicas.len().div_ceil(2))
}

/// Checks that every read of `replicas` that intersects any `w` of them sees `dots`.
fn check_visible_on(
    model: &Model,
    view: &View,
    key: &Key,
    dots: impl IntoIterator<Item = Dot>,
    replicas: &[NodeId],
    w: usize,
) -> CheckResult {
    let partition = model.ring.partition(key);
    let responds = |node: &NodeModel| {
        let node_view =
            if node.id == view.me { Some(view) } else { node.view.as_deref().filter(|_| !node.is_view_lost) };
        // A replica with a newer layout rejects requests that use an older one.
        let is_available = node.is_alive && !node.missing.contains(&partition);
        is_available
            && node_view.is_some_and(|node_view| {
                !node_view.newest_layout_id().is_newer_than(view.newest_layout_id())
                    && node_view.serves_reads(partition)
            })
    };
    let layout = &view.layout;
    let is_readable = |replica: &NodeId| {
        view.has_data(layout, *replica) && view.member(*replica).is_none_or(|member| !member.is_removed)
    };
    let r = (replicas.len() + 1).saturating_sub(w);
    let replicas = replicas.iter().copied().filter(is_readable).filter_map(|replica| model.index_of(replica));
    let replicas: Vec<usize> = replicas.filter(|index| responds(&model.nodes[*index])).collect();
    for dot in dots {
        let lacks =
            |index: &usize| model.nodes[*index].data.get(key).is_none_or(|versions| !versions.history().covers(dot));
        let lacking: Vec<usize> = replicas.iter().copied().filter(lacks).collect();
        if r > 0 && lacking.len() >= r && !model.keys[key].purged.contains(&dot) {
            let reader = model.index_of(view.me).unwrap_or_default();
            let message = format!("a read with R = {r} at n{reader} may miss {dot}, acknowledged by {w} replicas");
            return fail_on_key(key, format!("{message}: the nodes {lacking:?} lack it"));
        }
    }
    Ok(())
}

fn check_read(model: &Model, call: &Call, result: &ReadResult) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let context = Context::decode(&result.context, model.config.context_key, key).map_err(|error| Failure {
        message: format!("the context of a read is invalid: {error}"),
        key: Some(key.clone()),
    })?;
    let (r, n) = (result.quorum.required.min(result.quorum.replicas), result.quorum.n);
    for (w, acked) in model.visible_to(call, key_model, (r, n)) {
        // A read need not see garbage-collected versions.
        let is_missed = |dot: &Dot| !key_model.purged.contains(dot) && !context.history().covers(*dot);
        let is_expired = |dot: &Dot| result.siblings.is_empty() && has_no_value(model, key, *dot);
        if let Some(missed) = acked.dots_before(call).find(|dot| is_missed(dot) && !is_expired(dot)) {
            return fail_on_key(key, format!("a read with R = {r} missed {missed}, acknowledged by {w} replicas"));
        }
    }
    Ok(())
}

/// Whether some node that has seen `dot` holds only tombstones and values with a TTL for the key. Reads may miss such
/// versions during the last step of garbage collection.
pub(super) fn has_no_value(model: &Model, key: &Key, dot: Dot) -> bool {
    let mut data = model.nodes.iter().filter_map(|node| node.data.get(key));
    data.any(|versions| versions.history().covers(dot) && versions.expires_at().is_some())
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
    let is_behind = !returned.history().covers_all(after.history());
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

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Get, QuorumReport, WriteMode};

    use super::super::fixture::{Fixture, dot, found, get, key, put, version_set, written};
    use super::*;

    fn check_reply(fixture: &Fixture, returned: &[(Dot, &'static str)], r: u8) -> CheckResult {
        let outcome = Ok(Reply::Read(found(fixture.context_key, returned, r)));
        observe(&fixture.model, Instant(1), &Observation::Replied { call: &fixture.call(get()), outcome: &outcome })
    }

    #[test]
    fn read_sees_acknowledged_writes_if_quorums_overlap() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        assert!(check_reply(&fixture, &[], 2).is_err());
        assert_eq!(check_reply(&fixture, &[], 1), Ok(()), "the read may have asked the replica that lacks it");
        assert_eq!(check_reply(&fixture, &[(dot(1, 1), "a")], 2), Ok(()));
        assert_eq!(check_reply(&fixture, &[(dot(1, 2), "b")], 2), Ok(()), "the context covers the earlier version");
    }

    #[test]
    fn only_a_node_outside_the_layout_forwards_to_a_removed_one() {
        let mut fixture = Fixture::new(3);
        let call = fixture.call(get());
        fixture.model.nodes[1].is_removed = true;
        assert!(!fixture.model.may_run_on_removed_node(&call));
        fixture.model.nodes[0].id.0 ^= u64::MAX;
        assert!(fixture.model.may_run_on_removed_node(&call));
    }

    #[test]
    fn every_read_quorum_sees_an_acknowledged_write() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        let check = |fixture: &Fixture| {
            check_visible(&fixture.model, view_for_reads(&fixture.model.nodes[0]).unwrap(), &key(), [dot(1, 1)], 2)
        };
        assert!(check(&fixture).is_err());
        fixture.model.nodes[2].is_alive = false;
        assert_eq!(check(&fixture), Ok(()), "a dead replica serves no reads");
        fixture.model.nodes[2].is_alive = true;
        fixture.model.lose_disk(Instant(20), 2);
        assert_eq!(check(&fixture), Ok(()), "nor does one that has restarted with an empty disk");
        let view = fixture.model.nodes[2].view.clone().unwrap();
        fixture.model.set_view(2, Instant(30), &view);
        assert!(check(&fixture).is_err(), "the replica claims to have its data");
        fixture.store(1, &version_set(&[(1, 1)], &[&version]));
        assert_eq!(check(&fixture), Ok(()), "one of any two replicas has it");
    }

    #[test]
    fn replica_that_loses_a_write_in_flight_to_corruption_does_not_count() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        for node in 0..2 {
            fixture.store(node, &version_set(&[(1, 1)], &[&version]));
        }
        let call = fixture.call(put("a", WriteMode::Blind, None));
        let quorum = QuorumReport { n: 3, required: 2, replicas: 2, ..QuorumReport::default() };
        let result = WriteResult { quorum, ..written(dot(1, 1), &[], false) };
        let after_start = Instant(call.started_at.0 + 1);
        fixture.model.nodes[1].rebuilt_at = after_start;
        assert!(fixture.model.is_replica_acknowledged(&call, &result), "the node has lost other keys");
        fixture.model.nodes[1].drop_key(&key());
        assert_eq!(check_write(&fixture.model, &call, &result), Ok(()));
        fixture.model.nodes[1].rebuilt_at = Instant(0);
        fixture.model.nodes[1].lost_data_at = after_start;
        assert!(check_write(&fixture.model, &call, &result).is_err(), "a lost disk is no excuse");
    }

    #[test]
    fn w1_write_is_guaranteed_only_for_r3() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 1);
        assert_eq!(check_reply(&fixture, &[], 2), Ok(()));
        assert!(check_reply(&fixture, &[], 3).is_err());
    }

    #[test]
    fn read_may_miss_a_tombstone_being_purged() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let tombstone = fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.acknowledge(dot(1, 1), 3);
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        assert!(check_reply(&fixture, &[], 3).is_err());
        fixture.store(0, &version_set(&[(1, 2)], &[&tombstone]));
        assert_eq!(check_reply(&fixture, &[], 3), Ok(()));
    }

    #[test]
    fn a_read_may_miss_garbage_collected_data() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 3);
        fixture.model.key(&key()).purged.insert(dot(1, 1));
        assert_eq!(check_reply(&fixture, &[], 3), Ok(()));
    }

    #[test]
    fn context_must_match_key_and_cluster() {
        let fixture = Fixture::new(3);
        let mut reply = found(fixture.context_key, &[], 1);
        reply.context = Context::default().encode(fixture.context_key, &Key::new("another").unwrap());
        let outcome = Ok(Reply::Read(reply));
        let observation = Observation::Replied { call: &fixture.call(get()), outcome: &outcome };
        assert!(observe(&fixture.model, Instant(1), &observation).is_err());
    }

    #[test]
    fn read_covers_its_context_or_reports_it() {
        let fixture = Fixture::new(3);
        let context = found(fixture.context_key, &[(dot(1, 1), "a")], 1).context;
        let call = fixture.call(Request::Get(Get { after: Some(context), ..Get::new(key()) }));
        let check = |returned: &[_], is_behind, replicas| {
            let mut reply = found(fixture.context_key, returned, replicas);
            reply.quorum.behind_context = is_behind;
            let outcome = Ok(Reply::Read(reply));
            session(&fixture.model, Instant(1), &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(check(&[(dot(1, 1), "a")], false, 1) && check(&[(dot(1, 2), "b")], false, 1));
        assert!(!check(&[], false, 1) && !check(&[], true, 1), "another replica may have the version");
        assert!(check(&[], true, 3) && !check(&[(dot(1, 1), "a")], true, 3));
    }
}
