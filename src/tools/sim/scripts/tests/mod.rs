//! Compares every script in this directory with its recorded messages. The submodules hold scripts that only check
//! results.

mod absence;
mod changes;
mod collection_cost;
mod distance;
mod edits;
mod expiry;
mod gateways;
mod holders;
mod lasting_faults;
mod leases;
mod listings;
mod local_quorums;
mod overwrites;
mod paxos_recovery;
mod paxos_rounds;
mod quorum_reads;
mod regions;
mod register_collection;
mod repair;
mod requests;
mod slow_disks;
mod snapshots;
mod staleness;
mod tombstones;
mod zones;

use std::fs;
use std::path::{Path, PathBuf};

use super::run;

/// If this environment variable is set, the test rewrites the scripts with the current messages.
const BLESS: &str = "SLOOP_BLESS";

fn script_files() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let mut paths: Vec<PathBuf> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    paths
}

/// Runs a script and checks the results that it expects.
fn check(script: &str) {
    let lines: Vec<&str> = script.lines().map(str::trim).collect();
    run(&lines.join("\n"));
}

/// Returns a diff that spans from the first to the last differing line.
fn diff(expected: &str, actual: &str) -> String {
    let expected: Vec<&str> = expected.lines().collect();
    let actual: Vec<&str> = actual.lines().collect();
    let prefix = expected.iter().zip(&actual).take_while(|(a, b)| a == b).count();
    let (expected, actual) = (&expected[prefix..], &actual[prefix..]);
    let suffix = expected.iter().rev().zip(actual.iter().rev()).take_while(|(a, b)| a == b).count();
    let mut diff = format!("from line {}:\n", prefix + 1);
    for (sign, lines) in [('-', expected), ('+', actual)] {
        for line in &lines[..lines.len() - suffix] {
            diff += &format!("{sign} {line}\n");
        }
    }
    diff
}

#[test]
fn scripts_match_their_files() {
    let bless = std::env::var_os(BLESS).is_some();
    let mut failures = Vec::new();
    for path in script_files() {
        let expected = fs::read_to_string(&path).unwrap();
        // The test harness shows this if the test fails.
        println!("{}", path.display());
        let actual = run(&expected);
        if bless {
            fs::write(&path, &actual).unwrap();
        } else if expected != actual {
            failures.push(format!("the messages of {} differ {}", path.display(), diff(&expected, &actual)));
        }
    }
    assert!(failures.is_empty(), "\n{}\n{BLESS}=1 rewrites the scripts", failures.join("\n"));
}

#[test]
fn scripts_are_deterministic() {
    let script = "cluster nodes=4\n> put k 1 at spare1\n> kill replica2\n> get k at replica1\n";
    assert_eq!(run(script), run(script));
}

#[test]
fn changed_messages_are_reported() {
    assert_eq!(diff("a\nb\nc\n", "a\nx\ny\nc\n"), "from line 2:\n- b\n+ x\n+ y\n");
}
