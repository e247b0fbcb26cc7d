//! `sloop cluster transfers`: shows the progress of the layout change.

use argh::FromArgs;
use serde::Deserialize;

use super::status::Stamp;
use crate::command::CommandOutput;
use crate::format::{age, bytes, number, or_unknown, table};

/// Show the progress of the layout change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "transfers")]
pub(super) struct Show {
    /// print the JSON of /admin/cluster/transfers
    #[argh(switch)]
    pub(super) json: bool,
}

#[derive(Deserialize)]
pub(super) struct Transfers {
    change: Option<ChangeInProgress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ChangeInProgress {
    from: Stamp,
    to: Stamp,
    step: String,
    nodes: Vec<Taker>,
    estimated_left_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Taker {
    name: String,
    liveness: String,
    progress: String,
    is_waited_for: bool,
    transfers: Option<u64>,
    left: Option<u64>,
    bytes: Option<u64>,
    rate: Option<u64>,
    estimated_left_ms: Option<u64>,
}

impl Transfers {
    pub(super) fn shown(&self) -> CommandOutput {
        let Some(change) = &self.change else {
            return CommandOutput::from("No layout change is in progress.\n".to_owned());
        };
        let mut output = CommandOutput::default();
        output.line(&change.summary());
        let names = ["NODE", "UP", "DONE", "LEFT", "OF", "COPIED", "A SECOND", "TIME LEFT"];
        table(&mut output, &names, change.nodes.iter().map(Taker::row));
        output
    }
}

impl ChangeInProgress {
    fn summary(&self) -> String {
        let (from, to) = (self.from.number, self.to.number);
        let step = match &*self.step {
            "write" => "1 of 3: all nodes begin to write to old and new owners",
            "transfer" => "2 of 3: new owners copy their data",
            "read" => "3 of 3: all nodes begin to read from the new owners",
            other => other,
        };
        let waited: Vec<&str> =
            self.nodes.iter().filter(|node| node.is_waited_for).map(|node| node.name.as_str()).collect();
        let left = match self.estimated_left_ms {
            Some(millis) if self.step == "transfer" => format!(", ~{} left", age(millis)),
            _ => String::new(),
        };
        let waited = if waited.is_empty() { "no node".to_owned() } else { waited.join(", ") };
        format!("layout change from {from} to {to}, step {step}. Waiting for {waited}{left}")
    }
}

impl Taker {
    fn row(&self) -> [String; 8] {
        [
            self.name.clone(),
            self.liveness.clone(),
            self.progress.clone(),
            number(self.left),
            number(self.transfers),
            or_unknown(self.bytes, bytes),
            or_unknown(self.rate, bytes),
            match self.left {
                Some(0) => "-".to_owned(),
                _ => or_unknown(self.estimated_left_ms, |millis| format!("~{}", age(millis))),
            },
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn shown(response: Json) -> String {
        String::from_utf8(serde_json::from_value::<Transfers>(response).unwrap().shown().0).unwrap()
    }

    #[test]
    fn a_change_says_who_is_waited_for_and_what_is_left() {
        let done = json!({"name": "n1", "liveness": "up", "progress": "transfer", "isWaitedFor": false, "transfers": 0,
                          "left": 0, "bytes": 0, "rate": 0, "estimatedLeftBytes": 0, "estimatedLeftMs": 0});
        let busy = json!({"name": "n4", "liveness": "up", "progress": "write", "isWaitedFor": true, "transfers": 36,
                          "left": 9, "bytes": 9 << 20, "rate": 1 << 20, "estimatedLeftBytes": 3 << 20,
                          "estimatedLeftMs": 3_000});
        let away = json!({"name": "n5", "liveness": "down", "progress": "write", "isWaitedFor": true, "transfers": null,
                          "left": null, "bytes": null, "rate": null, "estimatedLeftBytes": null,
                          "estimatedLeftMs": null});
        let change = json!({"from": {"number": 3, "hash": "a"}, "to": {"number": 4, "hash": "b"}, "step": "transfer",
                            "nodes": [done, busy, away], "estimatedLeftMs": 3_000});
        assert_eq!(
            shown(json!({"change": change})),
            "layout change from 3 to 4, step 2 of 3: new owners copy their data. Waiting for n4, n5, ~3.0 s left\n\
             NODE  UP    DONE   LEFT  OF  COPIED   A SECOND  TIME LEFT\n\
             n1    up    hold   0     0   0 B      0 B       -\n\
             n4    up    write  9     36  9.0 MiB  1.0 MiB   ~3.0 s\n\
             n5    down  write  ?     ?   ?        ?         ?\n"
        );
    }

    #[test]
    fn without_a_change_there_is_a_message() {
        assert_eq!(shown(json!({"change": null})), "No layout change is in progress.\n");
    }
}
