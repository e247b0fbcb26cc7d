//! `sloop wait`: waits until a cluster has reached a state.

use std::time::Duration;

use argh::FromArgs;
use hyper::StatusCode;
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Node};
use super::command::{CliError, CommandOutput, block_on};
use super::http::{AdminClient, GET_TIMEOUT};
use super::options::{AdminArgs, parse_choice, parse_duration_arg};

/// Time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest timeout of a check, even if little time is left. The node itself waits for other nodes for up to a
/// second.
const MIN_POLL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A node's figures can be this old. A comparison of copies counts only if it is younger than the wait by this much.
const MAX_STATS_AGE: Duration = Duration::from_millis(250);

/// Wait for a state of the cluster. The exit code is 1 if the time is over.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "wait")]
pub(super) struct Wait {
    /// ready: the node serves, and sees all members up; no-transfers: no layout change is in progress; converged: all
    /// data is equal on all owners
    #[argh(option, long = "for")]
    goal: String,
    /// how long to wait (30s)
    #[argh(option, default = "String::from(\"30s\")")]
    timeout: String,
    /// print JSON
    #[argh(switch)]
    json: bool,
}

/// Returns why the state is not reached after this time; `None` if it is reached.
type Unmet = fn(&Cluster, Duration) -> Option<String>;

/// The states that one can wait for.
const GOALS: [(&str, Unmet); 3] = [
    ("ready", |cluster, _waited| cluster.unready()),
    ("converged", Cluster::unconverged),
    ("no-transfers", |cluster, _waited| cluster.transferring()),
];

impl Wait {
    pub(super) fn run(self, node: &AdminArgs) -> Result<CommandOutput, CliError> {
        let unmet = parse_choice("--for", &self.goal, GOALS)?;
        let timeout = parse_duration_arg("--timeout", &self.timeout)?;
        let api = AdminClient::new(node)?;
        let (waited, reason) = block_on(wait(unmet, &api, timeout))?;
        let mut output = CommandOutput::default();
        if self.json {
            let (met, waited_ms) = (reason.is_none(), u64::try_from(waited.as_millis()).unwrap_or(u64::MAX));
            output =
                CommandOutput::json(&json!({"for": self.goal, "met": met, "reason": reason, "waited_ms": waited_ms}));
        }
        let late = |reason| CliError::failure(format!("not {} within {}: {reason}", self.goal, self.timeout));
        output.or_fail(reason.map(late))
    }
}

/// How long it took, and why the state was not reached.
async fn wait(unmet: Unmet, api: &AdminClient, timeout: Duration) -> Result<(Duration, Option<String>), CliError> {
    let begun = Instant::now();
    loop {
        let left = timeout.saturating_sub(begun.elapsed());
        let reason = match poll_cluster(api, left.clamp(MIN_POLL_TIMEOUT, GET_TIMEOUT)).await? {
            Ok(cluster) => unmet(&cluster, begun.elapsed()),
            Err(reason) => Some(reason),
        };
        if reason.is_none() || timeout <= begun.elapsed() {
            return Ok((begun.elapsed(), reason));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The cluster of a running node, or why it is not available yet. Fails if waiting would not help.
pub(super) async fn poll_cluster(api: &AdminClient, time_max: Duration) -> Result<Result<Cluster, String>, CliError> {
    let health = match api.get_response("/health/ready", time_max).await {
        Ok(health) => health,
        Err(failed) => return Ok(Err(failed.message)),
    };
    if health.status != StatusCode::OK {
        let response: Option<Json> = serde_json::from_slice(&health.body).ok();
        let status =
            response.as_ref().and_then(|response| response["status"].as_str()).unwrap_or("the node is not ready");
        return Ok(Err(status.to_owned()));
    }
    let answer = match api.get_response("/admin/cluster", time_max).await {
        Ok(answer) => answer,
        Err(failed) => return Ok(Err(failed.message)),
    };
    match api.parse(&answer) {
        Err(refused) if answer.status == StatusCode::SERVICE_UNAVAILABLE => Ok(Err(refused.message)),
        cluster => cluster.map(Ok),
    }
}

impl Cluster {
    /// Why the cluster is not ready: the node is not a member, or a member is not up or reports a
    /// problem. In a rolling restart, stopping the next node would then fail requests.
    pub(super) fn unready(&self) -> Option<String> {
        let me = &self.me;
        match self.node(me) {
            Some(node) if node.state == "member" => {}
            Some(node) if node.state == "staged" => return Some(self.staged(node)),
            _ => return Some(format!("{me} is not a member")),
        }
        let mut members = self.nodes.iter().filter(|node| node.state == "member");
        let absent = members.clone().filter(|node| node.liveness != "up").map(|node| &*node.name).collect::<Vec<_>>();
        if !absent.is_empty() {
            return Some(format!("{me} does not see {} up", absent.join(", ")));
        }
        members.find_map(|node| Some(node.problems.first()?.describe(&node.name)))
    }

    /// Why a layout change is not complete.
    fn transferring(&self) -> Option<String> {
        if let Some(change) = &self.change {
            return Some(format!("a change to layout {} is in progress ({})", change.to.number, change.step));
        }
        let busy = |node: &&Node| node.transfers_left.is_some_and(|left| 0 < left);
        self.nodes.iter().find(busy).map(|node| format!("{} has not copied all its data", node.name))
    }

    /// Why copies may differ. Only comparisons that were made during the wait count.
    fn unconverged(&self, waited: Duration) -> Option<String> {
        self.transferring().or_else(|| {
            let nodes = self.nodes.iter().filter(|node| node.state == "leaving" || node.liveness != "down");
            nodes.filter_map(|node| node.unconverged(waited, 1 < self.layout.copies)).next()
        })
    }
}

impl Node {
    fn unconverged(&self, waited: Duration, is_shared: bool) -> Option<String> {
        let name = &self.name;
        let some = |count: Option<u64>| count.filter(|count| 0 < *count);
        let is_fresh = |millis| Duration::from_millis(millis) + MAX_STATS_AGE < waited;
        if self.state == "leaving" {
            Some(format!("{name} is leaving, and has not handed over all its data"))
        } else if self.hints.is_none() {
            Some(format!(
                "{name} did not report its figures: check its address for HTTP, and that all nodes have the same \
                 cluster_secret_file"
            ))
        } else if let Some(hints) = some(self.hints) {
            Some(format!("{name} has {hints} hints to deliver"))
        } else if let Some(unowned_partitions) = some(self.unowned_partitions) {
            Some(format!("{name} has keys of {unowned_partitions} partitions that it does not own"))
        } else if let Some(out_of_sync_partitions) = some(self.out_of_sync_partitions) {
            Some(format!("{name} is out of sync in {out_of_sync_partitions} partitions"))
        } else if is_shared && self.state == "member" && !self.in_sync_age_ms.is_some_and(is_fresh) {
            Some(format!("{name} was not seen in sync since the wait began"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(nodes: &[(&str, &str, &str)]) -> Cluster {
        let node = |(name, state, liveness): &(&str, &str, &str)| {
            json!({"name": name, "address": "", "http": "", "state": state, "liveness": liveness, "zone": "",
                   "weight": 1, "partitions": 16, "share": 0.0})
        };
        let layout = json!({"number": 1, "n": 3, "r": 2, "w": 2, "copies": 1, "partitions": 16});
        let nodes: Vec<Json> = nodes.iter().map(node).collect();
        serde_json::from_value(json!({"cluster": "c", "layout": layout, "self": "n1", "nodes": nodes})).unwrap()
    }

    #[test]
    fn ready_is_a_member_that_sees_all_members_up() {
        let well = [("n1", "member", "up"), ("n2", "member", "up"), ("n3", "staged", "down")];
        assert_eq!(cluster(&well).unready(), None, "who is staged is no member");
        let staged = [("n1", "staged", "up"), ("n2", "member", "up")];
        assert!(cluster(&staged).unready().unwrap().starts_with("n1 has joined, and gets its data"));
        assert_eq!(cluster(&[("n2", "member", "up")]).unready().unwrap(), "n1 is not a member");
        let absent = [("n1", "member", "up"), ("n2", "member", "down"), ("n3", "member", "suspect")];
        assert_eq!(cluster(&absent).unready().unwrap(), "n1 does not see n2, n3 up");
        let mut unlinked = cluster(&well);
        let problems = json!([{"name": "link_connecting", "message": "no link", "advice": "Wait.", "blocking": false}]);
        unlinked.nodes[1].problems = serde_json::from_value(problems).unwrap();
        assert_eq!(unlinked.unready().unwrap(), "n2 reports: no link. Wait.");
        let mut draining = cluster(&well);
        let problems = json!([{"name": "stopping", "message": "it drains", "advice": "Wait.", "blocking": true}]);
        draining.nodes[1].problems = serde_json::from_value(problems).unwrap();
        assert_eq!(draining.unready().unwrap(), "n2 is not ready: it drains. Wait.");
    }

    /// Two members that were in sync 3 s ago.
    fn converged() -> Cluster {
        let mut cluster = cluster(&[("n1", "member", "up"), ("n2", "member", "up"), ("n3", "member", "down")]);
        cluster.layout.copies = 3;
        for node in &mut cluster.nodes[..2] {
            (node.hints, node.unowned_partitions, node.out_of_sync_partitions, node.in_sync_age_ms) =
                (Some(0), Some(0), Some(0), Some(3_000));
        }
        cluster
    }

    #[test]
    fn converged_means_in_sync_since_the_wait_began_and_no_hints() {
        let waited = Duration::from_secs(4);
        assert_eq!(converged().unconverged(waited), None, "nodes that are down are left out");
        let earlier = converged().unconverged(Duration::from_secs(3)).unwrap();
        assert_eq!(earlier, "n1 was not seen in sync since the wait began");
        let unmet = |change: fn(&mut Cluster)| {
            let mut cluster = converged();
            change(&mut cluster);
            cluster.unconverged(waited).unwrap()
        };
        assert_eq!(unmet(|cluster| cluster.nodes[1].hints = Some(5)), "n2 has 5 hints to deliver");
        let unowned_partitions = unmet(|cluster| cluster.nodes[1].unowned_partitions = Some(2));
        assert_eq!(unowned_partitions, "n2 has keys of 2 partitions that it does not own");
        let out_of_sync_partitions = unmet(|cluster| cluster.nodes[0].out_of_sync_partitions = Some(1));
        assert_eq!(out_of_sync_partitions, "n1 is out of sync in 1 partitions");
        let leaving = unmet(|cluster| cluster.nodes[1].state = "leaving".to_owned());
        assert!(leaving.starts_with("n2 is leaving"), "{leaving}");
        let left = unmet(|cluster| cluster.nodes[2].state = "leaving".to_owned());
        assert!(left.starts_with("n3 is leaving"), "it is down, and may still have the only copy of a hint: {left}");
        assert!(unmet(|cluster| cluster.nodes[1].hints = None).starts_with("n2 did not report"));
        assert!(unmet(|cluster| cluster.nodes[1].in_sync_age_ms = None).starts_with("n2 was not seen in sync"));
        let mut alone = converged();
        (alone.layout.copies, alone.nodes[0].in_sync_age_ms, alone.nodes[1].in_sync_age_ms) = (1, None, None);
        assert_eq!(alone.unconverged(waited), None, "with one copy there is nobody to agree with");
    }

    #[test]
    fn transfers_end_with_the_change_and_its_last_fetch() {
        let mut cluster = converged();
        assert_eq!(cluster.transferring(), None);
        cluster.nodes[0].transfers_left = Some(3);
        assert_eq!(cluster.transferring().unwrap(), "n1 has not copied all its data");
        cluster.change = serde_json::from_value(json!({"to": {"number": 4}, "step": "transfer"})).unwrap();
        assert_eq!(cluster.transferring().unwrap(), "a change to layout 4 is in progress (transfer)");
        assert_eq!(cluster.unconverged(Duration::from_secs(9)), cluster.transferring());
    }

    #[test]
    fn an_unknown_goal_is_refused_with_the_known_ones() {
        let unmet = parse_choice("--for", "ready", GOALS).unwrap()(&cluster(&[("n2", "member", "up")]), Duration::ZERO);
        assert_eq!(unmet.unwrap(), "n1 is not a member");
        let failed = parse_choice("--for", "readdy", GOALS).unwrap_err();
        assert_eq!((failed.code, &*failed.message), (2, "--for readdy: choose ready, converged, no-transfers"));
    }
}
