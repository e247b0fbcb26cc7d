//! `sloop cluster scrub`: starts scrubs, and shows any corruption that they have found.

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_admin::scrub::{ClusterScrubs, NodeScrub};

use super::list_unresponsive;
use crate::command::{CliError, CommandOutput};
use crate::format::{age, bytes, table};
use crate::http::AdminClient;

/// Show whether any node has corrupt data. By default, each node scrubs its entire store once a week.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "scrub", help_triggers("-h", "--help"))]
pub(super) struct Scrub {
    /// start a scrub on all nodes now, and accept the loss of keys that the other replicas cannot restore
    #[argh(switch)]
    start: bool,
    /// print the JSON response from /admin/scrub
    #[argh(switch)]
    json: bool,
}

impl Scrub {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let path = "/admin/scrub";
        let response: Json = if self.start { api.post(path, &json!({})).await? } else { api.get(path).await? };
        if self.json {
            return Ok(CommandOutput::json(&response));
        }
        Ok(render(&serde_json::from_value(response)?))
    }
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
    let health = if node.is_corrupt { "corrupt" } else { "healthy" };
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
    if node.needs_approval {
        output.line(&format!(
            "{name} has unreadable keys that no other node stores: run `sloop cluster scrub --start` to discard them"
        ));
    } else if node.is_corrupt {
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
        output.line(&format!("{name} has lost corrupt keys: restore them from a backup, and then delete {path}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_reported_with_advice() {
        let scrub = |ended: Option<u64>, corrupt: u64| {
            json!({"begunAgeMs": 90_000, "endedAgeMs": ended, "done": 50, "all": 200, "bytes": 3 << 20,
                   "corruptFiles": corrupt, "correctedTrees": 0})
        };
        let node = |name: &str, is_corrupt: bool, unreadable: Json, missing: Json, scrub: Json| {
            json!({"name": name, "cluster": "c", "isCorrupt": is_corrupt, "unreadable": unreadable,
                   "missing": missing, "scrub": scrub, "needsApproval": name == "n5",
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
            "NODE  STORE    LAST SCRUB          READ     CORRUPT FILES\n\
             n1    healthy  25 % after 1.5 min  3.0 MiB  0\n\
             n2    corrupt  ended 30.0 s ago    3.0 MiB  1\n\
             n3    healthy  none since startup  -        -\n\
             n5    corrupt  none since startup  -        -\n\
             n6    healthy  none since startup  -        -\n\
             n2 has corrupt data, and is repairing it. Until then, it cannot read some keys of 2 partitions.\n\
             n3 is restoring corrupt partitions from the other replicas (1 left)\n\
             n5 has unreadable keys that no other node stores: run `sloop cluster scrub --start` to discard them\n\
             n6 has lost corrupt keys: restore them from a backup, and then delete /d/lsm-damaged\n\
             no response from n4: `sloop cluster status` shows which nodes are down\n"
        );
    }
}
