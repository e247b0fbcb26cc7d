//! Patches of linearizable keys, mixed with Redis commands on the same hashes.
//!
//! Each write does the same to both fields of its hash. The hash is then one register for the checker, and a write that
//! is not atomic leaves a value that nobody has written.

use sloop_checker::linearizable::Condition as Meaning;
use sloop_wire::message::{
    Condition, Expiry, FieldChange, Literal, Patch, PatchTtl, Predicate, Request, WriteMode, hash, parse_integer,
};
use sloop_wire::types::{Key, Value};

use crate::programs;
use crate::rng::SimRng;

const PREFIX: &str = "=db0/hash";
const KEYS: u64 = 2;
const FIELDS: [&str; 2] = ["a", "b"];

/// The distance between the values of two puts, which leaves room for adds.
pub(super) const VALUE_STEP: u64 = 10_000;

/// The only field of a counter.
const SUM: &str = "sum";

pub(super) fn random_key(rng: &mut SimRng) -> Key {
    Key::new(format!("{PREFIX}{}", rng.below(KEYS))).expect("a short key")
}

pub(super) fn is_hash(key: &Key) -> bool {
    key.as_bytes().starts_with(PREFIX.as_bytes())
}

/// Returns a write that may use the new `value`, the `expiry` and the condition on the `revision`.
pub(super) fn random_write(
    key: Key,
    value: Value,
    expiry: Option<Expiry>,
    revision: WriteMode,
    rng: &mut SimRng,
) -> Request {
    let number = parse_integer(value.as_bytes());
    // The checker ignores the padding of a large value, which must still not pass for a number.
    let value = if number.is_some() { value } else { Value::new([b"x", value.as_bytes()].concat()).expect("small") };
    let mode = match rng.below(7) {
        0 => WriteMode::Absent,
        1 => WriteMode::Present,
        2 => revision,
        _ => WriteMode::Blind,
    };
    let condition = number.filter(|_| mode == WriteMode::Blind).and_then(|number| random_condition(number, rng));
    let replaces = rng.per_mille(300);
    let finish = |request: Request| request.with_condition(condition, replaces).expect("the key is linearizable");
    let (change, mode) = match rng.below(10) {
        0..2 => return programs::set_fields(&key, FIELDS, &value, rng),
        2..4 => return finish(patch(key, &FIELDS, &FieldChange::Add(1), WriteMode::Blind)),
        4 => return finish(patch(key, if replaces { &[] } else { &FIELDS }, &FieldChange::Remove, mode)),
        5 => (None, WriteMode::Present),
        _ => (Some(FieldChange::Set(value)), mode),
    };
    let clears_ttl = expiry.is_none() && (change.is_none() || rng.per_mille(200));
    let mut patch = Patch::new(key, FIELDS.iter().filter_map(|&name| Some((name.into(), change.clone()?))).collect());
    patch.ttl = if clears_ttl { PatchTtl::Clear } else { PatchTtl::Key };
    patch.options.expiry = expiry;
    let request = patch.into_request(mode).expect("the key is linearizable");
    if change.is_some() { finish(request) } else { request }
}

/// Usually returns a condition with a bound among the values that were written shortly before `newest`.
fn random_condition(newest: i64, rng: &mut SimRng) -> Option<Condition> {
    let bound = newest - (rng.below(30) * VALUE_STEP).cast_signed() + rng.below(3).cast_signed();
    let [a, b] = FIELDS.map(Condition::field);
    match rng.below(3) {
        0 => Some(a.ge(bound).and(b.exists())),
        1 => Some(a.is_missing().or(b.lt(bound))),
        _ => None,
    }
}

/// Returns what a [`random_condition`] means for the register.
pub(crate) fn meaning(condition: &Condition) -> Meaning {
    match Vec::from_iter(condition.tests().map(|test| &test.predicate))[..] {
        [Predicate::Compare(_, Literal::Integer(bound)), Predicate::Exists(true)] => Meaning::AtLeast(*bound),
        [Predicate::Exists(false), Predicate::Compare(_, Literal::Integer(bound))] => Meaning::AbsentOrBelow(*bound),
        _ => unreachable!("no client sends {condition:?}"),
    }
}

/// Returns a patch or a program that adds to a counter.
pub(super) fn add_to_counter(key: Key, delta: i64, rng: &mut SimRng) -> Request {
    if rng.per_mille(300) {
        return patch(key, &[SUM], &FieldChange::Add(delta), WriteMode::Blind);
    }
    programs::add_to_field(&key, SUM, delta, rng)
}

fn patch(key: Key, names: &[&str], change: &FieldChange, mode: WriteMode) -> Request {
    let changes = names.iter().map(|&name| (name.into(), change.clone())).collect();
    Patch::new(key, changes).into_request(mode).expect("the key is linearizable")
}

/// Returns the value that all fields of a hash have. Any other stored value stands for itself.
pub(crate) fn register_value(value: &Value) -> &[u8] {
    match hash::decode(Some(value)).as_deref() {
        Ok(&[[name, sum]]) if name == SUM.as_bytes() => sum,
        Ok(&[[a, first], [b, second]]) if [a, b] == FIELDS.map(str::as_bytes) && first == second => first,
        _ => value.as_bytes(),
    }
}
