//! `sloop cluster scrub`: starts scrubs, and shows any corruption that they have found.

use argh::FromArgs;
use serde_json::Value as Json;
use sloop_admin_api::scrub::{ClusterScrubs, NodeScrub, ScrubRequest};
use sloop_admin_api::topology::format_partitions;

use super::list_unresponsive;
use crate::command::{CliError, CommandOutput, confirm};
use crate::format::{age, bytes, table};
use crate::http::{AdminClient, printable};

/// Show whether any node has corrupt data. By default, each node scrubs its entire store once a week.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "scrub", help_triggers("-h", "--help"))]
pub(super) struct Scrub {
    /// start a scrub on all nodes now
    #[argh(switch)]
    start: bool,
    /// discard the unreadable keys that other replicas may not have, and continue without them
    #[argh(switch)]
    accept_data_loss: bool,
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
    /// print the JSON response from /admin/scrub
    #[argh(switch)]
    json: bool,
}

impl Scrub {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let path = "/admin/scrub";
        let Scrub { start, accept_data_loss, .. } = self;
        if start && accept_data_loss {
            return Err(CliError::usage("--accept-data-loss covers only what has been found: run it after --start"));
        }
        if accept_data_loss {
            confirm(&describe_loss(&api.get(path).await?), self.yes)?;
        }
        let response: Json = if start || accept_data_loss {
            api.post(path, &serde_json::to_value(ScrubRequest { accept_data_loss })?).await?
        } else {
            api.get_json(path).await?
        };
        if self.json {
            return Ok(CommandOutput::json(&response));
        }
        Ok(render(&printable(response)?))
    }
}

fn describe_loss(scrubs: &ClusterScrubs) -> String {
    let blocked = scrubs.nodes.iter().filter(|node| !node.blocked.is_empty());
    let lines = blocked.map(|node| {
        format!("{} will discard its unreadable keys in partitions {}.\n", node.name, format_partitions(&node.blocked))
    });
    lines.collect::<String>()
        + "Writes that only corrupt replicas had will be lost, so a lock can be free again and a counter can go back."
}

fn render(scrubs: &ClusterScrubs) -> CommandOutput {
    let mut output = CommandOutput::default();
    table(&mut output, &["NODE", "STORE", "LAST SCRUB", "READ", "CORRUPT FILES"], scrubs.nodes.iter().map(row));
    for node in &scrubs.nodes {
        add_advice(&mut output, node);
    }
    list_unresponsive(&mut output, &scrubs.unresponsive);
    output
}

fn row(node: &NodeScrub) -> [String; 5] {
    let health = match node {
        NodeScrub { has_read_errors: true, .. } => "unreadable",
        NodeScrub { is_corrupt: true, .. } => "corrupt",
        _ if !node.missing.is_empty() => "restoring",
        _ if !node.lost.is_empty() => "lost keys",
        _ => "healthy",
    };
    let Some(scrub) = &node.scrub else {
        return [&node.name, health, "none since startup", "-", "-"].map(str::to_owned);
    };
    let progress = match scrub.ended_age_ms {
        Some(ended) => format!("ended {} ago", age(ended)),
        None => format!("{} % after {}", 100 * scrub.done / scrub.all.max(1), age(scrub.begun_age_ms)),
    };
    [node.name.clone(), health.to_owned(), progress, bytes(scrub.bytes), scrub.corrupt_files.to_string()]
}

fn add_advice(output: &mut CommandOutput, node: &NodeScrub) {
    let name = &node.name;
    if node.has_read_errors {
        output.line(&format!("{name} gets read errors from its disk, and keeps trying: check its kernel log"));
    }
    if !node.blocked.is_empty() {
        output.line(&format!(
            "{name} keeps unreadable keys in partitions {}, because no other replica is known to have them. Start any \
             node that is down. If a replica is gone for good, run `sloop cluster scrub --accept-data-loss`.",
            format_partitions(&node.blocked)
        ));
    } else if node.is_corrupt && !node.has_read_errors {
        let until_then = match node.unreadable.len() {
            0 => String::new(),
            count => format!(" Until then, it cannot read some keys of {count} partitions."),
        };
        output.line(&format!("{name} has corrupt data, and is repairing it.{until_then}"));
    }
    if !node.missing.is_empty() {
        output.line(&format!(
            "{name} is restoring corrupt partitions from the other replicas ({} left)",
            node.missing.len()
        ));
    }
    if let Some(path) = &node.unrestored_files {
        output.line(&format!(
            "{name} may have lost keys: run `sloop backup restore FILE --partitions {}`, and then delete {path}",
            format_partitions(&node.lost)
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn corruption_is_reported_with_advice() {
        let scrub = |ended: Option<u64>, corrupt: u64| {
            json!({"begunAgeMs": 90_000, "endedAgeMs": ended, "done": 50, "all": 200, "bytes": 3 << 20,
                   "corruptFiles": corrupt, "correctedTrees": 0})
        };
        let node = |name: &str, is_corrupt: bool, unreadable: Json, missing: Json, scrub: Json| {
            json!({"name": name, "cluster": "c", "isCorrupt": is_corrupt, "unreadable": unreadable,
                   "missing": missing, "scrub": scrub, "hasReadErrors": false,
                   "blocked": Vec::from_iter((name == "n5").then_some(1)),
                   "lost": Vec::from_iter((name == "n6").then_some(8)),
                   "unrestoredFiles": (name == "n6").then_some("/d/lsm-damaged")})
        };
        let response = json!({"unresponsive": ["n4"], "nodes": [
            node("n1", false, json!([]), json!([]), scrub(None, 0)),
            node("n2", true, json!([7, 9]), json!([]), scrub(Some(30_000), 1)),
            node("n3", false, json!([]), json!([3]), Json::Null),
            node("n5", true, json!([1]), json!([]), Json::Null),
            node("n6", false, json!([]), json!([]), Json::Null),
        ]});
        let text = render(&serde_json::from_value(response).unwrap()).0;
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "NODE  STORE      LAST SCRUB          READ     CORRUPT FILES\n\
             n1    healthy    25 % after 1.5 min  3.0 MiB  0\n\
             n2    corrupt    ended 30.0 s ago    3.0 MiB  1\n\
             n3    restoring  none since startup  -        -\n\
             n5    corrupt    none since startup  -        -\n\
             n6    lost keys  none since startup  -        -\n\
             n2 has corrupt data, and is repairing it. Until then, it cannot read some keys of 2 partitions.\n\
             n3 is restoring corrupt partitions from the other replicas (1 left)\n\
             n5 keeps unreadable keys in partitions 1, because no other replica is known to have them. Start any node \
             that is down. If a replica is gone for good, run `sloop cluster scrub --accept-data-loss`.\n\
             n6 may have lost keys: run `sloop backup restore FILE --partitions 8`, and then delete /d/lsm-damaged\n\
             no response from n4: `sloop cluster status` shows which nodes are down\n"
        );
    }
}
