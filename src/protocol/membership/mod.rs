//! Membership: which nodes belong to the cluster, which of them respond, and which partitions each one owns. Each node
//! runs one membership, on its control thread.
//!
//! `handle(now, input) -> effects` is a pure state machine, as a shard is. It has no clock and no socket, and takes its
//! random numbers from a seed. It keeps three things apart:
//!
//! - The *member table* has a row for each node. Members merge their tables, field by field.
//! - The *layouts* say who owns each partition. There is a stored layout, and a pending one during a layout change. A
//!   layout counts only once it is durable on this node.
//! - *Liveness* says which nodes respond (SWIM). It routes requests, and never moves data.
//!
//! Members exchange tables and layouts directly. Gossip carries liveness. Each packet also has the stamp of the
//! sender's newest layout, and the digest of its member table. If they differ from the receiver's own, the two nodes
//! start an exchange.
//!
//! A commit turns all staged changes into one pending layout (`stage`, `commit`). From then on every member makes
//! marks, which are durable before others see them. Each step begins when all members have made the mark of the step
//! before (`marks`):
//!
//! ```text
//!            a commit, or     every member       every member      every member
//!            news of it       writes by it       holds its share   reads by it
//!   at rest ─────────────▶ Write ──────────▶ Hold ───────────▶ Read ─────────▶ at rest: the pending layout is stored
//! ```

mod member_table;
mod rejection;
mod admission;
mod bootstrap;
mod io;
mod command;
mod swim;
mod clocks;
mod plan;
mod admin;
mod layout_change;
mod push_pull;
mod view;
mod timers;
mod rejoin;
mod rollback;
mod tcp_fallback;
#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use admission::{LastBoot, admit};
pub use bootstrap::{Candidate, Decision};
pub use clocks::Clocks;
pub use command::{AdminCommand, ChangeKind, CommandError, CommandId, Plan, PlannedLoad, StagedChange};
pub use io::{
    ClusterState, Effect, ExchangeError, ExchangeId, Input, MemberRequest, MemberRequestId, MemberResponse,
    MembershipEvent, Packet, PersistedState, Timestamps, Transport,
};
pub use member_table::{
    BootInfo, CompletedStep, Intent, LwwRegister, MemberRecord, MemberState, MemberTable, Progress, Watermark,
};
pub use rejection::NodeRejection;
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{ClusterId, CoreId, Instant, NodeId, Now};

use self::layout_change::{Layouts, Writing};
use self::push_pull::OpenExchange;
use self::swim::{Identity, Session, Swim};
use self::timers::Alarm;
use super::ring::{ChangeStep, Layout, LayoutNode, Liveness, ReplicationConfig, View};
use crate::causality::ContextKey;

/// Most bytes of SWIM in one packet. With all headers, such a packet has at most 1,280 bytes, which every IPv6 path
/// carries without fragments.
pub const MAX_SWIM_PAYLOAD_BYTES: usize = 1_110;

/// What a membership starts with.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the other fields are named for what they hold")]
pub struct MembershipConfig {
    pub cluster: ClusterId,
    pub context_key: ContextKey,
    pub partitions: u16,
    pub name: Arc<str>,
    /// Random id of the node's data directory.
    pub data_dir_id: u128,
    /// This start of the data directory, with the node's addresses.
    pub boot: BootInfo,
    /// The node's zone; `None` keeps the zone in the member table.
    pub zone: Option<Arc<str>>,
    /// The node's weight; `None` keeps the weight in the member table.
    pub weight: Option<u32>,
    /// What the node knew when it stopped; `None` if it bootstraps a cluster alone.
    pub persisted: Option<PersistedState>,
    /// Copies and quorums, if the node bootstraps a cluster alone.
    pub replication: ReplicationConfig,
    /// Whether joins are committed without an operator, even while members hold data.
    pub auto_join: bool,
    /// Addresses at which members may be found, in addition to those in the member table.
    pub seeds: Vec<SocketAddr>,
    /// Seed of all random numbers.
    pub seed: u64,
}

/// The membership of one node.
pub struct Membership {
    me: NodeId,
    cluster: ClusterId,
    context_key: ContextKey,
    partitions: u16,
    auto_join: bool,
    seeds: Vec<SocketAddr>,
    /// The member table. This node's own progress in it is durable.
    rows: MemberTable,
    digest: u64,
    /// The layouts in force, which are durable.
    layouts: Layouts,
    /// The newest layouts. They come into force when they are durable.
    newest: Layouts,
    /// How far this node has come in the change to the newest layouts. Others learn it when it is durable.
    mark: CompletedStep,
    /// The step of the layout change in force that this node is in. It never goes back.
    step: ChangeStep,
    /// The cores that have completed this step.
    reached: BTreeSet<CoreId>,
    /// The state that is being written to disk.
    writing: Option<Writing>,
    /// Whether some state is neither durable nor being written.
    is_dirty: bool,
    /// When the watermark was last incremented, and whether a core has appended to its log since.
    watermark_at: Instant,
    has_appended: bool,
    /// Whether the last write failed, and the next try is not due yet.
    awaits_retry: bool,
    /// Whether the state of the start is durable, so that others may see this node.
    has_begun: bool,
    /// Whether members must be told the news, once everything is durable.
    has_news: bool,
    /// Orders that get their response when their change is durable.
    orders: Vec<CommandId>,
    swim: Swim,
    alarms: BTreeMap<(Instant, u64), Alarm>,
    alarms_set: u64,
    /// Extra time for suspects to respond, in multiples of the usual time. It grows while this node's own loop is late.
    stretch: u32,
    exchanges: BTreeMap<ExchangeId, OpenExchange>,
    exchanges_begun: u64,
    /// When this node last started an exchange with each other node.
    compared: BTreeMap<NodeId, Instant>,
    reach: rejoin::Reach,
    /// Members to which packets go over TCP as well.
    detours: BTreeMap<NodeId, tcp_fallback::Detour>,
    /// Both clocks of this node at the current input. Only [`Clocks`] need the wall clock.
    now: Now,
    /// The effects of the current input, in order.
    effects: Vec<Effect>,
    clocks: Clocks,
    view: Option<Arc<View>>,
    /// Whether the node waits for more joins before it commits them.
    is_gathering: bool,
    noted_data: bool,
    /// How often in a row this node was found empty, since it has lost its place in the layout.
    empty_reports: u32,
    is_refused: bool,
}

impl Membership {
    /// Starts a membership. The first view follows when its first state is durable.
    ///
    /// # Panics
    /// If `config.known` belongs to another node or cluster. The caller has checked that.
    pub fn new(now: Now, config: MembershipConfig, effects: &mut Vec<Effect>) -> Membership {
        let me = NodeId::from_name(&config.name);
        let known = config.persisted.as_ref();
        assert!(
            known.is_none_or(|known| known.me == me && known.cluster == config.cluster),
            "another node's knowledge"
        );
        let mut rows = known.map(|known| known.members.clone()).unwrap_or_default();
        let row = own_row(me, &config, rows.get(me));
        rows.merge_record(row.clone());
        let founding = || Arc::new(Layout::bootstrap(config.partitions, config.replication, layout_row(&row)));
        let stored = known.and_then(|known| known.layout.clone()).unwrap_or_else(founding);
        let layouts = Layouts { stored, pending: known.and_then(|known| known.pending.clone()) };
        let epoch = (u64::from(row.generation) << 48) | config.boot.count;
        let session = Session { epoch, renewals: 0, stamp: config.boot.id };
        let identity = Identity { node: me, session, address: config.boot.address };
        let mark =
            layouts.pending.as_ref().map_or(CompletedStep::All, |pending| row.progress.completed_for(pending.id()));
        let mut membership = Membership {
            me,
            cluster: config.cluster,
            context_key: config.context_key,
            partitions: config.partitions,
            auto_join: config.auto_join,
            seeds: config.seeds,
            digest: rows.digest(),
            rows,
            newest: layouts.clone(),
            layouts,
            mark,
            step: layout_change::step_of(mark),
            reached: BTreeSet::new(),
            writing: None,
            is_dirty: true,
            watermark_at: now.instant,
            has_appended: false,
            awaits_retry: false,
            has_begun: false,
            has_news: false,
            orders: Vec::new(),
            swim: Swim::new(identity, config.seed),
            alarms: BTreeMap::new(),
            alarms_set: 0,
            stretch: 0,
            exchanges: BTreeMap::new(),
            exchanges_begun: 0,
            compared: BTreeMap::new(),
            reach: rejoin::Reach::default(),
            detours: BTreeMap::new(),
            now,
            effects: std::mem::take(effects),
            clocks: Clocks::new(now),
            view: None,
            is_gathering: false,
            noted_data: false,
            empty_reports: 0,
            is_refused: false,
        };
        membership.react();
        *effects = std::mem::take(&mut membership.effects);
        membership
    }

    /// Handles an input, and appends what to do to `effects`.
    pub fn handle(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        if self.is_refused {
            return;
        }
        self.now = now;
        std::mem::swap(&mut self.effects, effects);
        match input {
            Input::Packet { from, transport, packet } => self.on_packet(from, transport, &packet),
            Input::Request { id, from, request: MemberRequest::PushPull(theirs) } => {
                let mut knowledge = self.cluster_state();
                let has_left = theirs.members.get(from).is_some_and(MemberRecord::is_removed);
                if has_left && (self.is_dirty || self.writing.is_some()) {
                    // The node stops when another member confirms that it has left. That member must still know after a
                    // crash.
                    knowledge.members.leave_out_removed(from);
                }
                let answer = MemberResponse::State(Box::new(knowledge));
                self.effects.push(Effect::Respond { id, response: answer });
                self.note_refused_image(from, &theirs);
                self.learn(&theirs);
            }
            Input::Response { exchange, result: answer } => self.on_answered(exchange, answer),
            Input::Persisted(is_durable) => self.on_persisted(is_durable),
            Input::HasData(is_held) => self.on_holds(is_held),
            Input::Appended => self.has_appended = true,
            Input::PeerLayout(stamp) => self.on_differs(stamp),
            Input::Command { id, command: order } => self.on_order(id, order),
            Input::StepCompleted { core, layout_id: stamp, step } => self.on_reached(core, stamp, step),
            Input::Seeds(seeds) => self.seeds = seeds,
            Input::AddressChanged(address) => self.move_to(address),
            Input::Leave => {
                self.swim.leave();
                self.carry(None);
            }
            Input::Tick => self.on_tick(),
        }
        self.react();
        std::mem::swap(&mut self.effects, effects);
    }

    /// When the next [`Input::Tick`] is due; `None` if no tick is needed.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.alarms.first_key_value().map(|((due, _), _)| *due).filter(|_| !self.is_refused)
    }

    /// Everything that this node knows, as it tells others.
    pub fn cluster_state(&self) -> ClusterState {
        ClusterState {
            cluster: Some(self.cluster),
            context_key: Some(self.context_key),
            partitions: self.partitions,
            members: self.rows.clone(),
            up: self.rows.iter().map(|row| row.node).filter(|node| self.is_up(*node)).collect(),
            layout: Some(Arc::clone(&self.layouts.stored)),
            pending: self.layouts.pending.clone(),
        }
    }

    /// The member table.
    pub fn members(&self) -> &MemberTable {
        &self.rows
    }

    /// The clocks of the members.
    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Whether the membership needs [`Input::HasData`].
    pub fn needs_data_report(&self) -> bool {
        self.has_begun && (!self.own().has_data || self.own().state == MemberState::Leaving)
    }

    /// Whether a member is down.
    pub fn has_down_member(&self) -> bool {
        self.rows.iter().any(|row| !row.is_removed() && !self.is_up(row.node))
    }

    /// Tells the members this node's new address. The address for HTTP changes too, if it had the same host.
    fn move_to(&mut self, address: SocketAddr) {
        let start = &mut self.own_mut().boot;
        if start.http.ip() == start.address.ip() {
            start.http.set_ip(address.ip());
        }
        (start.address, start.address_version) = (address, start.address_version + 1);
        self.on_table_changed();
        self.swim.move_to(address);
        self.carry(None);
    }

    fn on_packet(&mut self, from: SocketAddr, transport: Transport, packet: &Packet) {
        if packet.sender == self.me {
            return;
        }
        if self.rows.get(packet.sender).is_some_and(|row| !row.is_removed()) {
            self.clocks.receive(self.now, packet.sender, packet.timestamps);
        }
        self.learn_watermark(packet);
        self.learn_udp(packet, transport);
        self.swim.on_payload(&packet.payload);
        self.carry(Some((packet.sender, transport)));
        if packet.layout != self.layouts.stamp() || packet.table_digest != self.digest {
            let address = self.rows.get(packet.sender).map_or(from, |row| row.boot.address);
            self.compare_soon(packet.sender, address);
        }
    }

    fn on_holds(&mut self, is_held: bool) {
        let (state, holds_data) = (self.own().state, self.own().has_data);
        self.empty_reports = if is_held || state != MemberState::Leaving { 0 } else { self.empty_reports + 1 };
        if is_held && !holds_data {
            self.own_mut().has_data = true;
            self.on_table_changed();
        }
    }

    /// Does everything that follows from the last input.
    fn react(&mut self) {
        if self.is_refused {
            return;
        }
        self.mark_members();
        self.advance_step();
        self.end_leave();
        self.schedule_auto_commit();
        self.advance_watermark();
        self.persist();
        self.show();
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.me { Liveness::Up } else { self.swim.liveness(node) }
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) != Liveness::Down
    }

    fn own(&self) -> &MemberRecord {
        self.rows.get(self.me).expect("a node has a row of its own")
    }

    fn own_mut(&mut self) -> &mut MemberRecord {
        self.rows.get_mut(self.me).expect("a node has a row of its own")
    }

    /// The member table has changed.
    fn on_table_changed(&mut self) {
        self.digest = self.rows.digest();
        self.is_dirty = true;
    }
}

/// The node's row for this start, based on its row of the last start.
fn own_row(me: NodeId, config: &MembershipConfig, before: Option<&MemberRecord>) -> MemberRecord {
    let mut row = match before {
        Some(before) if before.data_dir_id == config.data_dir_id => before.clone(),
        _ => MemberRecord::staged(Arc::clone(&config.name), 0, config.data_dir_id, config.boot.clone()),
    };
    row.watermark = row.recovered_watermark();
    row.boot = config.boot.clone();
    if let Some(zone) = &config.zone {
        row.zone.set(me, Arc::clone(zone));
    }
    if let Some(weight) = config.weight {
        row.weight.set(me, weight);
    }
    row
}

fn layout_row(row: &MemberRecord) -> LayoutNode {
    LayoutNode {
        id: row.node,
        data_dir_id: row.data_dir_id,
        zone: Arc::clone(&row.zone.value),
        weight: row.weight.value,
    }
}
