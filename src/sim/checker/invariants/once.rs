//! At most once: a write to a `=` key takes effect no more than once, all of its replies agree, and it never takes
//! effect if its client was told that nothing was written.
//!
//! Effects are recognised by value, so this also covers writes whose operation id a node has assigned. Clients put each
//! value once, and each add to a counter increments a digit of its own.

use std::collections::{BTreeMap, BTreeSet};

use sloop_checker::linearizable::Request;
use sloop_wire::types::Key;

use super::{
    CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, Observation, Proposal, RegisterModel, fail_on_key,
};
use crate::checker::counter;
use crate::checker::model::Rank;
use crate::checker::operations::{Operation, text};

#[derive(Default)]
pub(super) struct Once {
    keys: BTreeMap<Key, Effects>,
}

/// The effects that the chosen registers of a key have shown.
#[derive(Default)]
struct Effects {
    rank: Option<Rank>,
    /// Those of the highest register.
    current: BTreeSet<String>,
    all: BTreeSet<String>,
}

impl Invariant for Once {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Chosen { key, rank } => {
                let register = &model.keys[*key].register;
                self.on_chosen(key, register, &register.proposals[rank])
            }
            Observation::Received { call, .. } if call.is_linearizable() => {
                let (key, key_model) = model.key_of(call);
                key_model.register.operations.0.iter().try_for_each(|operation| check_replies(key, operation))
            }
            Observation::Quiescent(_) => {
                self.keys.iter().try_for_each(|(key, effects)| check_rejected(key, &model.keys[key].register, effects))
            }
            _ => Ok(()),
        }
    }

    fn record_coverage(&self, model: &Model, coverage: &mut Coverage) {
        for operation in model.keys.values().flat_map(|key_model| &key_model.register.operations.0) {
            coverage.add_hits(CoveragePoint::RepeatedReply, operation.replies.len().saturating_sub(1));
        }
    }
}

impl Once {
    fn on_chosen(&mut self, key: &Key, register: &RegisterModel, chosen: &Proposal) -> CheckResult {
        let effects = self.keys.entry(key.clone()).or_default();
        if effects.rank > Some(chosen.rank()) {
            return Ok(());
        }
        let value = chosen.version().value.as_ref().map(text);
        let shown: BTreeSet<String> = match value.as_ref().and_then(|value| value.parse().ok()) {
            Some(sum) if counter::is_counter(key) => {
                if let Some(delta) = counter::repeated_adds(sum).next() {
                    return fail_on_key(key, format!("the add of {delta} was applied twice"));
                }
                counter::adds(sum).map(|delta| delta.to_string()).collect()
            }
            _ => value.into_iter().collect(),
        };
        for effect in shown.difference(&effects.current) {
            if !effects.all.insert(effect.clone()) && sources(key, register, effect).count() == 1 {
                return fail_on_key(key, format!("the write of {effect} was applied twice"));
            }
        }
        effects.rank = Some(chosen.rank());
        effects.current = shown;
        Ok(())
    }
}

/// Iterates over the operations that have this effect. Only scripts have more than one.
fn sources<'a>(key: &'a Key, register: &'a RegisterModel, effect: &'a str) -> impl Iterator<Item = &'a Operation> {
    register.operations.0.iter().filter(move |operation| match &operation.request {
        Request::Put { value, .. } => value == effect,
        Request::Add { delta, .. } => counter::is_counter(key) && effect.parse() == Ok(*delta),
        _ => false,
    })
}

fn check_replies(key: &Key, Operation { request, replies, .. }: &Operation) -> CheckResult {
    match replies.windows(2).find(|pair| pair[0].1 != pair[1].1) {
        Some(pair) => fail_on_key(key, format!("{request:?} got {:?}, and its retry {:?}", pair[0].1, pair[1].1)),
        None => Ok(()),
    }
}

fn check_rejected(key: &Key, register: &RegisterModel, effects: &Effects) -> CheckResult {
    for effect in &effects.all {
        if sources(key, register, effect).map(Operation::is_rejected).min() == Some(true) {
            return fail_on_key(key, format!("{effect} was written, but its client was told that nothing was"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::ServerError;

    use super::super::QuiescentState;
    use super::super::register_fixture::{RegisterFixture, key, put, written};
    use super::*;

    fn choose(once: &mut Once, fixture: &mut RegisterFixture, count: u64, value: &'static str) -> CheckResult {
        let rank = fixture.propose(count, value, &[]);
        once.observe(&fixture.model, fixture.now, &Observation::Chosen { key: &key(), rank })
    }

    #[test]
    fn overwritten_value_must_not_return() {
        let (mut once, mut fixture) = (Once::default(), RegisterFixture::new());
        fixture.exchange(put("1", 1), &Ok(written(1)));
        for (count, value) in [(1, "1"), (2, "1"), (3, "2")] {
            assert_eq!(choose(&mut once, &mut fixture, count, value), Ok(()));
        }
        assert!(choose(&mut once, &mut fixture, 4, "1").is_err());
    }

    #[test]
    fn retry_must_get_the_same_reply() {
        let mut fixture = RegisterFixture::new();
        let verdicts = [5, 5, 6].map(|revision| {
            let outcome = Ok(written(revision));
            let call = fixture.exchange(put("1", 1), &outcome);
            let received = Observation::Received { call: &call, outcome: Some(&outcome) };
            Once::default().observe(&fixture.model, fixture.now, &received).is_ok()
        });
        assert_eq!(verdicts, [true, true, false]);
    }

    #[test]
    fn only_unknown_failures_may_take_effect() {
        let failures = [ServerError::QuorumNotMet { needed: 2, got: 1 }, ServerError::NoMajority { needed: 2, got: 1 }];
        let verdicts = failures.map(|failure| {
            let (mut once, mut fixture) = (Once::default(), RegisterFixture::new());
            fixture.exchange(put("1", 1), &Err(failure));
            assert_eq!(choose(&mut once, &mut fixture, 1, "1"), Ok(()));
            once.observe(&fixture.model, fixture.now, &Observation::Quiescent(&QuiescentState::default())).is_ok()
        });
        assert_eq!(verdicts, [true, false]);
    }
}
