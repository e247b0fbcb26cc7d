//! Scripted cluster tests. A script is a list of commands, each followed by the messages that it causes. The messages
//! are generated, and reviewed as a diff: `SLOOP_BLESS=1 cargo test --lib -- scripts` rewrites the files in this
//! directory (docs/SIMULATION.md). The scripts in `tests` only check the results of commands.
//!
//! ```text
//! # What the scene is about.
//! cluster nodes=4               begins; also n=3 r=2 w=2, age=3s (of tombstones), compare=1s (between comparisons),
//!                               hints=off (except for hints that count towards W)  hint-bytes=N
//! > put k 1 at owner1           also: beside / in context, if-absent / if-unchanged, ttl=8s, named ID,
//!                               retry, strict, q=2, ms=50, by ann
//! > get k at owner2 -> found 1  the reply must contain these words
//! > delete k at owner1
//! > put k 1 at owner1 async     the scene does not wait for the reply
//! > answer to client -> written
//! > kill owner2 owner3 / stop owner2 owner3 / start owner2 owner3
//! > pause owner2 / pause the membership of owner2 / resume owner2
//! > cut owner1 from owner2 owner3 / clog owner1 to owner2 / slow owner1 to owner2 by 1s / heal
//! > lose the disk of owner2 / fill the disk of owner2 / damage k at owner2
//! > clock of owner1 is 3600s ahead
//! > join new1 by owner1         a node joins through a member
//! > order leave owner2 at owner1 / order remove .. / order replace .. / order weight owner2 3 at ..
//! > order commit at owner1      requests and orders take half a second of the scene, or none with "at once"
//! > wait 2s / wait until rest
//! > copies                      which nodes hold the key k, or hints for it
//! > copy k at owner1 -> 1|2     the values that a node holds of a key
//! > step at owner1 -> write     the node's step in a layout change
//!   client -> owner1: put k 1   lines that begin with two spaces are messages
//! ```
//! A script only shows messages about the key `k`. Nodes are named after their initial role for that key: `owner1` is
//! its first replica, `spare1` the first node that is not a replica, and `new1` the first node that joins later. `#1`
//! is the first version in the script. Identical messages to or from several nodes share a line. Gossip, anti-entropy
//! comparisons and timestamps are omitted, and all messages have the same latency, so a small change to the protocol
//! changes few lines.

mod interpreter;
mod transcript;
#[cfg(test)]
mod tests;

use interpreter::{Output, Script};

/// Runs a script, and returns its text with the messages that it causes now.
///
/// # Panics
/// If a command is unknown or has an unexpected result, or if an invariant is violated.
fn play(scene: &str) -> String {
    let mut script: Option<Script> = None;
    let mut played = String::new();
    let mut put = |line: &str| {
        // Shown if the test fails.
        println!("{line}");
        played += line;
        played.push('\n');
    };
    for line in scene.lines().filter(|line| !line.starts_with("  ")) {
        put(line);
        let (command, want) = line.split_once(" -> ").map_or((line, None), |(command, want)| (command, Some(want)));
        let words: Vec<&str> = command.split_whitespace().collect();
        match (&words[..], &mut script) {
            (["#", ..] | [], _) => {}
            (["cluster", settings @ ..], None) => script = Some(Script::begin(settings)),
            ([">", command @ ..], Some(script)) => {
                let Output { messages, shown } = script.perform(command);
                for message in messages {
                    put(&format!("  {message}"));
                }
                assert!(want.is_none_or(|want| says(&shown, want)), "{line}\nbut the result is: {shown}");
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    played
}

/// Whether `text` contains `words`, ignoring punctuation and the order of siblings.
fn says(text: &str, words: &str) -> bool {
    let word = |word: &str| {
        let mut siblings: Vec<&str> = word.split('|').collect();
        siblings.sort_unstable();
        siblings.join("|")
    };
    let plain = |text: &str| {
        let text = text.replace(['(', ')', ',', ':'], "");
        format!(" {} ", text.split(' ').map(word).collect::<Vec<_>>().join(" "))
    };
    plain(text).contains(&plain(words))
}
