//! The processes of the nodes, and their output.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::process::ExitStatus;

use sloop_cluster::process::{NodeProcess, is_clean};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::ChildStdin;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::plan::{Plan, VARIABLES_DROPPED};
use crate::command::CliError;
use crate::terminal::escape;

/// Colours of node names on a terminal. Red and yellow would look like warnings.
const COLOURS: [u8; 5] = [36, 32, 35, 34, 96];

/// How a node has ended.
pub(super) struct Ended {
    /// Index of the node in the plan.
    pub(super) at: usize,
    /// The exit status in words.
    pub(super) how: String,
    /// Whether this is the exit status of a clean stop.
    pub(super) is_clean: bool,
}

/// The started nodes.
#[derive(Default)]
pub(super) struct Nodes {
    /// Process ids by the index in the plan.
    pids: BTreeMap<usize, u32>,
    /// The standard inputs of the nodes. A node stops when its input is dropped.
    inputs: Vec<ChildStdin>,
    ends: JoinSet<(usize, io::Result<ExitStatus>)>,
    lines: JoinSet<()>,
    /// Whether to kill all nodes.
    kill: watch::Sender<bool>,
}

impl Nodes {
    /// Starts these nodes of a plan. Must be called within a runtime.
    pub(super) fn start(&mut self, plan: &Plan, which: impl IntoIterator<Item = usize>) -> Result<(), CliError> {
        let program = std::env::current_exe()?;
        let is_coloured = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        let width = plan.nodes.iter().map(|node| node.name.len()).max().unwrap_or(0);
        for at in which {
            let dropped = |name: &str| VARIABLES_DROPPED.contains(&name);
            let mut process = NodeProcess::start(&program, plan.arguments(at), dropped, None)?;
            let colour = is_coloured.then(|| COLOURS[at % COLOURS.len()]);
            let prefix = prefix(&format!("{:<width$}", plan.nodes[at].name), colour);
            let (mut stdout, stderr) = process.output().expect("it has no log file");
            // A node prints only that it is ready, which the summary of the cluster repeats.
            self.lines.spawn(async move { drop(tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await) });
            self.lines.spawn(pass_on(prefix, stderr));
            self.inputs.extend(process.input());
            self.pids.insert(at, process.id().expect("nobody has waited for it"));
            self.ends.spawn(wait_or_kill(at, process, self.kill.subscribe()));
        }
        Ok(())
    }

    /// The process id of a node.
    pub(super) fn pid(&self, at: usize) -> u32 {
        self.pids[&at]
    }

    /// Number of running nodes. A node that has ended counts until `next_end` reports it.
    pub(super) fn running(&self) -> usize {
        self.ends.len()
    }

    /// Waits for the next node that ends; forever if no node is left.
    pub(super) async fn next_end(&mut self) -> Ended {
        let Some(ended) = self.ends.join_next().await else {
            return std::future::pending().await;
        };
        match ended.expect("no task here panics") {
            (at, Ok(status)) => Ended { at, how: status.to_string(), is_clean: is_clean(status) },
            (at, Err(error)) => Ended { at, how: error.to_string(), is_clean: false },
        }
    }

    /// Stops all nodes cleanly.
    pub(super) fn stop(&mut self) {
        self.inputs.clear();
    }

    /// Kills all nodes.
    pub(super) fn kill(&self) {
        self.kill.send_replace(true);
    }

    /// Waits until all output is forwarded. Call this when all nodes have ended.
    pub(super) async fn finish_output(&mut self) {
        while self.lines.join_next().await.is_some() {}
    }
}

/// Waits until a node ends, or kills it after [`Nodes::kill`].
async fn wait_or_kill(
    at: usize,
    mut process: NodeProcess,
    mut kill: watch::Receiver<bool>,
) -> (usize, io::Result<ExitStatus>) {
    tokio::select! {
        status = process.wait() => return (at, status),
        _ = kill.wait_for(|kill| *kill) => {}
    }
    (at, process.kill().await)
}

fn prefix(name: &str, colour: Option<u8>) -> String {
    match colour {
        Some(colour) => format!("\x1b[{colour}m{name} |\x1b[0m "),
        None => format!("{name} | "),
    }
}

/// Forwards the output of a node to standard error, line by line.
async fn pass_on(prefix: String, from: impl AsyncRead + Unpin) {
    let mut from = BufReader::new(from);
    let mut line = vec![];
    while let Ok(1..) = from.read_until(b'\n', &mut line).await {
        let text = format!("{prefix}{}\n", escape(line.trim_ascii_end()));
        // There is nowhere to report a failure.
        let _ = io::stderr().write_all(text.as_bytes());
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_coloured_on_terminals_only() {
        assert_eq!(prefix("n1", None), "n1 | ");
        assert_eq!(prefix("n1", Some(36)), "\x1b[36mn1 |\x1b[0m ");
    }
}
