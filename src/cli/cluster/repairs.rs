//! `sloop cluster repairs`: shows which replicas are out of sync, and the state of their anti-entropy repair.

use argh::FromArgs;
use sloop_admin::repairs::{ClusterRepairs, NodeRepairs, RepairState};

use super::list_unresponsive;
use crate::command::CommandOutput;
use crate::format::{age, bytes, or_unknown, table};

/// Show which nodes have copies that differ: since when, by how much, how long the repair takes, and what it waits for.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "repairs")]
pub(super) struct Show {
    /// show the partitions with the oldest differences, not the sum for each pair of nodes
    #[argh(switch)]
    pub(super) partitions: bool,
    /// print what /admin/repairs says, one JSON object
    #[argh(switch)]
    pub(super) json: bool,
}

pub(super) fn render(repairs: &ClusterRepairs, by_partition: bool) -> CommandOutput {
    let mut output = CommandOutput::default();
    if repairs.nodes.iter().all(|node| node.replicas.is_empty()) {
        output.line("all copies are in sync, as far as the nodes know");
    } else if by_partition {
        let columns = ["NODE", "WITH", "PARTITION", "LEAVES", "ALONE", "SINCE", "REPAIRS", "STATE"];
        table(&mut output, &columns, repairs.nodes.iter().flat_map(partition_rows));
    } else {
        let columns = ["NODE", "WITH", "OUT OF SYNC", "LEAVES", "ALONE", "SINCE", "TIME LEFT", "THE OLDEST"];
        table(&mut output, &columns, repairs.nodes.iter().flat_map(replica_rows));
    }
    for node in repairs.nodes.iter().filter(|node| is_throttled(node)) {
        output.line(&format!(
            "{} spends {} a second on background work, not {}: its requests take nearly as long as \
             latency_objective allows, or its disk is behind",
            node.name,
            bytes(node.background_rate),
            bytes(node.background_rate_max)
        ));
    }
    list_unresponsive(&mut output, &repairs.unresponsive);
    output
}

fn replica_rows(node: &NodeRepairs) -> impl Iterator<Item = [String; 8]> {
    node.replicas.iter().map(|replica| {
        let left_ms = if replica.state == RepairState::ReplicaDown { None } else { node.estimated_left_ms };
        [
            node.name.clone(),
            replica.name.clone(),
            replica.partitions.to_string(),
            replica.leaves.to_string(),
            replica.outliers.to_string(),
            age(replica.age_ms),
            or_unknown(left_ms, |millis| format!("~{}", age(millis))),
            describe(replica.state, &replica.name),
        ]
    })
}

fn partition_rows(node: &NodeRepairs) -> impl Iterator<Item = [String; 8]> {
    node.partitions.iter().map(|partition| {
        [
            node.name.clone(),
            partition.replica.clone(),
            partition.partition.to_string(),
            partition.leaves.to_string(),
            if partition.is_outlier { "yes" } else { "no" }.to_owned(),
            age(partition.age_ms),
            partition.repairs.to_string(),
            describe(partition.state, &partition.replica),
        ]
    })
}

/// Returns whether the node has pending repairs and is throttled to less than half of `background_rate`.
fn is_throttled(node: &NodeRepairs) -> bool {
    !node.replicas.is_empty() && 2 * node.background_rate < node.background_rate_max
}

fn describe(state: RepairState, replica: &str) -> String {
    match state {
        RepairState::Running => "is being repaired".to_owned(),
        RepairState::Waiting => "waits for its turn".to_owned(),
        RepairState::Throttled => "waits, because background work is at its limit (background_rate)".to_owned(),
        RepairState::Unconfirmed => "is compared again in a second".to_owned(),
        RepairState::Paused => "is still out of sync after a repair, and is repaired again soon".to_owned(),
        RepairState::ReplicaBusy => format!("waits for {replica}, which is busy"),
        RepairState::Corrupt => "waits for a copy that cannot be read: see `sloop cluster scrub`".to_owned(),
        RepairState::ReplicaDown => format!("waits for {replica}, which is down or cannot be reached"),
        RepairState::WritesStopped => "waits for a restart of the node, whose log has failed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn rendered(response: Json, by_partition: bool) -> String {
        String::from_utf8(render(&serde_json::from_value(response).unwrap(), by_partition).0).unwrap()
    }

    #[test]
    fn repairs_are_shown_by_replica_or_partition() {
        let replica = json!({"name": "n1", "partitions": 412, "leaves": 3911, "outliers": 400, "ageMs": 130_000,
                           "state": "waiting"});
        let partition = json!({"partition": 93, "replica": "n1", "ageMs": 130_000, "leaves": 12, "isOutlier": true,
                               "repairs": 2, "state": "replicaBusy"});
        let n3 = json!({"name": "n3", "cluster": "c", "estimatedLeftMs": 41_000, "backgroundRate": 4 << 20,
                        "backgroundRateMax": 64 << 20, "replicas": [replica], "partitions": [partition]});
        let response = json!({"nodes": [n3], "unresponsive": ["n2"]});
        assert_eq!(
            rendered(response.clone(), false),
            "NODE  WITH  OUT OF SYNC  LEAVES  ALONE  SINCE    TIME LEFT  THE OLDEST\n\
             n3    n1    412          3911    400    2.1 min  ~41.0 s    waits for its turn\n\
             n3 spends 4.0 MiB a second on background work, not 64.0 MiB: its requests take nearly as long as \
             latency_objective allows, or its disk is behind\n\
             no answer from n2: `sloop cluster status` shows who is down\n"
        );
        assert_eq!(
            rendered(response, true),
            "NODE  WITH  PARTITION  LEAVES  ALONE  SINCE    REPAIRS  STATE\n\
             n3    n1    93         12      yes    2.1 min  2        waits for n1, which is busy\n\
             n3 spends 4.0 MiB a second on background work, not 64.0 MiB: its requests take nearly as long as \
             latency_objective allows, or its disk is behind\n\
             no answer from n2: `sloop cluster status` shows who is down\n"
        );
    }

    #[test]
    fn no_divergence_prints_a_message() {
        let response = json!({"nodes": [], "unresponsive": []});
        assert_eq!(rendered(response, false), "all copies are in sync, as far as the nodes know\n");
    }
}
