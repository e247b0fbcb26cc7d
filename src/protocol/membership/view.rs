//! Builds the view of the cluster that the cores of this node get.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::io::{Effect, MembershipEvent};
use super::member_table::MemberRecord;
use super::{ChangeStep, Layout, Liveness, Membership, View};
use crate::ring::{LayoutChange, Member};

impl Membership {
    /// Sends the cores a new view, if something has changed.
    pub(super) fn show(&mut self) {
        if !self.has_begun {
            return;
        }
        // A removed node stays in the view until it has no place in any layout.
        let is_seen = |row: &&MemberRecord| !row.is_removed() || self.layouts.has_place(row.node);
        let members: Vec<Member> = self.rows.iter().filter(is_seen).map(|row| self.member(row)).collect();
        if self.view.as_ref().is_none_or(|view| view.members != members) {
            let found = |node: NodeId| members.binary_search_by_key(&node, |member| member.node).ok();
            let present = |node: NodeId| found(node).map(|at| &members[at]).filter(|member| !member.is_removed);
            self.clocks.follow(|node| present(node).map(|member| member.liveness));
        }
        self.clocks.notice(self.now);
        let clock = self.clocks.cluster_clock(members.iter().filter(|member| !member.is_removed).count());
        if let Some(view) = &self.view {
            if self.is_shown(view) && view.members == members && view.clock == clock {
                return;
            }
            for member in &members {
                let before = view.member(member.node).map(|before| before.liveness);
                // A member that appears for the first time, and is down, has not gone down.
                if before.unwrap_or(Liveness::Down) != member.liveness {
                    let (name, liveness) = (Arc::clone(&member.name), member.liveness);
                    self.effects.push(Effect::Event(MembershipEvent::Liveness { name, liveness }));
                }
            }
        }
        let epoch = 1 + self.view.as_ref().map_or(0, |view| view.epoch);
        let layout = Arc::clone(self.read_layout());
        let view = Arc::new(View { me: self.me, epoch, layout, change: self.change(), members, clock });
        self.view = Some(Arc::clone(&view));
        self.effects.push(Effect::View(view));
    }

    fn is_shown(&self, view: &View) -> bool {
        let shown = view.change.as_ref().map(|change| (change.pending.id(), change.step));
        let now = self.layouts.pending.as_ref().map(|pending| (pending.id(), self.step));
        view.layout.id() == self.read_layout().id() && shown == now
    }

    /// The layout that reads use.
    fn read_layout(&self) -> &Arc<Layout> {
        match &self.layouts.pending {
            Some(pending) if self.step == ChangeStep::Read => pending,
            _ => &self.layouts.stored,
        }
    }

    fn change(&self) -> Option<Arc<LayoutChange>> {
        let pending = Arc::clone(self.layouts.pending.as_ref()?);
        let same = |change: &&Arc<LayoutChange>| change.pending.id() == pending.id() && change.step == self.step;
        let shown = self.view.as_ref().and_then(|view| view.change.as_ref()).filter(same);
        let anew = || Arc::new(LayoutChange { current: Arc::clone(&self.layouts.stored), pending, step: self.step });
        Some(shown.cloned().unwrap_or_else(anew))
    }

    fn member(&self, row: &MemberRecord) -> Member {
        // A removed node that was only paused may still respond. It may lack data that it never copied, so it counts as
        // down.
        let is_removed = row.is_removed();
        let liveness = if is_removed { Liveness::Down } else { self.liveness(row.node) };
        Member {
            node: row.node,
            name: Arc::clone(&row.name),
            data_dir_id: row.data_dir_id,
            is_removed,
            address: row.boot.address,
            http: row.boot.http,
            cores: row.boot.shard_map,
            liveness,
        }
    }
}
