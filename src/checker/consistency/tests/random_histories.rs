//! Long random histories of one key. The store carries out each operation at one point between its beginning and its
//! end, or has one kind of fault.

use super::super::super::history::{Event, RequestedLevel};
use super::*;

/// Microseconds between two operations, and the longest time from the beginning of an operation to its middle, and to
/// its end.
const STEP: u64 = 10;
const REACH: u64 = 200;

/// One of this many operations gets no reply, and one of this many meets the fault.
const LOST_REPLIES: u64 = 40;
const FAULTS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The store loses what it holds.
    Forgets,
    /// The store shows an old state, as if owners had returned it.
    IsBehind,
    /// The store replaces versions that the context has not seen, and does not say so.
    ReplacesUnseen,
}

/// Reproducible random numbers.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// A key, and the events of its operations.
struct Life {
    dice: Dice,
    fault: Fault,
    held: Vec<ObservedVersion>,
    before: Vec<Vec<ObservedVersion>>,
    /// Reads that returned a context: when they ended, and what they showed.
    contexts: Vec<(OpId, u64, Vec<Dot>)>,
    events: Vec<(u64, Event)>,
}

impl Life {
    fn random(seed: u64, operations: u32, fault: Fault) -> History {
        let dice = Dice(seed);
        let mut life = Life { dice, fault, held: vec![], before: vec![], contexts: vec![], events: vec![] };
        (1..=operations).for_each(|number| life.step(number));
        life.events.sort_by_key(|(at, _)| *at);
        let mut history = History::default();
        for (at, event) in life.events {
            history.record_at(Timestamp(at), event).unwrap();
        }
        history
    }

    fn step(&mut self, number: u32) {
        let now = 2 * REACH + u64::from(number) * STEP;
        let (begun, ended) = (now - 1 - self.dice.below(REACH), now + 1 + self.dice.below(REACH));
        let name = OpId { client: number % 32, number };
        let is_faulty = self.fault != Fault::None && self.dice.below(FAULTS) == 0;
        if is_faulty && self.fault == Fault::Forgets {
            self.held.clear();
        }
        let has_reply = self.dice.below(LOST_REPLIES) > 0;
        let (action, outcome) = if self.dice.below(2) == 0 {
            (Action::Read, self.read(name, Some(ended).filter(|_| has_reply), is_faulty))
        } else {
            self.write(number, begun, is_faulty)
        };
        self.before.push(self.held.clone());
        self.events.push((begun, Event::Begin { id: name, key: key(), action, requested: RequestedLevel::default() }));
        if has_reply {
            self.events.push((ended, Event::End { id: name, outcome }));
        }
    }

    fn read(&mut self, name: OpId, ended: Option<u64>, is_faulty: bool) -> Outcome {
        let is_weak = self.dice.below(8) == 0;
        let is_behind = is_weak || is_faulty && self.fault == Fault::IsBehind;
        let past = self.before.len().checked_sub(30).filter(|_| is_behind);
        let versions = past.map_or(&self.held, |at| &self.before[at]).clone();
        let dots = versions.iter().map(|version| version.dot).collect();
        self.contexts.extend(ended.map(|ended| (name, ended, dots)));
        let level = if is_weak { AchievedLevel { quorum: 1, owners: 1, ..BY_OWNERS } } else { BY_OWNERS };
        Outcome::Read { versions, tombstones: false, level }
    }

    fn write(&mut self, number: u32, begun: u64, is_faulty: bool) -> (Action, Outcome) {
        let value = Value::new(number.to_string()).unwrap();
        let context = self.contexts.iter().rev().take(40).find(|(_, ended, _)| *ended < begun);
        let (replaces, seen) = match (self.dice.below(4), context) {
            (0..2, Some((name, _, seen))) => (Replaces::Context(*name), Some(seen.clone())),
            (2, _) if self.held.len() < 4 => (Replaces::Nothing, Some(vec![])),
            _ => (Replaces::Current, None),
        };
        let is_replaced = |held: &ObservedVersion| seen.as_ref().is_none_or(|seen| seen.contains(&held.dot));
        let superseded = self.held.iter().filter(|held| is_replaced(held)).map(|held| held.dot).collect();
        let replaces_all = is_faulty && self.fault == Fault::ReplacesUnseen;
        self.held.retain(|held| !replaces_all && !is_replaced(held));
        let dot = dot(number.into());
        self.held.push(ObservedVersion { dot, value: Some(value.clone()) });
        let outcome = Outcome::Written { dot, superseded, level: BY_OWNERS, retried: false };
        (Action::Write { value: Some(value), replaces }, outcome)
    }
}

#[test]
fn a_correct_store_has_no_violations() {
    for seed in 0..300 {
        assert_eq!(check(&Life::random(seed, 300, Fault::None)), vec![], "seed {seed}");
    }
}

/// Not every history shows the fault, because a write without a reply explains much.
#[test]
fn a_faulty_store_is_detected() {
    for fault in [Fault::Forgets, Fault::IsBehind, Fault::ReplacesUnseen] {
        let found = (0..200).filter(|seed| !check(&Life::random(*seed, 300, fault)).is_empty()).count();
        assert!(found > 100, "{fault:?} was found in {found} of 200 histories");
    }
}

/// This test would take hours if each read were compared with each write.
#[test]
fn checking_a_hot_key_takes_time_in_proportion_to_its_operations() {
    assert_eq!(check(&Life::random(1, 50_000, Fault::None)), vec![]);
}
