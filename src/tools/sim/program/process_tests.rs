//! Tests the output of `sloop-sim`, and that separate processes reproduce it.

use std::process::Command;

use serde_json::Value as Json;

fn sim(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sloop-sim")).args(arguments).output().expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("the output is text")
}

#[test]
fn passing_run_prints_summary() {
    let stdout = sim(&["--from", "1", "--seeds", "1", "--scenario", "calm"]);
    assert!(stdout.contains("calm from seed 1: 1 seeds in ") && stdout.contains(" per CPU second"), "{stdout}");
    assert!(stdout.contains("never reached\n  fault: message lost\n"), "{stdout}");
}

#[test]
fn json_output_is_one_object() {
    let report: Json = serde_json::from_str(&sim(&["--seed", "1", "--scenario", "calm", "--json"])).unwrap();
    assert_eq!((&report["seeds"], &report["from"], &report["faults"]), (&1.into(), &1.into(), &0.into()), "{report}");
    assert!(report["violation"].is_null() && report["operations"].as_u64() > Some(0), "{report}");
}

#[test]
fn traces_and_digests_are_deterministic() {
    let trace = || sim(&["--seed", "5", "--scenario", "small", "--trace"]);
    let first = trace();
    assert!(first == trace() && first.lines().count() > 10);
    let digests =
        |threads| sim(&["--from", "1", "--seeds", "6", "--scenario", "small", "--digest", "--threads", threads]);
    let sequential = digests("1");
    assert_eq!(sequential, digests("3"));
    assert_eq!(sequential.lines().count(), 6);
}
