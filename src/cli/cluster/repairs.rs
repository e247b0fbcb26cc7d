//! `sloop cluster repairs`: which copies are out of sync, since when, and what their repair waits for.

use argh::FromArgs;
use serde::Deserialize;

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

#[derive(Deserialize)]
pub(super) struct Repairs {
    nodes: Vec<NodeRepairs>,
    silent: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeRepairs {
    name: String,
    estimated_left_ms: Option<u64>,
    background_rate: u64,
    background_rate_max: u64,
    owners: Vec<Owner>,
    partitions: Vec<Partition>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Owner {
    name: String,
    partitions: u64,
    leaves: u64,
    alone: u64,
    age_ms: u64,
    state: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Partition {
    partition: u16,
    owner: String,
    age_ms: u64,
    leaves: u64,
    is_alone: bool,
    repairs: u32,
    state: String,
}

impl Repairs {
    pub(super) fn shown(&self, by_partition: bool) -> CommandOutput {
        let mut output = CommandOutput::default();
        if self.nodes.iter().all(|node| node.owners.is_empty()) {
            output.line("all copies are in sync, as far as the nodes know");
        } else if by_partition {
            let names = ["NODE", "WITH", "PARTITION", "LEAVES", "ALONE", "SINCE", "REPAIRS", "STATE"];
            table(&mut output, &names, self.nodes.iter().flat_map(NodeRepairs::by_partition));
        } else {
            let names = ["NODE", "WITH", "OUT OF SYNC", "LEAVES", "ALONE", "SINCE", "TIME LEFT", "THE OLDEST"];
            table(&mut output, &names, self.nodes.iter().flat_map(NodeRepairs::by_owner));
        }
        for node in self.nodes.iter().filter(|node| node.is_slowed_down()) {
            output.line(&format!(
                "{} spends {} a second on background work, not {}: its requests take nearly as long as \
                 latency_objective allows, or its disk is behind",
                node.name,
                bytes(node.background_rate),
                bytes(node.background_rate_max)
            ));
        }
        list_unresponsive(&mut output, &self.silent);
        output
    }
}

impl NodeRepairs {
    fn by_owner(&self) -> impl Iterator<Item = [String; 8]> {
        self.owners.iter().map(|owner| {
            let left_ms = self.estimated_left_ms.filter(|_| owner.state != "replicaDown");
            [
                self.name.clone(),
                owner.name.clone(),
                owner.partitions.to_string(),
                owner.leaves.to_string(),
                owner.alone.to_string(),
                age(owner.age_ms),
                or_unknown(left_ms, |millis| format!("~{}", age(millis))),
                words(&owner.state, &owner.name),
            ]
        })
    }

    fn by_partition(&self) -> impl Iterator<Item = [String; 8]> {
        self.partitions.iter().map(|partition| {
            [
                self.name.clone(),
                partition.owner.clone(),
                partition.partition.to_string(),
                partition.leaves.to_string(),
                if partition.is_alone { "yes" } else { "no" }.to_owned(),
                age(partition.age_ms),
                partition.repairs.to_string(),
                words(&partition.state, &partition.owner),
            ]
        })
    }

    /// Whether the node has copies to repair, and does so at less than half of its rate.
    fn is_slowed_down(&self) -> bool {
        !self.owners.is_empty() && 2 * self.background_rate < self.background_rate_max
    }
}

/// Explains what happens next with a difference to another owner.
fn words(state: &str, owner: &str) -> String {
    match state {
        "running" => "is being repaired".to_owned(),
        "waiting" => "waits for its turn".to_owned(),
        "throttled" => "waits, because background work is at its limit (background_rate)".to_owned(),
        "unconfirmed" => "is compared again in a second".to_owned(),
        "paused" => "is still out of sync after a repair, and is repaired again soon".to_owned(),
        "replicaBusy" => format!("waits for {owner}, which is busy"),
        "corrupt" => "waits for a copy that cannot be read: see `sloop cluster scrub`".to_owned(),
        "replicaDown" => format!("waits for {owner}, which is down or cannot be reached"),
        "writesStopped" => "waits for a restart of the node, whose log has failed".to_owned(),
        other => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn shown(response: Json, by_partition: bool) -> String {
        String::from_utf8(serde_json::from_value::<Repairs>(response).unwrap().shown(by_partition).0).unwrap()
    }

    #[test]
    fn repairs_say_who_differs_from_whom_and_what_is_next() {
        let owner = json!({"name": "n1", "partitions": 412, "leaves": 3911, "alone": 400, "ageMs": 130_000,
                           "state": "waiting"});
        let partition = json!({"partition": 93, "owner": "n1", "ageMs": 130_000, "leaves": 12, "isAlone": true,
                               "repairs": 2, "state": "replicaBusy"});
        let n3 = json!({"name": "n3", "cluster": "c", "estimatedLeftMs": 41_000, "backgroundRate": 4 << 20,
                        "backgroundRateMax": 64 << 20, "owners": [owner], "partitions": [partition]});
        let response = json!({"nodes": [n3], "silent": ["n2"]});
        assert_eq!(
            shown(response.clone(), false),
            "NODE  WITH  OUT OF SYNC  LEAVES  ALONE  SINCE    TIME LEFT  THE OLDEST\n\
             n3    n1    412          3911    400    2.1 min  ~41.0 s    waits for its turn\n\
             n3 spends 4.0 MiB a second on background work, not 64.0 MiB: its requests take nearly as long as \
             latency_objective allows, or its disk is behind\n\
             no answer from n2: `sloop cluster status` shows who is down\n"
        );
        assert_eq!(
            shown(response, true),
            "NODE  WITH  PARTITION  LEAVES  ALONE  SINCE    REPAIRS  STATE\n\
             n3    n1    93         12      yes    2.1 min  2        waits for n1, which is busy\n\
             n3 spends 4.0 MiB a second on background work, not 64.0 MiB: its requests take nearly as long as \
             latency_objective allows, or its disk is behind\n\
             no answer from n2: `sloop cluster status` shows who is down\n"
        );
    }

    #[test]
    fn without_differences_there_is_a_message() {
        let response = json!({"nodes": [], "silent": []});
        assert_eq!(shown(response, false), "all copies are in sync, as far as the nodes know\n");
    }
}
