//! Scenes of whole clusters: commands, and under each command the messages that it causes. The nodes write the
//! messages, and a developer reviews them as a diff: `SLOOP_BLESS=1 cargo test --lib -- scenes` rewrites the files in
//! this folder (docs/SIMULATION.md). The scenes in tests check only the results of commands, without messages.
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
//! A scene shows only messages about one key, `k`. The names of nodes are their roles for this key when the cluster was
//! founded: `owner1` is the first owner, `spare1` the first node that does not own the key, `new1` the first node that
//! joined later. `#1` is the first version in the scene. Equal messages to several nodes, or from several nodes to one,
//! are one line. Gossip, comparisons and times are left out. All messages take the same time, so small changes of the
//! protocol change few lines.

mod script;
mod transcript;
#[cfg(test)]
mod tests;

use script::{Output, Script};

/// Plays a scene, and returns it with its present messages.
///
/// # Panics
/// If a command is unknown or has another result than the scene says, or if a guarantee is violated.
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
                messages.iter().for_each(|message| put(&format!("  {message}")));
                assert!(want.is_none_or(|want| says(&shown, want)), "{line}\nbut the result is: {shown}");
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    played
}

/// Whether these words are in a text. Punctuation and the order of siblings do not matter.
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
