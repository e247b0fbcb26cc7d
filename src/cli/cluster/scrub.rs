//! `sloop cluster scrub`: whether the stores of the nodes are sound.

use argh::FromArgs;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::list_unresponsive;
use crate::command::{CliError, CommandOutput};
use crate::format::{age, bytes, table};
use crate::http::AdminClient;

/// Show whether the nodes' stores are sound. Each node reads its whole store once a week; --start does so at once.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "scrub")]
pub(super) struct Scrub {
    /// let all nodes read their whole store now, to find damage
    #[argh(switch)]
    start: bool,
    /// print what /admin/scrub says, one JSON object
    #[argh(switch)]
    json: bool,
}

#[derive(Deserialize)]
struct Scrubs {
    nodes: Vec<NodeScrub>,
    silent: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeScrub {
    name: String,
    is_damaged: bool,
    unreadable: Vec<u16>,
    missing: Vec<u16>,
    scrub: Option<Progress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Progress {
    begun_age_ms: u64,
    ended_age_ms: Option<u64>,
    done: u64,
    all: u64,
    bytes: u64,
    damaged_files: u64,
}

impl Scrub {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let path = "/admin/scrub";
        let response: Json = if self.start { api.post(path, &json!({})).await? } else { api.get(path).await? };
        if self.json {
            return Ok(CommandOutput::json(&response));
        }
        Ok(serde_json::from_value::<Scrubs>(response)?.shown())
    }
}

impl Scrubs {
    fn shown(&self) -> CommandOutput {
        let mut output = CommandOutput::default();
        let names = ["NODE", "STORE", "LAST SCRUB", "READ", "DAMAGED FILES"];
        table(&mut output, &names, self.nodes.iter().map(NodeScrub::row));
        self.nodes.iter().for_each(|node| node.advise(&mut output));
        list_unresponsive(&mut output, &self.silent);
        output
    }
}

impl NodeScrub {
    fn row(&self) -> [String; 5] {
        let of_scrub = |none: &str, shown: fn(&Progress) -> String| self.scrub.as_ref().map_or(none.to_owned(), shown);
        [
            self.name.clone(),
            if self.is_damaged { "damaged" } else { "sound" }.to_owned(),
            of_scrub("none since the start", |scrub| match scrub.ended_age_ms {
                Some(ended) => format!("ended {} ago", age(ended)),
                None => format!("{} % after {}", 100 * scrub.done / scrub.all.max(1), age(scrub.begun_age_ms)),
            }),
            of_scrub("-", |scrub| bytes(scrub.bytes)),
            of_scrub("-", |scrub| scrub.damaged_files.to_string()),
        ]
    }

    fn advise(&self, output: &mut CommandOutput) {
        let name = &self.name;
        if self.is_damaged {
            let known = match self.unreadable.len() {
                0 => String::new(),
                some => format!(" Some keys of {some} partitions are read from other owners until then."),
            };
            output.line(&format!(
                "{name} is damaged: restart it. It then copies the damaged partitions from the other owners.{known}"
            ));
        }
        if !self.missing.is_empty() {
            output.line(&format!("{name} copies {} damaged partitions from the other owners", self.missing.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_told_with_what_to_do() {
        let scrub = |ended: Option<u64>, damaged: u64| {
            json!({"begunAgeMs": 90_000, "endedAgeMs": ended, "done": 50, "all": 200, "bytes": 3 << 20,
                   "damagedFiles": damaged, "correctedTrees": 0})
        };
        let node = |name: &str, is_damaged: bool, unreadable: Json, missing: Json, scrub: Json| {
            json!({"name": name, "cluster": "c", "isDamaged": is_damaged, "unreadable": unreadable,
                   "missing": missing, "scrub": scrub})
        };
        let response = json!({"silent": ["n4"], "nodes": [
            node("n1", false, json!([]), json!([]), scrub(None, 0)),
            node("n2", true, json!([7, 9]), json!([]), scrub(Some(30_000), 1)),
            node("n3", false, json!([]), json!([3]), Json::Null),
        ]});
        let shown = serde_json::from_value::<Scrubs>(response).unwrap().shown().0;
        assert_eq!(
            String::from_utf8(shown).unwrap(),
            "NODE  STORE    LAST SCRUB            READ     DAMAGED FILES\n\
             n1    sound    25 % after 1.5 min    3.0 MiB  0\n\
             n2    damaged  ended 30.0 s ago      3.0 MiB  1\n\
             n3    sound    none since the start  -        -\n\
             n2 is damaged: restart it. It then copies the damaged partitions from the other owners. Some keys of 2 \
             partitions are read from other owners until then.\n\
             n3 copies 1 damaged partitions from the other owners\n\
             no answer from n4: `sloop cluster status` shows who is down\n"
        );
    }
}
