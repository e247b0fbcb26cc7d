//! `sloop wait`: polls a cluster until it reaches a given state.

use std::time::Duration;

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_admin::client::StatusCode;
use sloop_admin::cluster::{ClusterStatus, Liveness, MemberState, MemberStatus};
use tokio::time::{Instant, sleep};

use super::cluster::status::{describe_problem, explain_staged};
use super::command::{CliError, CommandOutput, block_on};
use super::http::{AdminClient, GET_TIMEOUT};
use super::options::{AdminArgs, parse_choice, parse_duration_arg};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum timeout of a poll, even close to the deadline. The node itself waits up to a second for other nodes.
const MIN_POLL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum age of a node's statistics. An anti-entropy comparison counts only if it happened at least this long after
/// the wait started.
const MAX_STATS_AGE: Duration = Duration::from_millis(250);

/// Wait until the cluster meets a condition. Exits with 1 on a timeout.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "wait", help_triggers("-h", "--help"))]
pub(super) struct Wait {
    /// condition to wait for: ready (the node is serving and sees all members up), no-transfers (no layout change is in
    /// progress) or converged (all replicas are in sync)
    #[argh(option, long = "for")]
    goal: String,
    /// maximum time to wait (default: 30s)
    #[argh(option, default = "String::from(\"30s\")")]
    timeout: String,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

/// Returns why the cluster has not reached a state, or `None` if it has. The duration is the time waited so far.
type Condition = fn(&ClusterStatus, Duration) -> Option<String>;

/// The values of `--for`.
const GOALS: [(&str, Condition); 3] = [
    ("ready", |cluster, _waited| not_ready_reason(cluster)),
    ("converged", not_converged_reason),
    ("no-transfers", |cluster, _waited| pending_transfers(cluster)),
];

impl Wait {
    pub(super) fn run(self, node: &AdminArgs) -> Result<CommandOutput, CliError> {
        let condition = parse_choice("--for", &self.goal, GOALS)?;
        let timeout = parse_duration_arg("--timeout", &self.timeout)?;
        let api = AdminClient::new(node)?;
        let (waited, reason) = block_on(wait(condition, &api, timeout))?;
        let mut output = CommandOutput::default();
        if self.json {
            let met = reason.is_none();
            let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
            output =
                CommandOutput::json(&json!({"for": self.goal, "met": met, "reason": reason, "waited_ms": waited_ms}));
        }
        let timed_out = |reason| CliError::negative(format!("not {} within {}: {reason}", self.goal, self.timeout));
        output.or_fail(reason.map(timed_out))
    }
}

/// Polls until the condition holds or the timeout expires. Returns the time waited and, after a timeout, the reason.
async fn wait(
    condition: Condition,
    api: &AdminClient,
    timeout: Duration,
) -> Result<(Duration, Option<String>), CliError> {
    let started = Instant::now();
    loop {
        let left = timeout.saturating_sub(started.elapsed());
        let reason = match poll_cluster(api, left.clamp(MIN_POLL_TIMEOUT, GET_TIMEOUT)).await? {
            Ok(cluster) => condition(&cluster, started.elapsed()),
            Err(reason) => Some(reason),
        };
        if reason.is_none() || started.elapsed() >= timeout {
            return Ok((started.elapsed(), reason));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the cluster status from a ready node, or why it is not available yet. Fails if waiting would not help.
pub(super) async fn poll_cluster(
    api: &AdminClient,
    timeout: Duration,
) -> Result<Result<ClusterStatus, String>, CliError> {
    let health = match api.get_response("/health/ready", timeout).await {
        Ok(health) => health,
        Err(error) => return Ok(Err(error.message)),
    };
    if health.status != StatusCode::OK {
        let response: Option<Json> = serde_json::from_slice(&health.body).ok();
        let status =
            response.as_ref().and_then(|response| response["status"].as_str()).unwrap_or("the node is not ready");
        return Ok(Err(status.to_owned()));
    }
    let response = match api.get_response("/admin/cluster", timeout).await {
        Ok(response) => response,
        Err(error) => return Ok(Err(error.message)),
    };
    match api.parse(&response) {
        Err(error) if response.status == StatusCode::SERVICE_UNAVAILABLE => Ok(Err(error.message)),
        cluster => cluster.map(Ok),
    }
}

/// Returns why the cluster is not ready: the queried node is not a member, or some member is not up or reports a
/// problem. Stopping the next node of a rolling restart in that state would fail requests.
pub(super) fn not_ready_reason(cluster: &ClusterStatus) -> Option<String> {
    let name = &cluster.local_node;
    match cluster.node(name).map(|node| node.state) {
        Some(MemberState::Member) => {}
        Some(MemberState::Staged) => return Some(explain_staged(cluster, name)),
        _ => return Some(format!("{name} is not a member")),
    }
    let not_up = cluster.nodes_in(MemberState::Member).filter(|node| node.liveness != Liveness::Up);
    let not_up: Vec<&str> = not_up.map(|node| &*node.name).collect();
    if !not_up.is_empty() {
        return Some(format!("{name} does not see {} up", not_up.join(", ")));
    }
    cluster.nodes_in(MemberState::Member).find_map(|node| Some(describe_problem(&node.name, node.problems.first()?)))
}

/// Describes the unfinished part of a layout change, if there is one.
fn pending_transfers(cluster: &ClusterStatus) -> Option<String> {
    if let Some(change) = &cluster.change {
        return Some(format!("a change to layout {} is in progress ({})", change.to.number, change.step));
    }
    let node = cluster.nodes.iter().find(|node| node.stats.transfers_left.is_some_and(|left| left > 0))?;
    Some(format!("{} has not copied all its data", node.name))
}

/// Returns why replicas may still differ. Only anti-entropy comparisons made during the wait count as evidence.
fn not_converged_reason(cluster: &ClusterStatus, waited: Duration) -> Option<String> {
    pending_transfers(cluster).or_else(|| {
        let mut nodes =
            cluster.nodes.iter().filter(|node| node.state == MemberState::Leaving || node.liveness != Liveness::Down);
        nodes.find_map(|node| node_not_converged(node, waited, cluster.layout.copies > 1))
    })
}

fn node_not_converged(node: &MemberStatus, waited: Duration, is_replicated: bool) -> Option<String> {
    let MemberStatus { name, state, stats, .. } = node;
    let is_verified = stats.in_sync_age_ms.is_some_and(|age| Duration::from_millis(age) + MAX_STATS_AGE < waited);
    if *state == MemberState::Leaving {
        Some(format!("{name} is leaving, and has not handed over all its data"))
    } else if stats.hints.is_none() {
        Some(format!(
            "{name} did not report its statistics: check its HTTP address, and that all nodes have the same \
             cluster_secret_file"
        ))
    } else if let Some(hints @ 1..) = stats.hints {
        Some(format!("{name} has {hints} hints to deliver"))
    } else if let Some(partitions @ 1..) = stats.unowned_partitions {
        Some(format!("{name} has keys of {partitions} partitions that it no longer replicates"))
    } else if let Some(partitions @ 1..) = stats.out_of_sync_partitions {
        Some(format!("{name} is out of sync in {partitions} partitions"))
    } else if is_replicated && *state == MemberState::Member && !is_verified {
        Some(format!("{name} has not been seen in sync since the wait started"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::status::tests as fixtures;

    fn cluster(nodes: &[(&str, &str, &str)]) -> ClusterStatus {
        let nodes: Vec<Json> =
            nodes.iter().map(|(name, state, liveness)| fixtures::node(name, state, liveness)).collect();
        fixtures::cluster(&nodes)
    }

    #[test]
    fn ready_requires_all_members_up() {
        let healthy = [("n1", "member", "up"), ("n2", "member", "up"), ("n3", "staged", "down")];
        assert_eq!(not_ready_reason(&cluster(&healthy)), None, "a staged node is not a member");
        let staged = [("n1", "staged", "up"), ("n2", "member", "up")];
        assert!(not_ready_reason(&cluster(&staged)).unwrap().starts_with("n1 has joined, and gets its data"));
        assert_eq!(not_ready_reason(&cluster(&[("n2", "member", "up")])).unwrap(), "n1 is not a member");
        let degraded = [("n1", "member", "up"), ("n2", "member", "down"), ("n3", "member", "suspect")];
        assert_eq!(not_ready_reason(&cluster(&degraded)).unwrap(), "n1 does not see n2, n3 up");
        for (blocking, expected) in [(false, "n2 reports: no link. Wait."), (true, "n2 is not ready: no link. Wait.")] {
            let mut cluster = cluster(&healthy);
            let problems = json!([{"name": "any", "message": "no link", "advice": "Wait.", "blocking": blocking}]);
            cluster.nodes[1].problems = serde_json::from_value(problems).unwrap();
            assert_eq!(not_ready_reason(&cluster).unwrap(), expected);
        }
    }

    /// Returns a cluster of two members that were in sync 3 s ago, and one that is down.
    fn converged() -> ClusterStatus {
        let mut cluster = cluster(&[("n1", "member", "up"), ("n2", "member", "up"), ("n3", "member", "down")]);
        cluster.nodes[2].stats = Default::default();
        for node in &mut cluster.nodes[..2] {
            node.stats.unowned_partitions = Some(0);
            node.stats.out_of_sync_partitions = Some(0);
            node.stats.in_sync_age_ms = Some(3_000);
        }
        cluster
    }

    #[test]
    fn converged_requires_fresh_sync_and_no_hints() {
        let waited = Duration::from_secs(4);
        assert_eq!(not_converged_reason(&converged(), waited), None, "nodes that are down are ignored");
        let too_early = not_converged_reason(&converged(), Duration::from_secs(3)).unwrap();
        assert_eq!(too_early, "n1 has not been seen in sync since the wait started");
        let unmet = |change: fn(&mut ClusterStatus)| {
            let mut cluster = converged();
            change(&mut cluster);
            not_converged_reason(&cluster, waited).unwrap()
        };
        assert_eq!(unmet(|cluster| cluster.nodes[1].stats.hints = Some(5)), "n2 has 5 hints to deliver");
        let unowned = unmet(|cluster| cluster.nodes[1].stats.unowned_partitions = Some(2));
        assert_eq!(unowned, "n2 has keys of 2 partitions that it no longer replicates");
        let out_of_sync = unmet(|cluster| cluster.nodes[0].stats.out_of_sync_partitions = Some(1));
        assert_eq!(out_of_sync, "n1 is out of sync in 1 partitions");
        let leaving = unmet(|cluster| cluster.nodes[1].state = MemberState::Leaving);
        assert!(leaving.starts_with("n2 is leaving"), "{leaving}");
        let down = unmet(|cluster| cluster.nodes[2].state = MemberState::Leaving);
        assert!(down.starts_with("n3 is leaving"), "it is down, but may still have the only copy of a hint: {down}");
        assert!(unmet(|cluster| cluster.nodes[1].stats.hints = None).starts_with("n2 did not report"));
        assert!(
            unmet(|cluster| cluster.nodes[1].stats.in_sync_age_ms = None).starts_with("n2 has not been seen in sync")
        );
        let mut unreplicated = converged();
        unreplicated.layout.copies = 1;
        for node in &mut unreplicated.nodes {
            node.stats.in_sync_age_ms = None;
        }
        assert_eq!(not_converged_reason(&unreplicated, waited), None, "a single replica has nothing to compare with");
    }

    #[test]
    fn pending_transfers_prevent_convergence() {
        let mut cluster = converged();
        assert_eq!(pending_transfers(&cluster), None);
        cluster.nodes[0].stats.transfers_left = Some(3);
        assert_eq!(pending_transfers(&cluster).unwrap(), "n1 has not copied all its data");
        cluster.change = fixtures::change();
        assert_eq!(pending_transfers(&cluster).unwrap(), "a change to layout 4 is in progress (transfer)");
        assert_eq!(not_converged_reason(&cluster, Duration::from_secs(9)), pending_transfers(&cluster));
    }

    #[test]
    fn unknown_goal_lists_the_valid_ones() {
        let unmet = parse_choice("--for", "ready", GOALS).unwrap()(&cluster(&[("n2", "member", "up")]), Duration::ZERO);
        assert_eq!(unmet.unwrap(), "n1 is not a member");
        let error = parse_choice("--for", "readdy", GOALS).unwrap_err();
        assert_eq!((error.code, &*error.message), (2, "--for readdy: choose ready, converged, no-transfers"));
    }
}
