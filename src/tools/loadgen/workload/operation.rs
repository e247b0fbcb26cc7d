//! Operations and their proportions in a workload.

use super::rng::Rng;

/// Size of a key in bytes.
pub const KEY_BYTES: usize = 16;

/// Size of the prefix that all keys have in common.
pub const PREFIX_BYTES: usize = 9;

/// The start of every key that a tool writes, after any `=`. It keeps them apart from the keys of applications.
pub const TOOL_PREFIX: &str = ".sloop";

/// Maximum number of keys in a workload. This leaves most key numbers for inserts.
pub const MAX_KEYS: u64 = 500_000_000_000;

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// Reads a key.
    Get,
    /// Overwrites a key blindly.
    Put,
    /// Writes a new key.
    Insert,
    /// Reads a key, then writes it with the context of that read.
    ReadModifyWrite,
    /// Deletes a key blindly.
    Delete,
    /// Overwrites a linearizable key if it has not changed since the connection's previous write.
    CompareAndSet,
    /// Adds 1 to a linearizable key.
    Add,
}

impl OpKind {
    /// All kinds.
    pub const ALL: [OpKind; 7] = [
        OpKind::Get,
        OpKind::Put,
        OpKind::Insert,
        OpKind::ReadModifyWrite,
        OpKind::Delete,
        OpKind::CompareAndSet,
        OpKind::Add,
    ];

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            OpKind::Get => "get",
            OpKind::Put => "put",
            OpKind::Insert => "insert",
            OpKind::ReadModifyWrite => "read-modify-write",
            OpKind::Delete => "delete",
            OpKind::CompareAndSet => "compare-and-set",
            OpKind::Add => "add",
        }
    }
}

/// One operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The kind of the operation.
    pub kind: OpKind,
    /// The number of the key; see `key_bytes`.
    pub key: u64,
}

/// A kind of operation and its fraction of all operations.
pub type Proportion = (OpKind, f64);

/// The proportion of each kind of operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Mix {
    /// A non-empty list of proportions that add up to 1.
    pub proportions: Vec<Proportion>,
}

impl Mix {
    /// Returns whether some of the operations are deletes.
    pub fn has_deletes(&self) -> bool {
        self.proportions.iter().any(|(kind, _)| *kind == OpKind::Delete)
    }

    /// Draws a kind of operation according to the proportions.
    pub fn choose(&self, rng: &mut Rng) -> OpKind {
        let (last, rest) = self.proportions.split_last().expect("a mix is not empty");
        let mut remaining = rng.next_f64();
        for (kind, proportion) in rest {
            if remaining < *proportion {
                return *kind;
            }
            remaining -= proportion;
        }
        last.0
    }
}

/// Returns a key prefix that consists of [`TOOL_PREFIX`] and three digits of `tag`.
pub fn tagged_prefix(tag: u64) -> [u8; PREFIX_BYTES] {
    let mut prefix = [0; PREFIX_BYTES];
    let (start, digits) = prefix.split_at_mut(TOOL_PREFIX.len());
    start.copy_from_slice(TOOL_PREFIX.as_bytes());
    write_digits::<64>(digits, tag);
    prefix
}

/// Formats a key number as the prefix followed by seven digits in base 64, which sort like the numbers.
pub(crate) fn key_bytes(prefix: [u8; PREFIX_BYTES], key: u64) -> [u8; KEY_BYTES] {
    let mut bytes = [0; KEY_BYTES];
    bytes[..PREFIX_BYTES].copy_from_slice(&prefix);
    write_digits::<64>(&mut bytes[PREFIX_BYTES..], key);
    bytes
}

/// Fills `digits` with a number, padded with zeros.
pub(crate) fn write_digits<const BASE: u64>(digits: &mut [u8], mut number: u64) {
    let alphabet: &[u8] = if BASE <= 16 {
        b"0123456789abcdef"
    } else {
        b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz~"
    };
    for digit in digits.iter_mut().rev() {
        *digit = alphabet[(number % BASE) as usize];
        number /= BASE;
    }
}
