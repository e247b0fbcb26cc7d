//! Scripted cluster tests. A script is a list of commands, each followed by the messages that it causes. The messages
//! are generated, and reviewed as a diff: `SLOOP_BLESS=1 cargo test --lib -- scripts` rewrites the files in this
//! directory (docs/internals/simulation.md). The scripts in `tests` only check the results of commands.
//!
//! ```text
//! # What the script shows.
//! cluster nodes=4               first command; also n=3 r=2 w=2, grace=3s (for tombstones), anti-entropy=1s,
//!                               hints=off (except for hints that count towards W), hint-bytes=N, flush=60s
//! cluster rtt=80ms,180ms,240ms  regions a, b and c, with round trips a-b, a-c and b-c; also regions=2, mbit=50
//! cluster linearizable          the script is about the key `=k` rather than `k`
//! cluster previous              starts at the previous cluster version, until `upgrade replica1`, a restart of each
//!                               node, and `admin finalize at replica1`
//! > put =k 1 at replica1        also: if-revision / if-unchanged (as the client last saw it), if-absent, if-absent
//!                               wait, op 1:5 (writer 1, whose number is 5 ms after the start of the script)
//! > add =k 5 at replica1        other edits: touch =k, claim =k 1 (set if absent), take =k (get and delete);
//!                               also: as-program, for a key that starts with =db0/
//! > put k 1 at replica1         also: as-sibling / in context, ttl=8s, op ID,
//!                               retry, strict, q=2, ms=50, kib=1024 (pads the value), by ann
//! > get k at replica2 -> found 1    the reply must contain these words; " | " separates alternatives
//! > get k stale at replica2     accepts any staleness
//! > delete k at replica1
//! > list k at replica1          lists the key's partition; also: values, limit 2, reverse (with the key as prefix)
//! > put k 1 at replica1 async   the script does not wait for the reply
//! > await client -> written
//! > kill replica2 replica3 / stop replica2 replica3 / start replica2 replica3
//! > drain replica2              the first step of a shutdown, which fails the waiting puts
//! > give up at replica2         its clients hang up, which withdraws their writes
//! > pause replica2 / pause the membership of replica2 / resume replica2
//! > suspend replica2 / suspend replica2 with its wall clock
//! > cut replica1 from replica2 replica3 / clog replica1 to replica2 / slow replica1 to replica2 by 1s / heal
//! > cut the region of replica1 / drop replica1 to replica2 replica3 (a cut in one direction)
//! > power off replica2 / take an image of replica2 / restore replica2 (kills it, and puts the image on its disk)
//! > snapshot / revert replica2   puts its memory and its disk back, like a hypervisor
//! > lose the disk of replica2 / fill the disk of replica2 / corrupt k at replica2
//! > delay the fsyncs of replica2 by 1s / delay the reads of replica2 by 1s
//! > fail the next write of replica2 replica3    their WALs stay failed until a restart
//! > leave only the reserve of replica2          its disk rejects puts, but takes everything else
//! > accept the loss at replica2  lets it drop corrupt keys that other replicas may lack
//! > fix the disk of replica2     makes its corrupt keys readable again
//! > clock of replica1 is 3600s ahead / clock of replica1 is 600s behind
//! > join new1 by replica1       a node joins through a member
//! > admin leave replica2 at replica1 / admin remove .. / admin replace .. / admin weight replica2 3 at ..
//! > admin zone replica2 eu/a at replica1 / admin replicas 5 at replica1
//! > admin commit at replica1    requests and admin commands take 500 ms of virtual time, or none with "at once"
//! > hold transfers / release transfers
//! > outrun the consumer         from here on, no page reaches the end of a change log
//! > consume the feed            the consumer of `cluster feed` reads until a page is complete, and stops
//! > catch up -> passed / pass a barrier -> waits for replica1
//! > wait 2s / wait until quiescent / wait until cleaned up / wait until replica2 has exited
//! > replicas                    which nodes store the key k, or hints for it
//! > stored k at replica1 -> 1|2 the values that a node stores for a key
//! > step at replica1 -> write   the node's step in a layout change
//!   client -> replica1: put k 1 lines that start with two spaces are messages
//! ```
//! A script only shows messages about the key `k`. Nodes are named after their initial role for that key: `replica1` is
//! its first replica, `spare1` the first node that is not a replica, and `new1` the first node that joins later. The
//! key's fallbacks come first among the spares. `#1` is the first version in the script. Identical messages to or from
//! several nodes share a line. Gossip, anti-entropy comparisons and timestamps are omitted, and all messages have the
//! same latency, so a small change to the protocol changes few lines.

mod parser;
mod interpreter;
mod transcript;
#[cfg(test)]
mod tests;

use interpreter::{Output, Script};

/// Runs a script, and returns its text with the recorded messages replaced by those of this run.
///
/// # Panics
/// If a command is unknown or has an unexpected result, or if an invariant is violated.
fn run(text: &str) -> String {
    let mut script: Option<Script> = None;
    let mut output = String::new();
    for line in text.lines().filter(|line| !line.starts_with("  ")) {
        append_line(&mut output, line);
        let (command, expected) = match line.split_once(" -> ") {
            Some((command, expected)) => (command, Some(expected)),
            None => (line, None),
        };
        let words: Vec<&str> = command.split_whitespace().collect();
        match (&words[..], &mut script) {
            (["#", ..] | [], _) => {}
            (["cluster", settings @ ..], None) => script = Some(Script::start(settings)),
            ([">", command @ ..], Some(script)) => {
                let Output { messages, result } = script.perform(command);
                for message in messages {
                    append_line(&mut output, &format!("  {message}"));
                }
                if let Some(expected) = expected {
                    let matches = expected.split(" | ").any(|one| normalize(&result).contains(&normalize(one)));
                    assert!(matches, "{line}\nbut the result is: {result}");
                }
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    output
}

fn append_line(output: &mut String, line: &str) {
    // The test harness shows this if the test fails.
    println!("{line}");
    *output += line;
    output.push('\n');
}

/// Strips punctuation, sorts siblings and surrounds each word with spaces, so that only whole words match.
fn normalize(text: &str) -> String {
    let mut normalized = " ".to_owned();
    // An error must not pass for "written".
    let text = text.replace("nothing was written", "nothing-was-written");
    for word in text.replace(['(', ')', ',', ':'], "").split(' ') {
        let mut siblings: Vec<&str> = word.split('|').collect();
        siblings.sort_unstable();
        normalized += &siblings.join("|");
        normalized.push(' ');
    }
    normalized
}
