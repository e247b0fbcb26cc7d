//! Short simulation runs of whole clusters under random faults.

use super::coverage::{Coverage, CoverageKind, CoveragePoint};
use super::run::Sweep;
use super::run_config::Scenario;

fn sweep(scenario: Scenario) -> Sweep {
    Sweep { scenario }
}

#[test]
fn a_cluster_without_faults_has_no_violation() {
    let totals = sweep(Scenario::Calm).run(0..3);
    assert_eq!((totals.seeds, totals.violation), (3, None));
}

/// Runs only the first seed of each scenario. `.ci/run` runs many more, and also `large`, which is too slow here.
#[test]
fn every_scenario_passes_its_first_seed() {
    let mut heads_read = 0;
    for scenario in Scenario::ALL.iter().filter(|scenario| **scenario != Scenario::Large) {
        let totals = sweep(*scenario).run(0..1);
        assert_eq!((totals.seeds, totals.violation), (1, None), "{}", scenario.name());
        heads_read += totals.coverage.hits(CoveragePoint::HeadRead);
    }
    assert!(heads_read > 0, "no run read a large key from disk");
}

#[test]
fn a_seed_repeats_a_run_exactly() {
    for scenario in [Scenario::Default, Scenario::Changes] {
        let [first, second] = [7, 7].map(|seed| sweep(scenario).run_seed(seed, true));
        assert!(first.trace.lines() == second.trace.lines(), "{}", scenario.name());
        let [first, second] =
            [first, second].map(|report| format!("{:?}", (report.trace.digest(), report.violation, report.coverage)));
        assert_eq!(first, second, "{}", scenario.name());
    }
}

#[test]
fn docs_list_every_scenario_and_fault() {
    let text = include_str!("../../../docs/internals/simulation.md");
    let scenarios = Scenario::ALL.iter().map(|scenario| format!("| `{}` |", scenario.name()));
    let faults = Coverage::default()
        .by_kind(CoverageKind::Fault)
        .map(|(fault, _)| format!("| {} |", fault.name()))
        .collect::<Vec<_>>();
    let missing: Vec<String> = scenarios.chain(faults).filter(|row| !text.contains(row)).collect();
    assert!(missing.is_empty(), "docs/internals/simulation.md lacks {missing:#?}");
}
