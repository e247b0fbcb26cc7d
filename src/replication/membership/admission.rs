//! Decides whether a node may start from its data directory, and whether a new node may join under a given name.

use core::net::SocketAddr;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use sloop_wire::limits::MAX_NODES;
use sloop_wire::types::{ClusterId, NodeId};

use super::io::{ClusterState, PersistedState};
use super::member_table::{BootInfo, Intent, LwwRegister, MemberRecord, MemberState, Progress, Watermark};
use super::rejection::NodeRejection;
use super::upgrade;
use crate::ids::ClusterVersion;

/// What a data directory has recorded about its last boot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastBoot {
    /// Id of the node.
    pub node: NodeId,
    /// Random id of the data directory.
    pub data_dir_id: u128,
    /// Number of times that the node has booted from the directory.
    pub boot_count: u64,
    /// Random id of the last boot.
    pub boot_id: u64,
    /// The current value of the node's [`Watermark`](super::Watermark) on disk.
    pub watermark: u32,
    /// The address that the node is about to use.
    pub address: SocketAddr,
}

impl LastBoot {
    /// Checks whether the node may restart, given the cluster state that a running member has sent.
    ///
    /// # Errors
    /// [`NodeRejection`] if the node was removed or replaced, is already running, the directory is an old image, or
    /// the binary does not support the cluster version.
    pub fn check_restart(&self, state: &ClusterState) -> Result<(), NodeRejection> {
        upgrade::check_supported(state.members.version, ClusterVersion::LATEST)?;
        let Some(record) = state.members.get(self.node) else { return Ok(()) };
        check_boot(record, self.data_dir_id, (self.boot_count, self.boot_id))?;
        let name = record.name.to_string();
        if is_running_elsewhere(state, record, self.address) {
            return Err(NodeRejection::AlreadyRunning { name, address: record.boot.address });
        }
        if self.watermark < record.watermark.current || self.watermark == Watermark::ROLLED_BACK {
            return Err(NodeRejection::OldImage { name });
        }
        Ok(())
    }
}

impl PersistedState {
    /// Returns this state for a new cluster that starts from images of the old one's data directories. The nodes need
    /// not talk to each other first: the same `label` gives the same cluster id, also when it is applied again.
    ///
    /// The other images may be older than this one, so the result forgets how far the other members had come.
    #[must_use]
    pub fn fork(&self, label: &str) -> PersistedState {
        let hash = Sha256::digest([&self.context_key.secret().to_le_bytes(), label.as_bytes()].concat());
        let cluster = ClusterId(u128::from_le_bytes(std::array::from_fn(|index| hash[index])));
        let mut members = self.members.clone();
        for node in self.members.iter().map(|record| record.node).filter(|node| *node != self.me) {
            let Some(record) = members.get_mut(node) else { continue };
            record.boot.count = record.boot.count.min(1);
            record.boot.id = 0;
            record.watermark = Watermark::default();
            record.progress = Progress::default();
            record.min_version = ClusterVersion::PREVIOUS;
        }
        if let Some(own) = members.get_mut(self.me).filter(|own| own.is_rolled_back()) {
            own.watermark = Watermark::default();
        }
        PersistedState { cluster, members, ..self.clone() }
    }

    /// Returns this state at a cluster version at which this build runs. No member may still run at an older one.
    #[must_use]
    pub fn migrated(mut self) -> PersistedState {
        self.members.version = self.members.version.max(ClusterVersion::PREVIOUS);
        if let Some(own) = self.members.get_mut(self.me) {
            own.min_version = own.min_version.max(ClusterVersion::PREVIOUS);
        }
        self
    }

    /// Records that this is an old image, so that it stays out of its cluster even if no member can be asked.
    pub fn mark_rolled_back(&mut self) {
        if let Some(own) = self.members.get_mut(self.me) {
            own.mark_rolled_back();
        }
    }
}

/// Whether `state` lists the node as up at an address other than `taken`. The node cannot still be running at an
/// address that the caller has taken over, even if some members have not noticed yet.
fn is_running_elsewhere(state: &ClusterState, record: &MemberRecord, taken: SocketAddr) -> bool {
    state.up.contains(&record.node) && record.boot.address != taken
}

/// Checks whether this node may keep running, given its `own` record and another member's copy of that record.
pub(super) fn check_running(own: &MemberRecord, remote: &MemberRecord) -> Result<(), NodeRejection> {
    let boot = (own.boot.count, own.boot.id);
    // If two data directories claim to be the same node, the one whose record wins the merge continues.
    let is_superseded = remote.identity() > own.identity();
    // A leaving node marks itself as removed first, and stops only once another member has confirmed the removal.
    let was_removed = !own.is_removed() && own.identity() == remote.identity() && remote.is_removed();
    if is_superseded || was_removed { check_boot(remote, own.data_dir_id, boot) } else { Ok(()) }
}

/// Checks whether a node may run, by comparing its last boot with the record that other members have of it.
fn check_boot(
    record: &MemberRecord,
    data_dir_id: u128,
    (boot_count, boot_id): (u64, u64),
) -> Result<(), NodeRejection> {
    let name = record.name.to_string();
    if record.data_dir_id != data_dir_id {
        return Err(NodeRejection::Replaced { name, address: record.boot.address });
    }
    if record.state == MemberState::Removed {
        let has_left = record.intent.value == Intent::Leave;
        return Err(if has_left { NodeRejection::Left { name } } else { NodeRejection::Removed { name } });
    }
    if record.is_rolled_back() {
        return Err(NodeRejection::OldImage { name });
    }
    match record.boot.count.cmp(&boot_count) {
        std::cmp::Ordering::Greater => Err(NodeRejection::OldImage { name }),
        // A forked cluster has forgotten the id.
        std::cmp::Ordering::Equal if record.boot.id != 0 && record.boot.id != boot_id => {
            Err(NodeRejection::Cloned { name, address: record.boot.address })
        }
        _ => Ok(()),
    }
}

/// Admits a node with an empty data directory to the cluster that `state` describes, and returns its initial state.
/// `boot` has the node's addresses, and a count of 0. Its salt is replaced with the cluster's.
///
/// # Errors
/// [`NodeRejection::NameTaken`] if another node has the name. A node that is down releases its name if it is staged to
/// be replaced, or is not in a layout. [`NodeRejection::TableFull`] if the name is new, and the member table already
/// has [`MAX_NODES`] records. [`NodeRejection::UnsupportedVersion`] if the binary is too old, and
/// [`NodeRejection::ClusterTooOld`] if it is too new.
pub fn admit(
    name: &str,
    data_dir_id: u128,
    mut boot: BootInfo,
    state: ClusterState,
) -> Result<PersistedState, NodeRejection> {
    upgrade::check_supported(state.members.version, boot.max_version)?;
    upgrade::check_supported(upgrade::proposed(&state.members), boot.max_version)?;
    let me = NodeId::from_name(name);
    let layouts = [&state.layout, &state.pending];
    let is_in_layout = layouts.into_iter().flatten().any(|layout| layout.contains(me));
    let is_up = state.members.get(me).is_some_and(|record| is_running_elsewhere(&state, record, boot.address));
    let (generation, data_dir_id, zone, weight) = match state.members.get(me) {
        None if state.members.len() >= MAX_NODES => {
            let free = state.members.iter().find(|record| record.is_removed()).map(|record| record.name.to_string());
            return Err(NodeRejection::TableFull { free });
        }
        None => (0, data_dir_id, LwwRegister::new(me, Arc::from("")), LwwRegister::new(me, 1)),
        // An earlier join was interrupted, or the first layout includes this node. A node that restarts before its
        // first boot generates a new directory id, but it has never stored data, so it can adopt the old id.
        Some(record) if record.data_dir_id == data_dir_id || (!record.has_booted() && !is_up) => {
            (record.generation, record.data_dir_id, record.zone.clone(), record.weight.clone())
        }
        Some(record) if !is_up && may_take_over(record, is_in_layout) => {
            (record.generation + 1, data_dir_id, record.zone.clone(), record.weight.clone())
        }
        Some(record) => {
            let name = name.to_owned();
            return Err(NodeRejection::NameTaken { name, address: record.boot.address, is_up, is_in_layout });
        }
    };
    boot.shard_map.salt = match state.members.get(me) {
        // The members already know this data directory, and a layout may have evened out its cores.
        Some(record) if record.generation == generation => record.boot.shard_map.salt,
        _ => state.members.cluster_salt().unwrap_or(boot.shard_map.salt),
    };
    let mut members = state.members;
    members.merge_record(MemberRecord {
        min_version: members.version,
        zone,
        weight,
        ..MemberRecord::staged(name.into(), generation, data_dir_id, boot)
    });
    let (cluster, context_key) = state.cluster.zip(state.context_key).expect("a member knows its cluster");
    let ClusterState { partitions, layout, pending, .. } = state;
    Ok(PersistedState { cluster, context_key, partitions, me, members, layout, pending })
}

/// Whether a node with an empty data directory may take over the name of a node that is down.
fn may_take_over(record: &MemberRecord, is_in_layout: bool) -> bool {
    let is_unused = !is_in_layout && matches!(record.state, MemberState::Staged | MemberState::Removed);
    is_unused || record.intent.value == Intent::Replace
}
