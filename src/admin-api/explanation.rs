//! Puts a plan into words, which `sloop cluster` and the dashboard both show.

use serde::Serialize;

use crate::topology::{ChangeKind, ChangePlan, StagedChange, format_partitions};

/// What a plan means for an operator.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PlanExplanation {
    /// A description of each staged change.
    pub changes: Vec<String>,
    /// The plan's warnings, followed by those about the data that a commit would lose.
    pub warnings: Vec<String>,
    /// What the staged changes mean for the nodes that they drop.
    pub consequences: Vec<String>,
    /// An instruction for each node that is leaving.
    pub departures: Vec<String>,
    /// What the cancellation of the change in progress waits for, or null if there is none.
    pub cancellation: Option<String>,
    /// Whether the staged changes need no commit, because they follow the change in progress.
    pub is_queued: bool,
}

impl PlanExplanation {
    pub fn of(plan: &ChangePlan) -> PlanExplanation {
        let departure = |node| {
            format!(
                "{node} is leaving, and has not handed over all its data: keep it running until it exits by itself."
            )
        };
        PlanExplanation {
            changes: plan.staged.iter().map(|staged| describe(plan, staged)).collect(),
            warnings: warnings(plan),
            consequences: plan.staged.iter().filter_map(consequence).collect(),
            departures: plan.leaving.iter().map(departure).collect(),
            cancellation: plan.cancel_waits_for.as_deref().map(describe_cancellation),
            is_queued: plan.pending.is_some() && plan.staged.iter().all(|staged| staged.is_committed),
        }
    }
}

fn warnings(plan: &ChangePlan) -> Vec<String> {
    let mut warnings = plan.warnings.clone();
    if !plan.lost_partitions.is_empty() {
        warnings.push(format!(
            "{} partitions have no replica left, and all of their keys are lost: {}",
            plan.lost_partitions.len(),
            format_partitions(&plan.lost_partitions)
        ));
    }
    if plan.partitions_without_majority > 0 {
        warnings.push(format!(
            "{} partitions lose half of their replicas or more. Their linearizable keys (=...) may return to an \
             earlier value, and a lock may be granted twice (docs/operating/recover.md).",
            plan.partitions_without_majority
        ));
    }
    warnings
}

fn consequence(StagedChange { node, change, .. }: &StagedChange) -> Option<String> {
    match change {
        ChangeKind::Leave => Some(format!(
            "After the commit, keep {node} running until it has handed over its data and exits by itself."
        )),
        ChangeKind::Remove | ChangeKind::Replace => {
            Some(format!("Writes that only {node} has are lost, and {node} can never return with its present data."))
        }
        ChangeKind::Join | ChangeKind::Weight | ChangeKind::Zone | ChangeKind::Replicas => None,
    }
}

fn describe_cancellation(waits_for: &[String]) -> String {
    let names = if waits_for.is_empty() { "no node".to_owned() } else { waits_for.join(", ") };
    format!("the cancellation waits for {names}: start or remove members that are down, and it finishes by itself")
}

fn describe(plan: &ChangePlan, staged: &StagedChange) -> String {
    let node = &staged.node;
    let from = staged.from.as_deref().unwrap_or("");
    let to = staged.to.as_deref().unwrap_or("");
    match staged.change {
        ChangeKind::Join => format!("{node} joins"),
        ChangeKind::Leave => format!("{node} hands over its data, and leaves"),
        ChangeKind::Remove => format!("{node} is removed, and its replicas count as lost"),
        ChangeKind::Replace if staged.has_joined == Some(true) => {
            format!("{node} is replaced by an empty node of the same name")
        }
        ChangeKind::Replace => {
            format!("{node} waits for its replacement: start a node with --name {node}, --join and an empty --data-dir")
        }
        ChangeKind::Weight => format!("{node} gets weight {to} instead of {from}"),
        ChangeKind::Zone => format!("{node} gets zone \"{to}\" instead of \"{from}\""),
        ChangeKind::Replicas => {
            let factor = if from == to { format!("stays {to}") } else { format!("changes from {from} to {to}") };
            format!("the replication factor {factor}, with R = {} and W = {}", plan.read_quorum, plan.write_quorum)
        }
    }
}
