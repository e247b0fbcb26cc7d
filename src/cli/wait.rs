//! `sloop wait`: polls a cluster until it reaches a given state.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use argh::FromArgs;
use serde_json::json;
use sloop_admin_api::client::StatusCode;
use sloop_admin_api::cluster::{ClusterStatus, MemberState, MemberStatus};
use sloop_admin_api::health::Goal;
use tokio::time::{Instant, sleep};

use super::command::{CliError, CommandOutput, block_on, print_stderr};
use super::http::{AdminClient, GET_TIMEOUT, POLL_INTERVAL, printable};
use super::options::{AdminArgs, parse_choice, parse_duration_arg};

/// Minimum timeout of a poll, even close to the deadline. The node itself waits up to a second for other nodes.
const MIN_POLL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum age of a node's statistics. An anti-entropy comparison counts only if it happened at least this long after
/// the wait started.
const MAX_STATS_AGE: Duration = Duration::from_millis(250);

/// Wait until the cluster meets a condition. On a timeout, exits with 1, or with 5 if the node does not respond.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "wait", help_triggers("-h", "--help"))]
pub(super) struct Wait {
    /// condition to wait for: ready (all members are serving and have their data), no-transfers (no layout change is in
    /// progress) or converged (the replicas agree on all earlier writes)
    #[argh(option, long = "for")]
    goal: String,
    /// maximum time to wait (default: 30s)
    #[argh(option, default = "String::from(\"30s\")")]
    timeout: String,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

/// After this time, a user at a terminal learns what the command is waiting for.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);

/// The values of `--for`.
const GOALS: [(&str, Goal); 3] =
    [("ready", Goal::Ready), ("converged", Goal::Converged), ("no-transfers", Goal::NoTransfers)];

impl Wait {
    pub(super) fn run(self, node: &AdminArgs) -> Result<CommandOutput, CliError> {
        let goal = parse_choice("--for", &self.goal, GOALS)?;
        let timeout = parse_duration_arg("--timeout", &self.timeout)?;
        let api = AdminClient::new(node)?;
        let (waited, unmet) = block_on(wait(goal, &api, timeout))?;
        let mut output = CommandOutput::default();
        if self.json {
            let reason = unmet.as_ref().map(|error| &error.message);
            let met = reason.is_none();
            let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
            output =
                CommandOutput::json(&json!({"for": self.goal, "met": met, "reason": reason, "waited_ms": waited_ms}));
        }
        output.or_fail(unmet.map(|error| {
            let message = format!("not {} within {}: {}", self.goal, self.timeout, error.message);
            CliError { message, ..error }
        }))
    }
}

/// Polls until the goal is reached or the timeout expires. Returns the time waited and, after a timeout, the reason.
async fn wait(goal: Goal, api: &AdminClient, timeout: Duration) -> Result<(Duration, Option<CliError>), CliError> {
    let started = Instant::now();
    let mut must_explain = io::stderr().is_terminal();
    loop {
        let waited = started.elapsed();
        let left = timeout.saturating_sub(waited);
        let unmet = match poll_cluster(api, left.clamp(MIN_POLL_TIMEOUT, GET_TIMEOUT)).await? {
            Ok(cluster) => unmet_reason(goal, &cluster, waited).map(CliError::negative),
            Err(error) => Some(error),
        };
        if unmet.is_none() || started.elapsed() >= timeout {
            return Ok((started.elapsed(), unmet));
        }
        if let Some(error) = unmet.filter(|_| must_explain && waited >= EXPLAIN_AFTER) {
            print_stderr(&format!("sloop: still waiting: {}", error.message));
            must_explain = false;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the cluster status, or why it is not available yet. Fails if waiting would not help.
pub(super) async fn poll_cluster(
    api: &AdminClient,
    timeout: Duration,
) -> Result<Result<ClusterStatus, CliError>, CliError> {
    let response = match api.send("/admin/cluster", None, timeout).await {
        Ok(response) => response,
        Err(error) => return Ok(Err(error)),
    };
    match api.parse(&response).and_then(printable) {
        Err(error) if response.status == StatusCode::SERVICE_UNAVAILABLE => Ok(Err(CliError::negative(error.message))),
        cluster => cluster.map(Ok),
    }
}

/// Returns why the cluster has not reached a goal, or `None` if it has.
fn unmet_reason(goal: Goal, cluster: &ClusterStatus, waited: Duration) -> Option<String> {
    match cluster.health.blocker(goal) {
        Some(finding) => Some(finding.to_string()),
        None if goal == Goal::Converged => {
            cluster.nodes.iter().find_map(|node| pending_work(node, waited, cluster.layout.copies > 1))
        }
        None => None,
    }
}

/// Returns why a healthy node may still differ from other replicas in a write from before the wait. Under load, there
/// are always newer hints, differences and copies on fallbacks. Only comparisons made during the wait count.
fn pending_work(node: &MemberStatus, waited: Duration, is_replicated: bool) -> Option<String> {
    let MemberStatus { name, state, stats, .. } = node;
    let is_new = |age_ms: Option<u64>| age_ms.is_some_and(|age| Duration::from_millis(age) + MAX_STATS_AGE < waited);
    let is_verified = is_new(stats.in_sync_age_ms);
    let has_old_handoff = !is_new(stats.handoff_age_ms);
    if has_old_handoff && let Some(hints @ 1..) = stats.hints {
        Some(format!("{name} has {hints} hints to deliver"))
    } else if has_old_handoff && let Some(partitions @ 1..) = stats.unowned_partitions {
        Some(format!("{name} has keys of {partitions} partitions that it no longer replicates"))
    } else if !is_new(stats.out_of_sync_ms)
        && let Some(partitions @ 1..) = stats.out_of_sync_partitions
    {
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

    /// Returns a cluster of two members that were in sync 3 s ago.
    fn converged() -> ClusterStatus {
        let mut cluster = fixtures::cluster(&["n1", "n2"].map(|name| fixtures::node(name, "member", "up")));
        for node in &mut cluster.nodes {
            node.stats.in_sync_age_ms = Some(3_000);
        }
        cluster
    }

    #[test]
    fn converged_requires_fresh_sync_and_no_hints() {
        let waited = Duration::from_secs(4);
        assert_eq!(unmet_reason(Goal::Converged, &converged(), waited), None);
        let too_early = unmet_reason(Goal::Converged, &converged(), Duration::from_secs(3)).unwrap();
        assert_eq!(too_early, "n1 has not been seen in sync since the wait started");
        let unmet = |change: fn(&mut ClusterStatus)| {
            let mut cluster = converged();
            change(&mut cluster);
            unmet_reason(Goal::Converged, &cluster, waited).unwrap()
        };
        assert_eq!(unmet(|cluster| cluster.nodes[1].stats.hints = Some(5)), "n2 has 5 hints to deliver");
        let unowned = unmet(|cluster| cluster.nodes[1].stats.unowned_partitions = Some(2));
        assert_eq!(unowned, "n2 has keys of 2 partitions that it no longer replicates");
        let out_of_sync = unmet(|cluster| cluster.nodes[0].stats.out_of_sync_partitions = Some(1));
        assert_eq!(out_of_sync, "n1 is out of sync in 1 partitions");
        assert!(
            unmet(|cluster| cluster.nodes[1].stats.in_sync_age_ms = None).starts_with("n2 has not been seen in sync")
        );
        let mut unreplicated = converged();
        unreplicated.layout.copies = 1;
        for node in &mut unreplicated.nodes {
            node.stats.in_sync_age_ms = None;
        }
        assert_eq!(
            unmet_reason(Goal::Converged, &unreplicated, waited),
            None,
            "a single replica has nothing to compare with"
        );
    }

    #[test]
    fn work_from_after_the_start_does_not_delay_convergence() {
        for (out_of_sync_ms, handoff_age_ms, is_converged) in
            [(3_000, 3_000, true), (5_000, 3_000, false), (3_000, 5_000, false)]
        {
            let mut cluster = converged();
            let stats = &mut cluster.nodes[0].stats;
            (stats.hints, stats.out_of_sync_partitions, stats.unowned_partitions) = (Some(5), Some(1), Some(2));
            (stats.out_of_sync_ms, stats.handoff_age_ms) = (Some(out_of_sync_ms), Some(handoff_age_ms));
            assert_eq!(unmet_reason(Goal::Converged, &cluster, Duration::from_secs(4)).is_none(), is_converged);
        }
    }

    #[test]
    fn finding_blocks_only_its_goals() {
        let mut cluster = converged();
        let finding = json!({"name": "any", "severity": "info", "summary": "A", "cause": "B.", "advice": "C.",
                             "blocks": ["converged"]});
        cluster.health.findings.push(serde_json::from_value(finding).unwrap());
        let reasons = GOALS.map(|(_, goal)| unmet_reason(goal, &cluster, Duration::from_secs(9)));
        assert_eq!(reasons, [None, Some("A. B. C.".to_owned()), None]);
    }

    #[test]
    fn finding_of_a_later_version_still_blocks() {
        let mut cluster = converged();
        let finding = json!({"name": "new", "severity": "new", "summary": "A", "cause": "B.", "advice": "C.",
                             "blocks": ["new", "ready"], "new": 1});
        cluster.health.findings.push(serde_json::from_value(finding).unwrap());
        assert!(cluster.health.blocker(Goal::Ready).is_some());
    }

    #[test]
    fn unknown_goal_lists_the_valid_ones() {
        let error = parse_choice("--for", "readdy", GOALS).unwrap_err();
        assert_eq!((error.code, &*error.message), (2, "--for readdy: choose ready, converged, no-transfers"));
    }
}
