//! Decides whether a data directory may serve, and whether a new node may take a name.

use core::net::SocketAddr;
use std::sync::Arc;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::types::NodeId;

use super::io::{ClusterState, PersistedState};
use super::member_table::{BootInfo, Intent, LwwRegister, MemberRecord, MemberState};
use super::rejection::NodeRejection;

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
    /// Checks against a member's state whether the node may boot again.
    ///
    /// # Errors
    /// [`NodeRejection`] if the node was removed or replaced, is already running, or the directory is an old image.
    pub fn check_restart(&self, known: &ClusterState) -> Result<(), NodeRejection> {
        let Some(row) = known.members.get(self.node) else { return Ok(()) };
        check_start(row, self.data_dir_id, (self.boot_count, self.boot_id))?;
        if runs_elsewhere(known, row, self.address) {
            return Err(NodeRejection::AlreadyRunning { name: row.name.to_string(), address: row.boot.address });
        }
        if self.watermark < row.watermark.current {
            return Err(NodeRejection::OldImage { name: row.name.to_string() });
        }
        Ok(())
    }
}

/// Whether a member sees the node as up, at an address other than `taken`. A node whose address has been taken over
/// cannot be running there, even if some members have not noticed yet.
fn runs_elsewhere(known: &ClusterState, row: &MemberRecord, taken: SocketAddr) -> bool {
    known.up.contains(&row.node) && row.boot.address != taken
}

/// Checks whether a data directory with this last boot may serve, given the record that other members have of it.
pub(super) fn check_start(
    row: &MemberRecord,
    incarnation: u128,
    (starts, stamp): (u64, u64),
) -> Result<(), NodeRejection> {
    let name = row.name.to_string();
    if row.data_dir_id != incarnation {
        return Err(NodeRejection::Replaced { name, address: row.boot.address });
    }
    if row.state == MemberState::Removed {
        let has_left = row.intent.value == Intent::Leave;
        return Err(if has_left { NodeRejection::Left { name } } else { NodeRejection::Removed { name } });
    }
    if row.is_rolled_back {
        return Err(NodeRejection::RolledBack { name });
    }
    match row.boot.count.cmp(&starts) {
        std::cmp::Ordering::Greater => Err(NodeRejection::OldBoot { name, starts, seen: row.boot.count }),
        std::cmp::Ordering::Equal if row.boot.id != stamp => Err(NodeRejection::Cloned { name }),
        _ => Ok(()),
    }
}

/// Admits a node with an empty data directory to the cluster that `state` describes, and returns its initial state.
/// `boot` has the node's addresses, and a count of 0.
///
/// # Errors
/// [`NodeRejection::NameTaken`] if another node has the name. A node that is down releases its name if it is staged to
/// be replaced, or is not in a layout. [`NodeRejection::TableFull`] if the name is new, and the member table already
/// has [`MAX_NODES`] records.
pub fn admit(
    name: &str,
    incarnation: u128,
    start: BootInfo,
    known: ClusterState,
) -> Result<PersistedState, NodeRejection> {
    let me = NodeId::from_name(name);
    let layouts = [&known.layout, &known.pending].into_iter().flatten();
    let has_place = layouts.flat_map(|layout| layout.nodes()).any(|row| row.id == me);
    let is_up = known.members.get(me).is_some_and(|row| runs_elsewhere(&known, row, start.address));
    let (generation, incarnation, zone, weight) = match known.members.get(me) {
        None if MAX_NODES <= known.members.len() => {
            let free = known.members.iter().find(|row| row.is_removed()).map(|row| row.name.to_string());
            return Err(NodeRejection::TableFull { free });
        }
        None => (0, incarnation, LwwRegister::new(me, Arc::from("")), LwwRegister::new(me, 1)),
        // An earlier join was interrupted, or the first layout includes this node. If the node was restarted before its
        // first boot, it has generated a new directory id since. It has never stored data, so it adopts the old id.
        Some(row) if row.data_dir_id == incarnation || (!row.has_booted() && !is_up) => {
            (row.generation, row.data_dir_id, row.zone.clone(), row.weight.clone())
        }
        Some(row) if !is_up && may_take_over(row, has_place) => {
            (row.generation + 1, incarnation, row.zone.clone(), row.weight.clone())
        }
        Some(row) => {
            let (name, address) = (name.to_owned(), row.boot.address);
            return Err(NodeRejection::NameTaken { name, address, is_up, has_place });
        }
    };
    let mut rows = known.members;
    rows.merge_record(MemberRecord {
        zone,
        weight,
        ..MemberRecord::staged(name.into(), generation, incarnation, start)
    });
    let (cluster, context_key) = known.cluster.zip(known.context_key).expect("a member knows its cluster");
    let (layout, pending) = (known.layout, known.pending);
    Ok(PersistedState { cluster, context_key, partitions: known.partitions, me, members: rows, layout, pending })
}

/// Whether an empty data directory may take over the name of a node that is down.
fn may_take_over(row: &MemberRecord, has_place: bool) -> bool {
    let has_none = !has_place && matches!(row.state, MemberState::Staged | MemberState::Removed);
    has_none || row.intent.value == Intent::Replace
}
