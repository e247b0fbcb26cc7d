//! Causality tracking with dotted version vectors, which decide whether a write replaces a version or becomes its
//! sibling. They take the place of Dynamo's vector clocks (§4.4).
//!
//! The state of a key is a [`VersionSet`]: the versions that no write has replaced, each identified by a
//! [`Dot`](sloop_wire::types::Dot), and the [`CausalHistory`] of all dots seen so far. A dot that is in the history but
//! has no version has been replaced. A dot that is not in the history is new.
//!
//! A write is replicated as a *delta*, a small version set with the new version and everything that the writer had
//! seen. Version sets change only by [`join`](VersionSet::join), so replicas converge even if messages are delayed,
//! duplicated, reordered or lost.
//!
//! A client may retry a write through another node, so one operation can create several versions, called *duplicates*.
//! They all remain until a write replaces one of them. That write has a higher logical (Lamport) time, and replaces the
//! others by their operation id.
//!
//! A *field* is a version with a name, so the same join merges the fields of a key: see [`Kind`] and
//! [`VersionSet::patch`].
//!
//! Linearizable keys use the same type with a different merge: see [`Register`].
//!
//! Sources: Preguiça, Baquero, Almeida, Fonte and Gonçalves, "Dotted Version Vectors" (2012); Almeida, Shoker and
//! Baquero, "Delta State Replicated Data Types" (2018), for the add-wins join; and Riak's kv679 bug, which shows how
//! reusing an actor loses data.

mod version;
mod kind;
mod nominal_sizes;
mod sized_versions;
mod history;
mod version_set;
mod write;
mod sums;
mod key_ttl;
mod removals;
mod old_counters;
mod field_limits;
mod field_change;
mod fields;
mod restore;
mod siblings;
mod register;
mod value_splice;
mod field_splice;
mod splice;
mod context;
#[cfg(any(test, feature = "test-util"))]
pub mod naive;
#[cfg(any(test, feature = "test-util"))]
pub mod adversary;
pub(crate) mod dedup;
pub(crate) mod digest;
pub mod deletion;
pub mod encoding;
pub mod entries;
#[cfg(any(test, feature = "test-util"))]
pub mod field_model;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod field_tests;

pub use context::{Context, ContextKey};
pub use fields::{AppliedPatch, PatchWrite};
pub use history::{CausalHistory, DotRange, ReplacedRetry};
pub use key_ttl::{KeyTtl, RemovedTtl};
pub use kind::Kind;
pub use register::{AcceptorRecord, Ballot, Floor, OperationResult, Register, Verdict};
pub use removals::{Removals, Replaced, WriteEnvironment};
pub use splice::Splice;
pub(crate) use sums::SumId;
pub use sums::{CounterFloor, Sum};
pub use version::{Operation, OperationHash, Version, VersionExtras};
pub use version_set::{LoadMode, Replacement, VersionSet};
pub use write::{CreatedVersion, Supersedes, Write};
