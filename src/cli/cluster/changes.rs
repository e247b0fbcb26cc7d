//! Changes of the cluster: the commands that stage them, the plan, and the commit, which starts them together.

use argh::FromArgs;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::status::{Cluster, Node, Stamp};
use crate::command::{CliError, CommandOutput, confirm};
use crate::format::{age, bytes, or_unknown, table};
use crate::http::AdminClient;

/// Stage that a node hands over its data, and leaves. `commit` starts the change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "leave")]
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

/// Stage that a dead node is removed. The other nodes make new copies of its data. `commit` starts the change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "remove")]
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

/// Stage that a dead node is replaced: by a node that has joined (--by), or by a new node with the same name and an
/// empty data directory. `commit` starts the change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "replace")]
pub(super) struct Replace {
    /// name of the dead node
    #[argh(positional)]
    node: String,
    /// name of the node that takes its place
    #[argh(option)]
    by: Option<String>,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the new plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Stage a new weight: the node's share of the data, relative to the other nodes. `commit` starts the change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "weight")]
pub(super) struct Weight {
    /// name of the node
    #[argh(positional)]
    pub(super) node: String,
    /// the weight, 1 or more
    #[argh(positional)]
    pub(super) weight: u32,
    /// print the new plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Stage a new zone: copies of a key are in different zones. `commit` starts the change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "zone")]
pub(super) struct Zone {
    /// name of the node
    #[argh(positional)]
    pub(super) node: String,
    /// the zone, "" for none
    #[argh(positional)]
    pub(super) zone: String,
    /// print the new plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Start a layout change with all staged changes.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "commit")]
pub(super) struct Commit {
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the remaining plan as JSON
    #[argh(switch)]
    json: bool,
}

/// Drop all staged changes. Nodes that have joined stay staged.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "clear")]
pub(super) struct Clear {
    /// print the remaining plan as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// Show the staged changes, and what a commit would copy.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "plan")]
pub(super) struct ShowPlan {
    /// print the JSON of /admin/cluster/plan
    #[argh(switch)]
    pub(super) json: bool,
}

impl Leave {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let then = "it hands them over to the other members, and leaves.";
        confirm_change(api, &self.node, then, self.yes).await?;
        stage(api, "leave", &json!({"node": self.node}), self.json).await
    }
}

impl Remove {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let name = &self.node;
        let then = format!(
            "these copies count as lost, and the other members make new ones. Writes that only {name} has are lost, \
             and {name} can never return with its present data."
        );
        confirm_change(api, name, &then, self.yes).await?;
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
        let then = format!(
            "{by} takes its place, and copies the data from the other owners. Writes that only {name} has are lost, \
             and {name} can never return with its present data."
        );
        confirm_change(api, name, &then, self.yes).await?;
        stage(api, "replace", &json!({"node": name, "by": self.by}), self.json).await
    }
}

impl Commit {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let plan: Plan = api.get("/admin/cluster/plan").await?;
        if plan.refusal.is_none() {
            let mut costs = CommandOutput::default();
            plan.costs(&mut costs);
            confirm(String::from_utf8_lossy(&costs.0).trim_end(), self.yes)?;
        }
        let left: Json = api.post("/admin/cluster/commit", &json!({})).await?;
        if self.json {
            return Ok(CommandOutput::json(&left));
        }
        Ok(CommandOutput::from(match left["pending"]["number"].as_u64() {
            Some(number) => format!(
                "The change to layout {number} has started. `sloop cluster transfers` shows its progress, `sloop \
                 wait --for no-transfers` waits for its end.\n"
            ),
            None => "committed\n".to_owned(),
        }))
    }
}

/// Stages a change, and shows the resulting plan.
pub(super) async fn stage(
    api: &AdminClient,
    order: &str,
    body: &Json,
    is_json: bool,
) -> Result<CommandOutput, CliError> {
    let response: Json = api.post(&format!("/admin/cluster/{order}"), body).await?;
    if is_json { Ok(CommandOutput::json(&response)) } else { Ok(serde_json::from_value::<Plan>(response)?.shown()) }
}

/// Says what the node owns, and what happens `then` with its copies, and asks for confirmation unless `is_sure`. Fails
/// also if there is no such node.
async fn confirm_change(api: &AdminClient, name: &str, then: &str, is_sure: bool) -> Result<(), CliError> {
    let cluster: Cluster = api.get("/admin/cluster").await?;
    let unknown = || CliError::failure(format!("there is no node \"{name}\": `sloop cluster status` lists the nodes"));
    let Node { partitions, keys, bytes: size, .. } = cluster.node(name).ok_or_else(unknown)?;
    let data = match (keys, size) {
        (Some(keys), Some(size)) => format!(": {keys} keys, {}", bytes(*size)),
        _ => String::new(),
    };
    let owns = format!("{name} owns copies of {partitions} of {} partitions{data}", cluster.layout.partitions);
    confirm(&format!("{owns}. After `sloop cluster commit`, {then}"), is_sure)
}

/// The response of `/admin/cluster/plan`, and of each order.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    stored: Stamp,
    pending: Option<Stamp>,
    staged: Vec<Staged>,
    nodes: Vec<Load>,
    copies: u32,
    rate: u64,
    estimated_bytes: Option<u64>,
    estimated_ms: Option<u64>,
    refusal: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Staged {
    node: String,
    change: String,
    from: Option<String>,
    to: Option<String>,
    is_there: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Load {
    name: String,
    before: u32,
    after: u32,
    gains: u32,
    estimated_bytes: Option<u64>,
    estimated_ms: Option<u64>,
}

impl Plan {
    /// Formats the plan for people: a line for each staged change and each node, the costs, and the next step.
    pub(super) fn shown(&self) -> CommandOutput {
        let mut output = CommandOutput::default();
        if let Some(pending) = &self.pending {
            let (from, to) = (self.stored.number, pending.number);
            let change = format!("A change from layout {from} to {to} is in progress");
            output.line(&format!("{change}: `sloop cluster transfers` shows it."));
        }
        if self.staged.is_empty() {
            output.line("No changes are staged.");
            return output;
        }
        self.costs(&mut output);
        match &self.refusal {
            None => output.line("Start the change with `sloop cluster commit`, or drop it with `sloop cluster clear`."),
            Some(refusal) => output.line(&format!("A commit is not possible now: {refusal}")),
        }
        output
    }

    /// Adds the staged changes with their costs.
    fn costs(&self, output: &mut CommandOutput) {
        output.line(&format!("staged changes to layout {}:", self.stored.number));
        self.staged.iter().for_each(|staged| output.line(&format!("  {}", staged.words())));
        table(output, &["NODE", "OWNS", "WILL OWN", "GAINS", "BYTES", "TIME"], self.nodes.iter().map(Load::row));
        let (all, time) = (or_unknown(self.estimated_bytes, bytes), or_unknown(self.estimated_ms, age));
        let (rate, copies) = (bytes(self.rate), self.copies);
        output.line(&format!(
            "~{all} to copy, in ~{time} or more at {rate} a second for each node. Every key will have {copies} {}.",
            if copies == 1 { "copy" } else { "copies" }
        ));
    }
}

impl Staged {
    fn words(&self) -> String {
        let Staged { node, change, from, to, is_there } = self;
        let (from, to) = (from.as_deref().unwrap_or(""), to.as_deref().unwrap_or(""));
        match &**change {
            "join" => format!("{node} joins"),
            "leave" => format!("{node} hands over its data, and leaves"),
            "remove" => format!("{node} is removed, and its copies count as lost"),
            "replace" if *is_there == Some(true) => format!("{node} is replaced by an empty node of the same name"),
            "replace" => format!(
                "{node} waits for its replacement: start a node with --name {node}, --join and an empty --data-dir"
            ),
            "weight" => format!("{node} gets weight {to} instead of {from}"),
            "zone" => format!("{node} gets zone \"{to}\" instead of \"{from}\""),
            other => format!("{node}: {other}"),
        }
    }
}

impl Load {
    fn row(&self) -> [String; 6] {
        let [before, after, gains] = [self.before, self.after, self.gains].map(|partitions| partitions.to_string());
        let (size, time) = match self.gains {
            0 => ("-".to_owned(), "-".to_owned()),
            _ => {
                let (size, time) = (or_unknown(self.estimated_bytes, bytes), or_unknown(self.estimated_ms, age));
                (format!("~{size}"), format!("~{time}"))
            }
        };
        [self.name.clone(), before, after, gains, size, time]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(refusal: Option<&str>) -> Json {
        let staged = |node: &str, change: &str| {
            json!({"node": node, "change": change, "from": null, "to": null,
                                                       "isThere": null})
        };
        let mut weight = staged("n1", "weight");
        (weight["from"], weight["to"]) = (json!("1"), json!("2"));
        let load = |name: &str, before: u32, after: u32, gains: u32| {
            let (size, time) = (u64::from(gains) << 20, gains * 10);
            json!({"name": name, "before": before, "after": after, "gains": gains, "estimatedBytes": size,
                   "estimatedMs": time})
        };
        json!({"stored": {"number": 3, "hash": "a"}, "pending": null, "copies": 3, "rate": 64 << 20,
               "staged": [staged("n4", "join"), weight], "nodes": [load("n1", 16, 14, 0), load("n4", 0, 12, 12)],
               "estimatedBytes": 12 << 20, "estimatedMs": 120, "refusal": refusal})
    }

    fn shown(plan: Json) -> String {
        String::from_utf8(serde_json::from_value::<Plan>(plan).unwrap().shown().0).unwrap()
    }

    #[test]
    fn a_plan_says_what_each_node_owns_and_fetches_and_how_long_that_takes() {
        assert_eq!(
            shown(plan(None)),
            "staged changes to layout 3:\n  n4 joins\n  n1 gets weight 2 instead of 1\n\
             NODE  OWNS  WILL OWN  GAINS  BYTES      TIME\n\
             n1    16    14        0      -          -\n\
             n4    0     12        12     ~12.0 MiB  ~0.1 s\n\
             ~12.0 MiB to copy, in ~0.1 s or more at 64.0 MiB a second for each node. Every key will have 3 copies.\n\
             Start the change with `sloop cluster commit`, or drop it with `sloop cluster clear`.\n"
        );
    }

    #[test]
    fn a_plan_says_why_it_cannot_be_committed_and_what_is_in_progress() {
        assert!(shown(plan(Some("n2 do not answer"))).ends_with("A commit is not possible now: n2 do not answer\n"));
        let mut nothing = plan(None);
        (nothing["staged"], nothing["pending"]) = (json!([]), json!({"number": 4, "hash": "b"}));
        let output = shown(nothing);
        assert!(output.starts_with("A change from layout 3 to 4 is in progress"), "{output}");
        assert!(output.ends_with("No changes are staged.\n"), "{output}");
    }

    #[test]
    fn a_replacement_is_shown_with_how_to_start_the_new_node() {
        let mut replaced = plan(None);
        replaced["staged"] = json!([{"node": "n2", "change": "replace", "from": null, "to": null, "isThere": false}]);
        assert!(shown(replaced.clone()).contains("--name n2, --join"));
        replaced["staged"][0]["isThere"] = json!(true);
        assert!(shown(replaced).contains("n2 is replaced by an empty node of the same name"));
    }
}
