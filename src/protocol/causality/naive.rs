//! A naive second implementation of causality by full histories. It is slow, but obviously right.
//!
//! A [`History`] has every write that a replica knows of, and each write lists every dot in its past. A merge is the
//! union of two histories. A version is gone if a known write has the version, or a copy of it, in its past. There are
//! no ranges, no order and no ranks. [`VersionSet`] must give the same results with a few comparisons. The property
//! tests and the fuzz target `clock` run both implementations in one [`World`] of coordinators, replicas and clients.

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

/// One write with its whole past.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownWrite {
    value: Option<Value>,
    operation: Option<Operation>,
    past: Seen,
}

impl History {
    /// Every dot that the replica has heard of, replaced or not.
    fn seen(&self) -> Seen {
        let writes = self.writes.iter().map(|(dot, known)| (dot, &known.operation));
        let all = writes.chain(self.writes.values().flat_map(|known| &known.past));
        all.map(|(dot, operation)| (*dot, operation.clone())).collect()
    }

    /// The versions that no known write has replaced.
    pub fn versions(&self) -> BTreeSet<Dot> {
        let superseded: BTreeMap<&Dot, _> = self.writes.values().flat_map(|known| &known.past).collect();
        let operations: BTreeSet<&Operation> = superseded.values().filter_map(|operation| operation.as_ref()).collect();
        let is_gone = |dot: &Dot| {
            superseded.contains_key(dot) || self.operation(dot).is_some_and(|operation| operations.contains(operation))
        };
        self.writes.keys().filter(|dot| !is_gone(dot)).copied().collect()
    }

    fn operation(&self, dot: &Dot) -> Option<&Operation> {
        self.writes.get(dot)?.operation.as_ref()
    }

    /// The versions of the replica that are copies of operations in `seen`.
    fn duplicates_of(&self, seen: &Seen) -> Seen {
        let operations: BTreeSet<&Operation> = seen.values().filter_map(|operation| operation.as_ref()).collect();
        let versions = self.versions().into_iter().map(|dot| (dot, self.operation(&dot).cloned()));
        versions.filter(|(_, operation)| operation.as_ref().is_some_and(|one| operations.contains(one))).collect()
    }

    fn join(&mut self, other: &History) {
        self.writes.extend(other.writes.clone());
    }
}

/// One step of a simulation. Numbers are taken modulo the number of clients, replicas or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A client reads the whole set of a replica.
    Read {
        /// The client.
        client: u8,
        /// The replica.
        replica: u8,
    },
    /// A client writes through a replica.
    Write {
        /// The client.
        client: u8,
        /// The replica.
        replica: u8,
        /// The kind of write. 0: with the client's context. 1: a delete with the client's context. 2: without a
        /// context. 3: a delete without a context. 4: a request for a sibling. 5 and 6 are like 0 and 4, but with one
        /// of two operation ids, if the world has operations. They are retries, for which no other replica was asked
        /// about the first try.
        kind: u8,
    },
    /// One replica merges the whole set of another.
    Join {
        /// The replica whose set is merged.
        from: u8,
        /// The replica that merges it.
        to: u8,
    },
    /// The delta of a write arrives at a replica: early, late or again.
    Arrive {
        /// Index of the write.
        delta: u8,
        /// The replica.
        to: u8,
    },
    /// A replica gets a new actor.
    Restart {
        /// The replica.
        replica: u8,
    },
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
    /// The same as full history: the dots of the responses, and everything that their writers had seen.
    seen: Seen,
}

/// The delta of a write, in both implementations.
struct Delta {
    delta: VersionSet,
    history: History,
}

/// Some replicas and clients of one key. [`VersionSet`] and [`History`] each keep their own state. Every step checks
/// that both agree.
pub struct World {
    replicas: Vec<Replica>,
    clients: Vec<Client>,
    deltas: Vec<Delta>,
    created: BTreeSet<Dot>,
    actors: u64,
    /// Counts the writes to all keys, so that the counters of this key have gaps.
    counter: u64,
    has_operation_ids: bool,
}

impl World {
    /// Empty replicas, and clients that have seen nothing. With `operations`, some writes are tries of the same
    /// operation.
    pub fn new(replicas: u8, clients: u8, operations: bool) -> World {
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
            has_operation_ids: operations,
        }
    }

    /// The sets of all replicas.
    pub fn version_sets(&self) -> Vec<VersionSet> {
        self.replicas.iter().map(|replica| replica.versions.clone()).collect()
    }

    /// Takes one step, and compares both implementations.
    ///
    /// # Panics
    /// If the two implementations differ. The message says in which claim.
    pub fn step(&mut self, step: Step) {
        let (replicas, clients) = (self.replicas.len(), self.clients.len());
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
        let (client, replica) = (&mut self.clients[client], &self.replicas[replica]);
        client.context = replica.versions.context();
        client.seen = replica.history.seen();
    }

    fn write(&mut self, client: usize, replica: usize, kind: u8) {
        self.counter += 1 + self.counter % 3;
        let (at, client) = (&mut self.replicas[replica], &mut self.clients[client]);
        let dot = Dot { actor: at.actor, counter: self.counter };
        let operation =
            (self.has_operation_ids && kind >= 5).then(|| operation(self.counter % 2, kind, &client.context));
        if operation.as_ref().is_some_and(|operation| is_known(&at.versions, operation)) {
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

        // In full histories, the past of a write is what the writer has seen, or what the coordinator has.
        let mut past: Seen = match &supersedes {
            Supersedes::Seen(_) => client.seen.clone(),
            Supersedes::All => at.history.seen(),
            Supersedes::Nothing => Seen::new(),
        };
        past.extend(at.history.duplicates_of(&past));
        let before = at.history.versions();
        let known = KnownWrite { value: value.clone(), operation: operation.clone(), past };
        let alone = History { writes: [(dot, known)].into() };
        at.history.join(&alone);
        let replaced: Vec<Dot> = before.difference(&at.history.versions()).copied().collect();
        let history = if at.history.versions().len() == 1 { at.history.clone() } else { alone };
        client.seen = history.seen();

        // The same write, in ranges.
        let write = Write { value, supersedes, operation, is_retry: true, written_at: WallTime(0), expires_at: None };
        let created = at.versions.create(dot, write).expect("a simulation stays below every limit");
        assert_eq!(created.superseded[..], replaced[..], "the reply names what the write replaced");
        client.context = created.delta().context();
        self.created.insert(dot);
        for dot in &self.created {
            let covers = client.context.history().covers(*dot);
            assert_eq!(covers, client.seen.contains_key(dot), "the writer's context and {dot}");
        }
        self.deltas.push(Delta { delta: created.delta().clone(), history });
        at.versions = created.versions;
        self.compare(replica);
    }

    fn join(&mut self, from: usize, to: usize) {
        let (set, history) = (self.replicas[from].versions.clone(), self.replicas[from].history.clone());
        let at = &mut self.replicas[to];
        at.versions = at.versions.join(&set);
        at.history.join(&history);
        self.compare(to);
    }

    fn arrive(&mut self, delta: usize, to: usize) {
        let (sent, at) = (&self.deltas[delta], &mut self.replicas[to]);
        at.versions = at.versions.join(&sent.delta);
        at.history.join(&sent.history);
        self.compare(to);
    }

    fn compare(&self, replica: usize) {
        let Replica { versions: set, history, .. } = &self.replicas[replica];
        let versions: BTreeSet<Dot> = set.as_slice().iter().map(|version| version.dot).collect();
        assert_eq!(versions, history.versions(), "the versions that are left");
        for version in set.as_slice() {
            assert_eq!(version.value, history.writes[&version.dot].value, "the value of {}", version.dot);
        }
        let seen = history.seen();
        for dot in &self.created {
            assert_eq!(set.history().covers(*dot), seen.contains_key(dot), "whether {dot} was seen");
        }
    }
}

fn value(n: u64) -> Value {
    Value::new(Bytes::copy_from_slice(&n.to_le_bytes())).expect("eight bytes are a value")
}

/// The operation's digest covers what the client requests, including the context.
fn operation(n: u64, kind: u8, context: &Context) -> Operation {
    let text = if kind == 5 {
        context.encode(ContextKey::new(0), &Key::new("k").expect("one byte is a key"))
    } else {
        Bytes::new()
    };
    Operation::new(OperationId::new(n.to_string()).expect("a digit is an id"), seahash::hash(&text))
}

/// Whether the replica knows that the operation was done. Then the replica does not repeat it.
fn is_known(set: &VersionSet, operation: &Operation) -> bool {
    set.as_slice().iter().any(|version| version.operation() == Some(operation))
        || set.history().replaced_at(operation.hash()) != 0
}
