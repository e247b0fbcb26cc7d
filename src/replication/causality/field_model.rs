//! Runs patches, deletes and merges on three replicas, and compares each with a model that remembers every write. The
//! input is a byte string, so that both the fuzzer and a property test can drive it.

use std::collections::BTreeSet;

use sloop_wire::message::{FieldChange, Patch};
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

use super::encoding::{decode_versions, encode_versions};
use super::{Context, ContextKey, Operation, PatchWrite, Replaced, Supersedes, VersionSet, Write, WriteEnvironment};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Step `i` adds 2^i, so a count names its adds.
const MAX_STEPS: usize = 61;

/// What the counter has from before cluster version 5.
const OLD_COUNT: i64 = 1 << MAX_STEPS;

/// A key with that count, in the format of cluster version 4.
const OLD_COUNTER: &[u8] = b"\
    \x05\x01\xff\xff\xff\xff\xff\xff\xff\xff\x00\x02\x00\xff\xff\xff\xff\xff\xff\xff\xff\x01\x81\x01\x02\x02\x01\x00\
    \x6e\x21\x04\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x00\
    \x00\x00\x00\x00\x00\x00\x20\xff\xff\xff\xff\xff\xff\xff\xff\x02\x00\x01\x02";

#[derive(Clone, Default)]
struct Replica {
    versions: VersionSet,
    /// The sets that the replica knows of, by name and step, and those of them that were replaced.
    sets: BTreeSet<(String, String)>,
    replaced: BTreeSet<(String, String)>,
    /// The adds that it knows of, and those that a remove has seen.
    added: i64,
    removed: i64,
}

impl Replica {
    fn merge(&mut self, other: &Replica) {
        let joined = self.versions.join(&other.versions);
        assert_eq!(joined, other.versions.join(&self.versions), "the join is commutative");
        assert_eq!(joined, joined.join(&other.versions), "the join is idempotent");
        assert!(!other.versions.includes(&self.versions) || joined == other.versions);
        self.versions = joined;
        self.sets.extend(other.sets.iter().cloned());
        self.replaced.extend(other.replaced.iter().cloned());
        self.added |= other.added;
        self.removed |= other.removed;
    }

    fn with_old_count() -> Replica {
        let versions = decode_versions(OLD_COUNTER).expect("the versions are valid");
        Replica { versions, added: OLD_COUNT, ..Replica::default() }
    }

    /// Takes two bits of `choices` for each field, and for the counter. Returns the last dot that it has used.
    fn patch(&mut self, first: Dot, step: usize, choices: u8) -> Dot {
        let mut changes = Vec::new();
        for (i, name) in NAMES.into_iter().enumerate() {
            let choice = choices >> (2 * i) & 3;
            if choice < 2 {
                self.replaced.extend(self.sets.iter().filter(|(other, _)| other == name).cloned());
            }
            if choice == 0 {
                self.sets.insert((name.to_owned(), step.to_string()));
                changes.push((name.into(), FieldChange::Set(Value::new(step.to_string()).expect("a short value"))));
            } else if choice == 1 {
                changes.push((name.into(), FieldChange::Remove));
            }
        }
        let removes_counter = choices >= 0xd0;
        if removes_counter {
            self.removed |= self.added;
        } else {
            self.added |= 1 << step;
        }
        changes.push(("n".into(), if removes_counter { FieldChange::Remove } else { FieldChange::Add(1 << step) }));
        let patch = &Patch::new(Key::new("k").expect("a short key"), changes);
        let operation = OperationId::new(step.to_string()).ok().map(|id| Operation::new(id, patch.digest()));
        let write = Write { operation, is_retry: step.is_multiple_of(3), ..delete_at(step, Supersedes::All) };
        let applied = self.versions.patch(first, PatchWrite::for_test(patch, write)).expect("the key is small");
        self.versions = applied.versions;
        assert_eq!(self.versions.as_slice().iter().filter(|version| !version.is_of_fields()).count(), 1);
        applied.receipt
    }

    /// Deletes what `reader` has, or else everything. Returns the last dot that it has used.
    fn delete(&mut self, first: Dot, step: usize, reader: Option<&Replica>) -> Dot {
        let context = |reader: &Replica| {
            let (context_key, key) = (ContextKey::new(7), Key::new("k").expect("a short key"));
            let token = reader.versions.context_token(context_key, &key);
            Context::decode(&token, context_key, &key).expect("the token is valid")
        };
        let supersedes = reader.map(context).map_or(Supersedes::All, Supersedes::Seen);
        let deleted =
            self.versions.replace(first, delete_at(step, supersedes), &WriteEnvironment::for_test(WallTime(0)));
        let Replaced { created, last, .. } = deleted.expect("a delete never fails");
        assert_eq!(self.versions.join(created.delta()), created.versions);
        if let Some(reader) = reader {
            self.replaced.extend(reader.sets.union(&reader.replaced).cloned());
            self.removed |= reader.added | reader.removed;
        } else {
            self.replaced.extend(self.sets.iter().cloned());
            self.removed |= self.added;
        }
        self.versions = created.versions;
        last
    }

    fn count(&self) -> i64 {
        self.versions.siblings(WallTime(0)).iter().find_map(|sibling| sibling.count()).unwrap_or(0)
    }

    fn check(&self) {
        assert_eq!(decode_versions(&encode_versions(&self.versions)).as_ref(), Ok(&self.versions));
        let values = self.versions.siblings(WallTime(0)).into_iter().filter_map(|sibling| {
            let field = sibling.field.filter(|field| !field.is_counter)?;
            Some((field.name.to_string(), String::from_utf8_lossy(sibling.value.as_bytes()).into_owned()))
        });
        assert_eq!(BTreeSet::from_iter(values), &self.sets - &self.replaced);
        assert_eq!(self.count(), self.added & !self.removed);
        let is_present = !self.versions.siblings(WallTime(0)).is_empty();
        assert_eq!(self.versions.head().is_present(WallTime(0)), is_present);
        assert_eq!(self.versions.head().expires_at().is_none(), is_present);
    }
}

fn delete_at(step: usize, supersedes: Supersedes) -> Write {
    Write { written_at: WallTime(1 + step as u64), ..Write::for_test(None, supersedes) }
}

/// Runs one step for every two bytes.
///
/// # Panics
/// If a replica differs from the model.
pub fn run(bytes: &[u8]) {
    let mut replicas = <[Replica; 3]>::default();
    let mut dots = [1, 2, 3].map(|actor| Dot { actor: ActorId(actor), counter: 0 });
    // Any earlier state may still be on its way to a replica, or to a client that will use its context.
    let mut states = vec![Replica::default(), Replica::with_old_count()];
    for (step, &[kind, argument]) in bytes.as_chunks().0.iter().take(MAX_STEPS).enumerate() {
        let (replica, dot) = (&mut replicas[usize::from(kind % 3)], &mut dots[usize::from(kind % 3)]);
        let earlier = &states[usize::from(argument) % states.len()];
        dot.counter += 1;
        match kind / 3 % 16 {
            0 | 15 => *dot = replica.delete(*dot, step, (!argument.is_multiple_of(4)).then_some(earlier)),
            1 => {
                *replica = Replica::default();
                *dot = Dot { actor: ActorId(dot.actor.0 + 3), counter: 0 };
            }
            2..9 => replica.merge(earlier),
            _ => *dot = replica.patch(*dot, step, argument),
        }
        replica.check();
        states.push(replica.clone());
    }
    let [a, b, c] = replicas.map(|replica| replica.versions);
    assert_eq!(a.join(&b).join(&c), a.join(&b.join(&c)), "the join is associative");
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn fields_match_the_model(bytes in proptest::collection::vec(proptest::num::u8::ANY, 2 * MAX_STEPS)) {
        run(&bytes);
    }
}
