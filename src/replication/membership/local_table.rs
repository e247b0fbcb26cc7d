//! This node's replica of the member table. All changes go through [`LocalTable`], which keeps the digest current and
//! tracks whether the table needs to be persisted.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::io::{MembershipEvent, Packet};
use super::member_table::{CompletedStep, MemberRecord, MemberState, MemberTable, Progress};
use super::timers::Env;
use super::upgrade;
use crate::ids::ClusterVersion;
use crate::quorum::Quorums;
use crate::ring::{Abandonment, Layout, ReplicationConfig};

/// This node's copy of the member table. It always has a record for this node, and the progress and watermark in that
/// record are durable, apart from the mark of a rollback.
#[derive(Debug)]
pub(super) struct LocalTable {
    me: NodeId,
    members: MemberTable,
    digest: u64,
    is_dirty: bool,
}

impl LocalTable {
    pub(super) fn new(me: NodeId, members: MemberTable) -> LocalTable {
        LocalTable { me, digest: members.digest(), members, is_dirty: true }
    }

    pub(super) fn local_id(&self) -> NodeId {
        self.me
    }

    pub(super) fn members(&self) -> &MemberTable {
        &self.members
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether the table has changed since the last [`LocalTable::take_snapshot`].
    pub(super) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&MemberRecord> {
        self.members.get(node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        self.members.iter()
    }

    /// Returns this node's own record.
    pub(super) fn local_record(&self) -> &MemberRecord {
        self.members.get(self.me).expect("a node is in its own member table")
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(MemberRecord::is_removed)
    }

    /// Modifies the record of a node that is in the table.
    pub(super) fn update(&mut self, node: NodeId, modify: impl FnOnce(&mut MemberRecord)) {
        modify(self.members.get_mut(node).expect("the node is in the member table"));
        self.on_changed();
    }

    /// Stages N, R and W, or withdraws them with `None`.
    pub(super) fn stage_replication(&mut self, replication: Option<ReplicationConfig>) {
        self.members.replication.set(self.me, replication);
        self.on_changed();
    }

    /// Records that a change to more replicas has started from this layout.
    pub(super) fn record_outgrown(&mut self, layout: &Layout) {
        if self.version() >= ClusterVersion::SIXTH {
            self.members.record_outgrown(Quorums::of(layout).n, layout.id().number);
            self.on_changed();
        }
    }

    /// Records that this node has abandoned a gather step, or has made up for it.
    pub(super) fn record_abandonment(&mut self, abandonment: Abandonment) {
        if self.members.abandonments.get(&self.me) < Some(&abandonment) {
            self.members.record_abandonment(self.me, abandonment);
            self.on_changed();
        }
    }

    /// Advances the given nodes, which must be in the table, to `state`.
    pub(super) fn set_state(&mut self, nodes: &[NodeId], state: MemberState) {
        for &node in nodes {
            let record = self.members.get_mut(node).expect("the node is in the member table");
            assert!(state >= record.state, "a merge would undo the change from {:?} to {state:?}", record.state);
            record.state = state;
        }
        if !nodes.is_empty() {
            self.on_changed();
        }
    }

    /// Merges another member's table, and reports the nodes that are new.
    pub(super) fn merge(&mut self, theirs: &MemberTable, env: &mut Env) {
        for record in theirs.iter() {
            if self.get(record.node).is_none() {
                env.report(MembershipEvent::Staged { name: Arc::clone(&record.name) });
            }
        }
        self.members.merge(theirs);
        let digest = self.members.digest();
        self.is_dirty |= digest != self.digest;
        self.digest = digest;
    }

    /// Records the watermark in a gossip packet, unless the packet is from a different boot than the sender's record.
    /// Ordinary watermarks are not part of the digest, and are persisted along with the next change.
    pub(super) fn observe_watermark(&mut self, packet: &Packet) {
        if let Some(record) = self.members.get_mut(packet.sender)
            && packet.watermark > record.watermark.current
            && packet.sender_identity().is_some_and(|sender| sender.session.boot_id == record.boot.id)
        {
            record.watermark.current = packet.watermark;
            if record.is_rolled_back() {
                self.on_changed();
            }
        }
    }

    /// Returns a copy of the table to persist, and marks the table as clean.
    pub(super) fn take_snapshot(&mut self) -> MemberTable {
        assert_eq!(self.digest, self.members.digest(), "the gossiped digest is out of date");
        self.is_dirty = false;
        self.members.clone()
    }

    /// Publishes this node's progress and watermark, which have become durable. Returns whether the progress is new.
    pub(super) fn on_persisted(&mut self, progress: Progress, watermark: u32, env: &mut Env) -> bool {
        let own = self.members.get_mut(self.me).expect("a node is in its own member table");
        own.watermark.current = own.watermark.current.max(watermark);
        if own.progress == progress {
            return false;
        }
        let previous = std::mem::replace(&mut own.progress, progress);
        self.digest = self.members.digest();
        let Progress { layout_id, completed, .. } = progress;
        if completed > previous.completed_for(layout_id)
            && completed < CompletedStep::Switched
            && !(CompletedStep::Confirm..=CompletedStep::Ready).contains(&completed)
        {
            env.report(MembershipEvent::StepCompleted { layout_id, completed });
        }
        true
    }

    /// Publishes this node's minimum version, which has become durable. Returns whether it is new.
    pub(super) fn publish_min_version(&mut self, version: ClusterVersion) -> bool {
        let is_new = version > self.local_record().min_version;
        if is_new {
            self.update(self.me, |own| own.min_version = version);
        }
        is_new
    }

    /// Raises the cluster version as far as all members have accepted it.
    pub(super) fn advance_version(&mut self) {
        // A node that has left is not a member, but has yet to announce that in a format that it supports.
        let accepted = upgrade::accepted_by_all(&self.members).min(self.local_record().min_version);
        if accepted > self.members.version {
            self.members.version = accepted;
            self.on_changed();
        }
    }

    /// Returns the version whose formats this node writes. The others do not wait for a node that they have not heard
    /// of yet, so one that has just joined may lag behind.
    pub(super) fn version(&self) -> ClusterVersion {
        self.members.version.min(self.local_record().min_version)
    }

    fn on_changed(&mut self) {
        self.digest = self.members.digest();
        self.is_dirty = true;
    }
}
