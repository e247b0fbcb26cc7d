//! Fuzzes the encodings of the four kinds of collection, whose bytes any client can put. No input may cause a panic,
//! and whatever decodes must be read and edited like a vector of its entries.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_wire::message::collection::{Editor, Element, Entries, Entry, Field, MARKER, Member, Scored, encode};
use sloop_wire::types::Value;

fuzz_target!(|bytes: &[u8]| {
    let Some((&[start, len], bytes)) = bytes.split_first_chunk() else { return };
    let Ok(value) = Value::new([MARKER, bytes].concat()) else { return };
    let (start, len) = (usize::from(start), usize::from(len));
    check::<Field>(&value, start, len, [b"a", b""]);
    check(&value, start, len, Scored { score: 1.5, member: b"a" });
    check(&value, start, len, Member(b"a"));
    check(&value, start, len, Element(&[0xff; 255]));
    if let Ok(list) = Entries::<Element>::of(Some(&value)) {
        let backwards: Result<Vec<_>, _> = list.clone().rev().map(|slot| slot.map(|slot| slot.entry)).collect();
        assert_eq!(backwards.map(|elements| Vec::from_iter(elements.into_iter().rev())), list.decode());
    }
});

/// Replaces `len` entries from `start` on with `new`.
fn check<'a, T: Entry<'a>>(value: &'a Value, start: usize, len: usize, new: T) {
    let Ok(mut editor) = Editor::<T>::new(Some(value)) else { return };
    let entries = editor.entries();
    let found = entries.get(new.name());
    let edited = entries.slice(start..start + len).and_then(|replaced| {
        editor.replace(replaced.span(), [new]);
        editor.finish()
    });
    let Ok(mut expected) = entries.decode() else { return };
    let index = expected.iter().position(|entry| entry.name() == new.name());
    assert_eq!(found.map(|slot| slot.map(|slot| slot.start.index)), Ok(index));
    expected.splice(start.min(expected.len())..expected.len().min(start + len), [new]);
    assert_eq!(edited, encode(expected));
}
