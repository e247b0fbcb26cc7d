use std::fmt::Debug;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::limits::{MAX_SMALL_ENTRIES, MAX_VALUE_BYTES};
use crate::types::Value;

fn stored(parts: &[&[u8]]) -> Value {
    Value::new([MARKER, &parts.concat()].concat()).unwrap()
}

fn decode<'a, T: Entry<'a>>(value: &'a Value) -> Result<Vec<T>, CollectionError> {
    Entries::of(Some(value))?.decode()
}

fn check_golden<'a, T: Entry<'a> + Debug>(entries: &[T], golden: &'a Value) {
    assert_eq!(encode(entries.iter().copied()), Ok(Some(golden.clone())));
    assert_eq!(decode::<T>(golden).unwrap(), entries);
}

fn kinds_that_accept(value: &Value) -> usize {
    let (hash, sorted_set) = (decode::<Field>(value).is_ok(), decode::<Scored>(value).is_ok());
    let (set, list) = (decode::<Member>(value).is_ok(), decode::<Element>(value).is_ok());
    [hash, sorted_set, set, list].into_iter().filter(|is_accepted| *is_accepted).count()
}

#[test]
fn each_kind_has_its_golden_bytes() {
    let long = &[b'x'; 255][..];
    let hash = stored(&[b"*4\r\n$1\r\nf\r\n$0\r\n\r\n$1\r\ng\r\n$255\r\n", long, b"\r\n"]);
    check_golden::<Field>(&[[b"f", b""], [b"g", long]], &hash);
    let sorted_set = stored(&[b"z\x02\0\0\0\0\0\0\0\0\xc0\x01a\0\0\0\0\0\0\xf8\x3f\xff\xff\0\0\0", long]);
    check_golden(&[Scored { score: -2.0, member: b"a" }, Scored { score: 1.5, member: long }], &sorted_set);
    let set = stored(&[b"s\x02\0\0\0\x01a\xff\xff\0\0\0", long]);
    check_golden(&[Member(b"a"), Member(long)], &set);
    let list = stored(&[b"l\x02\0\0\0\x01a\x01\xff\xff\0\0\0", long, b"\xff\0\0\0\xff"]);
    check_golden(&[Element(b"a"), Element(long)], &list);

    for value in [hash, sorted_set, set, list] {
        assert_eq!(kinds_that_accept(&value), 1);
        let bytes = &value.as_bytes()[MARKER.len()..];
        assert!((0..bytes.len()).all(|end| kinds_that_accept(&stored(&[&bytes[..end]])) == 0));
        assert_eq!(kinds_that_accept(&stored(&[bytes, b"\0"])), 0);
    }
}

#[test]
fn only_new_encodings_need_version_6() {
    let names = Vec::from_iter((0..=MAX_SMALL_ENTRIES).map(|i| i.to_string()));
    for (len, header) in [(MAX_SMALL_ENTRIES, &b"z\0\x04"[..]), (MAX_SMALL_ENTRIES + 1, b"Z\x01\x04\0\0")] {
        let names = || names[..len].iter().map(String::as_bytes);
        let hash = encode(names().map(|name| [name, name])).unwrap().unwrap();
        let sorted_set = encode(names().map(|member| Scored { score: 0.0, member })).unwrap().unwrap();
        assert!(sorted_set.as_bytes()[MARKER.len()..].starts_with(header));
        assert_eq!([&hash, &sorted_set].map(kinds_that_accept), [1, 1]);
        assert_eq!([&hash, &sorted_set].map(needs_version_6), [len > MAX_SMALL_ENTRIES; 2]);
    }
    assert!(needs_version_6(&encode([Member(b"")]).unwrap().unwrap()));
    assert!(needs_version_6(&encode([Element(b"")]).unwrap().unwrap()));
    assert!(!needs_version_6(&stored(&[MARKER, b"l"])));
}

#[test]
fn only_the_exact_encoding_is_a_hash() {
    for text in [
        "*1\r\n$1\r\nf\r\n",
        "*02\r\n$1\r\nf\r\n$1\r\nv\r\n",
        "*2\r\n$1\r\nf\r\n$001\r\nv\r\n",
        "*2\r\n$1\r\nf\r\n$99999999999999999999999\r\nv\r\n",
        "*99999998\r\n$1\r\nf\r\n$1\r\nv\r\n",
        "*0\r\n!",
    ] {
        assert_eq!(kinds_that_accept(&stored(&[text.as_bytes()])), 0, "{text:?}");
    }
}

#[test]
fn lengths_of_any_size_round_trip() {
    for length in [0, 9, 10, 99, 100, 254, 255, 256, 999, 1_000, 10_000_000] {
        let long = vec![0xff; length];
        let hash: [Field; 2] = [[b"", &long], [b"\xff\r\n", b"$1\r\n"]];
        assert!(decode::<Field>(&encode(hash).unwrap().unwrap()).unwrap() == hash, "{length}");
        let list = encode([Element(b"a"), Element(&long)]).unwrap();
        let last = Entries::<Element>::of(list.as_ref()).unwrap().next_back().unwrap().unwrap();
        assert!(last.entry.0 == long && last.start.index == 1, "{length}");
    }
    let too_long = vec![0; MAX_VALUE_BYTES];
    assert_eq!(encode([Member(&too_long)]), Err(CollectionError::TooLarge(MAX_VALUE_BYTES + 16)));
}

#[test]
fn lookups_find_only_whole_fields() {
    let hash: [Field; 3] = [[b"a", b"b"], [b"", b"\r\n$1\r\nb\r\n$1\r\nc"], [b"b", b""]];
    let value = encode(hash).unwrap();
    let names = ["b", "c", "a", "b", ""].map(str::as_bytes);
    let found = Entries::<Field>::of(value.as_ref()).unwrap().get_many(names.into_iter()).unwrap();
    let indices = Vec::from_iter(found.iter().map(|slot| slot.map(|slot| slot.start.index)));
    assert_eq!(indices, [Some(2), None, Some(0), Some(2), Some(1)]);
}

#[test]
fn set_keeps_positions_and_takes_the_last_value() {
    let bytes = |field: [&'static str; 2]| field.map(str::as_bytes);
    let value = encode::<Field>([["b", "0"], ["x", "0"], ["a", "0"]].map(bytes)).unwrap();
    let mut editor = Editor::<Field>::new(value.as_ref()).unwrap();
    assert_eq!(editor.remove_named(["x", "y", "x"].map(str::as_bytes).into_iter()), Ok(1));
    assert_eq!(editor.set(&[[b"z", b"1"], [b"a", b"2"], [b"c", b"3"], [b"z", b"4"], [b"a", b"5"]]), Ok(2));
    assert_eq!(editor.finish(), encode([["b", "0"], ["a", "5"], ["z", "4"], ["c", "3"]].map(bytes)));
}

proptest! {
    #[test]
    fn editor_splices_like_a_vector(
        old in vec(vec(254..=255_u8, 0..300), 0..12),
        new in vec(vec(any::<u8>(), 0..3), 0..3),
        start in 0..14_usize,
        len in 0..14_usize,
    ) {
        let value = encode(old.iter().map(|bytes| Element(bytes))).unwrap();
        let mut editor = Editor::<Element>::new(value.as_ref()).unwrap();
        let span = editor.entries().slice(start..start + len).unwrap().span();
        editor.replace(span, new.iter().map(|bytes| Element(bytes)));
        let mut expected = old.clone();
        expected.splice(start.min(old.len())..old.len().min(start + len), new.clone());
        prop_assert_eq!(editor.finish(), encode(expected.iter().map(|bytes| Element(bytes))));
    }
}
