//! A key and its state, as the memtable and a flush hold them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::flush::Set;
use crate::protocol::causality::VersionSet;
use crate::protocol::config::KEY_BYTES_MAX;
use crate::protocol::types::Key;
use crate::wire::reader::put_bytes16;
use crate::wire::{Reader, sets};

/// Largest set that is stored encoded, in bytes as [`VersionSet::bytes`] counts them. Each read decodes it.
const ENCODED_BYTES_MAX: usize = 1024;

/// Bytes of memory that a decoded state takes in addition to its key and to [`VersionSet::bytes`]: pointers, and
/// headers of allocations.
const DECODED_BYTES: usize = 312;

/// Bytes of the two counters in front of the content of an [`Arc`].
const ARC_BYTES: usize = 2 * size_of::<usize>();

/// A key and its durable state. Clones share the memory.
///
/// A small set is encoded behind its key, in a single allocation. So a value of 100 bytes takes 160 bytes and not 370,
/// and a look-up waits for fewer cache lines. The encoding is that of the LSM tree, so a flush only copies it.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyState(Form);

#[derive(Clone, PartialEq, Eq)]
enum Form {
    /// The length of the key in two bytes, the key, its set if it has one, zeros, and the number of zeros in one byte.
    Encoded(Arc<[u8]>),
    Decoded(Arc<(Key, Arc<VersionSet>)>),
}

const _: () = assert!(size_of::<KeyState>() == 16);

/// Encodes states, and reuses the memory of the last replaced state. That memory is usually in the CPU caches; newly
/// allocated memory is not.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    buffer: Vec<u8>,
    recycled: Option<Arc<[u8]>>,
}

impl Encoder {
    /// A key and its set; `None` if the key has no set.
    pub(super) fn encode(&mut self, key: &Key, set: Option<&Arc<VersionSet>>) -> KeyState {
        if let Some(large) = set.filter(|set| ENCODED_BYTES_MAX < set.bytes()) {
            return KeyState(Form::Decoded(Arc::new((key.clone(), Arc::clone(large)))));
        }
        self.buffer.clear();
        put_bytes16(&mut self.buffer, key.as_bytes());
        set.iter().for_each(|set| sets::put_set(&mut self.buffer, set));
        let unpadded = ARC_BYTES + self.buffer.len() + 1;
        let zeros = block_bytes(unpadded) - unpadded;
        self.buffer.resize(self.buffer.len() + zeros, 0);
        self.buffer.push(u8::try_from(zeros).expect("a block has less than 256 bytes of padding"));
        // A flush or a reader may still hold the recycled memory.
        if let Some(mut recycled) = self.recycled.take()
            && let Some(bytes) = Arc::get_mut(&mut recycled).filter(|bytes| bytes.len() == self.buffer.len())
        {
            bytes.copy_from_slice(&self.buffer);
            return KeyState(Form::Encoded(recycled));
        }
        KeyState(Form::Encoded(self.buffer[..].into()))
    }

    /// Keeps the memory of a replaced state for the next [`Encoder::encode`].
    pub(super) fn recycle(&mut self, replaced: KeyState) {
        if let Form::Encoded(bytes) = replaced.0 {
            self.recycled = Some(bytes);
        }
    }
}

impl KeyState {
    /// A key and its set; `None` if the key has no set.
    pub fn new(key: Key, set: Set) -> KeyState {
        Encoder::default().encode(&key, set.as_ref())
    }

    /// The bytes of the key.
    pub fn name(&self) -> &[u8] {
        match &self.0 {
            Form::Encoded(bytes) => split_key(bytes).0,
            Form::Decoded(both) => both.0.as_bytes(),
        }
    }

    /// The key.
    pub fn key(&self) -> Key {
        match &self.0 {
            Form::Encoded(bytes) => Key::new(split_key(bytes).0).expect("it was a key before"),
            Form::Decoded(both) => both.0.clone(),
        }
    }

    /// The set; `None` if the key has no set.
    pub fn set(&self) -> Set {
        match &self.0 {
            Form::Encoded(bytes) => {
                set_of(bytes)?;
                let shared = Bytes::from_owner(Arc::clone(bytes));
                let mut reader = Reader::of_kept(&shared);
                let set = reader.bytes16("key", KEY_BYTES_MAX).and_then(|_| sets::get_set(&mut reader));
                Some(Arc::new(set.expect("the encoder has written it")))
            }
            Form::Decoded(both) => Some(Arc::clone(&both.1)),
        }
    }

    /// The set as the LSM tree stores it; `None` if the key has no set. A large set is encoded into `buffer`.
    pub fn encoded_set<'a>(&'a self, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        match &self.0 {
            Form::Encoded(bytes) => set_of(bytes),
            Form::Decoded(both) => {
                buffer.clear();
                sets::put_set(buffer, &both.1);
                Some(buffer)
            }
        }
    }

    /// Bytes of memory that the key and its set take.
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Form::Encoded(bytes) => ARC_BYTES + bytes.len(),
            Form::Decoded(both) => DECODED_BYTES + both.0.as_bytes().len() + both.1.bytes(),
        }
    }

    /// The bytes of an encoded state, which are never empty; `None` for a decoded state.
    pub(super) fn encoded(&self) -> Option<&[u8]> {
        match &self.0 {
            Form::Encoded(bytes) => Some(bytes),
            Form::Decoded(_) => None,
        }
    }
}

/// The size of mimalloc's block for this many bytes. mimalloc has four block sizes for each doubling. The encoder pads
/// each state to its block, so that states of similar length can reuse the memory.
fn block_bytes(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).clamp(16, 256))
}

/// Splits an encoded state into its key and the rest.
fn split_key(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (length, rest) = bytes.split_first_chunk().expect("the encoder has written a length");
    rest.split_at(u16::from_le_bytes(*length).into())
}

/// The set of an encoded state; `None` if the key has no set.
fn set_of(bytes: &[u8]) -> Option<&[u8]> {
    let (zeros, padded) = split_key(bytes).1.split_last().expect("the encoder has written the number of zeros");
    Some(&padded[..padded.len() - usize::from(*zeros)]).filter(|set| !set.is_empty())
}

impl fmt::Debug for KeyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.key(), self.set())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::samples::{Shard, key, state};

    #[test]
    fn a_key_and_its_set_are_the_same_in_both_forms() {
        for bytes in [0, 100, 900, 2_000] {
            let set = state(&Shard::new().put("a", &vec![7; bytes], &VersionSet::default()));
            let both = KeyState::new(key("a"), Some(Arc::clone(&set)));
            assert_eq!(matches!(both.0, Form::Encoded(_)), bytes < ENCODED_BYTES_MAX, "{bytes}");
            assert_eq!((both.name(), both.key(), both.set()), (&b"a"[..], key("a"), Some(Arc::clone(&set))));
            assert_eq!(both.encoded_set(&mut Vec::new()), Some(&sets::encode_set(&set)[..]));
            assert!(bytes < both.bytes());
        }
    }

    #[test]
    fn a_key_without_a_set_has_none_in_memory_and_in_the_tree() {
        let both = KeyState::new(key("a"), None);
        assert_eq!((both.name(), both.set(), both.encoded_set(&mut Vec::new())), (&b"a"[..], None, None));
    }

    #[test]
    fn the_memory_of_a_replaced_state_is_used_again_unless_somebody_holds_it() {
        let (mut encoder, mut shard) = (Encoder::default(), Shard::new());
        let sets = ["1", "22", "3"].map(|value| state(&shard.put("a", value.as_bytes(), &VersionSet::default())));
        let first = encoder.encode(&key("a"), Some(&sets[0]));
        let place = first.name().as_ptr();
        encoder.recycle(first);
        let second = encoder.encode(&key("b"), Some(&sets[1]));
        assert_eq!((second.name().as_ptr(), second.key()), (place, key("b")));

        let held = second.clone();
        encoder.recycle(second);
        let third = encoder.encode(&key("c"), Some(&sets[2]));
        assert_eq!((held.key(), held.set().as_ref()), (key("b"), Some(&sets[1])));
        assert_eq!((third.key(), third.set().as_ref()), (key("c"), Some(&sets[2])));
    }

    /// mimalloc has blocks of 160 bytes, and none between 160 and 192.
    #[test]
    fn a_key_of_16_and_a_value_of_100_bytes_fit_into_a_block_of_160() {
        let mut shard = Shard::new();
        (0..2_000_000).for_each(|_| shard.skip());
        let set = state(&shard.put("a", &[7; 100], &VersionSet::default()));
        assert!(KeyState::new(key("0123456789abcdef"), Some(set)).bytes() <= 160);
    }
}
