//! Tests the exit codes of `sloop sim` and the reproducibility of its output.

use crate::command::{Finished, Run, sloop};

fn sim(arguments: &[&str]) -> Finished {
    sloop(&["sim"]).args(arguments).run()
}

#[test]
#[ignore = "slow"]
fn passing_run_prints_summary() {
    let stdout = sim(&["--from", "1", "--seeds", "1", "--scenario", "calm"]).ok();
    assert!(stdout.contains("calm from seed 1: 1 seeds in ") && stdout.contains(" per CPU second"), "{stdout}");
    assert!(stdout.contains("never reached\n  fault: message lost\n"), "{stdout}");
}

#[test]
#[ignore = "slow"]
fn json_output_is_one_object() {
    let report = sim(&["--seed", "1", "--scenario", "calm", "--json"]).json();
    assert_eq!((&report["seeds"], &report["from"], &report["faults"]), (&1.into(), &1.into(), &0.into()), "{report}");
    assert!(report["violation"].is_null() && report["operations"].as_u64() > Some(0), "{report}");
}

#[test]
#[ignore = "slow"]
fn traces_and_digests_are_deterministic() {
    let trace = || sim(&["--seed", "5", "--scenario", "small", "--trace"]).ok();
    let first = trace();
    assert!(first == trace() && first.lines().count() > 10);
    let digests =
        |threads| sim(&["--from", "1", "--seeds", "6", "--scenario", "small", "--digest", "--threads", threads]).ok();
    let sequential = digests("1");
    assert_eq!(sequential, digests("3"));
    assert_eq!(sequential.lines().count(), 6);
}

#[test]
fn unknown_scenario_lists_the_known_ones() {
    sim(&["--scenario", "storm"]).expect_error(2, "calm, network");
}
