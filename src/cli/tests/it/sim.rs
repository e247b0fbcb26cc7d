//! `sloop sim`: its exit codes, and its reproducible output.

use std::process::{Command, Output};

use serde_json::Value;

fn sim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sloop")).arg("sim").args(arguments).output().expect("the binary starts")
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("the output is UTF-8")
}

#[test]
#[ignore = "slow"]
fn a_clean_run_prints_what_was_done() {
    let end = sim(&["--from", "1", "--seeds", "1", "--scenario", "calm"]);
    let stdout = text(&end.stdout);
    assert_eq!(end.status.code(), Some(0), "{stdout}{}", text(&end.stderr));
    assert!(stdout.contains("calm from seed 1: 1 seeds in ") && stdout.contains(" per CPU second"), "{stdout}");
    assert!(stdout.contains("never reached\n  fault: message lost\n"), "{stdout}");
}

#[test]
#[ignore = "slow"]
fn json_output_is_one_object() {
    let end = sim(&["--seed", "1", "--scenario", "calm", "--json"]);
    let report: Value = serde_json::from_slice(&end.stdout).expect("one object");
    assert_eq!((&report["seeds"], &report["from"], &report["faults"]), (&1.into(), &1.into(), &0.into()), "{report}");
    assert!(report["violation"].is_null() && report["operations"].as_u64() > Some(0), "{report}");
}

#[test]
#[ignore = "slow"]
fn traces_are_reproducible_and_digests_do_not_depend_on_threads() {
    let [one, other] = [(), ()].map(|()| sim(&["--seed", "5", "--scenario", "small", "--trace"]));
    assert!(one.stdout == other.stdout && 10 < text(&one.stdout).lines().count(), "{}", text(&one.stderr));
    let of = |threads| sim(&["--from", "1", "--seeds", "6", "--scenario", "small", "--digest", "--threads", threads]);
    let [alone, together] = [of("1"), of("3")];
    assert_eq!((text(&alone.stdout), text(&alone.stdout).lines().count()), (text(&together.stdout), 6));
}

#[test]
fn unknown_scenario_lists_the_known_ones() {
    let end = sim(&["--scenario", "storm"]);
    assert_eq!(end.status.code(), Some(2));
    assert!(text(&end.stderr).contains("calm, network"), "{}", text(&end.stderr));
}
