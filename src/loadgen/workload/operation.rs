//! Operations, and their mix.

use super::rng::Rng;

/// Size of a key in bytes.
pub const KEY_BYTES: usize = 16;

/// Size of the prefix that all keys have in common.
pub const PREFIX_BYTES: usize = 4;

/// Maximum number of keys of a workload. Half of the twelve-digit numbers are left for inserts.
pub const MAX_KEYS: u64 = 500_000_000_000;

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// Reads a key.
    Get,
    /// Writes a key without having read it.
    Put,
    /// Writes a new key.
    Insert,
    /// Reads a key, then writes it with the context of that read.
    ReadModifyWrite,
    /// Deletes a key without having read it.
    Delete,
}

impl OpKind {
    /// All kinds.
    pub const ALL: [OpKind; 5] = [OpKind::Get, OpKind::Put, OpKind::Insert, OpKind::ReadModifyWrite, OpKind::Delete];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            OpKind::Get => "get",
            OpKind::Put => "put",
            OpKind::Insert => "insert",
            OpKind::ReadModifyWrite => "read-modify-write",
            OpKind::Delete => "delete",
        }
    }
}

/// One operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The kind of the operation.
    pub kind: OpKind,
    /// The number of the key; see [`key_bytes`].
    pub key: u64,
}

/// A kind of operation, and its share of all operations.
pub type Proportion = (OpKind, f64);

/// The share of each kind of operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Mix {
    /// At least one share. Their sum is 1.
    pub proportions: Vec<Proportion>,
}

impl Mix {
    /// Returns whether some of the operations are deletes.
    pub fn has_deletes(&self) -> bool {
        self.proportions.iter().any(|(kind, _)| *kind == OpKind::Delete)
    }

    /// Draws a kind according to the shares.
    pub fn choose(&self, random: &mut Rng) -> OpKind {
        let (last, rest) = self.proportions.split_last().expect("a mix has a kind");
        let mut left = random.next_f64();
        for (kind, share) in rest {
            if left < *share {
                return *kind;
            }
            left -= share;
        }
        last.0
    }
}

/// The key with this number: `user` and twelve digits.
pub fn key_bytes(key: u64) -> [u8; KEY_BYTES] {
    let mut bytes = *b"user000000000000";
    write_digits::<10>(&mut bytes[PREFIX_BYTES..], key);
    bytes
}

/// Fills `digits` with a number, padded with zeros.
pub(crate) fn write_digits<const BASE: u64>(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(number % BASE) as usize];
        number /= BASE;
    }
}
