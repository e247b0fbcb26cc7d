//! Workloads: reproducible sequences of operations.
//!
//! The mixes and distributions follow YCSB (Cooper et al., SoCC 2010), so that results are comparable. YCSB's `read` is
//! a get, and its `update` is a put. The `sessions` workload is specific to sloop: out of 16 operations, 10 insert a
//! key, and the others read (3), overwrite (2) or delete (1) a recent one.

mod rng;
mod distribution;
mod operation;
mod generator;
mod properties;
#[cfg(test)]
mod tests;

pub use self::distribution::{Distribution, KeyGenerator, Zipfian};
pub use self::generator::{Completion, OpGenerator};
pub(crate) use self::operation::write_digits;
pub use self::operation::{
    KEY_BYTES, MAX_KEYS, Mix, OpKind, Operation, PREFIX_BYTES, Proportion, TOOL_PREFIX, tagged_prefix,
};
pub use self::properties::Properties;
pub use self::rng::Rng;

/// The parameters of a workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// Name in reports.
    pub name: String,
    /// The proportion of each kind of operation.
    pub mix: Mix,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// Number of keys, from 1 to [`MAX_KEYS`].
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
}

/// The built-in workloads.
const BUILTIN: [(&str, Distribution, &[Proportion]); 8] = [
    ("put", Distribution::Uniform, &[(OpKind::Put, 1.0)]),
    ("get", Distribution::Uniform, &[(OpKind::Get, 1.0)]),
    ("a", Distribution::Zipfian, &[(OpKind::Get, 0.5), (OpKind::Put, 0.5)]),
    ("b", Distribution::Zipfian, &[(OpKind::Get, 0.95), (OpKind::Put, 0.05)]),
    ("c", Distribution::Zipfian, &[(OpKind::Get, 1.0)]),
    ("d", Distribution::Latest, &[(OpKind::Get, 0.95), (OpKind::Insert, 0.05)]),
    ("f", Distribution::Zipfian, &[(OpKind::Get, 0.5), (OpKind::ReadModifyWrite, 0.5)]),
    (
        "sessions",
        Distribution::Recent,
        &[(OpKind::Insert, 0.625), (OpKind::Get, 0.1875), (OpKind::Put, 0.125), (OpKind::Delete, 0.0625)],
    ),
];

/// The workloads on linearizable keys. Their names are also the prefixes of their keys.
const LINEARIZABLE: [(&str, OpKind); 3] =
    [("=get", OpKind::Get), ("=cas", OpKind::CompareAndSet), ("=add", OpKind::Add)];

impl Workload {
    /// Looks up a workload on linearizable keys by name. Each connection uses only one key and must not pipeline its
    /// requests. The connections share that key in `=add`, and otherwise have their own.
    pub fn linearizable(name: &str, connections: usize, value_bytes: usize) -> Option<Workload> {
        let (name, kind) = LINEARIZABLE.into_iter().find(|(known, _)| *known == name)?;
        let keys = if kind == OpKind::Add { 1 } else { connections as u64 };
        let mix = Mix { proportions: vec![(kind, 1.0)] };
        Some(Workload { name: name.to_owned(), mix, distribution: Distribution::Uniform, keys, value_bytes })
    }

    /// Returns whether this is a [`Workload::linearizable`].
    pub fn is_linearizable(&self) -> bool {
        LINEARIZABLE.iter().any(|(name, _)| *name == self.name)
    }

    /// Returns the names of the built-in workloads.
    pub fn names() -> impl Iterator<Item = &'static str> {
        BUILTIN.iter().map(|(name, ..)| *name)
    }

    /// Looks up a built-in workload by name.
    pub fn named(name: &str, keys: u64, value_bytes: usize) -> Option<Workload> {
        let (name, distribution, proportions) = BUILTIN.iter().find(|(known, ..)| *known == name)?;
        let mix = Mix { proportions: proportions.to_vec() };
        Some(Workload { name: (*name).to_owned(), mix, distribution: *distribution, keys, value_bytes })
    }
}
