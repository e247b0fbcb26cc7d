//! Checks a key with fields, by checking each field as an ordinary key.
//!
//! For a field, a set is a blind put, and a remove is a blind delete. For a counter, each add is a put of a sibling.
//! [`Counter`] and [`Lifetimes`] add the rules that ordinary keys do not have.

mod counter;
mod lifetimes;

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::message::Field;
use sloop_wire::types::{Key, Value};

use self::counter::Counter;
use self::lifetimes::Lifetimes;
use crate::history::{Action, OpId, Operation, Outcome, Patch, Replaces, Timeline};
use crate::ordinary::{self, FieldRules, Write};
use crate::violation::{Violation, ViolationKind};

/// The rules of one field or counter.
struct Rules<'a> {
    lifetimes: &'a Lifetimes<'a>,
    counter: Option<&'a Counter>,
}

impl FieldRules for Rules<'_> {
    fn is_counter(&self) -> bool {
        self.counter.is_some()
    }

    fn may_have_expired(&self, write: OpId, read: &Operation) -> bool {
        self.lifetimes.may_have_expired(write, read)
    }
}

pub(crate) fn check(key: &Key, operations: &[Operation], timeline: &Timeline) -> Vec<Violation> {
    let mut fields = BTreeSet::from([None]);
    fields.extend(patches(operations).flat_map(|(_, patch)| patch.writes()).map(|(field, _)| Some(field)));
    for operation in operations {
        if let Outcome::Fields { values, .. } = &operation.outcome {
            fields.extend(values.iter().map(|(field, _)| field.clone()));
        }
    }
    let originals = BTreeMap::from_iter(operations.iter().map(|operation| (operation.id, operation)));
    let mut violations = check_atomicity(key, operations);
    let mut writes = Vec::from_iter(operations.iter().filter_map(|operation| Write::new(operation, timeline)));
    writes.sort_by_key(|write| write.operation.start);
    let lifetimes = Lifetimes::new(&writes, operations, timeline);
    violations.extend(operations.iter().filter_map(|read| lifetimes.check(key, read)));
    for field in fields {
        let counter = field.as_ref().filter(|field| field.is_counter);
        let counter = counter.map(|field| Counter::new(&field.name, &writes));
        let rules = Rules { lifetimes: &lifetimes, counter: counter.as_ref() };
        let projected = project(field.as_ref(), rules.counter, operations);
        for mut violation in ordinary::check(key, &projected, timeline, field.is_some().then_some(&rules)) {
            if let Some(Field { name, is_counter }) = &field {
                violation.message += &format!(", in the {} {name:?}", if *is_counter { "counter" } else { "field" });
            }
            violation.operations.iter_mut().for_each(|operation| operation.clone_from(originals[&operation.id]));
            violations.push(violation);
        }
    }
    violations
}

fn patches(operations: &[Operation]) -> impl Iterator<Item = (&Operation, &Patch)> {
    operations.iter().filter_map(|operation| match &operation.action {
        Action::Patch(patch) => Some((operation, patch)),
        _ => None,
    })
}

/// Returns the history of one field or, for `None`, of the values of puts.
fn project(field: Option<&Field>, counter: Option<&Counter>, operations: &[Operation]) -> Vec<Operation> {
    let is_counter = counter.is_some();
    let written_by = |patch: &Patch| patch.writes().find(|(other, _)| Some(other) == field).map(|(_, value)| value);
    let patch_ids = BTreeSet::from_iter(patches(operations).map(|(operation, _)| operation.id));
    let resent = patches(operations).filter(|(operation, _)| match operation.outcome {
        Outcome::Written { retried, .. } => retried,
        _ => !operation.options.at_most_once,
    });
    let resent = BTreeSet::from_iter(resent.filter_map(|(_, patch)| written_by(patch)));
    let project = |operation: &Operation| {
        let action = match &operation.action {
            Action::Patch(patch) if patch.remove.contains(&*field?.name) => {
                Action::Write { value: None, replaces: Replaces::Current, ttl_ms: None }
            }
            Action::Patch(patch) => Action::Write {
                value: Some(written_by(patch)?),
                replaces: if is_counter { Replaces::Nothing } else { Replaces::Current },
                ttl_ms: patch.ttl_ms.filter(|_| !is_counter),
            },
            Action::Write { value, replaces, ttl_ms } => {
                let has_patch_context = matches!(replaces, Replaces::Context(id) if patch_ids.contains(id));
                let replaces = if has_patch_context { Replaces::Nothing } else { *replaces };
                Action::Write { value: value.clone().filter(|_| field.is_none()), replaces, ttl_ms: *ttl_ms }
            }
            action => action.clone(),
        };
        let outcome = match &operation.outcome {
            Outcome::Read { level, .. } if field.is_some() => Outcome::Read { values: vec![], level: *level },
            Outcome::Fields { values, level } => {
                let values = values.iter().filter(|(other, _)| other.as_ref() == field).map(|(_, value)| value);
                let mut values: Vec<Value> = match counter {
                    Some(counter) => values.flat_map(|count| counter.adds_in(count)).collect(),
                    None => values.cloned().collect(),
                };
                values.sort();
                values.dedup_by(|left, right| left == right && resent.contains(left));
                Outcome::Read { values, level: *level }
            }
            // Another field may be the reason.
            Outcome::Listed { present: true, .. } => return None,
            outcome => outcome.clone(),
        };
        Some(Operation { action, outcome, options: operation.options.clone(), ..*operation })
    };
    operations.iter().filter_map(project).collect()
}

/// Checks that fields which are always set and removed together are read together.
fn check_atomicity(key: &Key, operations: &[Operation]) -> Vec<Violation> {
    let mut changes: BTreeMap<&str, Vec<(OpId, bool)>> = BTreeMap::new();
    let mut writers = BTreeMap::new();
    for (operation, patch) in patches(operations) {
        for name in patch.set.keys().chain(&patch.remove) {
            changes.entry(name).or_default().push((operation.id, patch.remove.contains(name)));
        }
        writers.extend(patch.set.iter().map(|(name, value)| ((&**name, value.as_bytes()), (operation, patch))));
    }
    let first_alike = BTreeMap::from_iter(changes.iter().map(|(name, changes)| (changes, *name)));
    let groups = BTreeMap::from_iter(changes.iter().map(|(name, changes)| (*name, first_alike[changes])));
    let check = |read: &Operation| {
        let Outcome::Fields { values, .. } = &read.outcome else { return None };
        let found = values.iter().filter_map(|(field, value)| Some((field.as_ref()?, value.as_bytes())));
        let found = BTreeSet::from_iter(
            found.filter(|(field, _)| !field.is_counter).map(|(field, value)| (&*field.name, value)),
        );
        found.iter().find_map(|entry @ (name, _)| {
            let (writer, patch) = writers.get(entry)?;
            let mut together = patch.set.iter().filter(|(other, _)| groups[other.as_str()] == groups[name]);
            let (missing, _) = together.find(|(other, value)| !found.contains(&(other.as_str(), value.as_bytes())))?;
            let message = format!("returns {name:?} from {}, but not {missing:?}", writer.id);
            Some(Violation::new(key, ViolationKind::FracturedRead, read, [*writer], message))
        })
    };
    operations.iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use crate::jsonl;

    /// Checks two patches and a read that returns `versions`, one after the other.
    fn verdict(retried: bool, versions: &[(&str, &str, &str)]) -> Vec<&'static str> {
        let versions = versions.iter().map(|(kind, name, value)| format!(r#"{{"{kind}":"{name}","value":"{value}"}}"#));
        let text = r#"{"sloop":"history","format":3}
            {"at":1,"op":[1,1],"begin":"patch","key":"k","patch":{"set":{"a":"1","b":"1","c":"1"},"add":{"n":1}}}
            {"at":2,"op":[1,1],"end":"written",LEVEL}
            {"at":3,"op":[1,2],"begin":"patch","key":"k","patch":{"remove":["c"],"add":{"n":16}}}
            {"at":4,"op":[1,2],"end":"written","retried":RETRIED,LEVEL}
            {"at":5,"op":[2,1],"begin":"patch","key":"k","patch":{"set":{"a":"2","b":"2"}}}
            {"at":6,"op":[1,3],"begin":"read","key":"k"}
            {"at":7,"op":[1,3],"end":"read","versions":[VERSIONS],LEVEL}"#
            .replace("LEVEL", r#""level":{"n":3,"quorum":2,"replicas":2}"#)
            .replace("RETRIED", &retried.to_string())
            .replace("VERSIONS", &Vec::from_iter(versions).join(","));
        let history = jsonl::read("test", (text + "\n").as_bytes()).unwrap();
        crate::check(&history).iter().map(|violation| violation.kind.name()).collect()
    }

    #[test]
    fn wrong_fields_and_counts_are_violations() {
        let (a, b, count) = (("field", "a", "1"), ("field", "b", "1"), |count| ("counter", "n", count));
        assert_eq!(verdict(false, &[a, b, count("17")]), [""; 0]);
        assert_eq!(verdict(false, &[a, b, count("16")]), ["missed-write"]);
        assert_eq!(verdict(false, &[a, b, count("33")]), ["phantom-value"]);
        assert_eq!(verdict(true, &[a, b, count("33")]), [""; 0]);
        assert_eq!(verdict(false, &[a, b, ("field", "c", "1"), count("17")]), ["resurrected"]);
        assert_eq!(verdict(false, &[a, ("field", "b", "2"), count("17")]), ["fractured-read"]);
        assert_eq!(verdict(false, &[]), ["missed-write"; 4]);
    }

    #[test]
    fn add_with_an_unknown_outcome_counts_at_most_once() {
        let violations = |at_most_once: bool, count: u8| {
            let text = r#"{"sloop":"history","format":3}
                {"at":1,"op":[1,1],"begin":"patch","key":"k","patch":{"add":{"n":1}},"atMostOnce":ONCE}
                {"at":2,"op":[1,1],"end":"unknown"}
                {"at":3,"op":[1,2],"begin":"read","key":"k"}
                {"at":4,"op":[1,2],"end":"read","versions":[{"counter":"n","value":"COUNT"}]}"#
                .replace("ONCE", &at_most_once.to_string())
                .replace("COUNT", &count.to_string());
            crate::check(&jsonl::read("test", (text + "\n").as_bytes()).unwrap()).len()
        };
        assert_eq!([violations(true, 1), violations(true, 2), violations(false, 2)], [0, 1, 0]);
    }

    /// Checks patches, each with its start and end in seconds, and a get at `read_at` that returns this count of `n`.
    fn count_verdict(patches: &[(u64, u64, &str)], read_at: u64, count: i64) -> Vec<&'static str> {
        let mut text = jsonl::header() + "\n";
        let mut record = |number: usize, start: u64, end: u64, request: &str, reply: &str| {
            let (start, end, level) = (start * 1_000_000, end * 1_000_000, r#"{"n":3,"quorum":2,"replicas":2}"#);
            text += &format!("{{\"at\":{start},\"op\":[1,{number}],\"key\":\"k\",{request}}}\n");
            text += &format!("{{\"at\":{end},\"op\":[1,{number}],\"level\":{level},{reply}}}\n");
        };
        for (i, (start, end, patch)) in patches.iter().enumerate() {
            record(i, *start, *end, &format!(r#""begin":"patch","patch":{{{patch}}}"#), r#""end":"written""#);
        }
        let version = if count == 0 { String::new() } else { format!(r#"{{"counter":"n","value":"{count}"}}"#) };
        record(
            patches.len(),
            read_at,
            read_at,
            r#""begin":"read""#,
            &format!(r#""end":"read","versions":[{version}]"#),
        );
        let history = jsonl::read("test", text.as_bytes()).unwrap();
        crate::check(&history).iter().map(|violation| violation.kind.name()).collect()
    }

    #[test]
    fn count_is_the_sum_of_the_adds_that_no_remove_has_seen() {
        let remove = r#""remove":["n"]"#;
        let mut patches = vec![
            (1, 2, r#""add":{"n":256}"#),
            (3, 4, r#""add":{"n":-16}"#),
            (5, 8, r#""add":{"n":1}"#),
            (6, 7, remove),
        ];
        assert_eq!([0, 1].map(|count| count_verdict(&patches, 20, count)), [[""; 0]; 2]);
        assert_eq!(count_verdict(&patches, 20, 241), ["resurrected"; 2]);
        assert_eq!(count_verdict(&patches, 20, -15), ["resurrected"]);
        assert_eq!(count_verdict(&patches, 20, 17), ["phantom-value"]);
        patches.push((3, 9, remove));
        assert_eq!(count_verdict(&patches, 20, -15), ["resurrected"], "one remove has seen that add");
        assert_eq!(count_verdict(&patches, 20, 257), ["resurrected"], "both have seen the first add");
    }

    #[test]
    fn later_add_does_not_revive_an_expired_one() {
        let patches = [(1, 2, r#""add":{"n":1}"#), (3, 4, r#""keyTtlMs":20000"#), (30, 31, r#""add":{"n":16}"#)];
        assert_eq!([16, 17].map(|count| count_verdict(&patches, 40, count).concat()), ["", "expired"]);
    }

    #[test]
    fn counter_expires_with_its_key() {
        let verdicts = |later: &str, read_at| {
            let patches = [(1, 2, r#""add":{"n":1}"#), (3, 4, r#""keyTtlMs":20000"#), (10, 11, later)];
            [0, 1].map(|count| count_verdict(&patches, read_at, count).concat())
        };
        let (alive, expired) = (["missed-write", ""], ["", "expired"]);
        assert_eq!([15, 30].map(|at| verdicts(r#""set":{}"#, at)), [alive, expired]);
        assert_eq!([27, 40].map(|at| verdicts(r#""keyTtlMs":20000"#, at)), [alive, expired]);
        assert_eq!(verdicts(r#""keyTtlMs":5000"#, 19), expired);
        assert_eq!(verdicts(r#""clearTtl":true"#, 40), alive);
    }

    #[test]
    fn retry_outlives_a_ttl_only_once_the_key_may_be_collected() {
        let verdict = |retried: bool, grace_secs| {
            let text = r#"{"sloop":"history","format":3}
                {"at":1000000,"op":[1,1],"begin":"patch","key":"k","patch":{"set":{"a":"1"}}}
                {"at":2000000,"op":[1,1],"end":"written","retried":RETRIED,LEVEL}
                {"at":3000000,"op":[1,2],"begin":"patch","key":"k","patch":{"keyTtlMs":20000}}
                {"at":4000000,"op":[1,2],"end":"written",LEVEL}
                {"at":40000000,"op":[1,3],"begin":"read","key":"k"}
                {"at":40000000,"op":[1,3],"end":"read","versions":[{"field":"a","value":"1"}],LEVEL}"#
                .replace("LEVEL", r#""level":{"n":3,"quorum":2,"replicas":2}"#)
                .replace("RETRIED", &retried.to_string());
            let mut history = jsonl::read("test", (text + "\n").as_bytes()).unwrap();
            history.timeline.tombstone_grace = std::time::Duration::from_secs(grace_secs);
            Vec::from_iter(crate::check(&history).iter().map(|violation| violation.kind.name())).concat()
        };
        assert_eq!([verdict(true, 19), verdict(true, 20), verdict(false, 1)], ["", "expired", "expired"]);
    }
}
