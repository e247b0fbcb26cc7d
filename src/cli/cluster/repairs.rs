//! `sloop cluster repairs`: shows which replicas are out of sync, and the state of their anti-entropy repair.

use argh::FromArgs;
use sloop_admin_api::repairs::{ClusterRepairs, NodeRepairs, RepairState};

use super::list_unresponsive;
use crate::command::CommandOutput;
use crate::format::{age, bytes, format_or_unknown, table};

/// Show which replicas have diverged, and the state of their repair. Includes the age and size of each divergence.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "repairs", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// list the partitions that have been out of sync the longest, instead of totals per pair of nodes
    #[argh(switch)]
    pub(super) partitions: bool,
    /// print the JSON response from /admin/repairs
    #[argh(switch)]
    pub(super) json: bool,
}

pub(super) fn render(repairs: &ClusterRepairs, by_partition: bool) -> CommandOutput {
    let mut output = CommandOutput::default();
    if repairs.nodes.iter().all(|node| node.replicas.is_empty()) {
        output.line("no replicas are known to be out of sync");
    } else if by_partition {
        let columns = ["NODE", "WITH", "PARTITION", "LEAVES", "OUTLIER", "SINCE", "REPAIRS", "STATE"];
        table(&mut output, &columns, repairs.nodes.iter().flat_map(partition_rows));
    } else {
        let columns = ["NODE", "WITH", "OUT OF SYNC", "LEAVES", "OUTLIER", "SINCE", "TIME LEFT", "STATE"];
        table(&mut output, &columns, repairs.nodes.iter().flat_map(replica_rows));
    }
    for node in repairs.nodes.iter().filter(|node| is_throttled(node)) {
        output.line(&format!(
            "{} has throttled background work to {} per second, from {}: its request latency is close to \
             latency_objective, or its disk is behind",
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
            format_or_unknown(left_ms, |millis| format!("~{}", age(millis))),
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
        RepairState::Running => "repairing".to_owned(),
        RepairState::Waiting => "queued".to_owned(),
        RepairState::Throttled => "throttled by background_rate".to_owned(),
        RepairState::Unconfirmed => "unconfirmed, will be compared again".to_owned(),
        RepairState::Paused => "still out of sync after a repair, backing off".to_owned(),
        RepairState::ReplicaBusy => format!("waiting for {replica}, which is busy"),
        RepairState::Corrupt => "blocked by a corrupt replica: see `sloop cluster scrub`".to_owned(),
        RepairState::ReplicaDown => format!("waiting for {replica}, which is down or unreachable"),
        RepairState::WritesStopped => "blocked until the node restarts: its write-ahead log has failed".to_owned(),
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
            "NODE  WITH  OUT OF SYNC  LEAVES  OUTLIER  SINCE    TIME LEFT  STATE\n\
             n3    n1    412          3911    400      2.1 min  ~41.0 s    queued\n\
             n3 has throttled background work to 4.0 MiB per second, from 64.0 MiB: its request latency is close to \
             latency_objective, or its disk is behind\n\
             no response from n2: `sloop cluster status` shows which nodes are down\n"
        );
        assert_eq!(
            rendered(response, true),
            "NODE  WITH  PARTITION  LEAVES  OUTLIER  SINCE    REPAIRS  STATE\n\
             n3    n1    93         12      yes      2.1 min  2        waiting for n1, which is busy\n\
             n3 has throttled background work to 4.0 MiB per second, from 64.0 MiB: its request latency is close to \
             latency_objective, or its disk is behind\n\
             no response from n2: `sloop cluster status` shows which nodes are down\n"
        );
    }

    #[test]
    fn no_divergence_prints_a_message() {
        let response = json!({"nodes": [], "unresponsive": []});
        assert_eq!(rendered(response, false), "no replicas are known to be out of sync\n");
    }
}
