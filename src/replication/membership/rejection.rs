//! The reasons for which a cluster rejects a node.

use core::net::SocketAddr;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::types::ClusterId;

use crate::ids::ClusterVersion;

/// Why a node may not serve. Its data is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum NodeRejection {
    #[error(
        "detected a rollback: this is an old image or a snapshot of node \"{name}\", which lacks writes that the node \
         has acknowledged. Start the newest data directory of the node. If that one is lost or rejected too, run \
         `sloop cluster replace {name}` and start on another, empty --data-dir. To run a cluster from images of all \
         nodes, see --force-new-cluster (docs/operating/recover.md)"
    )]
    OldImage { name: String },
    #[error(
        "this data directory is a copy, or has been copied: its cluster follows another instance of node \"{name}\", \
         at {address}. Keep this directory until `sloop cluster status` shows a healthy cluster. To run a cluster from \
         copies of all nodes, see --force-new-cluster (docs/operating/recover.md)"
    )]
    Cloned { name: String, address: SocketAddr },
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
        "this data directory belongs to cluster {ours}, and --join names a node of cluster {theirs}: correct --join \
         or --data-dir. With --force-new-cluster, all nodes in --join need the same label"
    )]
    WrongCluster { ours: ClusterId, theirs: ClusterId },
    #[error(
        "the cluster has been upgraded to cluster version {version}, but this binary supports versions up to \
         {supported}: install the release that the other nodes run (docs/operating/upgrade.md)"
    )]
    UnsupportedVersion { version: ClusterVersion, supported: ClusterVersion },
    #[error(
        "the other nodes run at cluster version {version}, but this release needs {} or later: stop all nodes, and \
         run `sloop migrate --data-dir DIR` on each, or upgrade and finalize one release at a time \
         (docs/operating/upgrade.md)",
        ClusterVersion::PREVIOUS
    )]
    ClusterTooOld { version: ClusterVersion },
}
