//! Workloads: sequences of operations, which a seed repeats.
//!
//! Mixes and distributions are those of YCSB (Cooper et al., SoCC 2010), so that results are comparable. YCSB's `read`
//! is a get here, and its `update` is a put. The `sessions` workload is our own: of 16 operations, 10 create a key, and
//! the others read (3), overwrite (2) or delete (1) a recent one.

mod random;
mod chooser;
mod operation;
mod source;
mod properties;
#[cfg(test)]
mod tests;

pub use self::chooser::{Chooser, Distribution, Zipfian};
pub(crate) use self::operation::write_digits;
pub use self::operation::{KEY_BYTES, KEYS_MAX, Kind, Mix, Operation, PREFIX_BYTES, Share, key_bytes};
pub use self::properties::Properties;
pub use self::random::Random;
pub use self::source::{End, Source};

/// The parameters of a workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// Name in reports.
    pub name: String,
    /// The share of each kind of operation.
    pub mix: Mix,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// Number of keys, from 1 to [`KEYS_MAX`].
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
}

/// The predefined workloads.
const NAMED: [(&str, Distribution, &[Share]); 8] = [
    ("put", Distribution::Uniform, &[(Kind::Put, 1.0)]),
    ("get", Distribution::Uniform, &[(Kind::Get, 1.0)]),
    ("a", Distribution::Zipfian, &[(Kind::Get, 0.5), (Kind::Put, 0.5)]),
    ("b", Distribution::Zipfian, &[(Kind::Get, 0.95), (Kind::Put, 0.05)]),
    ("c", Distribution::Zipfian, &[(Kind::Get, 1.0)]),
    ("d", Distribution::Latest, &[(Kind::Get, 0.95), (Kind::Insert, 0.05)]),
    ("f", Distribution::Zipfian, &[(Kind::Get, 0.5), (Kind::ReadModifyWrite, 0.5)]),
    (
        "sessions",
        Distribution::Recent,
        &[(Kind::Insert, 0.625), (Kind::Get, 0.1875), (Kind::Put, 0.125), (Kind::Delete, 0.0625)],
    ),
];

impl Workload {
    /// The names that [`Workload::named`] knows.
    pub fn names() -> impl Iterator<Item = &'static str> {
        NAMED.iter().map(|(name, ..)| *name)
    }

    /// The predefined workload with this name.
    pub fn named(name: &str, keys: u64, value_bytes: usize) -> Option<Workload> {
        let (name, distribution, shares) = NAMED.iter().find(|(known, ..)| *known == name)?;
        let mix = Mix { shares: shares.to_vec() };
        Some(Workload { name: (*name).to_owned(), mix, distribution: *distribution, keys, value_bytes })
    }
}
