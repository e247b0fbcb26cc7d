use proptest::prelude::*;
use proptest::strategy::ValueTree;
use sloop_protocol::causality::{Context, Supersedes, VersionSet, Write};
use sloop_wire::types::{ActorId, WallTime};

use super::super::history::{AchievedLevel, Event, ObservedVersion, RequestedLevel};
use super::*;

fn key() -> Key {
    Key::new("k").unwrap()
}

fn name(client: u32, number: u32) -> OpId {
    OpId { client, number }
}

fn dot(counter: u64) -> Dot {
    Dot { actor: ActorId(1), counter }
}

fn value(n: u64) -> Option<Value> {
    Some(Value::new(n.to_string()).unwrap())
}

fn written(n: u64, superseded: Vec<Dot>) -> Outcome {
    Outcome::Written { dot: dot(n), superseded, level: AchievedLevel::default(), retried: false }
}

fn read_shows(versions: Vec<ObservedVersion>, tombstones: bool) -> Outcome {
    Outcome::Read { versions, tombstones, level: AchievedLevel::default() }
}

/// Records operations one after the other.
#[derive(Default)]
struct Story {
    history: History,
    number: u32,
}

impl Story {
    fn record(&mut self, action: Action, outcome: Outcome) -> OpId {
        self.number += 1;
        let name = name(1, self.number);
        self.history.record(Event::Begin { id: name, key: key(), action, requested: RequestedLevel::default() });
        self.history.record(Event::End { id: name, outcome });
        name
    }

    /// Writes value `n` as version `n`. The reply says that this replaced `superseded`.
    fn put(&mut self, n: u64, replaces: Replaces, superseded: &[u64]) -> OpId {
        let superseded = superseded.iter().copied().map(dot).collect();
        self.record(Action::Write { value: value(n), replaces }, written(n, superseded))
    }

    fn delete(&mut self, n: u64, superseded: &[u64]) -> OpId {
        let superseded = superseded.iter().copied().map(dot).collect();
        let action = Action::Write { value: None, replaces: Replaces::Current };
        self.record(action, written(n, superseded))
    }

    fn put_that_ends(&mut self, n: u64, replaces: Replaces, outcome: Outcome) -> OpId {
        self.record(Action::Write { value: value(n), replaces }, outcome)
    }

    fn get(&mut self, shown: &[u64]) -> OpId {
        let versions = shown.iter().map(|&n| ObservedVersion { dot: dot(n), value: value(n) }).collect();
        self.record(Action::Read, read_shows(versions, false))
    }

    fn copies(&mut self, shown: &[(u64, Option<Value>)]) -> OpId {
        let versions = shown.iter().map(|(n, value)| ObservedVersion { dot: dot(*n), value: value.clone() }).collect();
        self.record(Action::Read, read_shows(versions, true))
    }

    fn verdict(&self) -> Vec<(Broken, Dot)> {
        judge(&self.history).into_iter().map(|violation| (violation.promise, violation.dot)).collect()
    }
}

#[test]
fn a_correct_history_has_no_violations() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.get(&[1]);
    story.put(2, Replaces::Nothing, &[]);
    let both = story.get(&[1, 2]);
    story.put(3, Replaces::Context(both), &[1, 2]);
    story.delete(4, &[3]);
    story.get(&[]);
    story.copies(&[(4, None)]);
    assert_eq!(story.verdict(), []);
}

#[test]
fn an_acknowledged_write_that_is_not_there_is_lost() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put(2, Replaces::Nothing, &[]);
    story.get(&[2]);
    assert_eq!(story.verdict(), [(Broken::Lost, dot(1))]);
}

#[test]
fn a_write_that_asked_for_a_sibling_explains_no_loss() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put_that_ends(2, Replaces::Nothing, Outcome::Unknown);
    story.get(&[2]);
    assert_eq!(story.verdict(), [(Broken::Lost, dot(1))]);
}

#[test]
fn a_write_without_a_reply_may_have_replaced_or_not() {
    for shown in [1, 2] {
        let mut story = Story::default();
        story.put(1, Replaces::Current, &[]);
        story.put_that_ends(2, Replaces::Current, Outcome::Unknown);
        story.get(&[shown]);
        assert_eq!(story.verdict(), []);
    }
}

#[test]
fn a_write_that_began_later_was_not_replaced_by_one_that_was_given_up() {
    let mut story = Story::default();
    story.put_that_ends(1, Replaces::Current, Outcome::Unknown);
    story.put(2, Replaces::Nothing, &[]);
    story.get(&[1]);
    assert_eq!(story.verdict(), [(Broken::Lost, dot(2))]);
}

#[test]
fn a_write_that_no_read_showed_may_explain_a_missing_version() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put_that_ends(2, Replaces::Current, Outcome::Unknown);
    story.put(3, Replaces::Current, &[2]);
    story.get(&[3]);
    assert_eq!(story.verdict(), []);
}

#[test]
fn a_value_that_a_read_has_shown_must_stay() {
    let mut story = Story::default();
    story.put_that_ends(1, Replaces::Current, Outcome::Unknown);
    story.get(&[1]);
    story.get(&[]);
    assert_eq!(story.verdict(), [(Broken::Lost, dot(1))]);
}

#[test]
fn a_deleted_key_that_returns_is_reported() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.delete(2, &[1]);
    story.get(&[1]);
    assert_eq!(story.verdict(), [(Broken::CameBack, dot(1))]);
}

#[test]
fn a_replaced_version_must_not_return() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put_that_ends(2, Replaces::Current, Outcome::Unknown);
    story.get(&[2]);
    story.get(&[1]);
    assert_eq!(story.verdict(), [(Broken::Lost, dot(2)), (Broken::CameBack, dot(1))]);
}

#[test]
fn a_value_that_nobody_wrote_is_reported() {
    let mut story = Story::default();
    story.get(&[1]);
    assert_eq!(story.verdict(), [(Broken::Invented, dot(1))]);

    let mut story = Story::default();
    story.copies(&[(1, None)]);
    assert_eq!(story.verdict(), [(Broken::Invented, dot(1))], "the same holds for a tombstone");
}

/// Nothing tells which of two deletes without a reply has created a tombstone.
#[test]
fn a_tombstone_may_belong_to_any_delete_without_a_reply() {
    let delete = |replaces| Action::Write { value: None, replaces };
    let mut story = Story::default();
    story.record(delete(Replaces::Nothing), Outcome::Unknown);
    story.put(1, Replaces::Current, &[]);
    story.record(delete(Replaces::Current), Outcome::Unknown);
    story.copies(&[(2, None)]);
    assert_eq!(story.verdict(), []);

    story.copies(&[(2, None), (3, None), (4, None)]);
    assert_eq!(story.verdict(), [(Broken::Invented, dot(4))], "there were only two deletes");
}

#[test]
fn a_value_is_not_there_before_it_is_written() {
    let mut story = Story::default();
    story.get(&[1]);
    story.put_that_ends(1, Replaces::Current, Outcome::Unknown);
    assert_eq!(story.verdict(), [(Broken::Invented, dot(1))]);
}

#[test]
fn a_refused_write_must_not_be_there() {
    let mut story = Story::default();
    story.put_that_ends(1, Replaces::Current, Outcome::Rejected);
    story.get(&[1]);
    assert_eq!(story.verdict(), [(Broken::RefusedButWritten, dot(1))]);
}

#[test]
fn a_dot_names_one_version_and_a_version_has_one_dot() {
    let mut story = Story::default();
    let written = || written(1, vec![]);
    story.put_that_ends(1, Replaces::Current, written());
    story.put_that_ends(2, Replaces::Nothing, written());
    assert_eq!(story.verdict(), [(Broken::NotOneDot, dot(1))]);

    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.copies(&[(1, value(1)), (2, value(1))]);
    assert_eq!(story.verdict(), [(Broken::NotOneDot, dot(2))], "a retry created a second version");

    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put_that_ends(2, Replaces::Nothing, Outcome::Unknown);
    story.copies(&[(1, value(2))]);
    assert_eq!(story.verdict(), [(Broken::NotOneDot, dot(1))], "two values have one dot");
}

#[test]
fn a_context_replaces_what_it_has_seen_and_nothing_else() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    let seen = story.get(&[1]);
    story.put(2, Replaces::Nothing, &[]);
    story.put(3, Replaces::Context(seen), &[1, 2]);
    assert_eq!(story.verdict(), [(Broken::ReplacedUnseen, dot(2))]);

    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put(2, Replaces::Nothing, &[1]);
    assert_eq!(story.verdict(), [(Broken::ReplacedUnseen, dot(1))]);

    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    let seen = story.get(&[1]);
    story.put(2, Replaces::Context(seen), &[]);
    story.get(&[1, 2]);
    assert_eq!(story.verdict(), [(Broken::LeftBeside, dot(1))]);
}

#[test]
fn the_context_of_a_write_replaces_only_what_its_author_saw() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    let mine = story.put(2, Replaces::Nothing, &[]);
    let again = story.put(3, Replaces::Context(mine), &[2]);
    story.put(4, Replaces::Context(again), &[3]);
    story.get(&[1, 4]);
    assert_eq!(story.verdict(), []);
}

#[test]
fn a_blind_write_leaves_nothing_beside_it() {
    let mut story = Story::default();
    story.put(1, Replaces::Current, &[]);
    story.put(2, Replaces::Current, &[]);
    story.get(&[1, 2]);
    assert_eq!(story.verdict(), [(Broken::LeftBeside, dot(1))]);
}

/// A correct node, and one for each kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// A kill loses the last durable write.
    ForgetsTheLast,
    /// A kill merges the set before the last write back into the current one.
    BringsBack,
    /// A write without a context replaces only one of two siblings.
    LeavesOne,
}

struct Client {
    operations: u32,
    in_flight: Option<InFlight>,
    context: Option<(OpId, Context)>,
}

struct InFlight {
    name: OpId,
    action: Action,
    supersedes: Supersedes,
    done: Option<(Outcome, Context)>,
}

/// One key on one node. The operations of its clients overlap, and the process may be killed between any two steps.
struct Node {
    fault: Fault,
    set: VersionSet,
    before: VersionSet,
    counter: u64,
    clients: Vec<Client>,
    history: History,
}

impl Node {
    fn new(fault: Fault) -> Node {
        let client = || Client { operations: 0, in_flight: None, context: None };
        Node {
            fault,
            set: VersionSet::default(),
            before: VersionSet::default(),
            counter: 0,
            clients: (0..4).map(|_| client()).collect(),
            history: History::default(),
        }
    }

    fn step(&mut self, [which, what, how]: [u8; 3]) {
        if which >= 250 {
            return self.kill(what);
        }
        let at = usize::from(which) % self.clients.len();
        match self.clients[at].in_flight.take() {
            None => self.begin(at, what, how),
            Some(mut in_flight) if in_flight.done.is_none() => {
                in_flight.done = Some(self.perform(&in_flight));
                self.clients[at].in_flight = Some(in_flight);
            }
            Some(InFlight { name, done, .. }) => {
                let (outcome, context) = done.expect("the operation is done");
                self.clients[at].context = Some((name, context));
                self.history.record(Event::End { id: name, outcome });
            }
        }
    }

    fn begin(&mut self, at: usize, what: u8, how: u8) {
        let client = &mut self.clients[at];
        client.operations += 1;
        let name = name(u32::try_from(at).unwrap(), client.operations);
        let (replaces, supersedes) = match (how % 3, &client.context) {
            (0, Some((shown, context))) => (Replaces::Context(*shown), Supersedes::Seen(context.clone())),
            (1, _) => (Replaces::Nothing, Supersedes::Nothing),
            _ => (Replaces::Current, Supersedes::All),
        };
        let value = value(u64::from(name.client) * 1_000_000 + u64::from(name.number));
        let action = match what % 4 {
            0 => Action::Read,
            1 => Action::Write { value: None, replaces },
            _ => Action::Write { value, replaces },
        };
        self.history.record(Event::Begin {
            id: name,
            key: key(),
            action: action.clone(),
            requested: RequestedLevel::default(),
        });
        client.in_flight = Some(InFlight { name, action, supersedes, done: None });
    }

    fn perform(&mut self, in_flight: &InFlight) -> (Outcome, Context) {
        let Action::Write { value, .. } = &in_flight.action else {
            let tombstones = in_flight.name.number.is_multiple_of(2);
            let versions = self.set.as_slice().iter().filter(|version| tombstones || !version.is_tombstone());
            let versions =
                versions.map(|version| ObservedVersion { dot: version.dot, value: version.value.clone() }).collect();
            return (read_shows(versions, tombstones), self.set.context());
        };
        let mut supersedes = in_flight.supersedes.clone();
        if self.fault == Fault::LeavesOne && supersedes == Supersedes::All {
            let first = self.set.as_slice().first().map(|version| version.dot);
            supersedes = Supersedes::Seen(Context::from_history(first.into_iter().collect()));
        }
        self.counter += 1;
        let write = Write {
            value: value.clone(),
            supersedes,
            operation: None,
            is_retry: false,
            written_at: WallTime(0),
            expires_at: None,
        };
        let created = self.set.create(dot(self.counter), write).unwrap();
        let context = created.delta().context();
        self.before = std::mem::replace(&mut self.set, created.versions);
        (written(self.counter, created.superseded.to_vec()), context)
    }

    /// Kills the node. Some of the writes in flight are durable, although they get no reply.
    fn kill(&mut self, which: u8) {
        match self.fault {
            Fault::ForgetsTheLast => self.set = self.before.clone(),
            Fault::BringsBack => {
                let versions = self.before.as_slice().iter().chain(self.set.as_slice()).cloned();
                let by_dot: BTreeMap<_, _> = versions.map(|version| (version.dot, version)).collect();
                self.set =
                    VersionSet::new(self.set.history().clone(), by_dot.into_values().collect::<Vec<_>>()).unwrap();
            }
            Fault::None | Fault::LeavesOne => {}
        }
        for at in 0..self.clients.len() {
            let Some(in_flight) = self.clients[at].in_flight.take() else { continue };
            if in_flight.done.is_none() && which >> at & 1 == 1 {
                self.perform(&in_flight);
            }
            self.history.record(Event::End { id: in_flight.name, outcome: Outcome::Unknown });
        }
    }
}

fn lives() -> impl Strategy<Value = Vec<[u8; 3]>> {
    proptest::collection::vec(any::<[u8; 3]>(), 0..250)
}

fn live(fault: Fault, steps: &[[u8; 3]]) -> Vec<Violation> {
    let mut node = Node::new(fault);
    steps.iter().for_each(|step| node.step(*step));
    judge(&node.history)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn a_correct_node_has_no_violations(steps in lives()) {
        prop_assert_eq!(live(Fault::None, &steps), vec![]);
    }
}

#[test]
fn a_read_is_not_blamed_for_a_tombstone_that_a_longer_read_shows_later() {
    let (step, kill) = (|client| [client, 0, 0], [250, 0, 0]);
    let delete = [[0, 1, 2], step(0)];
    // The second read of a client shows tombstones. Client 1 begins that read before client 2, and ends it afterwards.
    let steps = [&delete[..], &[kill], &[step(1); 4], &[step(2); 6], &delete, &[step(1); 2], &[kill]].concat();
    assert_eq!(live(Fault::None, &steps), vec![]);
}

/// The checker must detect many of the faulty nodes. Not every history shows its fault.
#[test]
fn a_faulty_node_is_detected() {
    let count_found = |fault| {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let tries = 0..300;
        let is_found = |_: &i32| {
            let steps = lives().new_tree(&mut runner).unwrap().current();
            !live(fault, &steps).is_empty()
        };
        tries.filter(is_found).count()
    };
    for fault in [Fault::ForgetsTheLast, Fault::BringsBack, Fault::LeavesOne] {
        let found = count_found(fault);
        assert!(found > 60, "{fault:?} was found in {found} of 300 histories");
    }
}
