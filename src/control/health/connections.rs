//! Findings about rejected connections, one for each connection limit.

use std::time::Duration;

use sloop_admin_api::health::Finding;

use super::finding::Kind;
use crate::descriptors::ConnectionLimits;
use crate::metrics::RejectionCause;
use crate::node::NodeContext;
use crate::peer_slots::DescriptorBudget;

/// How long a finding outlasts the last rejection. A bundled client asks a full node for a core every 30 s.
const FINDING_DURATION: Duration = Duration::from_secs(60);

/// Returns a finding for each limit that has recently made this node reject connections.
pub(super) fn rejection_findings(node: &NodeContext) -> Vec<Finding> {
    let budget = node.peer_slots.budget;
    let Ok(limits) = ConnectionLimits::new(budget.limit, budget.max_connections, node.memory, node.cores.count) else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for limit in RejectionCause::ALL {
        if node.metrics.last_rejection(limit).is_none_or(|at| at.elapsed() > FINDING_DURATION) {
            continue;
        }
        let (kind, state) = match limit {
            RejectionCause::Routing => (Kind::ROUTING_LIMITED, "limits routing connections"),
            _ => (Kind::CONNECTIONS_REJECTED, "rejects connections"),
        };
        let (reason, advice) = explain(limit, budget, &limits);
        let cause = format!("It rejected connections in the last minute, because {reason}.");
        findings.push(kind.of_node(&node.name, state, cause, advice));
    }
    findings
}

/// Returns the reason for the rejections, which names the limit, and the advice.
fn explain(limit: RejectionCause, budget: DescriptorBudget, limits: &ConnectionLimits) -> (String, String) {
    let files = format!("its limit of {} open files", budget.limit);
    let raise_files = "the limit on open files (ulimit -n, LimitNOFILE)";
    let (clients, setting) = if limits.clients < budget.max_connections {
        (format!("the {} connections that {files} allows", limits.clients), raise_files)
    } else {
        (format!("the {} connections that max_connections allows", limits.clients), "max_connections")
    };
    let find_clients = format!("Raise {setting}, or find the clients with `sloop cluster connections`.");
    match limit {
        RejectionCause::Clients => (format!("clients are using all of {clients}"), find_clients),
        RejectionCause::Share => (format!("a token has used up its share of {clients}"), find_clients),
        RejectionCause::Routing => (
            format!("it keeps the rest of {clients} for new clients"),
            format!("Clients work with fewer connections. To save their requests a hop, raise {setting}."),
        ),
        RejectionCause::Http => (
            format!("a token's share of its {} HTTP connections is busy", limits.http.authenticated),
            format!("Send fewer concurrent requests, or raise memory and {raise_files}."),
        ),
        RejectionCause::Peers => (
            format!("{files} allows only {} connections to other nodes", limits.peers),
            format!("Raise {raise_files}."),
        ),
        RejectionCause::Unauthenticated => (
            format!("more handshakes were pending than its memory or {files} allows"),
            format!("Look for a connection flood, or raise {raise_files}."),
        ),
    }
}
