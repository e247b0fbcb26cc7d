//! Exchanges with other members: when they start, with whom, and what this node learns from them.

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::NodeId;

use super::io::{ClusterState, Effect, ExchangeError, ExchangeId, MemberRequest, MemberResponse, MembershipEvent};
use super::member_table::MemberRecord;
use super::rejection::NodeRejection;
use super::{LayoutId, Membership, admission};

/// Packets start at most one exchange with the same node in this time.
const COMPARE_PERIOD: Duration = Duration::from_millis(200);

/// How many members this node asks when a core has seen another layout. Also how many it tells at a time that it has
/// left.
const ASKED_MAX: usize = 3;

/// How many members this node tells news directly. The others learn the news by gossip.
const NOTIFIED_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct OpenExchange {
    to: Option<NodeId>,
    address: SocketAddr,
    /// Whether the exchange tells a remaining member that this node has left. The response shows whether that member
    /// has stored this durably.
    is_last: bool,
}

impl Membership {
    /// A core has heard from a peer with another layout. The core does not say which peer, so this node asks a few
    /// members. During a layout change, the same layout counts too: some members may be a step ahead.
    pub(super) fn on_differs(&mut self, stamp: LayoutId) {
        if stamp == self.layouts.stamp() && self.layouts.pending.is_none() {
            return;
        }
        let others: Vec<_> = self.others().take(ASKED_MAX).collect();
        for (node, address) in others {
            self.compare_soon(node, address);
        }
    }

    pub(super) fn on_answered(&mut self, exchange: ExchangeId, answer: Result<MemberResponse, ExchangeError>) {
        let Some(OpenExchange { address, is_last, .. }) = self.exchanges.remove(&exchange) else { return };
        match answer {
            Ok(MemberResponse::State(theirs))
                if is_last && theirs.members.get(self.me).is_some_and(MemberRecord::is_removed) =>
            {
                let name = self.own().name.to_string();
                self.refuse(NodeRejection::Left { name });
            }
            Ok(MemberResponse::State(theirs)) => self.learn(&theirs),
            Err(ExchangeError::WrongCluster { theirs }) => {
                self.effects.push(Effect::Event(MembershipEvent::WrongCluster { address, theirs }))
            }
            Err(ExchangeError::Timeout) => {}
        }
    }

    /// Merges what another member knows into what this node knows.
    pub(super) fn learn(&mut self, theirs: &ClusterState) {
        if theirs.cluster != Some(self.cluster) || theirs.partitions != self.partitions {
            return;
        }
        if let Some(refusal) = self.refusal(theirs) {
            return self.refuse(refusal);
        }
        self.detect_rollbacks(theirs);
        if self.own().is_rolled_back {
            return self.refuse(NodeRejection::RolledBack { name: self.own().name.to_string() });
        }
        let joined = theirs.members.iter().filter(|row| self.rows.get(row.node).is_none());
        for name in joined.map(|row| Arc::clone(&row.name)) {
            self.effects.push(Effect::Event(MembershipEvent::Staged { name }));
        }
        if self.rows.merge(&theirs.members) {
            self.on_table_changed();
        }
        theirs.layout.iter().for_each(|layout| self.learn_stored(layout));
        theirs.pending.iter().for_each(|layout| self.learn_pending(layout));
    }

    /// Why this node must stop, by what another member knows of it; `None` if it may go on.
    fn refusal(&self, theirs: &ClusterState) -> Option<NodeRejection> {
        let (mine, row) = (self.own(), theirs.members.get(self.me)?);
        let start = (mine.boot.count, mine.boot.id);
        // If two nodes claim the same identity, one of them goes on: the one whose row wins the merge.
        let is_behind = (mine.identity(), start) < (row.identity(), (row.boot.count, row.boot.id));
        // A node that has left knows it first. It stops once another member has confirmed it.
        let is_removed = !mine.is_removed() && mine.identity() == row.identity() && row.is_removed();
        if !is_behind && !is_removed {
            return None;
        }
        admission::check_start(row, mine.data_dir_id, start).err()
    }

    fn refuse(&mut self, refusal: NodeRejection) {
        self.is_refused = true;
        self.effects.push(Effect::Stop(refusal));
    }

    /// The other members that respond.
    fn others(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let others = self.rows.iter().filter(|row| row.node != self.me && !row.is_removed());
        others.filter(|row| self.is_up(row.node)).map(|row| (row.node, row.boot.address))
    }

    /// Tells members the news. Members of the layouts come first, since a change waits for their marks.
    pub(super) fn notify_members(&mut self) {
        let (first, last): (Vec<_>, Vec<_>) = self.others().partition(|(node, _)| self.layouts.has_place(*node));
        for (node, address) in first.into_iter().chain(last).take(NOTIFIED_MAX) {
            self.compare(Some(node), address);
        }
    }

    /// A node that has left tells members that stay, until one of them has confirmed it.
    pub(super) fn announce_departure(&mut self) {
        if self.own().is_removed() {
            let staying = self.others().filter(|(node, _)| self.layouts.has_place(*node));
            let members: Vec<_> = staying.take(ASKED_MAX).collect();
            for (node, address) in members {
                self.compare_soon(node, address);
            }
        }
    }

    pub(super) fn compare_soon(&mut self, to: NodeId, address: SocketAddr) {
        let now = self.now.instant;
        let is_recent = self.compared.get(&to).is_some_and(|last| now < *last + COMPARE_PERIOD);
        let is_under_way = self.exchanges.values().any(|sent| sent.to == Some(to));
        if !is_recent && !is_under_way {
            self.compared.insert(to, now);
            self.compare(Some(to), address);
        }
    }

    pub(super) fn compare(&mut self, to: Option<NodeId>, address: SocketAddr) {
        self.exchanges_begun += 1;
        let id = ExchangeId(self.exchanges_begun);
        let request = MemberRequest::PushPull(Box::new(self.cluster_state()));
        self.effects.push(Effect::Exchange { id, to, address, request });
        // Another member that leaves may stop before it has passed on the news.
        let stays = to.is_some_and(|node| self.layouts.has_place(node));
        let is_last = stays && self.own().is_removed() && !self.is_dirty && self.writing.is_none();
        self.exchanges.insert(id, OpenExchange { to, address, is_last });
    }
}
