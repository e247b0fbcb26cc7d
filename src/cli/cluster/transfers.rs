//! `sloop cluster transfers`: shows the progress of the layout change.

use argh::FromArgs;
use sloop_admin_api::cluster::{ChangeStep, LayoutChange};
use sloop_admin_api::topology::{ChangeStatus, TransferProgress, TransferStatus};

use crate::command::CommandOutput;
use crate::format::{age, bytes, format_or_unknown, number, table};

/// Show the progress of the current layout change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "transfers", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// print the JSON response from /admin/cluster/transfers
    #[argh(switch)]
    pub(super) json: bool,
}

pub(super) fn render(transfers: &TransferStatus) -> CommandOutput {
    let Some(status) = &transfers.change else {
        return CommandOutput::from("No layout change is in progress.\n".to_owned());
    };
    let mut output = CommandOutput::default();
    output.line(&summary(status));
    let columns = ["NODE", "UP", "DONE", "LEFT", "OF", "COPIED", "PER SECOND", "TIME LEFT"];
    table(&mut output, &columns, status.nodes.iter().map(row));
    for node in status.nodes.iter().filter(|node| node.lacks_space) {
        output.line(&format!(
            "{} has paused its transfers, because its disk is nearly full: free some space, or run `sloop cluster \
             cancel`.",
            node.name
        ));
    }
    output
}

fn summary(status: &ChangeStatus) -> String {
    let LayoutChange { from, to, step } = &status.change;
    let left = match status.estimated_left_ms {
        Some(millis) if *step == ChangeStep::Transfer => format!(", ~{} left", age(millis)),
        _ => String::new(),
    };
    let step = match step {
        ChangeStep::Write => "1 of 3: all nodes start writing to old and new replicas",
        ChangeStep::Transfer => "2 of 3: new replicas copy their data",
        ChangeStep::Read => "3 of 3: all nodes start reading from the new replicas",
    };
    let pending: Vec<&str> = status.nodes.iter().filter(|node| node.is_waited_for).map(|node| &*node.name).collect();
    let pending = if pending.is_empty() { "no node".to_owned() } else { pending.join(", ") };
    format!("layout change from {} to {}, step {step}. Waiting for {pending}{left}", from.number, to.number)
}

fn row(node: &TransferProgress) -> [String; 8] {
    let time_left = match node.left {
        Some(0) => "-".to_owned(),
        _ => format_or_unknown(node.estimated_left_ms, |millis| format!("~{}", age(millis))),
    };
    [
        node.name.clone(),
        node.liveness.to_string(),
        node.progress.to_string(),
        number(node.left),
        number(node.transfers),
        format_or_unknown(node.bytes, bytes),
        format_or_unknown(node.rate, bytes),
        time_left,
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn rendered(response: Json) -> String {
        String::from_utf8(render(&serde_json::from_value(response).unwrap()).0).unwrap()
    }

    #[test]
    fn transfers_show_pending_nodes_and_progress() {
        let done = json!({"name": "n1", "liveness": "up", "progress": "transfer", "isWaitedFor": false, "transfers": 0,
                          "left": 0, "bytes": 0, "rate": 0, "estimatedLeftBytes": 0, "estimatedLeftMs": 0,
                          "lacksSpace": false});
        let busy = json!({"name": "n4", "liveness": "up", "progress": "write", "isWaitedFor": true, "transfers": 36,
                          "left": 9, "bytes": 9 << 20, "rate": 1 << 20, "estimatedLeftBytes": 3 << 20,
                          "estimatedLeftMs": 3_000, "lacksSpace": false});
        let down = json!({"name": "n5", "liveness": "down", "progress": "write", "isWaitedFor": true, "transfers": null,
                          "left": null, "bytes": null, "rate": null, "estimatedLeftBytes": null,
                          "estimatedLeftMs": null, "lacksSpace": false});
        let change = json!({"from": {"number": 3, "hash": "a"}, "to": {"number": 4, "hash": "b"}, "step": "transfer",
                            "nodes": [done, busy, down], "estimatedLeftMs": 3_000});
        assert_eq!(
            rendered(json!({"change": change})),
            "layout change from 3 to 4, step 2 of 3: new replicas copy their data. Waiting for n4, n5, ~3.0 s left\n\
             NODE  UP    DONE      LEFT  OF  COPIED   PER SECOND  TIME LEFT\n\
             n1    up    transfer  0     0   0 B      0 B         -\n\
             n4    up    write     9     36  9.0 MiB  1.0 MiB     ~3.0 s\n\
             n5    down  write     ?     ?   ?        ?           ?\n"
        );
    }

    #[test]
    fn no_change_prints_a_message() {
        assert_eq!(rendered(json!({"change": null})), "No layout change is in progress.\n");
    }
}
