//! Fuzzes the simulator: the input selects the size of a small cluster, its fault rates, and the order of events. All
//! invariants are checked.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_sim::{Options, Scenario, SimRng, run};

fuzz_target!(|bytes: &[u8]| {
    let rng = SimRng::scripted(bytes);
    let report = run(Options { rng, scenario: Scenario::Small, traced: false });
    assert_eq!(report.violation, None);
});
