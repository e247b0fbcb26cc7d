//! Tests the checker with the histories of real runs, in which one reply at a time is forged.
//!
//! Many wrong replies are allowed, for example a missing value while a delete is in flight. Each forger therefore picks
//! replies that the guarantees plainly forbid, by rules that share no code with the checker.

use std::time::Duration;

use sloop_checker::linearizable::{Condition, Reply, Request};
use sloop_checker::{AchievedLevel, Action, Operation, Outcome, Replaces, Timeline, Timestamp, check_key};
use sloop_wire::limits::MIN_RETRY_AGE;
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::types::Value;

use crate::SimRng;
use crate::run::simulate;
use crate::run_config::{RunConfig, Scenario};
use crate::trace::Trace;
use crate::world::World;

/// Number of replies of each kind that are forged on each key.
const SAMPLES_PER_KEY: usize = 8;

/// Returns a forbidden outcome for an operation, if there is one of its kind.
type Forger = fn(&KeyHistory<'_>, &Operation) -> Option<Outcome>;

const FORGERS: [(&str, Forger); 8] = [
    ("missing value", missing_value),
    ("replaced value", replaced_value),
    ("wrong sum", wrong_sum),
    ("false refusal", false_refusal),
    ("expired value", expired_value),
    ("key missing from a listing", missing_key),
    ("staleness bound too low", low_bound),
    ("failure in the liveness phase", |_, operation| operation.options.must_succeed.then_some(Outcome::Unknown)),
];

#[test]
#[ignore = "slow"]
fn checker_notices_forged_replies() {
    let mut counts = [(0, 0); FORGERS.len()];
    for (seed, scenario) in
        (1..=16).zip([Scenario::Default, Scenario::Linearizable, Scenario::Linearizable].into_iter().cycle())
    {
        let mut rng = SimRng::new(seed);
        let config = RunConfig { expiring: 500, keys: 60, patches: 0, ..RunConfig::draw(scenario, &mut rng) };
        let mut world = World::new(rng.clone(), config, Trace::off());
        simulate(&mut world).unwrap();
        let history = &world.cluster.env.checker.history;
        assert_eq!(history.check(), None);
        for (key, operations) in history.keys() {
            let real = KeyHistory { operations: &operations, timeline: &history.timeline };
            for ((_, forge), (forged, noticed)) in FORGERS.iter().zip(&mut counts) {
                let mut untried: Vec<usize> = (0..operations.len()).collect();
                let shuffled = (1..=operations.len()).rev().map(|left| untried.swap_remove(rng.index(left)));
                for (i, outcome) in
                    shuffled.filter_map(|i| Some((i, forge(&real, &operations[i])?))).take(SAMPLES_PER_KEY)
                {
                    let mut operations = operations.clone();
                    operations[i].outcome = outcome;
                    *forged += 1;
                    *noticed += usize::from(!check_key(key, &operations, real.timeline).is_empty());
                }
            }
        }
    }
    for ((name, _), (forged, noticed)) in FORGERS.iter().zip(counts) {
        println!("{name}: {noticed} of {forged} noticed");
    }
    assert!(counts.iter().all(|(forged, noticed)| *forged >= 40 && 100 * noticed >= 95 * forged));
}

struct KeyHistory<'a> {
    operations: &'a [Operation],
    timeline: &'a Timeline,
}

impl KeyHistory<'_> {
    /// Returns the puts that `read` must see, with their values and TTLs, latest first.
    fn puts_before(&self, read: &Operation) -> impl Iterator<Item = (&Operation, Value, Option<Duration>)> {
        self.operations.iter().rev().filter(|put| precedes(put, read)).filter_map(|put| {
            let (value, ttl_ms) = match &put.action {
                Action::Write { value, ttl_ms, .. } => (value.clone()?, ttl_ms),
                Action::Call(Request::Put { value, ttl_ms, keeps_ttl: false, .. }) => {
                    (Value::new(value.clone()).ok()?, ttl_ms)
                }
                _ => return None,
            };
            Some((put, value, ttl_ms.map(Duration::from_millis)))
        })
    }

    /// Returns a put whose value `read` must return, because it cannot have expired or been replaced.
    fn live_put(&self, read: &Operation) -> Option<(&Operation, Value)> {
        let (put, value, _) = self.puts_before(read).find(|(put, _, ttl)| {
            ttl.is_none_or(|ttl| read.end + self.timeline.clock_error < put.start + ttl)
                && self.is_untouched(put, read.end)
        })?;
        Some((put, value))
    }

    /// Whether no other write can have changed the value of `put` by `time`.
    fn is_untouched(&self, put: &Operation, time: Timestamp) -> bool {
        let mut others = self.operations.iter().filter(|other| other.id != put.id && other.start <= time);
        others.all(|other| match (&other.action, &other.outcome) {
            (Action::Call(Request::Get), _) | (_, Outcome::Rejected) => true,
            (Action::Write { replaces: Replaces::Context(_), .. }, _) => !self.has_seen(other, put),
            (Action::Write { replaces: Replaces::Current, .. }, Outcome::Written { retried: false, .. })
            | (_, Outcome::Reply(Reply::Written { .. })) => other.end < put.start,
            (Action::Write { replaces: Replaces::Current, .. }, _) => {
                other.end + MIN_RETRY_AGE + self.timeline.clock_error < put.start
            }
            (Action::Call(_), Outcome::Unknown) => false,
            _ => true,
        })
    }

    /// Whether `write` has the context of `put`, or of a get that returned its value.
    fn has_seen(&self, write: &Operation, put: &Operation) -> bool {
        let (Action::Write { replaces: Replaces::Context(id), .. }, Action::Write { value: Some(value), .. }) =
            (&write.action, &put.action)
        else {
            return false;
        };
        let source = self.operations.iter().find(|source| source.id == *id).unwrap();
        *id == put.id || matches!(&source.outcome, Outcome::Read { values, .. } if values.contains(value))
    }
}

/// Whether `write` was acknowledged in full before `later` began, and their quorums add up to more than N.
fn precedes(write: &Operation, later: &Operation) -> bool {
    let full_level = |operation: &Operation| match operation.outcome {
        Outcome::Written { level, .. } | Outcome::Read { level, .. } | Outcome::Listed { level, .. } => {
            (level.replicas >= level.quorum && !level.degraded && operation.options.quorum != LOCAL_QUORUM)
                .then_some(level)
        }
        _ => None,
    };
    write.end < later.start
        && match (&write.outcome, full_level(write), full_level(later)) {
            (Outcome::Written { .. }, Some(w), Some(r)) => w.quorum + r.quorum > w.n,
            (Outcome::Reply(Reply::Written { .. }), _, Some(r)) => 2 * r.quorum >= r.n,
            (Outcome::Reply(Reply::Written { .. }), _, None) => matches!(later.outcome, Outcome::Reply(_)),
            _ => false,
        }
}

fn missing_value(history: &KeyHistory<'_>, get: &Operation) -> Option<Outcome> {
    match &get.outcome {
        Outcome::Read { values, level } => {
            let (_, live) = history.live_put(get)?;
            Some(Outcome::Read {
                values: values.iter().filter(|value| **value != live).cloned().collect(),
                level: *level,
            })
        }
        Outcome::Reply(Reply::Read { .. }) => {
            history.live_put(get).map(|_| Outcome::Reply(Reply::Read { value: None, revision: 0 }))
        }
        _ => None,
    }
}

/// Returns the outcome of a get that has also found the value of `put`.
fn with_value(get: &Operation, put: &Operation, value: Value) -> Option<Outcome> {
    match (&get.outcome, &put.outcome) {
        (Outcome::Read { values, level }, _) => {
            Some(Outcome::Read { values: [values, &[value][..]].concat(), level: *level })
        }
        (Outcome::Reply(Reply::Read { .. }), &Outcome::Reply(Reply::Written { revision, .. })) => {
            Some(Outcome::Reply(Reply::Read { value: String::from_utf8(value.as_bytes().to_vec()).ok(), revision }))
        }
        _ => None,
    }
}

fn replaced_value(history: &KeyHistory<'_>, get: &Operation) -> Option<Outcome> {
    let is_replaced = |put: &Operation| {
        history.operations.iter().filter(|write| write.end > put.start && precedes(write, get)).any(|write| {
            let is_blind = matches!(write.action, Action::Write { replaces: Replaces::Current, .. } | Action::Call(_));
            (is_blind && precedes(put, write)) || history.has_seen(write, put)
        })
    };
    let mut sent_once =
        history.puts_before(get).filter(|(put, ..)| !matches!(put.outcome, Outcome::Written { retried: true, .. }));
    let (put, value, _) = sent_once.find(|(put, ..)| is_replaced(put))?;
    with_value(get, put, value)
}

fn expired_value(history: &KeyHistory<'_>, get: &Operation) -> Option<Outcome> {
    let margin = MIN_RETRY_AGE + 2 * history.timeline.clock_error;
    let (put, value, _) = history.puts_before(get).find(|(put, _, ttl)| {
        ttl.is_some_and(|ttl| put.end + ttl + margin < get.start) && history.is_untouched(put, get.end)
    })?;
    with_value(get, put, value)
}

/// Applies an add twice.
fn wrong_sum(_: &KeyHistory<'_>, add: &Operation) -> Option<Outcome> {
    let (Action::Call(Request::Add { delta, .. }), Outcome::Reply(Reply::Written { revision, value })) =
        (&add.action, &add.outcome)
    else {
        return None;
    };
    let sum = value.as_ref()?.parse::<i64>().ok()? + delta;
    Some(Outcome::Reply(Reply::Written { revision: *revision, value: Some(sum.to_string()) }))
}

/// Refuses a conditional write that was applied, as if it had run again and met its own result.
fn false_refusal(history: &KeyHistory<'_>, write: &Operation) -> Option<Outcome> {
    // An earlier write with an unknown outcome could justify a refusal, unless a get has returned this one.
    let mut earlier = history
        .operations
        .iter()
        .filter(|other| other.start <= write.end && other.action != Action::Call(Request::Get));
    let is_certain = earlier.all(|other| other.outcome != Outcome::Unknown);
    let is_read = |revision| {
        history
            .operations
            .iter()
            .any(|get| matches!(get.outcome, Outcome::Reply(Reply::Read { revision: found, .. }) if found == revision))
    };
    match (&write.action, &write.outcome) {
        (
            Action::Call(Request::Put { condition: Condition::Revision(_), .. }),
            &Outcome::Reply(Reply::Written { revision, .. }),
        ) if is_certain || is_read(revision) => Some(Outcome::Reply(Reply::Refused { revision })),
        _ => None,
    }
}

fn missing_key(history: &KeyHistory<'_>, listing: &Operation) -> Option<Outcome> {
    let Outcome::Listed { level, .. } = listing.outcome else { return None };
    history.live_put(listing).map(|_| Outcome::Listed { present: false, level })
}

/// Answers a get from one replica that lacks a value, with a bound that is 10% lower than the value's age.
fn low_bound(history: &KeyHistory<'_>, get: &Operation) -> Option<Outcome> {
    let Outcome::Read { values, level } = missing_value(history, get)? else { return None };
    let (put, _) = history.live_put(get)?;
    let stale_ms = u32::try_from((get.start.0 - put.end.0) * 9 / 10_000).ok();
    (put.options.quorum == 0)
        .then_some(Outcome::Read { values, level: AchievedLevel { quorum: 1, replicas: 1, stale_ms, ..level } })
}
