//! Raises the cluster version, in two phases, when an operator finalizes an upgrade.
//!
//! First, each member durably raises its minimum version, after which an older binary no longer opens its data
//! directory. The member that receives the command starts, and the others follow when they see its record. Second, any
//! member that finds all minimum versions raised raises the cluster version, which lets nodes write the new formats.
//!
//! One phase would not do: a node could store a peer's data in a new format, crash, and come back with an old binary.
//! With two, a node that is downgraded in the meantime only delays the upgrade.

use super::command::CommandError;
use super::member_table::{MemberRecord, MemberTable};
use super::rejection::NodeRejection;
use crate::ids::ClusterVersion;

fn current(members: &MemberTable) -> impl Iterator<Item = &MemberRecord> {
    members.iter().filter(|record| !record.is_removed())
}

/// Returns the version to finalize, which is the newest one that any member supports.
pub(super) fn target(
    members: &MemberTable,
    is_up: impl Fn(&MemberRecord) -> bool,
) -> Result<ClusterVersion, CommandError> {
    let name = |record: &MemberRecord| record.name.to_string();
    let names: Vec<String> = current(members).filter(|record| !is_up(record)).map(name).collect();
    if !names.is_empty() {
        return Err(CommandError::DownDuringUpgrade { names });
    }
    let version = current(members).map(|record| record.boot.max_version).fold(members.version, Ord::max);
    let names: Vec<String> = current(members).filter(|record| record.boot.max_version < version).map(name).collect();
    if names.is_empty() { Ok(version) } else { Err(CommandError::NotUpgraded { names, version }) }
}

/// Returns the version to which all members should raise their minimum.
pub(super) fn proposed(members: &MemberTable) -> ClusterVersion {
    current(members).map(|record| record.min_version).fold(members.version, Ord::max)
}

/// Returns whether the cluster is about to get a newer version than `known`, or has got it on another member.
pub(super) fn is_under_way(members: &MemberTable, known: ClusterVersion) -> bool {
    let version = proposed(members);
    version > known && current(members).all(|record| record.boot.max_version >= version)
}

/// Returns the newest version below which no member can be downgraded.
pub(super) fn accepted_by_all(members: &MemberTable) -> ClusterVersion {
    current(members).map(|record| record.min_version).min().unwrap_or(members.version)
}

/// Checks that a binary that supports versions up to `supported` may enter a cluster that needs `version`.
pub(super) fn check_supported(version: ClusterVersion, supported: ClusterVersion) -> Result<(), NodeRejection> {
    if version.is_too_old() {
        return Err(NodeRejection::ClusterTooOld { version });
    }
    if version <= supported { Ok(()) } else { Err(NodeRejection::UnsupportedVersion { version, supported }) }
}
