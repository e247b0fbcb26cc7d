//! Tests of the checker, and the builder for their histories. Write number `n` has the dot `n` and the value `"n"`.

mod cluster;
mod random_histories;
mod single_node;

use sloop_wire::types::ActorId;

use super::ViolationKind::*;
use super::*;
use crate::history::{Event, ObservedVersion, RequestedLevel};

/// Two of three replicas responded.
const QUORUM: AchievedLevel = AchievedLevel { n: 3, quorum: 2, replicas: 2, fallbacks: 0, stale_ms: None };

/// One of three replicas responded.
const ONE: AchievedLevel = AchievedLevel { quorum: 1, replicas: 1, ..QUORUM };

/// Records a history of one key, with one operation after the other.
#[derive(Clone)]
struct Builder {
    mode: Mode,
    history: History,
    operations: u32,
}

impl Builder {
    fn new(mode: Mode) -> Builder {
        Builder { mode, history: History::default(), operations: 0 }
    }

    fn begin(&mut self, action: Action) -> OpId {
        self.operations += 1;
        let id = OpId { client: 1, number: self.operations };
        self.history.record(begin(id, action));
        id
    }

    fn record(&mut self, action: Action, outcome: Outcome) -> OpId {
        let id = self.begin(action);
        self.history.record(Event::End { id, outcome });
        id
    }

    /// Records an acknowledged put.
    fn put(&mut self, n: u64, replaces: Replaces, superseded: &[u64]) -> OpId {
        self.put_with(n, replaces, written(n, superseded, QUORUM))
    }

    fn put_with(&mut self, n: u64, replaces: Replaces, outcome: Outcome) -> OpId {
        self.record(Action::Write { value: value(n), replaces }, outcome)
    }

    /// Records an acknowledged blind delete.
    fn delete(&mut self, n: u64, superseded: &[u64]) -> OpId {
        self.record(Action::Write { value: None, replaces: Replaces::Current }, written(n, superseded, QUORUM))
    }

    fn get(&mut self, returned: &[u64]) -> OpId {
        self.get_with(returned, QUORUM)
    }

    fn get_with(&mut self, returned: &[u64], level: AchievedLevel) -> OpId {
        let versions: Vec<_> = returned.iter().map(|&n| (n, value(n))).collect();
        self.read(&versions, false, level)
    }

    /// Records a read that returns these dots and values.
    fn read(&mut self, versions: &[(u64, Option<Value>)], tombstones: bool, level: AchievedLevel) -> OpId {
        let versions = versions.iter().map(|(n, value)| ObservedVersion { dot: dot(*n), value: value.clone() });
        self.record(Action::Read, Outcome::Read { versions: versions.collect(), tombstones, level })
    }

    /// Returns the kind and the version number of each violation.
    fn violations(&self) -> Vec<(ViolationKind, u64)> {
        check(&self.history, self.mode).iter().map(|violation| (violation.kind, violation.dot.counter)).collect()
    }
}

fn begin(id: OpId, action: Action) -> Event {
    Event::Begin { id, key: Key::new("key").unwrap(), action, requested: RequestedLevel::default() }
}

fn dot(counter: u64) -> Dot {
    Dot { actor: ActorId(1), counter }
}

fn value(n: u64) -> Option<Value> {
    Some(Value::new(n.to_string()).unwrap())
}

fn written(n: u64, superseded: &[u64], level: AchievedLevel) -> Outcome {
    Outcome::Written { dot: dot(n), superseded: superseded.iter().copied().map(dot).collect(), level, retried: false }
}

/// Asserts that the history which `record` builds has exactly the `expected` violations, in both modes.
#[track_caller]
fn assert_in_both_modes(expected: &[(ViolationKind, u64)], record: impl Fn(&mut Builder)) {
    for mode in [Mode::Cluster, Mode::SingleNode] {
        let mut history = Builder::new(mode);
        record(&mut history);
        assert_eq!(history.violations(), expected, "{mode:?}");
    }
}

#[test]
fn correct_history_has_no_violations() {
    assert_in_both_modes(&[], |history| {
        history.put(1, Replaces::Current, &[]);
        history.get(&[1]);
        history.put(2, Replaces::Nothing, &[]);
        let both = history.get(&[1, 2]);
        history.put(3, Replaces::Context(both), &[1, 2]);
        history.delete(4, &[3]);
        history.get(&[]);
        history.read(&[(4, None)], true, QUORUM);
    });
}

#[test]
fn lost_acknowledged_write_is_reported() {
    for outcome in [written(2, &[], QUORUM), Outcome::Unknown] {
        assert_in_both_modes(&[(MissedWrite, 1)], |history| {
            history.put(1, Replaces::Current, &[]);
            history.put_with(2, Replaces::Nothing, outcome.clone());
            history.get(&[2]);
        });
    }
}

#[test]
fn unknown_write_may_or_may_not_apply() {
    for returned in [1, 2] {
        assert_in_both_modes(&[], |history| {
            history.put(1, Replaces::Current, &[]);
            history.put_with(2, Replaces::Current, Outcome::Unknown);
            history.get(&[returned]);
        });
    }
}

#[test]
fn unobserved_write_may_explain_a_missing_version() {
    assert_in_both_modes(&[], |history| {
        history.put(1, Replaces::Current, &[]);
        history.put_with(2, Replaces::Current, Outcome::Unknown);
        history.put(3, Replaces::Current, &[2]);
        history.get(&[3]);
    });
}

#[test]
fn resurrected_value_is_reported() {
    assert_in_both_modes(&[(Resurrected, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        history.delete(2, &[1]);
        history.get(&[1]);
    });
}

#[test]
fn transitively_replaced_version_must_stay_gone() {
    assert_in_both_modes(&[(Resurrected, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        let read = history.get(&[1]);
        history.put(2, Replaces::Context(read), &[]);
        history.put(3, Replaces::Current, &[2]);
        history.get(&[3]);
        history.delete(4, &[3]);
        history.get(&[]);
        assert_eq!(history.violations(), []);
        history.get(&[1]);
    });
}

#[test]
fn phantom_versions_are_reported() {
    assert_in_both_modes(&[(PhantomVersion, 1)], |history| {
        history.get(&[1]);
    });
    assert_in_both_modes(&[(PhantomVersion, 1)], |history| {
        history.read(&[(1, None)], true, QUORUM);
    });
    assert_in_both_modes(&[(PhantomVersion, 1)], |history| {
        history.get(&[1]);
        history.put_with(1, Replaces::Current, Outcome::Unknown);
    });
}

#[test]
fn rejected_write_must_not_be_visible() {
    assert_in_both_modes(&[(RejectedWriteVisible, 1)], |history| {
        history.put_with(1, Replaces::Current, Outcome::Rejected);
        history.get(&[1]);
    });
}

#[test]
fn two_writes_must_not_share_a_dot() {
    assert_in_both_modes(&[(DuplicateDot, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        history.put_with(2, Replaces::Nothing, written(1, &[], QUORUM));
    });
    assert_in_both_modes(&[(DuplicateDot, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        history.delete(1, &[]);
    });
    assert_in_both_modes(&[(DuplicateDot, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        history.put_with(2, Replaces::Nothing, Outcome::Unknown);
        history.read(&[(1, value(2))], true, QUORUM);
    });
}

#[test]
fn write_replaces_only_versions_in_its_context() {
    assert_in_both_modes(&[(ReplacedUnseen, 2)], |history| {
        history.put(1, Replaces::Current, &[]);
        let read = history.get(&[1]);
        history.put(2, Replaces::Nothing, &[]);
        history.put(3, Replaces::Context(read), &[1, 2]);
    });
    assert_in_both_modes(&[(ReplacedUnseen, 1)], |history| {
        history.put(1, Replaces::Current, &[]);
        history.put(2, Replaces::Nothing, &[1]);
    });
}

#[test]
fn write_context_does_not_cover_siblings() {
    assert_in_both_modes(&[], |history| {
        history.put(1, Replaces::Current, &[]);
        let first = history.put(2, Replaces::Nothing, &[]);
        let second = history.put(3, Replaces::Context(first), &[2]);
        history.put(4, Replaces::Context(second), &[3]);
        history.get(&[1, 4]);
    });
}
