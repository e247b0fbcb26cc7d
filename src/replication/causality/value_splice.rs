//! The value of a register as a difference from its predecessor, so that a small change to a large value is sent and
//! logged at the size of the change.
//!
//! ```text
//! splice = digest of the base u64, checksum u64, count varint, pieces
//! piece  = 0 u8, length varint, bytes | 1 u8, length varint, start in the base varint
//! ```

use std::ops::Range;

use bytes::{BufMut, Bytes};
use memchr::memmem;
use sloop_wire::codec::{Reader, Result, put_varint};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::types::Value;

use super::VersionSet;

/// Number of bytes by which an unchanged part is found between two changes.
const ANCHOR_BYTES: usize = 48;

/// Number of bytes that tell apart the places of an anchor, if the entries of a value have a common template.
const LONG_ANCHOR_BYTES: usize = 4_096;

/// How often a changed part is halved in search of unchanged ones. Each level reads the values about once.
const MAX_DEPTH: u32 = 4;

/// Each of the smallest parts has a common start, new bytes and a common end, and so has each part above them.
const MAX_PIECES: usize = 3 << (MAX_DEPTH + 1);

/// Builds a value from that of another register, the *base*.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValueSplice {
    base: u64,
    /// The checksum of the result. A proposer that was rolled back can give two values the same digest.
    checksum: u64,
    pieces: Vec<Piece>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    New(Bytes),
    Kept(Range<usize>),
}

impl ValueSplice {
    /// Compares two registers. Returns `None` unless `next` keeps `min_kept_bytes` of the base, and half of its own.
    pub(super) fn between(base: &VersionSet, next: &VersionSet, min_kept_bytes: usize) -> Option<ValueSplice> {
        let new = value_of(next).filter(|new| new.len() >= min_kept_bytes)?;
        let old = value_of(base)?;
        let mut pieces = Vec::new();
        if std::ptr::eq(&old[..], &new[..]) {
            pieces.push(Piece::Kept(0..old.len()));
            next.versions.set_checksum(base.versions.known_checksum());
        } else {
            compare(old, 0..old.len(), new.clone(), MAX_DEPTH, &mut pieces);
        }
        pieces.retain(|piece| piece.len() > 0);
        let is_worthwhile = kept_bytes(&pieces) >= min_kept_bytes.max(new.len() / 2);
        is_worthwhile.then(|| ValueSplice { base: base.digest(), checksum: next.versions.checksum(), pieces })
    }

    /// Returns `register` with the value that this splice builds, or `None` if it needs another base.
    pub(super) fn apply(&self, base: &VersionSet, register: &VersionSet) -> Option<VersionSet> {
        let old = value_of(base).filter(|_| base.digest() == self.base)?;
        let (new, known_checksum) = match &self.pieces[..] {
            [Piece::Kept(range)] if *range == (0..old.len()) => (old.clone(), base.versions.known_checksum()),
            pieces => {
                let parts = pieces.iter().map(|piece| match piece {
                    Piece::New(bytes) => Some(&bytes[..]),
                    Piece::Kept(range) => old.get(range.clone()),
                });
                (parts.collect::<Option<Vec<_>>>()?.concat().into(), 0)
            }
        };
        let mut register = register.clone();
        *register.versions.first_mut()?.value.as_mut()? = Value::new(new).ok()?;
        register.versions.set_checksum(known_checksum);
        (register.versions.checksum() == self.checksum).then_some(register)
    }

    /// Returns the length of the value that this splice builds.
    pub(super) fn value_bytes(&self) -> usize {
        self.pieces.iter().map(Piece::len).sum()
    }

    /// Returns the number of bytes that it takes from the base.
    pub(super) fn kept_bytes(&self) -> usize {
        kept_bytes(&self.pieces)
    }

    /// Appends the encoded splice to `out`.
    pub(super) fn put(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.base);
        out.put_u64_le(self.checksum);
        put_varint(out, self.pieces.len() as u64);
        for piece in &self.pieces {
            out.put_u8(matches!(piece, Piece::Kept(_)).into());
            put_varint(out, piece.len() as u64);
            match piece {
                Piece::New(bytes) => out.put_slice(bytes),
                Piece::Kept(range) => put_varint(out, range.start as u64),
            }
        }
    }

    pub(super) fn get(from: &mut Reader) -> Result<ValueSplice> {
        let (base, checksum) = (from.u64("digest of a base")?, from.u64("checksum")?);
        let mut pieces = Vec::new();
        let mut room = MAX_VALUE_BYTES;
        for _ in 0..from.varint_count("pieces", MAX_PIECES, 2)? {
            let is_kept = from.flag("kind of a piece")?;
            let length = from.varint_count("bytes of a piece", room, 0)?;
            room -= length;
            pieces.push(if is_kept {
                let start = from.varint_count("start of a piece", MAX_VALUE_BYTES, 0)?;
                Piece::Kept(start..start + length)
            } else {
                let bytes = from.take("piece", length)?;
                Piece::New(from.to_bytes(bytes))
            });
        }
        Ok(ValueSplice { base, checksum, pieces })
    }
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::New(bytes) => bytes.len(),
            Piece::Kept(range) => range.len(),
        }
    }
}

fn value_of(register: &VersionSet) -> Option<&Bytes> {
    Some(register.versions.first()?.value.as_ref()?.bytes())
}

fn kept_bytes(pieces: &[Piece]) -> usize {
    pieces.iter().filter(|piece| matches!(piece, Piece::Kept(_))).map(Piece::len).sum()
}

/// Appends the pieces that build `new` from the part `range` of `old`. Some may be empty.
fn compare(old: &[u8], range: Range<usize>, new: Bytes, depth: u32, pieces: &mut Vec<Piece>) {
    let front = common_start(&old[range.clone()], &new);
    let back = common_end(&old[range.start + front..range.end], &new[front..]);
    let (rest, changed) = (range.start + front..range.end - back, new.slice(front..new.len() - back));
    pieces.push(Piece::Kept(range.start..rest.start));
    let middle = changed.len() / 2;
    match if depth > 0 { locate(&old[rest.clone()], &changed[middle..], middle) } else { None } {
        Some(offset) => {
            compare(old, rest.start..rest.start + offset, changed.slice(..middle), depth - 1, pieces);
            compare(old, rest.start + offset..rest.end, changed.slice(middle..), depth - 1, pieces);
        }
        None => pieces.push(Piece::New(changed)),
    }
    pieces.push(Piece::Kept(rest.end..range.end));
}

/// Returns where the start of `part` occurs in `old`. It prefers a long match, and the first from `expected` on.
fn locate(old: &[u8], part: &[u8], expected: usize) -> Option<usize> {
    let from = expected.min(old.len());
    let find = |anchor: &[u8]| {
        let later = memmem::find(&old[from..], anchor).map(|offset| from + offset);
        later.or_else(|| memmem::find(&old[..old.len().min(from + anchor.len())], anchor))
    };
    let short = find(part.get(..ANCHOR_BYTES)?)?;
    let long = &part[..(part.len() / 2).clamp(ANCHOR_BYTES, LONG_ANCHOR_BYTES)];
    if old[short..].starts_with(long) { Some(short) } else { find(long).or(Some(short)) }
}

/// Number of bytes that are compared at once.
const BLOCK_BYTES: usize = 256;

fn common_start(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<BLOCK_BYTES>().0.iter().zip(b.as_chunks::<BLOCK_BYTES>().0);
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    equal + a[equal..].iter().zip(&b[equal..]).take_while(|(a, b)| a == b).count()
}

fn common_end(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.rchunks_exact(BLOCK_BYTES).zip(b.rchunks_exact(BLOCK_BYTES));
    let equal = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    let (a, b) = (&a[..a.len() - equal], &b[..b.len() - equal]);
    equal + a.iter().rev().zip(b.iter().rev()).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use sloop_wire::types::WallTime;

    use super::*;
    use crate::causality::Register;

    fn register(counter: u64, value: impl Into<Bytes>) -> VersionSet {
        Register::default().into_versions(counter, Some(Value::new(value).unwrap()), WallTime(1), None)
    }

    fn encode(splice: &ValueSplice) -> Vec<u8> {
        let mut out = Vec::new();
        splice.put(&mut out);
        out
    }

    fn lines() -> String {
        (0..1000).map(|i| format!("field{i}={i:020}\n")).collect()
    }

    #[test]
    fn small_changes_take_few_bytes() {
        let old = lines();
        let moved = old.replace("field7=", "").replace("field900=", "field7=field900=");
        let scattered = old.replace("field100=", "a").replace("field420=", "bb").replace("field870=", "ccc");
        for new in [old.clone(), format!("{old}x"), format!("header{old}tail"), old[500..].into(), moved, scattered] {
            let splice = ValueSplice::between(&register(1, old.clone()), &register(2, new), 1024).unwrap();
            assert!(encode(&splice).len() < 120, "{splice:?}");
        }
    }

    #[test]
    fn similar_entries_do_not_hide_the_unchanged_part() {
        let jobs = |ids: Range<usize>| String::from_iter(ids.map(|id| format!("{id:04}{:<300}", "the same template")));
        let same = "ok,".repeat(10_000);
        for (old, new) in [
            (format!("1{same}"), format!("2{same}fail,")),
            (format!("1{same}"), format!("2fail,{same}fail,")),
            (format!("1{}", jobs(0..500)), format!("2{}", jobs(0..501))),
            (jobs(0..500), jobs(1..501)),
            (jobs(1..501), jobs(0..500)),
        ] {
            let splice = ValueSplice::between(&register(1, old), &register(2, new), 1024).unwrap();
            assert!(encode(&splice).len() < 1_000, "{} bytes", encode(&splice).len());
        }
    }

    #[test]
    fn other_values_are_not_spliced() {
        let base = register(1, lines());
        assert_eq!(ValueSplice::between(&base, &register(2, lines().to_uppercase()), 1024), None);
        assert_eq!(ValueSplice::between(&base, &register(2, lines()[..1000].to_owned()), 1024), None);
        assert_eq!(ValueSplice::between(&base, &register(2, lines()).without_values(), 0), None);
        assert_eq!(ValueSplice::between(&base.without_values(), &register(2, lines()), 0), None);
    }

    #[test]
    fn splice_needs_its_own_base() {
        let next = register(3, "abcdef");
        let splice = ValueSplice::between(&register(2, "abcde"), &next, 1).unwrap();
        let apply = |base| splice.apply(&base, &next.with_empty_values());
        assert_eq!(apply(register(2, "abcde")), Some(next.clone()));
        let dropped = register(2, "abcde").without_values();
        for base in [register(1, "abcde"), register(2, "abXde"), register(2, "abc"), dropped] {
            assert_eq!(apply(base), None);
        }
    }

    #[test]
    fn unchanged_value_keeps_its_checksum_but_is_still_checked() {
        let value = Bytes::from(lines());
        let [first, second, third] = [1, 2, 3].map(|counter| register(counter, value.clone()));
        let splices = [(&first, &second), (&second, &third)].map(|(a, b)| ValueSplice::between(a, b, 1).unwrap());
        let copy = splices[0].apply(&register(1, lines()), &second.with_empty_values()).unwrap();
        assert_ne!(copy.versions.known_checksum(), 0);
        assert_eq!(splices[1].apply(&copy, &third.with_empty_values()).as_ref(), Some(&third));
        let fork = register(2, lines().to_uppercase());
        assert_ne!(fork.versions.checksum(), 0);
        assert_eq!(splices[1].apply(&fork, &third.with_empty_values()), None);
    }

    #[test]
    fn result_must_fit_into_a_value() {
        let splice =
            ValueSplice { base: 0, checksum: 0, pieces: vec![Piece::Kept(0..MAX_VALUE_BYTES), Piece::Kept(0..1)] };
        assert!(ValueSplice::get(&mut Reader::new(&encode(&splice))).is_err());
    }

    proptest! {
        #[test]
        fn decoded_splice_builds_the_value(
            old in prop_oneof![vec(any::<u8>(), 0..3000), vec(0..2_u8, 0..3000)],
            edits in vec((any::<Index>(), 0..40_usize, vec(0..3_u8, 0..40)), 0..30),
        ) {
            let mut new = old.clone();
            for (index, removed, inserted) in edits {
                let start = index.index(new.len() + 1);
                new.splice(start..new.len().min(start + removed), inserted);
            }
            let (base, next) = (register(1, old), register(2, new));
            if let Some(splice) = ValueSplice::between(&base, &next, 0) {
                let decoded = ValueSplice::get(&mut Reader::new(&encode(&splice))).unwrap();
                prop_assert_eq!(decoded.apply(&base, &next.with_empty_values()), Some(next));
            }
        }
    }
}
