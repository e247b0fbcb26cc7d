//! Correct histories, and histories with exactly one error.

mod random_histories;

use sloop_wire::types::ActorId;

use super::super::history::{Event, RequestedLevel};
use super::*;

/// Two of three owners responded, or have the write.
const BY_OWNERS: AchievedLevel = AchievedLevel { n: 3, quorum: 2, owners: 2, fallbacks: 0, stale_ms: None };

/// One owner and one fallback responded, or have the write.
const SLOPPY: AchievedLevel = AchievedLevel { n: 3, quorum: 2, owners: 1, fallbacks: 1, stale_ms: None };

#[derive(Default)]
struct Story {
    history: History,
    calls: u32,
}

impl Story {
    fn begin(&mut self, client: u32, action: Action) -> OpId {
        self.calls += 1;
        let name = OpId { client, number: self.calls };
        self.history.record(Event::Begin { id: name, key: key(), action, requested: RequestedLevel::default() });
        name
    }

    fn end(&mut self, name: OpId, outcome: Outcome) -> OpId {
        self.history.record(Event::End { id: name, outcome });
        name
    }

    /// A write that owners acknowledged.
    fn write(&mut self, value: Option<&str>, replaces: Replaces, of: u64, replaced: &[u64]) -> OpId {
        let name = self.open(value, replaces);
        self.end(name, written(of, replaced, BY_OWNERS))
    }

    /// A write that was acknowledged with the help of a fallback.
    fn sloppy(&mut self, value: Option<&str>, replaces: Replaces, of: u64, replaced: &[u64]) -> OpId {
        let name = self.open(value, replaces);
        self.end(name, written(of, replaced, SLOPPY))
    }

    /// A write without a reply.
    fn open(&mut self, value: Option<&str>, replaces: Replaces) -> OpId {
        self.begin(1, Action::Write { value: value.map(text), replaces })
    }

    fn read(&mut self, client: u32, shown: &[(u64, &str)]) -> OpId {
        self.read_of(client, shown, BY_OWNERS)
    }

    fn read_of(&mut self, client: u32, shown: &[(u64, &str)], level: AchievedLevel) -> OpId {
        let name = self.begin(client, Action::Read);
        let version = |(counter, value): &(u64, &str)| ObservedVersion { dot: dot(*counter), value: Some(text(value)) };
        let versions = shown.iter().map(version).collect();
        self.end(name, Outcome::Read { versions, tombstones: false, level })
    }

    fn broken(&self) -> Vec<String> {
        check(&self.history).iter().map(ToString::to_string).collect()
    }

    /// Checks that there is a violation, and that all violations contain this word.
    fn assert_violations(&self, word: &str) {
        let broken = self.broken();
        assert!(!broken.is_empty() && broken.iter().all(|violation| violation.contains(word)), "{word}: {broken:?}");
    }

    fn assert_clean(&self) {
        assert_eq!(self.broken(), Vec::<String>::new());
    }
}

fn key() -> Key {
    Key::new("key").unwrap()
}

fn written(of: u64, replaced: &[u64], level: AchievedLevel) -> Outcome {
    let superseded = replaced.iter().copied().map(dot).collect();
    Outcome::Written { dot: dot(of), superseded, level, retried: false }
}

fn dot(counter: u64) -> Dot {
    Dot { actor: ActorId(1), counter }
}

fn text(text: &str) -> Value {
    Value::new(text.to_owned()).unwrap()
}

#[test]
fn a_version_that_was_replaced_step_by_step_may_be_missing() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    let read = story.read(2, &[(1, "a")]);
    story.write(Some("b"), Replaces::Context(read), 2, &[]);
    story.write(Some("c"), Replaces::Current, 3, &[2]);
    story.read(2, &[(3, "c")]);
    story.write(None, Replaces::Current, 4, &[3]);
    story.read(2, &[]);
    story.assert_clean();

    story.read(2, &[(1, "a")]);
    story.assert_violations("had replaced");
}

#[test]
fn a_read_must_show_a_write_that_owners_acknowledged() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    story.write(Some("b"), Replaces::Current, 2, &[]);
    story.read(2, &[(1, "a"), (2, "b")]);
    story.assert_clean();

    story.read(2, &[(2, "b")]);
    story.assert_violations("misses");
}

#[test]
fn a_write_on_fallbacks_may_be_missing_until_all_copies_are_equal() {
    let mut story = Story::default();
    story.sloppy(Some("a"), Replaces::Current, 1, &[]);
    story.read(2, &[]);
    story.read(2, &[(1, "a")]);
    story.read(2, &[]);
    story.assert_clean();

    story.history.record(Event::Quiescent);
    story.read(2, &[]);
    story.assert_violations("misses");
}

#[test]
fn a_write_without_a_reply_may_have_happened_or_not() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    let read = story.read(2, &[(1, "a")]);
    story.open(Some("b"), Replaces::Context(read));
    story.read(2, &[(1, "a")]);
    story.read(2, &[(2, "b")]);
    story.read(2, &[(1, "a")]);
    story.write(Some("c"), Replaces::Current, 3, &[2]);
    story.read(2, &[(3, "c")]);
    story.assert_clean();

    story.write(Some("d"), Replaces::Nothing, 4, &[]);
    story.read(2, &[(4, "d")]);
    story.assert_violations("misses");
}

#[test]
fn a_write_on_two_nodes_may_have_two_dots() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    let read = story.read(2, &[(7, "a")]);
    story.write(Some("b"), Replaces::Context(read), 2, &[]);
    story.read(2, &[(2, "b")]);
    story.assert_clean();

    story.read(2, &[(2, "b"), (3, "nobody's")]);
    story.assert_violations("nobody wrote");
}

#[test]
fn a_write_that_was_tried_again_may_have_replaced_more_than_its_reply_says() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    let name = story.open(Some("b"), Replaces::Current);
    let mut again = (story.history.clone(), story.calls);
    story.end(name, written(2, &[], BY_OWNERS));
    story.read(2, &[(2, "b")]);
    story.assert_violations("misses");

    std::mem::swap(&mut again.0, &mut story.history);
    let outcome = Outcome::Written { dot: dot(2), superseded: vec![], level: BY_OWNERS, retried: true };
    story.end(name, outcome);
    story.read(2, &[(2, "b")]);
    story.assert_clean();
}

#[test]
fn a_shared_dot_and_a_refused_write_are_reported() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    story.write(None, Replaces::Current, 1, &[]);
    story.assert_violations("two writes have the version id");

    let mut story = Story::default();
    let name = story.open(Some("a"), Replaces::Current);
    story.end(name, Outcome::Rejected);
    story.read(2, &[(1, "a")]);
    story.assert_violations("was refused");
}

#[test]
fn a_read_without_a_common_owner_may_miss_a_write() {
    let one = AchievedLevel { quorum: 1, owners: 1, ..BY_OWNERS };
    let all = AchievedLevel { quorum: 3, owners: 3, ..BY_OWNERS };
    for (level, misses) in [(one, false), (all, true), (SLOPPY, false), (AchievedLevel::default(), false)] {
        let mut story = Story::default();
        story.write(Some("a"), Replaces::Current, 1, &[]);
        story.read_of(2, &[], level);
        assert_eq!(story.broken().len(), usize::from(misses), "{level:?}");
    }
}

#[test]
fn a_read_must_show_writes_that_are_older_than_its_bound() {
    for (stale_ms, is_broken) in [(None, false), (Some(3), false), (Some(2), true), (Some(0), true)] {
        let mut story = Story::default();
        story.write(Some("a"), Replaces::Current, 1, &[]);
        let read = OpId { client: 2, number: 1 };
        let (begun, ended) = (Timestamp(3_000), Timestamp(3_001));
        let begin = Event::Begin { id: read, key: key(), action: Action::Read, requested: RequestedLevel::default() };
        story.history.record_at(begun, begin).unwrap();
        let level = AchievedLevel { quorum: 1, owners: 1, stale_ms, ..BY_OWNERS };
        let shown = Outcome::Read { versions: vec![], tombstones: false, level };
        story.history.record_at(ended, Event::End { id: read, outcome: shown }).unwrap();
        let promises: Vec<ViolationKind> = check(&story.history).iter().map(|violation| violation.kind).collect();
        assert_eq!(promises, if is_broken { vec![ViolationKind::StalenessExceeded] } else { vec![] }, "{stale_ms:?}");
    }
}

#[test]
fn a_missed_write_is_reported_once() {
    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    story.read(2, &[]);
    story.read_of(2, &[], AchievedLevel { owners: 3, ..BY_OWNERS });
    story.history.record(Event::Quiescent);
    story.read_of(2, &[], AchievedLevel { quorum: 1, owners: 1, ..BY_OWNERS });
    assert_eq!(story.broken().len(), 1);
}

#[test]
fn one_of_two_writes_that_may_have_replaced_each_other_must_remain() {
    let mut story = Story::default();
    for (of, value) in [(1, "a"), (2, "b")] {
        let name = story.open(Some(value), Replaces::Current);
        story.end(name, Outcome::Written { dot: dot(of), superseded: vec![], level: BY_OWNERS, retried: true });
    }
    story.read(2, &[(1, "a")]);
    story.read(2, &[(2, "b")]);
    story.assert_clean();
    story.read(2, &[]);
    story.assert_violations("misses");
}

#[test]
fn a_context_replaces_nothing_that_began_after_it() {
    let mut story = Story::default();
    let before = story.read(2, &[]);
    story.write(Some("a"), Replaces::Current, 1, &[]);
    story.write(Some("b"), Replaces::Context(before), 2, &[1]);
    story.assert_violations("began after its context");

    let mut story = Story::default();
    story.write(Some("a"), Replaces::Current, 1, &[]);
    story.write(Some("b"), Replaces::Nothing, 2, &[1]);
    story.assert_violations("should replace nothing");
}

#[test]
fn the_context_of_a_write_may_have_replaced_it_or_not() {
    for shown in [&[(2, "b")][..], &[(1, "a"), (2, "b")]] {
        let mut story = Story::default();
        let first = story.write(Some("a"), Replaces::Nothing, 1, &[]);
        story.write(Some("b"), Replaces::Context(first), 2, &[]);
        story.read(2, shown);
        story.assert_clean();
    }
}

#[test]
fn a_reply_must_count_enough_copies() {
    let mut story = Story::default();
    let name = story.open(Some("a"), Replaces::Current);
    story.end(name, written(1, &[], AchievedLevel { owners: 1, ..BY_OWNERS }));
    story.assert_violations("1 of 2");

    let mut story = Story::default();
    let (name, action) = (OpId { client: 1, number: 1 }, Action::Write { value: None, replaces: Replaces::Current });
    let asked = RequestedLevel { quorum: 2, strict: true };
    story.history.record(Event::Begin { id: name, key: key(), action, requested: asked });
    story.end(name, written(1, &[], SLOPPY));
    story.assert_violations("1 of 2");
}

#[test]
fn a_violation_names_the_operations_that_matter() {
    let mut story = Story::default();
    let missed = story.write(Some("a"), Replaces::Current, 1, &[]);
    let other = story.write(Some("b"), Replaces::Current, 2, &[]);
    story.read(2, &[(1, "a"), (2, "b")]);
    let read = story.read(2, &[(2, "b")]);
    let violations = check(&story.history);
    assert_eq!((violations.len(), violations[0].kind), (1, ViolationKind::MissedWrite));
    let names = violations[0].operations(&story.history).iter().map(|operation| operation.id).collect::<Vec<_>>();
    assert_eq!(names, [missed, other, read]);
}
