//! Publishes the [`View`] of the cluster by which this node's shards route requests.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::LayoutId;
use sloop_wire::types::NodeId;

use super::io::{Effect, MembershipEvent};
use super::layout_change::LayoutTracker;
use super::member_table::{CompletedStep, MemberRecord, MemberState};
use super::slowness::demote_slow_members;
use super::state::MembershipState;
use super::timers::Env;
use crate::ids::ClusterVersion;
use crate::ring::{ChangeStep, LayoutChange, Liveness, Member, NodeRecord, Proximity, Standing, View};

#[derive(Debug, Default)]
pub(super) struct ViewPublisher {
    published: Option<Arc<View>>,
    /// The sources as of which the members in `published` are known to be current.
    sources: Option<Sources>,
}

/// A summary of everything that a view's members are derived from. Most inputs change none of it, and listing the
/// members again after each one would dominate the cost of membership in a large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sources {
    table_digest: u64,
    layouts: (LayoutId, Option<LayoutId>),
    liveness_version: u64,
    rtt_version: u64,
    slowness_version: u64,
    cluster_version: ClusterVersion,
}

impl Sources {
    fn of(state: &MembershipState) -> Sources {
        Sources {
            table_digest: state.table.digest(),
            layouts: state.layouts.active().ids(),
            liveness_version: state.detector.swim.liveness_version(),
            rtt_version: state.round_trips.version(),
            slowness_version: state.slowness.version(),
            cluster_version: state.table.version(),
        }
    }
}

impl ViewPublisher {
    /// Publishes a new view if it differs from the last one, and reports members whose state has changed.
    pub(super) fn publish(&mut self, state: &mut MembershipState, env: &mut Env) {
        if !state.persister.has_persisted() {
            return;
        }
        let previous = self.published.as_deref();
        let sources = Some(Sources::of(state));
        let unchanged = previous.filter(|_| self.sources == sources);
        self.sources = sources;
        let members = unchanged.map_or_else(|| Cow::Owned(members(state)), |view| Cow::Borrowed(&view.members[..]));
        let has_same_members = unchanged.is_some() || previous.is_some_and(|view| view.members == *members);
        if !has_same_members {
            state.clocks.update_members(members.iter().filter(|member| !member.is_removed).count(), |node| {
                let member = &members[members.binary_search_by_key(&node, |member| member.node).ok()?];
                if member.is_removed { None } else { Some(member.liveness) }
            });
        }
        state.clocks.update(env.now);
        let clock = state.clocks.cluster_clock(env.now.instant);

        let version = state.table.version();
        let active = state.layouts.active();
        let read_layout = match &active.pending {
            Some(pending) if state.layouts.step() >= ChangeStep::Read => pending,
            _ => &active.current,
        };
        let is_same_step = previous.is_some_and(|view| reflects_active_step(view, &state.layouts));
        let cleaned_up = unchanged.map_or_else(|| cleaned_up(state, previous), |view| view.cleaned_up.clone());
        let records = unchanged.map_or_else(|| records(state), |view| Arc::clone(&view.records));
        if let Some(view) = previous {
            let has_same_members = has_same_members && (unchanged.is_some() || view.records == records);
            let has_same_layout = is_same_step && view.layout.id() == read_layout.id() && view.cleaned_up == cleaned_up;
            if has_same_members && has_same_layout && view.clock == clock && view.version == version {
                return;
            }
            report_member_changes(view, &members, env);
        }
        let change = match previous {
            Some(view) if is_same_step => view.change.clone(),
            _ => active.pending.clone().map(|pending| {
                let (step, has_transferred) = (state.layouts.step(), state.layouts.has_transferred());
                Arc::new(LayoutChange { current: Arc::clone(&active.current), pending, step, has_transferred })
            }),
        };
        let epoch = previous.map_or(1, |view| view.epoch + 1);
        let layout = Arc::clone(read_layout);
        let members = members.into_owned();
        let me = state.table.local_id();
        let cluster = state.cluster.id;
        let outgrown = state.table.members().outgrown.clone();
        let view = Arc::new(View {
            me,
            cluster,
            epoch,
            version,
            layout,
            change,
            members,
            records,
            clock,
            cleaned_up,
            outgrown,
        });
        self.published = Some(Arc::clone(&view));
        env.effects.push(Effect::View(view));
    }
}

/// Computes [`View::members`]. A removed node stays in the view for as long as it is in a layout.
fn members(state: &MembershipState) -> Vec<Member> {
    let records =
        state.table.iter().filter(|record| !record.is_removed() || state.layouts.active().contains(record.node));
    let mut members: Vec<Member> = records.map(|record| to_member(state, record)).collect();
    demote_slow_members(&mut members, &state.layouts.active().current);
    members
}

/// Computes [`View::records`].
fn records(state: &MembershipState) -> Arc<[NodeRecord]> {
    let records = state.table.iter().map(|record| {
        let standing = match record.state {
            MemberState::Staged | MemberState::Member => Standing::Active,
            MemberState::Leaving => Standing::Leaving,
            MemberState::Removed => Standing::Removed,
        };
        let abandonment = state.table.members().abandonments.get(&record.node).copied();
        NodeRecord { node: record.node, generation: record.generation, standing, abandonment }
    });
    records.collect()
}

/// Computes [`View::cleaned_up`]. It never goes back to `None` for the same layout, even if a member is replaced or
/// this node restarts, because the shards reject writes only while it is set.
fn cleaned_up(state: &MembershipState, previous: Option<&View>) -> Option<Vec<NodeId>> {
    let active = state.layouts.active();
    if active.pending.is_some() {
        return None;
    }
    let id = active.current.id();
    let records = state.table.iter().filter(|record| record.progress.completed_for(id) == CompletedStep::Cleanup);
    let nodes: Vec<NodeId> = records.map(|record| record.node).collect();
    let has_started = !nodes.is_empty()
        || previous.is_some_and(|view| view.layout.id() == id && view.cleaned_up.is_some())
        || state.layouts.completed_by_all(&state.table, id) >= Some(CompletedStep::Switched);
    has_started.then_some(nodes)
}

/// Whether the view already reflects the active pending layout and step.
fn reflects_active_step(view: &View, layouts: &LayoutTracker) -> bool {
    let published = view.change.as_ref().map(|change| (change.pending.id(), change.step, change.has_transferred));
    published == layouts.active().pending_id().map(|id| (id, layouts.step(), layouts.has_transferred()))
}

fn report_member_changes(previous: &View, members: &[Member], env: &mut Env) {
    for member in members {
        if member.is_rolled_back && previous.member(member.node).is_none_or(|before| !before.is_rolled_back) {
            env.report(MembershipEvent::Rollback { name: Arc::clone(&member.name) });
        }
        // Treat a new member as previously down, so that no change is reported if it still is.
        let before = previous.member(member.node).map_or(Liveness::Down, |before| before.liveness);
        if member.liveness != before {
            env.report(MembershipEvent::Liveness { name: Arc::clone(&member.name), liveness: member.liveness });
        }
        let lagging = |member: &Member| member.slowness.filter(|slowness| slowness.resource.is_some());
        let was_lagging = previous.member(member.node).and_then(lagging).is_some();
        if lagging(member).is_some() != was_lagging && member.liveness != Liveness::Down {
            env.report(MembershipEvent::Slowness { name: Arc::clone(&member.name), slowness: lagging(member) });
        }
    }
}

fn to_member(state: &MembershipState, record: &MemberRecord) -> Member {
    // A removed node that was only paused may still respond. It may lack data that it never copied, so it counts as
    // down.
    let is_removed = record.is_removed();
    let liveness =
        if is_removed || record.is_rolled_back() { Liveness::Down } else { state.detector.liveness(record.node) };
    let slowness = if liveness == Liveness::Down {
        None
    } else if record.node == state.table.local_id() {
        state.slowness.report().slowness
    } else {
        state.slowness.of_peer(record.node)
    };
    Member {
        node: record.node,
        name: Arc::clone(&record.name),
        data_dir_id: record.data_dir_id,
        boot_id: record.boot.id,
        is_removed,
        is_rolled_back: record.is_rolled_back(),
        address: record.boot.address,
        http: record.boot.http,
        cores: record.boot.shard_map,
        liveness,
        rtt: if is_removed { Duration::ZERO } else { state.round_trips.rtt(record.node) },
        proximity: Proximity::between(&state.table.local_record().zone.value, &record.zone.value),
        slowness,
        is_demoted: false,
    }
}
