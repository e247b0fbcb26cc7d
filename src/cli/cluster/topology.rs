//! The commands that stage topology changes, show the plan, and commit or cancel it.

use std::time::Duration;

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_admin_api::cluster::{ClusterStatus, MemberStatus};
use sloop_admin_api::explanation::PlanExplanation;
use sloop_admin_api::topology::{ChangePlan, NodePlan, format_partitions};
use sloop_wire::quorum::parse_quorum;

use crate::command::{CliError, CommandOutput, confirm};
use crate::format::{age, bytes, format_or_unknown, table};
use crate::http::{AdminClient, POLL_INTERVAL, printable};

/// How long `cancel` waits for the members to agree.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(15);

/// Stage the decommissioning of a node. It hands off its data and leaves. Takes effect on `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "leave", help_triggers("-h", "--help"))]
pub(super) struct Leave {
    /// name of the node
    #[argh(positional)]
    node: String,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the new plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Stage the removal of a dead node. The other nodes re-replicate its data. Takes effect on `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "remove", help_triggers("-h", "--help"))]
pub(super) struct Remove {
    /// name of the node
    #[argh(positional)]
    node: String,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the new plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Stage the replacement of a dead node. Its successor is either a node that has joined (--by), or a new node with the
/// same name and an empty data directory. Takes effect on `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "replace", help_triggers("-h", "--help"))]
pub(super) struct Replace {
    /// name of the dead node
    #[argh(positional)]
    node: String,
    /// name of the replacement node
    #[argh(option)]
    by: Option<String>,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the new plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Stage a new weight for a node. This sets its share of the data relative to the other nodes. Takes effect on
/// `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "weight", help_triggers("-h", "--help"))]
pub(super) struct Weight {
    /// name of the node
    #[argh(positional)]
    pub(super) node: String,
    /// new weight, at least 1
    #[argh(positional)]
    pub(super) weight: u32,
    /// print the new plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Stage a new zone (failure domain) for a node. The replicas of a key are spread evenly over the zones. Takes effect
/// on `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "zone", help_triggers("-h", "--help"))]
pub(super) struct Zone {
    /// name of the node
    #[argh(positional)]
    pub(super) node: String,
    /// new zone, or "" for none
    #[argh(positional)]
    pub(super) zone: String,
    /// print the new plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Stage a new replication factor. A quorum that is a majority stays one, and any other keeps its value unless you give
/// a new one. Takes effect on `commit`.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "replicas", help_triggers("-h", "--help"))]
pub(super) struct Replicas {
    /// new number of replicas of each key
    #[argh(positional)]
    pub(super) replicas: u8,
    /// new default read quorum R: a number, or `local`
    #[argh(option, from_str_fn(parse_quorum))]
    pub(super) read_quorum: Option<u8>,
    /// new default write quorum W: a number, or `local`
    #[argh(option, from_str_fn(parse_quorum))]
    pub(super) write_quorum: Option<u8>,
    /// print the new plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Apply all staged changes by starting a layout change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "commit", help_triggers("-h", "--help"))]
pub(super) struct Commit {
    /// recreate the partitions that have lost all of their replicas, without their keys
    #[argh(switch)]
    accept_data_loss: bool,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the remaining plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Discard all staged changes, except for pending joins.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "clear", help_triggers("-h", "--help"))]
pub(super) struct Clear {
    /// print the remaining plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Cancel the layout change in progress. The previous layout stays. This is possible until all transfers have
/// finished, and loses no writes.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "cancel", help_triggers("-h", "--help"))]
pub(super) struct Cancel {
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the remaining plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Show the staged changes and how much data they would move.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "plan", help_triggers("-h", "--help"))]
pub(super) struct ShowPlan {
    /// print the JSON response from /admin/cluster/plan
    #[argh(switch)]
    pub(super) json: bool,
}

impl Leave {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let consequence = "it hands them over to the other members and leaves.";
        confirm_change(api, &self.node, consequence, self.yes).await?;
        stage(api, "leave", &json!({"node": self.node}), self.json).await
    }
}

impl Remove {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let name = &self.node;
        let consequence = format!(
            "these replicas count as lost, and the other members rebuild them. Writes that only {name} has are lost, \
             and {name} can never return with its present data."
        );
        confirm_change(api, name, &consequence, self.yes).await?;
        stage(api, "remove", &json!({"node": name}), self.json).await
    }
}

impl Replace {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let name = &self.node;
        let by = match &self.by {
            Some(by) => by.clone(),
            None => format!("a node that starts as {name} on an empty data directory"),
        };
        let consequence = format!(
            "{by} takes its place, and copies the data from the other replicas. Writes that only {name} has are lost, \
             and {name} can never return with its present data."
        );
        confirm_change(api, name, &consequence, self.yes).await?;
        stage(api, "replace", &json!({"node": name, "by": self.by}), self.json).await
    }
}

impl Commit {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let plan: ChangePlan = api.get("/admin/cluster/plan").await?;
        let lost: &[u16] = if self.accept_data_loss { &plan.lost_partitions } else { &[] };
        if plan.rejection.is_none() || !lost.is_empty() {
            let mut costs = CommandOutput::default();
            add_costs(&mut costs, &plan);
            confirm(String::from_utf8_lossy(&costs.0).trim_end(), self.yes)?;
        }
        let response = api.post("/admin/cluster/commit", &json!({"acceptDataLoss": lost})).await?;
        if self.json {
            return Ok(CommandOutput::json(&response));
        }
        let mut output = CommandOutput::from(match response["pending"]["number"].as_u64() {
            _ if plan.cancel_waits_for.is_some() => {
                "The cancellation continues, and the lost replicas are restored once it has ended. If `sloop cluster \
                 plan` then shows a staged replacement or an obstacle, they need another commit.\n"
                    .to_owned()
            }
            Some(number) if plan.pending.is_some() => format!(
                "The change to layout {number} continues, and the lost replicas are restored after it. `sloop wait \
                 --for no-transfers` waits for both.\n"
            ),
            Some(number) => format!(
                "The change to layout {number} has started. `sloop cluster transfers` shows its progress, `sloop \
                 wait --for no-transfers` waits for it to finish.\n"
            ),
            None => "committed\n".to_owned(),
        });
        if self.yes {
            for warning in &plan.warnings {
                output.line(&format!("Warning: {warning}"));
            }
        }
        if !lost.is_empty() {
            output.line(&format!(
                "{} partitions start again empty. After the change, fill them from a backup:\n  sloop backup restore \
                 BACKUP --partitions {}",
                lost.len(),
                format_partitions(lost)
            ));
        }
        Ok(output)
    }
}

impl Cancel {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let before: ChangePlan = api.get("/admin/cluster/plan").await?;
        let number = before.stored.number + 1;
        if before.pending.is_some() {
            confirm(
                &format!("The change to layout {number} stops, and the copies that it has made are deleted."),
                self.yes,
            )?;
        }
        let mut plan: ChangePlan = printable(api.post("/admin/cluster/cancel", &json!({})).await?)?;
        let started = tokio::time::Instant::now();
        while let Some(cancellation) = PlanExplanation::of(&plan).cancellation {
            if started.elapsed() > CANCEL_TIMEOUT {
                return Err(CliError::failure(cancellation));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            plan = api.get("/admin/cluster/plan").await?;
        }
        // A cancellation skips the number of the cancelled layout.
        if plan.stored.number <= number {
            return Err(CliError::failure(format!(
                "the change to layout {number} went ahead before all members had agreed to cancel it: see `sloop \
                 cluster transfers`"
            )));
        }
        if self.json {
            return Ok(CommandOutput::json(&serde_json::to_value(plan)?));
        }
        let mut output = CommandOutput::from(format!(
            "The change to layout {number} is cancelled. `sloop wait --for converged` waits until its copies are \
             deleted.\n"
        ));
        for change in PlanExplanation::of(&plan).changes {
            output.line(&format!("Still staged: {change}"));
        }
        Ok(output)
    }
}

/// Stages a change, and renders the resulting plan.
pub(super) async fn stage(
    api: &AdminClient,
    command: &str,
    body: &Json,
    is_json: bool,
) -> Result<CommandOutput, CliError> {
    let response = api.post(&format!("/admin/cluster/{command}"), body).await?;
    if is_json { Ok(CommandOutput::json(&response)) } else { Ok(render_plan(&printable(response)?)) }
}

/// Describes the node's data and the `consequence` of the change, and asks for confirmation unless `yes` is set. Fails
/// if the node does not exist.
async fn confirm_change(api: &AdminClient, name: &str, consequence: &str, yes: bool) -> Result<(), CliError> {
    let cluster: ClusterStatus = api.get("/admin/cluster").await?;
    let unknown = || CliError::failure(format!("there is no node {name:?}: `sloop cluster status` lists the nodes"));
    let MemberStatus { partitions, stats, .. } = cluster.node(name).ok_or_else(unknown)?;
    let data = match (stats.keys, stats.bytes) {
        (Some(keys), Some(size)) => format!(": {keys} keys, {}", bytes(size)),
        _ => String::new(),
    };
    let summary = format!("{name} replicates {partitions} of {} partitions{data}", cluster.layout.partitions);
    confirm(&format!("{summary}. After `sloop cluster commit`, {consequence}"), yes)
}

/// Formats a plan: the staged changes, their cost, and the next step.
pub(super) fn render_plan(plan: &ChangePlan) -> CommandOutput {
    let mut output = CommandOutput::default();
    let explanation = PlanExplanation::of(plan);
    if let Some(pending) = &plan.pending {
        let change = format!("A change from layout {} to {} is in progress", plan.stored.number, pending.number);
        output.line(&match &explanation.cancellation {
            Some(cancellation) => format!("{change}, and {cancellation}."),
            None => format!("{change}: `sloop cluster transfers` shows it."),
        });
    }
    for departure in &explanation.departures {
        output.line(departure);
    }
    if plan.staged.is_empty() {
        output.line("No changes are staged.");
        return output;
    }
    add_costs(&mut output, plan);
    match &plan.rejection {
        _ if explanation.is_queued => output.line("This follows the change in progress by itself."),
        None => output.line("Start the change with `sloop cluster commit`, or drop it with `sloop cluster clear`."),
        Some(reason) => output.line(&format!("Cannot commit yet: {reason}")),
    }
    output
}

/// Appends the staged changes, and a table of the data that each node has to copy.
fn add_costs(output: &mut CommandOutput, plan: &ChangePlan) {
    output.line(&format!("staged changes to layout {}:", plan.pending.as_ref().unwrap_or(&plan.stored).number));
    let PlanExplanation { changes, warnings, consequences, .. } = PlanExplanation::of(plan);
    for (staged, change) in plan.staged.iter().zip(changes) {
        let note = if staged.is_committed { " (committed)" } else { "" };
        output.line(&format!("  {change}{note}"));
    }
    table(output, &["NODE", "ZONE", "PARTITIONS", "AFTER", "GAINS", "BYTES", "TIME"], plan.nodes.iter().map(row));
    output.line(&format!(
        "~{} to copy, in ~{} or more at {} per second per node. Every key will have {} {}.",
        format_or_unknown(plan.estimated_bytes, bytes),
        format_or_unknown(plan.estimated_ms, age),
        bytes(plan.rate),
        plan.copies,
        if plan.copies == 1 { "replica" } else { "replicas" }
    ));
    for consequence in consequences {
        output.line(&consequence);
    }
    for warning in warnings {
        output.line(&format!("Warning: {warning}"));
    }
}

fn row(node: &NodePlan) -> [String; 7] {
    let estimate = |text| if node.gains == 0 { "-".to_owned() } else { format!("~{text}") };
    [
        node.name.clone(),
        if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
        node.before.to_string(),
        node.after.to_string(),
        node.gains.to_string(),
        estimate(format_or_unknown(node.estimated_bytes, bytes)),
        estimate(format_or_unknown(node.estimated_ms, age)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(rejection: Option<&str>) -> Json {
        let staged = json!([{"node": "n4", "change": "join", "isCommitted": false},
                            {"node": "n1", "change": "weight", "from": "1", "to": "2", "isCommitted": false}]);
        let load = |name: &str, before: u32, after: u32, gains: u32| {
            let size = u64::from(gains) << 20;
            let time = gains * 10;
            json!({"name": name, "before": before, "after": after, "gains": gains, "estimatedBytes": size,
                   "estimatedMs": time, "zone": ""})
        };
        json!({"stored": {"number": 3, "hash": "a"}, "pending": null, "copies": 3, "rate": 64 << 20,
               "readQuorum": 2, "writeQuorum": 2,
               "staged": staged, "nodes": [load("n1", 16, 14, 0), load("n4", 0, 12, 12)],
               "estimatedBytes": 12 << 20, "estimatedMs": 120, "partitionsWithoutMajority": 0,
               "lostPartitions": [], "warnings": [], "rejection": rejection})
    }

    fn rendered(plan: Json) -> String {
        String::from_utf8(render_plan(&serde_json::from_value(plan).unwrap()).0).unwrap()
    }

    #[test]
    fn plan_shows_partitions_bytes_and_duration() {
        assert_eq!(
            rendered(plan(None)),
            "staged changes to layout 3:\n  n4 joins\n  n1 gets weight 2 instead of 1\n\
             NODE  ZONE  PARTITIONS  AFTER  GAINS  BYTES      TIME\n\
             n1    -     16          14     0      -          -\n\
             n4    -     0           12     12     ~12.0 MiB  ~0.1 s\n\
             ~12.0 MiB to copy, in ~0.1 s or more at 64.0 MiB per second per node. Every key will have 3 replicas.\n\
             Start the change with `sloop cluster commit`, or drop it with `sloop cluster clear`.\n"
        );
    }

    #[test]
    fn plan_shows_rejection_and_pending_change() {
        assert!(rendered(plan(Some("n2 is down"))).ends_with("Cannot commit yet: n2 is down\n"));
        let mut pending = plan(None);
        pending["staged"] = json!([]);
        pending["pending"] = json!({"number": 4, "hash": "b"});
        let output = rendered(pending);
        assert!(output.starts_with("A change from layout 3 to 4 is in progress"), "{output}");
        assert!(output.ends_with("No changes are staged.\n"), "{output}");
    }

    #[test]
    fn plan_warns_of_a_lost_majority() {
        let mut risky = plan(None);
        risky["partitionsWithoutMajority"] = json!(7);
        assert!(rendered(risky).contains("\nWarning: 7 partitions lose half of their replicas or more."));
    }

    #[test]
    fn plan_names_lost_partitions() {
        let mut lossy = plan(None);
        lossy["lostPartitions"] = json!([3, 7, 10, 11, 12]);
        assert!(rendered(lossy).contains("all of their keys are lost: 3,7,10-12\n"));
    }

    #[test]
    fn replacement_explains_how_to_start_the_node() {
        let mut replaced = plan(None);
        replaced["staged"] = json!([{"node": "n2", "change": "replace", "hasJoined": false, "isCommitted": false}]);
        assert!(rendered(replaced.clone()).contains("--name n2, --join"));
        replaced["staged"][0]["hasJoined"] = json!(true);
        assert!(rendered(replaced).contains("n2 is replaced by an empty node of the same name"));
    }
}
