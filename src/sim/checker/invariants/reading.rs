//! Quorum intersection: if R + W > N, a read from R replicas sees every write that W replicas had acknowledged, even
//! during a layout change. Besides checking each read, the invariant checks the stored data whenever a write is
//! acknowledged or a node switches layouts: fewer than R replicas may lack an acknowledged write, because a read could
//! ask exactly those.

use bytes::Bytes;
use sloop_protocol::causality::Context;
use sloop_protocol::ring::View;
use sloop_wire::message::{ReadResult, Reply, Request, RequestOptions, WriteResult};
use sloop_wire::types::{Dot, Key, NodeId};

use super::{Call, Checked, Instant, Model, NodeModel, Observation, Problem, about};
use crate::checker::model::layouts_of;

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    match seen {
        Observation::Answered { call, outcome: Ok(Reply::Read(found)) } => read(model, call, found),
        Observation::Received { call, outcome: Some(Ok(Reply::Write(written))) } => acknowledged(model, call, written),
        Observation::Viewed { node, view } => viewed(model, &model.nodes[*node], view),
        _ => Ok(()),
    }
}

/// Checks that every later read would see this write, whichever node coordinates it.
fn acknowledged(model: &Model, call: &Call, WriteResult { dot, quorum: level, .. }: &WriteResult) -> Checked {
    if level.replicas < level.required {
        return Ok(());
    }
    let mut views = model.nodes.iter().filter_map(view_for_reads);
    views.try_for_each(|view| are_visible(model, view, call.key(), [*dot], level.required))
}

/// Checks that a node which now reads from other replicas still sees all acknowledged writes.
fn viewed(model: &Model, node: &NodeModel, view: &View) -> Checked {
    let is_same = node.view.as_ref().is_some_and(|before| layouts_of(before) == layouts_of(view));
    if node.is_removed || is_same || !coordinates(view) {
        return Ok(());
    }
    for (key, of_key) in &model.keys {
        for (w, known) in &of_key.known {
            are_visible(model, view, key, known.dots.keys().copied(), *w)?;
        }
    }
    Ok(())
}

/// Returns the view that a node uses for reads, if the guarantee applies to it.
fn view_for_reads(node: &NodeModel) -> Option<&View> {
    node.view.as_deref().filter(|view| node.is_alive && !node.is_removed && coordinates(view))
}

/// Whether a node with this view coordinates reads. A node that is not in the layout forwards them.
fn coordinates(view: &View) -> bool {
    view.write_layouts().any(|layout| layout.contains(view.me))
}

/// Checks that the smallest sufficient read quorum under `view` sees `dots`, which `w` replicas have acknowledged.
fn are_visible(model: &Model, view: &View, key: &Key, dots: impl IntoIterator<Item = Dot>, w: u8) -> Checked {
    let partition = model.ring.partition(key);
    let answers = |node: &NodeModel| {
        let own = if node.id == view.me { Some(view) } else { node.view.as_deref() };
        // A replica with a newer layout rejects requests that use an older one.
        let is_there = node.is_alive && !node.missing.contains(&partition);
        is_there
            && own.is_some_and(|own| {
                !own.newest_layout_id().is_newer_than(view.newest_layout_id()) && own.serves_reads(partition)
            })
    };
    let layout = &view.layout;
    let is_asked =
        |owner: &NodeId| view.has_data(layout, *owner) && view.member(*owner).is_none_or(|member| !member.is_removed);
    let owners = layout.replicas(partition).filter(is_asked).filter_map(|owner| model.at(owner));
    let owners: Vec<usize> = owners.filter(|index| answers(&model.nodes[*index])).collect();
    let r = (layout.replica_count() + 1).saturating_sub(usize::from(w));
    for dot in dots {
        let lacks = |index: &usize| model.nodes[*index].sets.get(key).is_none_or(|set| !set.history().covers(dot));
        let lacking: Vec<usize> = owners.iter().copied().filter(lacks).collect();
        if r > 0 && r <= lacking.len() && !model.keys[key].forgotten.contains(&dot) {
            let reader = model.at(view.me).unwrap_or_default();
            let what = format!("a read of R {r} by n{reader} may miss {dot}, which {w} owners have acknowledged");
            return about(key, format!("{what}: the nodes {lacking:?} lack it"));
        }
    }
    Ok(())
}

fn read(model: &Model, call: &Call, found: &ReadResult) -> Checked {
    let (key, of_key) = model.key_of(call);
    let seen = Context::decode(&found.context, model.config.context_key, key).map_err(|error| Problem {
        what: format!("the context of a read is invalid: {error}"),
        key: Some(key.clone()),
    })?;
    let (r, n) = (found.quorum.required.min(found.quorum.replicas), found.quorum.n);
    for (w, known) in of_key.known.iter().filter(|(w, _)| n < r + **w) {
        // A read need not see garbage-collected versions.
        let is_missed = |dot: &Dot| !of_key.forgotten.contains(dot) && !seen.history().covers(*dot);
        let is_over = |dot: &Dot| found.siblings.is_empty() && has_no_value(model, key, *dot);
        if let Some(missed) = known.dots_before(call).find(|dot| is_missed(dot) && !is_over(dot)) {
            return about(key, format!("a read of R {r} misses {missed}, which {w} owners had acknowledged"));
        }
    }
    Ok(())
}

/// Whether a replica that has seen `dot` holds only tombstones and expiring values. The last step of garbage collection
/// hides those from reads.
pub(super) fn has_no_value(model: &Model, key: &Key, dot: Dot) -> bool {
    let mut sets = model.nodes.iter().filter_map(|node| node.sets.get(key));
    sets.any(|set| set.history().covers(dot) && set.expires_at().is_some())
}

/// Session guarantee: a read with a context returns everything that the context has seen. Otherwise its reply says so,
/// and either all replicas have responded or the client accepts any staleness.
pub(super) fn session(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    let Observation::Answered { call, outcome: Ok(Reply::Read(found)) } = seen else { return Ok(()) };
    let Request::Get(get) = &call.request else { return Ok(()) };
    let open = |token: &Bytes| Context::decode(token, model.config.context_key, &get.key).ok();
    let Some((after, shown)) = get.after.as_ref().and_then(open).zip(open(&found.context)) else { return Ok(()) };
    let (level, is_unseen) = (found.quorum, !shown.history().covers_all(after.history()));
    if is_unseen != level.behind_context {
        return about(&get.key, format!("a read says unseen: {}, and it is {is_unseen}", level.behind_context));
    }
    let accepts_any = get.options.max_staleness_ms == Some(RequestOptions::ANY_STALENESS);
    if is_unseen && level.replicas < level.n && !accepts_any {
        let (owners, n) = (level.replicas, level.n);
        return about(&get.key, format!("{owners} of {n} owners lack what the context of a read has seen"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::Get;

    use super::super::fixture::{Fixture, dot, found, get, key, set};
    use super::*;

    fn reads(fixture: &Fixture, shown: &[(Dot, &'static str)], r: u8) -> Checked {
        let outcome = Ok(Reply::Read(found(fixture.context_key, shown, r)));
        observe(&fixture.model, Instant(1), &Observation::Answered { call: &fixture.call(get()), outcome: &outcome })
    }

    #[test]
    fn a_read_shows_acknowledged_writes_if_the_quorums_overlap() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        assert!(reads(&fixture, &[], 2).is_err());
        assert_eq!(reads(&fixture, &[], 1), Ok(()), "the read may have asked the owner that lacks it");
        assert_eq!(reads(&fixture, &[(dot(1, 1), "a")], 2), Ok(()));
        assert_eq!(reads(&fixture, &[(dot(1, 2), "b")], 2), Ok(()), "the context covers the earlier version");
    }

    #[test]
    fn no_two_owners_lack_a_write_that_two_of_three_have_acknowledged() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 2);
        fixture.hold(0, &set(&[(1, 1)], &[&version]));
        let check = |fixture: &Fixture| {
            are_visible(&fixture.model, view_for_reads(&fixture.model.nodes[0]).unwrap(), &key(), [dot(1, 1)], 2)
        };
        assert!(check(&fixture).is_err());
        fixture.model.nodes[2].is_alive = false;
        assert_eq!(check(&fixture), Ok(()), "a dead owner answers no read");
        fixture.model.nodes[2].is_alive = true;
        fixture.hold(1, &set(&[(1, 1)], &[&version]));
        assert_eq!(check(&fixture), Ok(()), "one of any two owners has it");
    }

    #[test]
    fn a_write_of_one_owner_is_shown_only_by_reads_of_all_owners() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 1);
        assert_eq!(reads(&fixture, &[], 2), Ok(()));
        assert!(reads(&fixture, &[], 3).is_err());
    }

    #[test]
    fn a_read_may_miss_a_tombstone_during_its_garbage_collection() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let tombstone = fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.acknowledge(dot(1, 1), 3);
        fixture.hold(0, &set(&[(1, 1)], &[&version]));
        assert!(reads(&fixture, &[], 3).is_err());
        fixture.hold(0, &set(&[(1, 2)], &[&tombstone]));
        assert_eq!(reads(&fixture, &[], 3), Ok(()));
    }

    #[test]
    fn a_read_may_miss_garbage_collected_data() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.acknowledge(dot(1, 1), 3);
        fixture.model.key(&key()).forgotten.insert(dot(1, 1));
        assert_eq!(reads(&fixture, &[], 3), Ok(()));
    }

    #[test]
    fn a_reply_must_have_a_context_of_its_key_and_cluster() {
        let fixture = Fixture::new(3);
        let mut reply = found(fixture.context_key, &[], 1);
        reply.context = Context::default().encode(fixture.context_key, &Key::new("another").unwrap());
        let outcome = Ok(Reply::Read(reply));
        let seen = Observation::Answered { call: &fixture.call(get()), outcome: &outcome };
        assert!(observe(&fixture.model, Instant(1), &seen).is_err());
    }

    #[test]
    fn a_read_shows_what_its_context_has_seen_or_says_that_no_owner_has_it() {
        let fixture = Fixture::new(3);
        let seen = found(fixture.context_key, &[(dot(1, 1), "a")], 1).context;
        let call = fixture.call(Request::Get(Get { after: Some(seen), ..Get::new(key()) }));
        let check = |shown: &[_], is_unseen, owners| {
            let mut reply = found(fixture.context_key, shown, owners);
            reply.quorum.behind_context = is_unseen;
            let outcome = Ok(Reply::Read(reply));
            session(&fixture.model, Instant(1), &Observation::Answered { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(check(&[(dot(1, 1), "a")], false, 1) && check(&[(dot(1, 2), "b")], false, 1));
        assert!(!check(&[], false, 1) && !check(&[], true, 1), "another owner may have the version");
        assert!(check(&[], true, 3) && !check(&[(dot(1, 1), "a")], true, 3));
    }
}
