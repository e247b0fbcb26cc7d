//! The reasons for which a cluster rejects a node.

use core::net::SocketAddr;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::types::ClusterId;

/// Why a node may not serve. Its data directory is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum NodeRejection {
    #[error(
        "this data directory is an old image of node \"{name}\": it has booted {boot_count} times, but its cluster has \
         seen boot {seen}. Writes acknowledged since would be lost. Start the newest data directory of the node; if \
         that is lost, start on an empty --data-dir under a new --name with --join"
    )]
    OldBoot { name: String, boot_count: u64, seen: u64 },
    /// The data directory is an old image that was taken during the node's last run.
    #[error(
        "this data directory is an old image of node \"{name}\": its cluster has seen the node continue after the \
         image was taken. The rollback would lose acknowledged writes and could bring back deleted keys. Start the \
         newest data directory of the node; if that is lost, run `sloop cluster replace {name}` and start on an empty \
         --data-dir"
    )]
    OldImage { name: String },
    /// The node has run on an old image, because no member responded when it started.
    #[error(
        "node \"{name}\" was started from an old image while its peers were unreachable, and its cluster has detected \
         the rollback: run `sloop cluster replace {name}` and start on an empty --data-dir"
    )]
    RolledBack { name: String },
    /// A copy of this data directory was booted too, with the same boot count.
    #[error(
        "this data directory is a copy: another one of node \"{name}\" was started too, from the same image. Only one \
         of them may serve: stop this one, and start a new node on an empty --data-dir with --name and --join"
    )]
    Cloned { name: String },
    #[error(
        "node \"{name}\" already runs at {address}: stop that node first, or start this one on an empty --data-dir \
         with another --name and --join"
    )]
    AlreadyRunning { name: String, address: SocketAddr },
    #[error(
        "node \"{name}\" was removed from its cluster, which no longer accepts its data directory: start on an empty \
         --data-dir with --join"
    )]
    Removed { name: String },
    #[error(
        "the name \"{name}\" belongs to another node of the cluster, at {address}: choose another --name{}",
        match (*.is_up, *.is_in_layout) {
            (true, _) => String::new(),
            (false, true) => format!(
                "; or, as that node is down and if its data directory is lost, stage `sloop cluster replace {name}` \
                 first"
            ),
            (false, false) => format!(
                "; or, as that node is down and if its data directory is lost, withdraw it with `sloop cluster remove \
                 {name}` first"
            ),
        }
    )]
    NameTaken { name: String, address: SocketAddr, is_up: bool, is_in_layout: bool },
    #[error(
        "the cluster has had {MAX_NODES} nodes with different names, which is the limit: {}",
        match free {
            Some(free) => format!("give this node the name of one that has left, such as --name {free}"),
            None => "bootstrap another cluster for more nodes".to_owned(),
        }
    )]
    TableFull { free: Option<String> },
    #[error(
        "node \"{name}\" was replaced by another data directory, at {address}, and the cluster no longer accepts this \
         one: start on an empty --data-dir under another --name with --join"
    )]
    Replaced { name: String, address: SocketAddr },
    #[error(
        "node \"{name}\" has left its cluster: other nodes hold all of its data, so its data directory is no longer \
         needed"
    )]
    Left { name: String },
    #[error(
        "node \"{name}\" has just bootstrapped cluster {ours}, but is a member of cluster {theirs}: its data directory \
         was lost, or is not mounted. Stop the node, mount the disk of cluster {theirs} at --data-dir, and start it \
         again; if that disk is lost, start it on an empty --data-dir with --join after `sloop cluster replace {name}`"
    )]
    SecondCluster { name: String, ours: ClusterId, theirs: ClusterId },
    #[error(
        "this data directory belongs to cluster {ours}, and --join names a node of cluster {theirs}: start without \
         --join, or choose an empty --data-dir"
    )]
    WrongCluster { ours: ClusterId, theirs: ClusterId },
}
