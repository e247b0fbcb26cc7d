//! Cluster membership: which nodes belong to the cluster, which of them are up, and which partitions each one stores.
//! Each node runs one [`Membership`] on its control thread.
//!
//! Like a shard, it is a state machine without I/O: `handle(now, input, effects)`. It keeps three things separate:
//!
//! - The *member table* has a record for each node. It is a state-based CRDT (`member_table`, `local_table`).
//! - The *layouts* assign partitions to replicas. There is a current layout and, during a layout change, a pending one
//!   (`layout_change`). A layout takes effect only once it is durable on this node (`persister`).
//! - The *failure detector* says which nodes are up (`failure_detector`, `swim`). It affects request routing, but never
//!   moves data.
//!
//! Gossip carries only liveness, the id of the sender's newest layout and the digest of its member table. If the layout
//! id or the digest differs from the receiver's, the two nodes exchange their full state over TCP (`push_pull`).
//!
//! Operators stage changes in the member table, and a commit turns all of them into one pending layout (`plan`,
//! `admin`). Each of the [steps](crate::ring::ChangeStep) that follow waits for all members:
//!
//! ```text
//!         commit
//!   idle ───────▶ Write ──▶ Transfer ──▶ Confirm ──▶ Resync ──▶ Read ──▶ Gather ──▶ idle
//! ```
//! Afterwards, each member announces when it has cleaned up the partitions that it no longer holds. Only garbage
//! collection depends on that. Before the Read step, the members can agree to return to the current layout (`cancel`).

mod member_table;
mod rejection;
mod command;
mod upgrade;
mod admission;
mod bootstrap;
mod io;
mod swim;
mod clocks;
mod round_trips;
mod slowness;
mod timers;
mod local_table;
mod rollback;
mod tcp_fallback;
mod failure_detector;
mod cancel;
mod layout_change;
mod persister;
mod state;
mod plan;
mod admin;
mod decommission;
mod push_pull;
mod rejoin;
mod view;
#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::sync::Arc;

pub use admission::{LastBoot, admit};
pub use bootstrap::{Candidate, Decision};
pub use clocks::{ClockOffset, Clocks};
pub use command::{AdminCommand, ChangeKind, CommandError, CommandId, Plan, PlannedLoad, StagedChange};
pub use io::{
    ClusterState, Effect, ExchangeError, ExchangeId, Input, MemberRequestId, MembershipEvent, Packet, PersistedState,
    Timestamps, Transport,
};
pub use member_table::{
    BootInfo, CompletedStep, Intent, LwwRegister, MemberRecord, MemberState, MemberTable, Progress, Watermark,
};
pub use rejection::NodeRejection;
use sloop_wire::types::{ClusterId, Instant, NodeId, Now};
pub use swim::MAX_SWIM_PAYLOAD_BYTES;

use self::admin::AutoCommit;
use self::decommission::Decommission;
use self::failure_detector::FailureDetector;
use self::io::Cluster;
use self::layout_change::{LayoutTracker, Layouts};
use self::local_table::LocalTable;
use self::persister::Persister;
use self::push_pull::PushPull;
use self::rejoin::Rejoin;
use self::rollback::CloneFilter;
use self::round_trips::RoundTrips;
use self::slowness::SlownessDetector;
use self::state::MembershipState;
use self::timers::{Env, Timer, Timers};
use self::view::ViewPublisher;
use crate::causality::ContextKey;
use crate::ring::{Layout, ReplicationConfig};

/// The configuration of a [`Membership`].
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the other fields are self-explanatory")]
pub struct MembershipConfig {
    pub cluster: ClusterId,
    pub context_key: ContextKey,
    pub partitions: u16,
    pub name: Arc<str>,
    /// Random id of the node's data directory.
    pub data_dir_id: u128,
    /// The current boot of the node, with its addresses.
    pub boot: BootInfo,
    /// The node's zone, or `None` to keep the one in the member table.
    pub zone: Option<Arc<str>>,
    /// The node's weight, or `None` to keep the one in the member table.
    pub weight: Option<u32>,
    /// The state on disk, or `None` if the node bootstraps a single-node cluster.
    pub persisted: Option<PersistedState>,
    /// The replication factor and default quorums, if the node bootstraps a single-node cluster.
    pub replication: ReplicationConfig,
    /// Whether joins are committed without an operator even if members already store data.
    pub auto_join: bool,
    /// Whether the node tells the others when it is slow. False is a baseline for comparison.
    pub announces_slowness: bool,
    /// Seed addresses at which to look for members, in addition to those in the member table.
    pub seeds: Vec<SocketAddr>,
    /// Seed of the random number generator.
    pub seed: u64,
}

/// The membership state machine of one node. It dispatches each input to the responsible component.
pub struct Membership {
    state: MembershipState,
    timers: Timers,
    /// Whether the cluster has rejected this node. All further input is ignored.
    is_stopped: bool,
    push_pull: PushPull,
    rejoin: Rejoin,
    auto_commit: AutoCommit,
    decommission: Decommission,
    views: ViewPublisher,
}

impl Membership {
    /// Creates the state machine, and requests that its initial state be persisted. The first view follows once that
    /// state is durable.
    ///
    /// # Panics
    /// If `config.persisted` belongs to another node or cluster.
    pub fn new(now: Now, config: MembershipConfig, effects: &mut Vec<Effect>) -> Membership {
        let mut membership = Membership {
            state: initial_state(now, &config),
            timers: Timers::default(),
            is_stopped: false,
            push_pull: PushPull::default(),
            rejoin: Rejoin::new(config.seeds),
            auto_commit: AutoCommit::new(config.auto_join),
            decommission: Decommission::default(),
            views: ViewPublisher::default(),
        };
        membership.reconcile(now, effects);
        membership
    }

    /// Handles an input, and appends the resulting effects to `effects`.
    pub fn handle(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        if self.is_stopped {
            return;
        }
        match self.dispatch(now, input, effects) {
            Ok(()) => {}
            Err(NodeRejection::OldImage { .. }) => self.on_rollback(now, effects),
            Err(rejection) => self.stop(rejection, effects),
        }
        if !self.is_stopped {
            self.reconcile(now, effects);
        }
    }

    fn stop(&mut self, rejection: NodeRejection, effects: &mut Vec<Effect>) {
        self.is_stopped = true;
        effects.push(Effect::Stop(rejection));
    }

    /// Marks this node's record, and tells the other members. The node stops once the mark is on its disk.
    fn on_rollback(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let state = &mut self.state;
        if !state.table.local_record().is_rolled_back() {
            state.table.update(state.table.local_id(), MemberRecord::mark_rolled_back);
            self.push_pull.broadcast(state, &mut Env { now, effects, timers: &mut self.timers });
        }
    }

    /// Returns when the next [`Input::Tick`] is due, if one is needed.
    pub fn next_deadline(&self) -> Option<Instant> {
        if self.is_stopped { None } else { self.timers.next_deadline() }
    }

    /// Returns the state that this node sends in a push-pull exchange.
    pub fn cluster_state(&self) -> ClusterState {
        self.state.snapshot()
    }

    /// Returns the member table.
    pub fn members(&self) -> &MemberTable {
        self.state.table.members()
    }

    /// Returns the measured clock offsets of the members.
    pub fn clocks(&self) -> &Clocks {
        &self.state.clocks
    }

    /// Whether the caller should send [`Input::HasData`] periodically.
    pub fn needs_data_report(&self) -> bool {
        let own = self.state.table.local_record();
        self.state.persister.has_persisted() && (!own.has_data || own.state == MemberState::Leaving)
    }

    /// Whether any member is down.
    pub fn has_down_member(&self) -> bool {
        self.members().iter().any(|record| !record.is_removed() && !self.state.detector.is_up(record.node))
    }

    fn dispatch(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) -> Result<(), NodeRejection> {
        let state = &mut self.state;
        let env = &mut Env { now, effects, timers: &mut self.timers };
        match input {
            // A seed address can be this node's own.
            Input::Packet { packet, .. } if packet.sender == state.table.local_id() => {}
            Input::Packet { from, transport, packet } => {
                state.on_packet(&packet, transport, env);
                self.push_pull.on_packet(state, from, &packet, env);
            }
            Input::Request { id, from, request: theirs } => {
                push_pull::on_request(state, id, from, &theirs, env)?;
            }
            Input::Response { exchange, result } => self.push_pull.on_response(state, exchange, result, env)?,
            Input::PeerLayout(layout_id) => self.push_pull.on_peer_layout(state, layout_id, env),
            Input::Persisted(is_durable) => self.on_persisted(now, is_durable, effects),
            Input::JoinsChecked(joins) => self.auto_commit.start(state, &joins),
            Input::RolledBack => self.on_rollback(now, effects),
            Input::Lags { core, lags } => state.slowness.on_core_lags(now.instant, core, lags),
            Input::HasData(has_data) => self.decommission.on_data_report(state, has_data),
            Input::Appended => state.persister.watermark.request_increment(),
            Input::Command { id, command } => admin::on_command(state, id, command, env),
            Input::StepCompleted { core, layout_id, step } => {
                state.layouts.on_step_completed(&state.table, core, layout_id, step);
            }
            Input::Abandonment { core, abandonment } => {
                state.layouts.on_abandonment(&mut state.table, core, abandonment)
            }
            Input::CleanedUp { core, layout_id } => {
                // An earlier image has keys that garbage collection would overlook, so peers must be able to detect it.
                let is_alone = state.table.iter().filter(|record| !record.is_removed()).count() == 1;
                if is_alone || state.persister.watermark.can_advance() {
                    state.layouts.on_cleaned_up(&state.table, core, layout_id);
                }
            }
            Input::Seeds(seeds) => self.rejoin.set_seeds(seeds),
            Input::AddressChanged(address) => state.change_address(address, env),
            Input::Leave => {
                state.detector.swim.leave();
                state.run_swim_actions(None, env);
            }
            Input::Tick => self.on_tick(now, effects),
        }
        Ok(())
    }

    fn on_tick(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let state = &mut self.state;
        let pause = self.timers.pause(now.instant);
        let due = self.timers.take_due(now.instant);
        let env = &mut Env { now, effects, timers: &mut self.timers };
        if let Some(pause) = pause {
            state.detector.on_pause(pause, env);
        }
        for timer in due {
            match timer {
                Timer::Swim(timer) => {
                    state.detector.on_timer(timer, pause, &state.round_trips, env);
                    state.run_swim_actions(None, env);
                }
                Timer::Rejoin => {
                    self.push_pull.announce_departure(state, env);
                    self.rejoin.on_timer(state, &mut self.push_pull, env);
                }
                Timer::AutoCommit => self.auto_commit.on_timer(state, env),
                Timer::RetryPersist => state.persister.on_retry_timer(),
            }
        }
        state.update_slowness(now.instant);
        state.sample_round_trips(env);
    }

    /// Applies state that has become durable, and only then announces it to operators and other members.
    fn on_persisted(&mut self, now: Now, is_durable: bool, effects: &mut Vec<Effect>) {
        let state = &mut self.state;
        let env = &mut Env { now, effects, timers: &mut self.timers };
        let write = state.persister.finish_write(is_durable, env);
        let own = state.table.local_record();
        // A disk that fails must not keep the node running.
        if own.is_rolled_back() && write.as_ref().is_none_or(|write| write.watermark == Watermark::ROLLED_BACK) {
            let name = own.name.to_string();
            state.detector.swim.leave();
            state.run_swim_actions(None, env);
            return self.stop(NodeRejection::OldImage { name }, effects);
        }
        let Some(write) = write else { return };
        let has_progressed = state.table.on_persisted(write.progress, write.watermark, env);
        let has_new_version = state.table.publish_min_version(write.min_version);
        let has_new_layouts = state.layouts.activate(write.layouts, &mut state.table, env);
        for id in write.commands {
            admin::respond(state, id, env);
        }
        if state.persister.take_broadcast() || has_progressed || has_new_version || has_new_layouts {
            self.push_pull.broadcast(state, env);
        }
    }

    /// Takes all follow-up actions that the last input has made possible.
    fn reconcile(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let state = &mut self.state;
        let env = &mut Env { now, effects, timers: &mut self.timers };
        state.layouts.promote_staged(&mut state.table);
        // The version comes first, or else a view could offer barriers a resync that other members have skipped.
        state.table.advance_version();
        state.layouts.advance(&mut state.table);
        self.auto_commit.schedule(state, env);
        state.persister.write_if_dirty(&mut state.table, &mut state.layouts, env);
        self.views.publish(state, env);
    }
}

fn initial_state(now: Now, config: &MembershipConfig) -> MembershipState {
    let me = NodeId::from_name(&config.name);
    let (mut members, current, pending) = match config.persisted.clone() {
        Some(persisted) => {
            assert!(persisted.me == me && persisted.cluster == config.cluster, "the state belongs to another node");
            (persisted.members, persisted.layout, persisted.pending)
        }
        None => {
            let mut members = MemberTable::default();
            members.version = config.boot.max_version;
            (members, None, None)
        }
    };
    let own = own_record(config, members.get(me));
    members.merge_record(own.clone());
    let current = current
        .unwrap_or_else(|| Arc::new(Layout::bootstrap(config.partitions, config.replication, own.to_layout_node())));
    let cluster = Cluster { id: config.cluster, context_key: config.context_key, partitions: config.partitions };
    MembershipState {
        cluster,
        table: LocalTable::new(me, members),
        layouts: LayoutTracker::new(Layouts { current, pending }, own.progress, config.partitions),
        detector: FailureDetector::new(&own, config.seed),
        clocks: Clocks::new(now),
        round_trips: RoundTrips::default(),
        slowness: SlownessDetector::new(now.instant, config.announces_slowness, config.boot.count > 1),
        persister: Persister::new(cluster, now.instant),
        clones: CloneFilter::default(),
        reported_version: None,
    }
}

/// Builds this node's record for the current boot from its record of the previous one.
fn own_record(config: &MembershipConfig, previous: Option<&MemberRecord>) -> MemberRecord {
    let mut record = match previous {
        Some(previous) if previous.data_dir_id == config.data_dir_id => previous.clone(),
        _ => MemberRecord::staged(Arc::clone(&config.name), 0, config.data_dir_id, config.boot.clone()),
    };
    record.watermark = record.watermark.after_restart(&record.boot, &config.boot);
    record.boot = config.boot.clone();
    if let Some(zone) = &config.zone {
        record.zone.set(record.node, Arc::clone(zone));
    }
    if let Some(weight) = config.weight {
        record.weight.set(record.node, weight);
    }
    record
}
