//! Quorum intersection: if R + W > N, a read from R replicas sees every write that W replicas had acknowledged, even
//! during a layout change. The invariant checks the stored data whenever a write is
//! acknowledged or a node switches layouts: an acknowledged write must not be missing from R or more replicas, because
//! a read could ask exactly those. The same holds within a region for local quorums, whose R is a majority there.

use sloop_replication::quorum::Quorums;
use sloop_replication::ring::View;
use sloop_wire::message::{Reply, WriteResult};
use sloop_wire::types::{Dot, Key, NodeId};

use super::{Call, CheckResult, Instant, Model, NodeModel, Observation, fail_on_key};
use crate::checker::model::layouts_of;

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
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
            check_visible(model, view, key, acked.keys().copied(), w)?;
        }
        for (region, acked) in &key_model.acked_by_region {
            check_visible_locally(model, view, key, acked.keys().copied(), region)?;
        }
    }
    Ok(())
}

/// Returns the view that a node uses for reads, or `None` if the guarantee does not apply to the node.
fn view_for_reads(node: &NodeModel) -> Option<&View> {
    node.view.as_deref().filter(|view| node.is_alive && !node.is_removed && !node.is_view_lost && coordinates(view))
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
