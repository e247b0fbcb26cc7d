//! Fuzzes the codec of hashes, whose bytes any client can put, and patches of them. No input may cause a panic, a hash
//! has only one encoding, a condition sees the value of its field, and a patch changes only its field.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_wire::message::{Condition, FieldChange, HashPatch, collection, hash};
use sloop_wire::types::Value;

fn get<'a>(fields: &[hash::Field<'a>], name: &[u8]) -> Option<&'a [u8]> {
    fields.iter().find(|field| field[0] == name).map(|field| field[1])
}

fuzz_target!(|bytes: &[u8]| {
    let Some((&selector, bytes)) = bytes.split_first() else { return };
    let Ok(value) = Value::new([hash::MARKER, bytes].concat()) else { return };
    let Ok(fields) = hash::decode(Some(&value)) else { return };
    assert_eq!(collection::encode(fields.clone()), Ok((!fields.is_empty()).then(|| value.clone())));

    let name = fields.get(usize::from(selector / 4)).map_or(&b"new"[..], |[name, _]| *name);
    let (change, expected) = match selector % 4 {
        0 => (FieldChange::Remove, Ok(None)),
        1 => (FieldChange::Set(Value::default()), Ok(Some(String::new()))),
        _ => (FieldChange::Add(7), hash::add(get(&fields, name), 7).map(|sum| Some(sum.to_string()))),
    };
    let condition = Some(Condition::field(name).is_missing());
    let patch = HashPatch { changes: vec![(name.into(), change)], condition, ..HashPatch::default() };
    let found = patch.unmet_condition(Some(&value)).unwrap();
    assert_eq!(found.as_ref().map(|found| &found[name][..]), get(&fields, name));
    let Ok(patched) = patch.apply(Some(&value)) else { return };
    for sum in patch.sums(Some(&value)).unwrap() {
        assert_eq!(expected, Ok(Some(sum.to_string())));
    }
    let patched = hash::decode(patched.as_ref()).unwrap();
    assert_eq!(get(&patched, name), expected.unwrap().as_ref().map(String::as_bytes));
    assert!(patched.iter().filter(|field| field[0] != name).eq(fields.iter().filter(|field| field[0] != name)));
});
