//! A reference model of causality that stores full histories. It is slow, but obviously correct.
//!
//! A [`History`] contains every write that a replica knows of, and each write lists every dot in its causal past.
//! Merging is set union, and a version is replaced if it or a duplicate of it is in the past of a known write. The
//! model has no ranges, sorting or logical times. The property tests and the fuzz target `clock` run it next to
//! [`VersionSet`] in a [`World`] of replicas and clients, and check that both agree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

use super::{Context, ContextKey, Operation, Supersedes, VersionSet, Write};

/// Dots, each with the operation that created it.
type Seen = BTreeMap<Dot, Option<Operation>>;

/// Every write that one replica knows of.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct History {
    writes: BTreeMap<Dot, KnownWrite>,
}

/// A write with its full causal past.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownWrite {
    value: Option<Value>,
    operation: Option<Operation>,
    past: Seen,
}

impl History {
    /// Returns every dot that the replica has seen, whether replaced or not.
    fn seen(&self) -> Seen {
        let writes = self.writes.iter().map(|(dot, known)| (dot, &known.operation));
        let all = writes.chain(self.writes.values().flat_map(|known| &known.past));
        all.map(|(dot, operation)| (*dot, operation.clone())).collect()
    }

    /// Returns the versions that no known write has replaced.
    pub fn versions(&self) -> BTreeSet<Dot> {
        let superseded: BTreeMap<&Dot, _> = self.writes.values().flat_map(|known| &known.past).collect();
        let operations: BTreeSet<&Operation> = superseded.values().filter_map(|operation| operation.as_ref()).collect();
        let is_replaced = |dot: &Dot| {
            superseded.contains_key(dot) || self.operation(dot).is_some_and(|operation| operations.contains(operation))
        };
        self.writes.keys().filter(|dot| !is_replaced(dot)).copied().collect()
    }

    fn operation(&self, dot: &Dot) -> Option<&Operation> {
        self.writes.get(dot)?.operation.as_ref()
    }

    /// Returns the dots of the replica's versions that were created by an operation in `seen`.
    fn duplicates_of(&self, seen: &Seen) -> Seen {
        let operations: BTreeSet<&Operation> = seen.values().filter_map(|operation| operation.as_ref()).collect();
        let versions = self.versions().into_iter().map(|dot| (dot, self.operation(&dot).cloned()));
        versions.filter(|(_, operation)| operation.as_ref().is_some_and(|one| operations.contains(one))).collect()
    }

    fn join(&mut self, other: &History) {
        self.writes.extend(other.writes.clone());
    }
}

/// One step of a simulation. Indices are taken modulo the number of clients, replicas or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the undocumented fields are indices")]
pub enum Step {
    /// A client reads all versions from a replica.
    Read { client: u8, replica: u8 },
    /// A client writes through a replica.
    Write {
        client: u8,
        replica: u8,
        /// 0: a put with the client's context. 1: a delete with it. 2: a blind put. 3: a blind delete. 4: a put that
        /// adds a sibling. 5 and 6 are like 0 and 4 with one of two operation ids, if enabled; they model retries that
        /// did not ask other replicas about the first attempt.
        kind: u8,
    },
    /// One replica merges all versions of another.
    Join { from: u8, to: u8 },
    /// The delta of a write arrives at a replica, possibly out of order or repeatedly.
    Arrive { delta: u8, to: u8 },
    /// A replica restarts with a new actor.
    Restart { replica: u8 },
}

impl Step {
    /// Decodes any four bytes as a step.
    pub fn from_bytes([verb, one, two, three]: [u8; 4]) -> Step {
        match verb % 8 {
            0 | 1 => Step::Read { client: one, replica: two },
            2..=4 => Step::Write { client: one, replica: two, kind: three % 7 },
            5 => Step::Join { from: one, to: two },
            6 => Step::Arrive { delta: one, to: two },
            _ if three % 4 == 0 => Step::Restart { replica: one },
            _ => Step::Arrive { delta: one, to: two },
        }
    }
}

struct Replica {
    versions: VersionSet,
    history: History,
    actor: ActorId,
}

#[derive(Clone, Default)]
struct Client {
    context: Context,
    /// The context in the reference model: the dots that the client has read, and their causal past.
    seen: Seen,
}

/// The delta of a write, in both implementations.
struct Delta {
    delta: VersionSet,
    history: History,
}

/// The replicas and clients of one key, in both implementations. Every step checks that they agree.
pub struct World {
    replicas: Vec<Replica>,
    clients: Vec<Client>,
    deltas: Vec<Delta>,
    created: BTreeSet<Dot>,
    actors: u64,
    /// A counter shared with imaginary other keys, so that the counters of this key have gaps.
    counter: u64,
    has_operation_ids: bool,
}

impl World {
    /// Creates empty replicas and clients. With `has_operation_ids`, some writes are attempts of the same operation.
    pub fn new(replicas: u8, clients: u8, has_operation_ids: bool) -> World {
        let replica = |n: u8| Replica {
            versions: VersionSet::default(),
            history: History::default(),
            actor: ActorId(u64::from(n)),
        };
        World {
            replicas: (0..replicas).map(replica).collect(),
            clients: vec![Client::default(); usize::from(clients)],
            deltas: vec![],
            created: BTreeSet::new(),
            actors: u64::from(replicas),
            counter: 0,
            has_operation_ids,
        }
    }

    /// Returns the versions of each replica.
    pub fn version_sets(&self) -> Vec<VersionSet> {
        self.replicas.iter().map(|replica| replica.versions.clone()).collect()
    }

    /// Executes one step and compares both implementations.
    ///
    /// # Panics
    /// If the implementations disagree.
    pub fn step(&mut self, step: Step) {
        let replicas = self.replicas.len();
        let clients = self.clients.len();
        let replica = |n: u8| usize::from(n) % replicas;
        let client = |n: u8| usize::from(n) % clients;
        match step {
            Step::Read { client: c, replica: r } => self.read(client(c), replica(r)),
            Step::Write { client: c, replica: r, kind } => self.write(client(c), replica(r), kind),
            Step::Join { from, to } => self.join(replica(from), replica(to)),
            Step::Arrive { .. } if self.deltas.is_empty() => {}
            Step::Arrive { delta, to } => self.arrive(usize::from(delta) % self.deltas.len(), replica(to)),
            Step::Restart { replica: r } => {
                self.replicas[replica(r)].actor = ActorId(self.actors);
                self.actors += 1;
            }
        }
    }

    fn read(&mut self, client: usize, replica: usize) {
        let client = &mut self.clients[client];
        let replica = &self.replicas[replica];
        client.context = replica.versions.context();
        client.seen = replica.history.seen();
    }

    fn write(&mut self, client: usize, replica: usize, kind: u8) {
        self.counter += 1 + self.counter % 3;
        let target = &mut self.replicas[replica];
        let client = &mut self.clients[client];
        let dot = Dot { actor: target.actor, counter: self.counter };
        let operation =
            (self.has_operation_ids && kind >= 5).then(|| operation(self.counter % 2, kind, &client.context));
        if operation.as_ref().is_some_and(|operation| is_known(&target.versions, operation)) {
            return;
        }
        let value = match kind {
            1 | 3 => None,
            _ if operation.is_some() => Some(value(0)),
            _ => Some(value(self.counter)),
        };
        let supersedes = match kind {
            0 | 1 | 5 => Supersedes::Seen(client.context.clone()),
            2 | 3 => Supersedes::All,
            _ => Supersedes::Nothing,
        };

        // A write's causal past is what the writer has read or, for a blind write, all that the coordinator has seen.
        let mut past: Seen = match &supersedes {
            Supersedes::Seen(_) => client.seen.clone(),
            Supersedes::All => target.history.seen(),
            Supersedes::Nothing => Seen::new(),
        };
        past.extend(target.history.duplicates_of(&past));
        let before = target.history.versions();
        let known = KnownWrite { value: value.clone(), operation: operation.clone(), past };
        let delta = History { writes: [(dot, known)].into() };
        target.history.join(&delta);
        let replaced: Vec<Dot> = before.difference(&target.history.versions()).copied().collect();
        let history = if target.history.versions().len() == 1 { target.history.clone() } else { delta };
        client.seen = history.seen();

        // The same write in the real implementation.
        let write = Write {
            value,
            supersedes,
            operation,
            is_retry: true,
            replicas_read: 0,
            written_at: WallTime(0),
            expires_at: None,
        };
        let created = target.versions.create(dot, write).expect("a simulation stays below every limit");
        assert_eq!(created.superseded[..], replaced[..], "superseded versions");
        client.context = created.delta().context();
        self.created.insert(dot);
        for dot in &self.created {
            let covers = client.context.history().covers(*dot);
            assert_eq!(covers, client.seen.contains_key(dot), "the writer's context and {dot}");
        }
        self.deltas.push(Delta { delta: created.delta().clone(), history });
        target.versions = created.versions;
        self.compare(replica);
    }

    fn join(&mut self, from: usize, to: usize) {
        let versions = self.replicas[from].versions.clone();
        let history = self.replicas[from].history.clone();
        let target = &mut self.replicas[to];
        target.versions = target.versions.join(&versions);
        target.history.join(&history);
        self.compare(to);
    }

    fn arrive(&mut self, delta: usize, to: usize) {
        let delta = &self.deltas[delta];
        let target = &mut self.replicas[to];
        target.versions = target.versions.join(&delta.delta);
        target.history.join(&delta.history);
        self.compare(to);
    }

    fn compare(&self, replica: usize) {
        let Replica { versions, history, .. } = &self.replicas[replica];
        let dots: BTreeSet<Dot> = versions.as_slice().iter().map(|version| version.dot).collect();
        assert_eq!(dots, history.versions(), "remaining versions");
        for version in versions.as_slice() {
            assert_eq!(version.value, history.writes[&version.dot].value, "the value of {}", version.dot);
        }
        let seen = history.seen();
        for dot in &self.created {
            assert_eq!(versions.history().covers(*dot), seen.contains_key(dot), "whether {dot} was seen");
        }
    }
}

fn value(n: u64) -> Value {
    Value::new(Bytes::copy_from_slice(&n.to_le_bytes())).expect("eight bytes are a value")
}

/// Creates an operation whose digest, like a real one, covers the context.
fn operation(n: u64, kind: u8, context: &Context) -> Operation {
    let text = if kind == 5 {
        context.encode(ContextKey::new(0), &Key::new("k").expect("one byte is a key"))
    } else {
        Bytes::new()
    };
    Operation::new(OperationId::new(n.to_string()).expect("a digit is an id"), seahash::hash(&text))
}

/// Returns whether the replica would deduplicate the operation.
fn is_known(versions: &VersionSet, operation: &Operation) -> bool {
    versions.as_slice().iter().any(|version| version.operation() == Some(operation))
        || versions.history().replaced_at(operation.hash()) != 0
}
