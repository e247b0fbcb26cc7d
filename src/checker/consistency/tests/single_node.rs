//! Tests of the stricter rules for a single node, with hand-written histories and with a model of a crashing node.

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use sloop_protocol::causality::{Context, Supersedes, VersionSet, Write};
use sloop_wire::types::WallTime;

use super::*;

#[test]
fn unknown_write_cannot_replace_later_writes() {
    let mut history = Builder::new(Mode::SingleNode);
    history.put_with(1, Replaces::Current, Outcome::Unknown);
    history.put(2, Replaces::Nothing, &[]);
    history.get(&[1]);
    assert_eq!(history.violations(), [(MissedWrite, 2)]);
}

#[test]
fn observed_write_must_not_be_lost() {
    let mut history = Builder::new(Mode::SingleNode);
    history.put_with(1, Replaces::Current, Outcome::Unknown);
    history.get(&[1]);
    history.get(&[]);
    assert_eq!(history.violations(), [(MissedWrite, 1)]);
}

#[test]
fn vanished_version_must_not_return() {
    let mut history = Builder::new(Mode::SingleNode);
    history.put(1, Replaces::Current, &[]);
    history.put_with(2, Replaces::Current, Outcome::Unknown);
    history.get(&[2]);
    history.get(&[1]);
    assert_eq!(history.violations(), [(MissedWrite, 2), (Resurrected, 1)]);
}

#[test]
fn tombstone_may_belong_to_any_unknown_delete() {
    let mut history = Builder::new(Mode::SingleNode);
    history.record(Action::Write { value: None, replaces: Replaces::Nothing }, Outcome::Unknown);
    history.put(1, Replaces::Current, &[]);
    history.record(Action::Write { value: None, replaces: Replaces::Current }, Outcome::Unknown);
    history.read(&[(2, None)], true, QUORUM);
    assert_eq!(history.violations(), []);

    history.read(&[(2, None), (3, None), (4, None)], true, QUORUM);
    assert_eq!(history.violations(), [(PhantomVersion, 4)], "there were only two deletes");
}

#[test]
fn write_must_not_have_two_dots() {
    let mut history = Builder::new(Mode::SingleNode);
    history.put(1, Replaces::Current, &[]);
    history.read(&[(1, value(1)), (2, value(1))], true, QUORUM);
    assert_eq!(history.violations(), [(DuplicateDot, 2)], "a retry created a second version");
}

#[test]
fn replaced_version_must_not_remain_a_sibling() {
    for is_blind in [false, true] {
        let mut history = Builder::new(Mode::SingleNode);
        history.put(1, Replaces::Current, &[]);
        let read = history.get(&[1]);
        history.put(2, if is_blind { Replaces::Current } else { Replaces::Context(read) }, &[]);
        history.get(&[1, 2]);
        assert_eq!(history.violations(), [(StaleSibling, 1)]);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Bug {
    #[default]
    None,
    /// A crash loses the last durable write.
    LosesLastWrite,
    /// A crash brings back the versions that the last write replaced.
    Resurrects,
    /// A blind write replaces only one of the siblings.
    LeavesSibling,
}

#[derive(Default)]
struct ModelClient {
    operations: u32,
    in_flight: Option<InFlight>,
    context: Option<(OpId, Context)>,
}

struct InFlight {
    id: OpId,
    action: Action,
    supersedes: Supersedes,
    /// The response, once the node has executed the operation.
    response: Option<(Outcome, Context)>,
}

/// One key on one node. The operations of its clients overlap, and the node may crash between any two steps.
#[derive(Default)]
struct ModelNode {
    bug: Bug,
    versions: VersionSet,
    previous_versions: VersionSet,
    counter: u64,
    clients: [ModelClient; 4],
    history: History,
}

impl ModelNode {
    /// Crashes the node, or moves the operation of one client to its next stage.
    fn step(&mut self, [client, action, write_mode]: [u8; 3]) {
        if client >= 250 {
            return self.crash(action);
        }
        let i = usize::from(client) % self.clients.len();
        match self.clients[i].in_flight.take() {
            None => self.begin(i, action, write_mode),
            Some(InFlight { id, response: Some((outcome, context)), .. }) => {
                self.clients[i].context = Some((id, context));
                self.history.record(Event::End { id, outcome });
            }
            Some(mut in_flight) => {
                in_flight.response = Some(self.execute(&in_flight));
                self.clients[i].in_flight = Some(in_flight);
            }
        }
    }

    fn begin(&mut self, index: usize, action: u8, write_mode: u8) {
        let client = &mut self.clients[index];
        client.operations += 1;
        let id = OpId { client: u32::try_from(index).unwrap(), number: client.operations };
        let (replaces, supersedes) = match (write_mode % 3, &client.context) {
            (0, Some((source, context))) => (Replaces::Context(*source), Supersedes::Seen(context.clone())),
            (1, _) => (Replaces::Nothing, Supersedes::Nothing),
            _ => (Replaces::Current, Supersedes::All),
        };
        let action = match action % 4 {
            0 => Action::Read,
            1 => Action::Write { value: None, replaces },
            _ => Action::Write { value: value(u64::from(id.client) * 1_000_000 + u64::from(id.number)), replaces },
        };
        self.history.record(begin(id, action.clone()));
        client.in_flight = Some(InFlight { id, action, supersedes, response: None });
    }

    fn execute(&mut self, in_flight: &InFlight) -> (Outcome, Context) {
        let level = AchievedLevel::default();
        let Action::Write { value, .. } = &in_flight.action else {
            let tombstones = in_flight.id.number.is_multiple_of(2);
            let visible = self.versions.as_slice().iter().filter(|version| tombstones || !version.is_tombstone());
            let versions = visible.map(|version| ObservedVersion { dot: version.dot, value: version.value.clone() });
            return (Outcome::Read { versions: versions.collect(), tombstones, level }, self.versions.context());
        };
        let mut supersedes = in_flight.supersedes.clone();
        if self.bug == Bug::LeavesSibling && supersedes == Supersedes::All {
            let first = self.versions.as_slice().first().map(|version| version.dot);
            supersedes = Supersedes::Seen(Context::from_history(first.into_iter().collect()));
        }
        self.counter += 1;
        let dot = dot(self.counter);
        let write = Write {
            value: value.clone(),
            supersedes,
            operation: None,
            is_retry: false,
            written_at: WallTime(0),
            expires_at: None,
        };
        let created = self.versions.create(dot, write).unwrap();
        let context = created.delta().context();
        self.previous_versions = std::mem::replace(&mut self.versions, created.versions);
        (Outcome::Written { dot, superseded: created.superseded.to_vec(), level, retried: false }, context)
    }

    /// Crashes the node. The bits of `durable` select the clients whose writes take effect without a response.
    fn crash(&mut self, durable: u8) {
        match self.bug {
            Bug::LosesLastWrite => self.versions = self.previous_versions.clone(),
            Bug::Resurrects => {
                let both = self.previous_versions.as_slice().iter().chain(self.versions.as_slice());
                let by_dot: BTreeMap<_, _> = both.map(|version| (version.dot, version.clone())).collect();
                let merged: Vec<_> = by_dot.into_values().collect();
                self.versions = VersionSet::new(self.versions.history().clone(), merged).unwrap();
            }
            Bug::None | Bug::LeavesSibling => {}
        }
        for i in 0..self.clients.len() {
            let Some(in_flight) = self.clients[i].in_flight.take() else { continue };
            if in_flight.response.is_none() && durable >> i & 1 == 1 {
                self.execute(&in_flight);
            }
            self.history.record(Event::End { id: in_flight.id, outcome: Outcome::Unknown });
        }
    }
}

fn schedules() -> impl Strategy<Value = Vec<[u8; 3]>> {
    proptest::collection::vec(any::<[u8; 3]>(), 0..250)
}

fn run_model(bug: Bug, schedule: &[[u8; 3]]) -> Vec<Violation> {
    let mut node = ModelNode { bug, ..ModelNode::default() };
    for step in schedule {
        node.step(*step);
    }
    check(&node.history, Mode::SingleNode)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn correct_node_has_no_violations(schedule in schedules()) {
        prop_assert_eq!(run_model(Bug::None, &schedule), vec![]);
    }
}

#[test]
fn overlapping_reads_count_tombstones_in_completion_order() {
    let step = |client| [client, 0, 0];
    let crash = [250, 0, 0];
    let delete = [[0, 1, 2], step(0)];
    // The second read of a client returns tombstones. Client 1 starts that read before client 2, and ends it later.
    let schedule = [&delete[..], &[crash], &[step(1); 4], &[step(2); 6], &delete, &[step(1); 2], &[crash]].concat();
    assert_eq!(run_model(Bug::None, &schedule), []);
}

/// Not every history reveals the injected bug.
#[test]
fn buggy_node_is_detected() {
    for bug in [Bug::LosesLastWrite, Bug::Resurrects, Bug::LeavesSibling] {
        let mut runner = TestRunner::deterministic();
        let mut found = 0;
        for _ in 0..300 {
            let schedule = schedules().new_tree(&mut runner).unwrap().current();
            found += usize::from(!run_model(bug, &schedule).is_empty());
        }
        assert!(found > 60, "{bug:?} was found in {found} of 300 histories");
    }
}
