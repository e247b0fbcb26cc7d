//! Admission: which data directories may serve, and which names a new node may take.

use core::net::SocketAddr;
use std::sync::Arc;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::types::NodeId;

use super::io::{ClusterState, PersistedState};
use super::member_table::{BootInfo, Intent, LwwRegister, MemberRecord, MemberState};
use super::rejection::NodeRejection;

/// What a data directory says of itself before the node starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastBoot {
    /// Id of the node.
    pub node: NodeId,
    /// Random id of the data directory.
    pub data_dir_id: u128,
    /// How often the data directory was started.
    pub boot_count: u64,
    /// Random bits of the last start.
    pub boot_id: u64,
    /// The current value of the node's [`Watermark`](super::Watermark) on disk.
    pub watermark: u32,
    /// The address that the node will have.
    pub address: SocketAddr,
}

impl LastBoot {
    /// Checks whether the node may start once more, by what a member of its cluster knows.
    ///
    /// # Errors
    /// [`AdmissionError`] if the node may not start.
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

/// Whether a member sees the node respond, at an address other than `taken`. A node whose address was taken cannot
/// respond there any more, though some members may not have noticed yet.
fn runs_elsewhere(known: &ClusterState, row: &MemberRecord, taken: SocketAddr) -> bool {
    known.up.contains(&row.node) && row.boot.address != taken
}

/// Checks whether a data directory with this last start may serve, by the row that other members have of it.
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

/// The state with which a new node of this name starts, by what the members of its cluster know. `start` has the
/// addresses of the node, which has not started yet.
///
/// # Errors
/// [`AdmissionError::NameTaken`] if another node has the name. A node that is down gives its name free if it is to be
/// replaced, or has no place in a layout. [`AdmissionError::TableFull`] if the cluster has had [`MAX_NODES`] names, and this one is
/// new.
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
        // An earlier join was interrupted, or the first layout has a place for this node. A node that was restarted
        // before it took that place has drawn another id since. It has never held data, so it adopts the old id.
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
