//! Histories that only a cluster can produce.

use super::*;

/// One replica and one fallback node responded.
const SLOPPY: AchievedLevel = AchievedLevel { replicas: 1, fallbacks: 1, ..QUORUM };

/// Returns a history that starts with an acknowledged put.
fn after_one_put() -> Builder {
    let mut history = Builder::new(Mode::Cluster);
    history.put(1, Replaces::Current, &[]);
    history
}

fn retried(n: u64) -> Outcome {
    Outcome::Written { dot: dot(n), superseded: vec![], level: QUORUM, retried: true }
}

#[test]
fn missed_write_is_reported_with_related_operations() {
    let mut history = Builder::new(Mode::Cluster);
    let missed = history.put(1, Replaces::Current, &[]);
    let sibling = history.put(2, Replaces::Current, &[]);
    history.get(&[1, 2]);
    assert_eq!(history.violations(), []);

    let read = history.get(&[2]);
    assert_eq!(history.violations(), [(MissedWrite, 1)]);
    let violation = check(&history.history, Mode::Cluster).remove(0);
    assert!(violation.message.starts_with("1#4 misses 1#1"), "{violation}");
    let ids: Vec<OpId> = violation.operations(&history.history).iter().map(|operation| operation.id).collect();
    assert_eq!(ids, [missed, sibling, read]);
}

#[test]
fn sloppy_write_may_be_missing_until_quiescence() {
    let mut history = Builder::new(Mode::Cluster);
    history.put_with(1, Replaces::Current, written(1, &[], SLOPPY));
    history.get(&[]);
    history.get(&[1]);
    history.get(&[]);
    assert_eq!(history.violations(), []);

    history.history.record(Event::Quiescent);
    history.get(&[]);
    assert_eq!(history.violations(), [(MissedWrite, 1)]);
}

#[test]
fn unacknowledged_write_may_appear_and_disappear() {
    let mut history = after_one_put();
    let read = history.get(&[1]);
    history.begin(Action::Write { value: value(2), replaces: Replaces::Context(read) });
    history.get(&[1]);
    history.get(&[2]);
    history.get(&[1]);
    history.put(3, Replaces::Current, &[2]);
    history.get(&[3]);
    assert_eq!(history.violations(), []);

    history.put(4, Replaces::Nothing, &[]);
    history.get(&[4]);
    assert_eq!(history.violations(), [(MissedWrite, 3)]);
}

#[test]
fn forwarded_write_may_have_two_dots() {
    let mut history = after_one_put();
    let read = history.read(&[(7, value(1))], false, QUORUM);
    history.put(2, Replaces::Context(read), &[]);
    history.get(&[2]);
    assert_eq!(history.violations(), []);

    history.get(&[2, 3]);
    assert_eq!(history.violations(), [(PhantomVersion, 3)]);
}

#[test]
fn retried_write_may_replace_more_than_reported() {
    for (outcome, expected) in [(written(2, &[], QUORUM), vec![(MissedWrite, 1)]), (retried(2), vec![])] {
        let mut history = after_one_put();
        history.put_with(2, Replaces::Current, outcome);
        history.get(&[2]);
        assert_eq!(history.violations(), expected);
    }
}

#[test]
fn read_may_miss_writes_unless_quorums_intersect() {
    let all = AchievedLevel { quorum: 3, replicas: 3, ..QUORUM };
    for (level, must_see) in [(ONE, false), (all, true), (SLOPPY, false), (AchievedLevel::default(), false)] {
        let mut history = after_one_put();
        history.get_with(&[], level);
        assert_eq!(history.violations().len(), usize::from(must_see), "{level:?}");
    }
}

#[test]
fn read_must_respect_its_staleness_bound() {
    for (stale_ms, is_violation) in [(None, false), (Some(3), false), (Some(2), true), (Some(0), true)] {
        let mut history = after_one_put();
        let id = OpId { client: 2, number: 1 };
        let outcome = Outcome::Read { versions: vec![], tombstones: false, level: AchievedLevel { stale_ms, ..ONE } };
        history.history.record_at(Timestamp(3_000), begin(id, Action::Read)).unwrap();
        history.history.record_at(Timestamp(3_001), Event::End { id, outcome }).unwrap();
        let expected = if is_violation { vec![(StalenessExceeded, 1)] } else { vec![] };
        assert_eq!(history.violations(), expected, "{stale_ms:?}");
    }
}

#[test]
fn missed_write_is_reported_once() {
    let mut history = after_one_put();
    history.get(&[]);
    history.get_with(&[], AchievedLevel { replicas: 3, ..QUORUM });
    history.history.record(Event::Quiescent);
    history.get_with(&[], ONE);
    assert_eq!(history.violations(), [(MissedWrite, 1)]);
}

#[test]
fn retried_writes_cannot_both_replace_each_other() {
    let mut history = Builder::new(Mode::Cluster);
    history.put_with(1, Replaces::Current, retried(1));
    history.put_with(2, Replaces::Current, retried(2));
    history.get(&[1]);
    history.get(&[2]);
    assert_eq!(history.violations(), []);

    history.get(&[]);
    assert_eq!(history.violations(), [(MissedWrite, 2)]);
}

#[test]
fn write_context_may_leave_its_own_version() {
    for returned in [&[2][..], &[1, 2]] {
        let mut history = Builder::new(Mode::Cluster);
        let first = history.put(1, Replaces::Nothing, &[]);
        history.put(2, Replaces::Context(first), &[]);
        history.get(returned);
        assert_eq!(history.violations(), []);
    }
}

#[test]
fn acknowledgement_must_meet_its_quorum() {
    let mut history = Builder::new(Mode::Cluster);
    history.put_with(1, Replaces::Current, written(1, &[], AchievedLevel { replicas: 1, ..QUORUM }));
    assert_eq!(history.violations(), [(QuorumNotMet, 1)]);

    // Fallback nodes do not count towards a strict quorum.
    let id = OpId { client: 2, number: 1 };
    let action = Action::Write { value: None, replaces: Replaces::Current };
    let requested = RequestedLevel { quorum: 2, strict: true };
    history.history.record(Event::Begin { id, key: Key::new("key").unwrap(), action, requested });
    history.history.record(Event::End { id, outcome: written(2, &[], SLOPPY) });
    assert_eq!(history.violations(), [(QuorumNotMet, 1), (QuorumNotMet, 2)]);
}
