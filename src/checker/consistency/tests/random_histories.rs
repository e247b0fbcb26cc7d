//! Long random histories of one key. The model store executes each operation atomically at some point between its start
//! and its end, except for one injected bug.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;

/// Microseconds between the execution of two operations.
const STEP_US: u64 = 10;

/// Maximum time from the start of an operation to its execution, and from there to its end.
const MAX_DELAY_US: u64 = 200;

const LOST_RESPONSE_PROBABILITY: f64 = 0.025;
const BUG_PROBABILITY: f64 = 0.02;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// The store loses all its versions.
    LosesData,
    /// A quorum read returns an old state.
    StaleRead,
    /// A write silently replaces versions that its context does not cover.
    ReplacesUnseen,
}

struct ModelStore {
    rng: SplitMix64,
    versions: Vec<ObservedVersion>,
    /// The value of `versions` after each operation.
    past_states: Vec<Vec<ObservedVersion>>,
    /// The reads that returned a context, each with its end time and the dots that it returned.
    contexts: Vec<(OpId, u64, Vec<Dot>)>,
    events: Vec<(u64, Event)>,
}

fn random_history(seed: u64, operations: u32, bug: Bug) -> History {
    let rng = SplitMix64::seed_from_u64(seed);
    let mut store = ModelStore { rng, versions: vec![], past_states: vec![], contexts: vec![], events: vec![] };
    for number in 1..=operations {
        let bug = if store.rng.random_bool(BUG_PROBABILITY) { bug } else { Bug::None };
        store.step(number, bug);
    }
    store.events.sort_by_key(|(time, _)| *time);
    let mut history = History::default();
    for (time, event) in store.events {
        history.record_at(Timestamp(time), event).unwrap();
    }
    history
}

impl ModelStore {
    fn step(&mut self, number: u32, bug: Bug) {
        let now = 2 * MAX_DELAY_US + u64::from(number) * STEP_US;
        let start = now - self.rng.random_range(1..=MAX_DELAY_US);
        let end = now + self.rng.random_range(1..=MAX_DELAY_US);
        let id = OpId { client: number % 32, number };
        if bug == Bug::LosesData {
            self.versions.clear();
        }
        let (action, outcome) =
            if self.rng.random() { (Action::Read, self.read(bug)) } else { self.write(number.into(), start, bug) };
        self.past_states.push(self.versions.clone());
        self.events.push((start, begin(id, action)));
        if self.rng.random_bool(LOST_RESPONSE_PROBABILITY) {
            return;
        }
        if let Outcome::Read { versions, .. } = &outcome {
            self.contexts.push((id, end, versions.iter().map(|version| version.dot).collect()));
        }
        self.events.push((end, Event::End { id, outcome }));
    }

    fn read(&mut self, bug: Bug) -> Outcome {
        let level = if self.rng.random_ratio(1, 8) { ONE } else { QUORUM };
        let versions = match self.past_states.iter().nth_back(29) {
            Some(old) if level == ONE || bug == Bug::StaleRead => old,
            _ => &self.versions,
        };
        Outcome::Read { versions: versions.clone(), tombstones: false, level }
    }

    fn write(&mut self, n: u64, start: u64, bug: Bug) -> (Action, Outcome) {
        let context = self.contexts.iter().rev().take(40).find(|(_, end, _)| *end < start);
        let mut superseded: Vec<Dot> = self.versions.iter().map(|version| version.dot).collect();
        let replaces = match (self.rng.random_range(0..4), context) {
            (0..2, Some((id, _, covered))) => {
                superseded.retain(|dot| covered.contains(dot));
                Replaces::Context(*id)
            }
            (2, _) if self.versions.len() < 4 => {
                superseded.clear();
                Replaces::Nothing
            }
            _ => Replaces::Current,
        };
        self.versions.retain(|version| bug != Bug::ReplacesUnseen && !superseded.contains(&version.dot));
        self.versions.push(ObservedVersion { dot: dot(n), value: value(n) });
        let outcome = Outcome::Written { dot: dot(n), superseded, level: QUORUM, retried: false };
        (Action::Write { value: value(n), replaces }, outcome)
    }
}

#[test]
fn correct_store_has_no_violations() {
    for seed in 0..300 {
        assert_eq!(check(&random_history(seed, 300, Bug::None), Mode::Cluster), [], "seed {seed}");
    }
}

/// Not every history reveals the injected bug, because a write without a response can explain many anomalies.
#[test]
fn buggy_store_is_detected() {
    for bug in [Bug::LosesData, Bug::StaleRead, Bug::ReplacesUnseen] {
        let found = (0..200).filter(|seed| !check(&random_history(*seed, 300, bug), Mode::Cluster).is_empty()).count();
        assert!(found > 100, "{bug:?} was found in {found} of 200 histories");
    }
}

/// This test would take hours if each read were compared with each write.
#[test]
fn hot_key_is_checked_in_linear_time() {
    assert_eq!(check(&random_history(1, 50_000, Bug::None), Mode::Cluster), []);
}
