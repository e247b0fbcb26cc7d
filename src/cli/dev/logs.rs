//! Forwards the logs of the nodes to standard error, with the node's name in front of each line.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::ChildStderr;

use crate::terminal::escape;

/// ANSI colours of node names. Red and yellow would look like warnings.
const COLOURS: [u8; 5] = [36, 32, 35, 34, 96];

/// Forwards the log of the node with this index until the node exits. Once `is_stopping` is set, it drops warnings,
/// because the nodes would only warn of each other going down.
pub(super) async fn forward(index: usize, name: String, log: ChildStderr, is_stopping: Arc<AtomicBool>) {
    let use_colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let prefix = prefix(&name, use_colour.then_some(COLOURS[index % COLOURS.len()]));
    let mut log = BufReader::new(log);
    let mut line = vec![];
    while let Ok(1..) = log.read_until(b'\n', &mut line).await {
        let text = format!("{prefix}{}\n", escape(line.trim_ascii_end()));
        if !(is_stopping.load(Ordering::Relaxed) && text.contains(" WARN ")) {
            // There is nowhere to report a failure.
            let _ = io::stderr().write_all(text.as_bytes());
        }
        line.clear();
    }
}

fn prefix(name: &str, colour: Option<u8>) -> String {
    match colour {
        Some(colour) => format!("\x1b[{colour}m{name} |\x1b[0m "),
        None => format!("{name} | "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_coloured_on_request() {
        assert_eq!(prefix("n1", None), "n1 | ");
        assert_eq!(prefix("n1", Some(36)), "\x1b[36mn1 |\x1b[0m ");
    }
}
