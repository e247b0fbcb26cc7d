//! Decides whether a node is ready, which it is if sending it requests is better than not.
//!
//! A condition that all nodes can have at once must not take them all out of a load balancer while they still serve
//! some requests. So a node stays ready with a full disk, corrupt data or a broken link, and even with a failed disk if
//! no other node is better off.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sloop_admin_api::health::Finding;
use sloop_replication::membership::MemberRecord;
use sloop_replication::ring::View;
use sloop_runtime::metrics::heartbeat::{DirectoryFault, LinkState, Unresponsive};
use sloop_wire::types::{CoreId, NodeId};

use super::assessment::Alternative;
use super::availability::peers;
use super::finding::Kind;
use crate::link_failures::LinkFailure;
use crate::node::{NodeContext, Phase};

/// A reason to send requests to another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error(transparent)]
    Phase(Phase),
    #[error("the node has left its cluster")]
    Removed,
    #[error(transparent)]
    WorkerStalled(Unresponsive),
    #[error("core {0} rejects writes because its write-ahead log has failed")]
    LogFailed(CoreId),
    #[error("a write to the disk has been in flight for {} s", .0.as_secs())]
    DiskStalled(Duration),
    #[error(transparent)]
    Directory(DirectoryFault),
    #[error("the node is copying linearizable keys from the other replicas, and does not vote yet")]
    Rejoining,
    #[error("a TLS certificate has expired or is not valid yet, and tls_required is set")]
    CertificateInvalid,
    /// Another node may serve more. `reachable` of the layout's `members` respond to gossip and have working data
    /// links.
    #[error(
        "{failing} of {partitions} partitions have no quorum through this node, which reaches {reachable} of {members} \
         members{}",
        .better_peer.as_ref().map_or_else(String::new, |peer| format!(", while {peer} serves more"))
    )]
    NoQuorum {
        failing: usize,
        partitions: u16,
        reachable: usize,
        members: usize,
        better_peer: Option<String>,
        advice: &'static str,
    },
}

impl Problem {
    /// Returns the kind of finding, and the state that it puts the node in.
    fn classify(&self) -> (Kind, &'static str) {
        match self {
            Problem::Phase(Phase::Draining | Phase::Stopping) | Problem::Removed => (Kind::STOPPING, "is not ready"),
            Problem::Phase(_) => (Kind::STARTING, "is not ready"),
            Problem::WorkerStalled(_) => (Kind::CORE_STALLED, "is not ready"),
            Problem::LogFailed(_) => (Kind::LOG_FAILED, "cannot store writes"),
            Problem::DiskStalled(_) => (Kind::DISK_STALLED, "has a disk that hangs"),
            Problem::Directory(DirectoryFault::Missing(_)) => (Kind::DATA_DIR_MISSING, "has lost its data directory"),
            Problem::Directory(DirectoryFault::Unwritable(..)) => (Kind::DATA_DIR_UNWRITABLE, "cannot create files"),
            Problem::Rejoining => (Kind::REJOINING, "is not ready"),
            Problem::CertificateInvalid => (Kind::CERTIFICATE_INVALID, "is not ready"),
            Problem::NoQuorum { .. } => (Kind::NO_QUORUM, "is not ready"),
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        let (kind, _) = self.classify();
        kind.name()
    }

    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Problem::Phase(_) | Problem::Removed => "Send requests to another node.",
            Problem::WorkerStalled(_) => "Restart the node if this lasts. Acknowledged writes are safe in its log.",
            Problem::LogFailed(_) => "Check the disk, and restart the node.",
            Problem::DiskStalled(_) => "Check the kernel log, and whether a snapshot has left the file system frozen.",
            Problem::Directory(DirectoryFault::Missing(_)) => {
                "Put it back and restart the node. If it is gone, replace the node, or back up a single node before \
                 you stop it."
            }
            Problem::Directory(DirectoryFault::Unwritable(..)) => {
                "Check the kernel log, the mount options and the permissions."
            }
            Problem::Rejoining => "Wait a few seconds before you restart another node.",
            Problem::CertificateInvalid => "Renew it (`sloop tls init`), or correct the clock. The log names it.",
            Problem::NoQuorum { advice, .. } => advice,
        }
    }

    pub(super) fn is_disk_failure(&self) -> bool {
        matches!(self, Problem::LogFailed(_) | Problem::DiskStalled(_) | Problem::Directory(_))
    }

    /// Returns whether the problem makes the node unready.
    pub(crate) fn is_blocking(&self, node: &NodeContext) -> bool {
        !(self.is_disk_failure() && node.is_last_resort.load(Relaxed))
    }

    pub(super) fn finding(&self, node: &str) -> Finding {
        let (kind, state) = self.classify();
        let mut cause = format!("{self}.");
        if let Some(initial) = cause.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        kind.of_node(node, state, cause, self.advice())
    }
}

/// Returns all problems of the node. It is ready if none is blocking.
pub(crate) fn problems(node: &NodeContext) -> Vec<Problem> {
    let mut problems = Vec::from_iter(node.phase.borrow().map(Problem::Phase));
    problems.extend(node.heartbeats.check_liveness().err().map(Problem::WorkerStalled));
    problems.extend(disk_failures(node));
    if node.heartbeats.voting().is_rejoining {
        problems.push(Problem::Rejoining);
    }
    // These are copies, because the control thread cannot publish changes while they are borrowed.
    let tls = node.identity.tls.borrow().clone();
    if tls.is_required && tls.server.as_ref().is_some_and(|identity| identity.problem().is_some()) {
        problems.push(Problem::CertificateInvalid);
    }
    let snapshot = node.snapshot.borrow().clone();
    if snapshot.members.get(node.identity.node).is_some_and(MemberRecord::is_removed) {
        problems.push(Problem::Removed);
    }
    problems.extend(quorum_problem(node));
    problems
}

pub(super) fn disk_failures(node: &NodeContext) -> impl Iterator<Item = Problem> {
    let heartbeats = &node.heartbeats;
    let failures = [
        heartbeats.directory_fault().map(Problem::Directory),
        heartbeats.disk_stall().map(Problem::DiskStalled),
        heartbeats.first_failed_wal().map(Problem::LogFailed),
    ];
    failures.into_iter().flatten()
}

/// Returns whether the link to every peer is either working or has failed, and gossip agrees on which peers are up.
/// Until then, a node that has just started would fail requests for lack of a quorum, or trust its own clock alone.
pub fn are_links_settled(node: &NodeContext) -> bool {
    let Some(view) = node.snapshot.borrow().view.clone() else { return false };
    peers(&view).all(|peer| match node.heartbeats.link_state(peer.node) {
        LinkState::Working => view.is_up(peer.node) && !view.clock.is_unconfirmed,
        LinkState::Connecting => false,
        LinkState::Disconnected | LinkState::Stalled => !view.is_up(peer.node),
    })
}

/// Returns whether a member is this node, or is up and has working data links.
pub(super) fn can_reach(node: &NodeContext, view: &View, member: NodeId) -> bool {
    member == view.me || (view.is_up(member) && node.heartbeats.link_state(member) == LinkState::Working)
}

/// Returns the names of the peers that are down, or to which the data links do not work.
pub(super) fn unreachable(node: &NodeContext, view: &View) -> BTreeSet<String> {
    peers(view).filter(|peer| !can_reach(node, view, peer.node)).map(|peer| peer.name.to_string()).collect()
}

/// Explains why the data links to a peer do not work, unless they do.
pub(super) fn link_problem(node: &NodeContext, peer: NodeId) -> Option<(Kind, LinkFailure)> {
    let (kind, cause, advice) = match node.heartbeats.link_state(peer) {
        LinkState::Working => return None,
        LinkState::Connecting => (Kind::LINK_CONNECTING, "its data links are not connected yet", "Wait a few seconds."),
        LinkState::Disconnected => {
            let LinkFailure { cause, advice } = node.link_failures.get(peer);
            let cause = format!("TCP connections to it fail: {cause}");
            return Some((Kind::LINK_DISCONNECTED, LinkFailure { cause, advice }));
        }
        LinkState::Stalled => (
            Kind::LINK_STALLED,
            "large messages to or from it do not arrive",
            "Check the packet size (MTU) on the path, for example with `ping -M do -s 1472`, and look for packet loss \
             in one direction or a stalled core.",
        ),
    };
    Some((kind, LinkFailure { cause: cause.to_owned(), advice }))
}

/// Reports a problem if this node defers to others, because it lacks quorums that they may have.
fn quorum_problem(node: &NodeContext) -> Option<Problem> {
    let view = &node.snapshot.borrow().view.clone()?;
    let unreachable = unreachable(node, view);
    let assessment = node.assessment.get(view, &unreachable);
    let better_peer = match assessment.defers_to? {
        Alternative::UnreachableNodes => None,
        Alternative::Peer(peer) => Some(view.node_name(peer)),
    };
    let mut up = peers(view).filter(|peer| view.is_up(peer.node));
    let advice = match up.find_map(|peer| link_problem(node, peer.node)) {
        Some((_, failure)) => failure.advice,
        None if unreachable.is_empty() => "Finish replacing the nodes that `sloop cluster status` names.",
        None => "Start the members that are down, or restore the network to them.",
    };
    let members = view.layout.nodes();
    Some(Problem::NoQuorum {
        failing: assessment.outage.count(),
        partitions: view.layout.partitions(),
        reachable: members.iter().filter(|member| can_reach(node, view, member.id)).count(),
        members: members.len(),
        better_peer,
        advice,
    })
}

/// Returns whether a member that has not reported its problems can be assumed unready because its links are broken. The
/// same failure often blocks its report too. Always false if this node has no quorum, because it may be the one that is
/// partitioned.
pub(crate) fn is_unreachable(node: &NodeContext, view: &View, peer: NodeId) -> bool {
    let is_broken = matches!(node.heartbeats.link_state(peer), LinkState::Disconnected | LinkState::Stalled);
    is_broken && view.is_up(peer) && quorum_problem(node).is_none()
}
