//! Writes the member table and the layouts to disk. At most one write is in flight, and changes that happen meanwhile
//! are batched into the next one.

use std::time::Duration;

use sloop_wire::types::Instant;

use super::command::CommandId;
use super::io::{Cluster, Effect, MembershipEvent, PersistedState};
use super::layout_change::{LayoutTracker, Layouts};
use super::local_table::LocalTable;
use super::member_table::Progress;
use super::rollback::WatermarkSchedule;
use super::timers::{Env, Timer};
use super::upgrade;
use crate::ids::ClusterVersion;

/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that takes effect once a write to disk is durable.
#[derive(Debug)]
pub(super) struct StateWrite {
    pub layouts: Layouts,
    pub progress: Progress,
    pub watermark: u32,
    pub min_version: ClusterVersion,
    /// The admin commands to respond to.
    pub commands: Vec<CommandId>,
}

#[derive(Debug)]
pub(super) struct Persister {
    cluster: Cluster,
    pub watermark: WatermarkSchedule,
    /// The version that an operator has asked this node to finalize.
    pub requested_version: ClusterVersion,
    in_flight: Option<StateWrite>,
    /// Whether a write is needed even if the table and the layouts are clean.
    needs_write: bool,
    /// Whether the last write failed, and the retry is not due yet.
    is_backing_off: bool,
    has_persisted: bool,
    /// Whether to push the state to other members when the next write completes.
    needs_broadcast: bool,
    /// Admin commands whose changes are not part of a write yet.
    commands: Vec<CommandId>,
}

impl Persister {
    pub(super) fn new(cluster: Cluster, now: Instant) -> Persister {
        Persister {
            cluster,
            watermark: WatermarkSchedule::new(now),
            requested_version: ClusterVersion::PREVIOUS,
            in_flight: None,
            needs_write: false,
            is_backing_off: false,
            has_persisted: false,
            needs_broadcast: false,
            commands: Vec::new(),
        }
    }

    /// Whether the current boot has been recorded on disk. Until then the node publishes no view.
    pub(super) fn has_persisted(&self) -> bool {
        self.has_persisted
    }

    /// Whether no write is in flight or has been requested. The table and the layouts may still be dirty.
    pub(super) fn is_idle(&self) -> bool {
        !self.needs_write && self.in_flight.is_none()
    }

    /// Defers the response to an admin command until its changes are durable.
    pub(super) fn respond_when_durable(&mut self, id: CommandId) {
        self.needs_write = true;
        self.commands.push(id);
    }

    pub(super) fn request_broadcast(&mut self) {
        self.needs_broadcast = true;
    }

    pub(super) fn take_broadcast(&mut self) -> bool {
        std::mem::take(&mut self.needs_broadcast)
    }

    /// Starts a write if anything has changed, or if the watermark is due to be incremented.
    pub(super) fn write_if_dirty(&mut self, table: &mut LocalTable, layouts: &mut LayoutTracker, env: &mut Env) {
        self.needs_write |= self.watermark.is_due(env.now.instant);
        let is_dirty = self.needs_write || table.is_dirty() || layouts.is_dirty();
        if !is_dirty || self.is_backing_off || self.in_flight.is_some() {
            return;
        }
        self.needs_write = false;

        // Changes to this node's record go into the copy only, so that no other member sees them before the fsync.
        let me = table.local_id();
        let mut members = table.take_snapshot();
        let (layouts, progress) = layouts.take_snapshot();
        let proposed = upgrade::proposed(&members).max(self.requested_version);
        let own = members.get_mut(me).expect("a node is in its own member table");
        own.progress.merge(progress);
        own.min_version = own.min_version.max(proposed.min(own.boot.max_version));
        // Peers rely on a completed step, so they should reject images from before it. `Input::Appended` may arrive
        // too late for that.
        if own.progress != table.local_record().progress {
            self.watermark.request_increment();
        }
        if self.watermark.take_watermark_increment(env.now.instant) {
            own.watermark.current = own.watermark.current.saturating_add(1);
        }
        self.in_flight = Some(StateWrite {
            layouts: layouts.clone(),
            progress: own.progress,
            watermark: own.watermark.current,
            min_version: own.min_version,
            commands: std::mem::take(&mut self.commands),
        });

        let Cluster { id: cluster, context_key, partitions } = self.cluster;
        let Layouts { current, pending } = layouts;
        let state = PersistedState { cluster, context_key, partitions, me, members, layout: Some(current), pending };
        env.effects.push(Effect::Persist(Box::new(state)));
    }

    /// Completes the write in flight. Returns it if it is durable, and schedules a retry otherwise.
    pub(super) fn finish_write(&mut self, is_durable: bool, env: &mut Env) -> Option<StateWrite> {
        let write = self.in_flight.take()?;
        if !is_durable {
            self.needs_write = true;
            self.is_backing_off = true;
            self.commands.extend(write.commands);
            env.report(MembershipEvent::PersistFailed);
            env.set_timer(RETRY_DELAY, Timer::RetryPersist);
            return None;
        }
        if !self.has_persisted {
            self.has_persisted = true;
            env.set_timer(Duration::ZERO, Timer::Rejoin);
        }
        Some(write)
    }

    pub(super) fn on_retry_timer(&mut self) {
        self.is_backing_off = false;
    }
}
