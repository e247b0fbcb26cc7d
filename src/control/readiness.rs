//! Decides whether a node is ready. `/health/ready`, `sloop cluster status` and the dashboard all show the result of
//! `problems`.
//!
//! Readiness covers only the node's own ability to serve. A broken link to one peer is reported, but makes the node
//! unready only if too few peers remain for a quorum, so one bad node does not take the healthy ones out of a load
//! balancer.

use std::sync::Arc;

use sloop_protocol::membership::MemberRecord;
use sloop_protocol::quorum::Quorums;
use sloop_protocol::ring::{Member, View};
use sloop_runtime::metrics::heartbeat::{LinkState, Unresponsive};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, NodeId};

use super::node::{NodeContext, Phase};

/// A condition that makes a node unready or degrades it.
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
    #[error("the disk is full")]
    DiskFull,
    #[error("the node is copying linearizable keys from the other replicas, and does not vote yet")]
    Rejoining,
    #[error("a TLS certificate has expired or is not valid yet, and tls_required is set")]
    CertificateInvalid,
    /// Too few members are reachable for a quorum. `up` members of the layout respond to gossip, and `reachable` of
    /// those also have working data links.
    #[error("too few members are reachable ({reachable} of {all}; a read needs {read}, and a write {write})")]
    NoQuorum { reachable: usize, up: usize, all: usize, read: u8, write: u8 },
    /// Reported on behalf of a member that cannot report its own problems.
    #[error("it responds to gossip, but not on its data links")]
    Unreachable,
    #[error("the data links to {0} are not connected yet")]
    LinkConnecting(Arc<str>),
    #[error("{0} responds to gossip, but TCP connections to it fail")]
    LinkDisconnected(Arc<str>),
    #[error("{0} responds to gossip, but large messages to or from it do not arrive")]
    LinkStalled(Arc<str>),
}

impl Problem {
    fn name(&self) -> &'static str {
        match self {
            Problem::Phase(Phase::Draining | Phase::Stopping) => "stopping",
            Problem::Phase(_) => "starting",
            Problem::Removed => "removed",
            Problem::WorkerStalled(_) => "core_stalled",
            Problem::LogFailed(_) => "log_failed",
            Problem::DiskFull => "disk_full",
            Problem::Rejoining => "rejoining",
            Problem::CertificateInvalid => "certificate_invalid",
            Problem::NoQuorum { .. } => "no_quorum",
            Problem::Unreachable => "unreachable",
            Problem::LinkConnecting(_) => "link_connecting",
            Problem::LinkDisconnected(_) => "link_disconnected",
            Problem::LinkStalled(_) => "link_stalled",
        }
    }

    fn advice(&self) -> &'static str {
        match self {
            Problem::Phase(_) | Problem::Removed => "Send requests to another node.",
            Problem::WorkerStalled(_) => "Restart the node if this lasts. Acknowledged writes are safe in its log.",
            Problem::LogFailed(_) => "Check the disk, and restart the node.",
            Problem::DiskFull => "Delete keys or free some space, then writes resume.",
            Problem::Rejoining => "Wait a few seconds before you restart another node.",
            Problem::CertificateInvalid => "Renew it (`sloop tls init`), or correct the clock. The log names it.",
            Problem::NoQuorum { reachable, up, .. } if reachable == up => {
                "Start the members that are down, or restore the network to them."
            }
            Problem::LinkConnecting(_) => "Wait a few seconds.",
            Problem::NoQuorum { .. } | Problem::Unreachable | Problem::LinkDisconnected(_) => {
                "Check the firewall for the TCP port of `listen`, the certificates, and the packet size (MTU) between \
                 the nodes."
            }
            Problem::LinkStalled(_) => {
                "Check the packet size (MTU) on the path, for example with `ping -M do -s 1472`, and look for packet \
                 loss in one direction or a stalled core."
            }
        }
    }

    /// Returns whether the problem makes the node unready.
    pub(crate) fn is_blocking(&self) -> bool {
        !matches!(self, Problem::LinkConnecting(_) | Problem::LinkDisconnected(_) | Problem::LinkStalled(_))
    }

    pub(crate) fn json(&self) -> sloop_admin::cluster::Problem {
        sloop_admin::cluster::Problem {
            name: self.name().to_owned(),
            message: self.to_string(),
            advice: self.advice().to_owned(),
            blocking: self.is_blocking(),
        }
    }
}

/// Returns all problems of the node, the blocking ones first. The node is ready if none is blocking.
pub(crate) fn problems(node: &NodeContext) -> Vec<Problem> {
    let mut problems = Vec::from_iter(node.phase.borrow().map(Problem::Phase));
    problems.extend(node.heartbeats.check_liveness().err().map(Problem::WorkerStalled));
    problems.extend(node.heartbeats.first_failed_wal().map(Problem::LogFailed));
    if node.heartbeats.is_disk_full() {
        problems.push(Problem::DiskFull);
    }
    if node.heartbeats.is_rejoining() {
        problems.push(Problem::Rejoining);
    }
    let tls = node.identity.tls.borrow();
    if tls.is_required && tls.server.as_ref().is_some_and(|identity| identity.problem().is_some()) {
        problems.push(Problem::CertificateInvalid);
    }
    let snapshot = node.snapshot.borrow();
    if snapshot.members.get(node.identity.node).is_some_and(MemberRecord::is_removed) {
        problems.push(Problem::Removed);
    }
    if let Some(view) = &snapshot.view {
        problems.extend(quorum_problem(node, view));
        problems.extend(peers(view).filter(|peer| view.is_up(peer.node)).filter_map(|peer| link_problem(node, peer)));
    }
    problems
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

/// Returns the other members that this node sends requests to.
fn peers(view: &View) -> impl Iterator<Item = &Member> {
    let is_peer = |node| node != view.me && view.write_layouts().any(|layout| layout.contains(node));
    view.members.iter().filter(move |member| is_peer(member.node))
}

/// Reports a problem if too few members are reachable for reads or writes. For a local quorum, only those in this
/// node's region count. This is only a necessary condition, since each partition has its own replicas and fallbacks.
fn quorum_problem(node: &NodeContext, view: &View) -> Option<Problem> {
    let is_linked = |peer: &NodeId| *peer == view.me || node.heartbeats.link_state(*peer) == LinkState::Working;
    view.write_layouts().find_map(|layout| {
        let quorums = Quorums::of(layout);
        // Regions hold about the same number of replicas of every partition.
        let outside = view.outside_local_quorum(layout, Partition(0)).len();
        let local = quorums.majority_of(layout.replica_count() - outside).needed();
        let read = if quorums.has_local_reads { local } else { quorums.r };
        let write = if quorums.has_local_writes { local } else { quorums.w };
        [(read, quorums.has_local_reads), (write, quorums.has_local_writes)].into_iter().find_map(
            |(needed, is_local)| {
                let counts = |peer: &NodeId| !is_local || outside == 0 || view.is_in_local_region(layout, *peer);
                let all = layout.nodes().iter().map(|node| node.id).filter(counts);
                let up = all.clone().filter(|peer| view.is_up(*peer));
                let reachable = up.clone().filter(is_linked).count();
                let problem = Problem::NoQuorum { reachable, up: up.count(), all: all.count(), read, write };
                (reachable < usize::from(needed)).then_some(problem)
            },
        )
    })
}

fn link_problem(node: &NodeContext, peer: &Member) -> Option<Problem> {
    let name = Arc::clone(&peer.name);
    match node.heartbeats.link_state(peer.node) {
        LinkState::Working => None,
        LinkState::Connecting => Some(Problem::LinkConnecting(name)),
        LinkState::Disconnected => Some(Problem::LinkDisconnected(name)),
        LinkState::Stalled => Some(Problem::LinkStalled(name)),
    }
}

/// Returns whether a member that has not reported its problems can be assumed unready because its links are broken. The
/// same failure often blocks its report too. Always false if this node has no quorum, because it may be the one that is
/// partitioned.
pub(crate) fn is_unreachable(node: &NodeContext, view: &View, peer: NodeId) -> bool {
    let is_broken = matches!(node.heartbeats.link_state(peer), LinkState::Disconnected | LinkState::Stalled);
    is_broken && view.is_up(peer) && quorum_problem(node, view).is_none()
}
