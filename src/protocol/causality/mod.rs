//! Causality: dotted version vectors over sets of siblings. They tell which versions a write has seen, and replaces.
//!
//! The state of a key is a [`VersionSet`]. It has the versions that no write has replaced, each with the
//! [`Dot`](sloop_wire::types::Dot) of its creation. It also has the [`CausalHistory`] of every dot that the set has
//! ever seen. If the history has a dot without a version, that version was replaced. Any other dot is new to the set.
//!
//! A write is a small set too, its *delta*: the new version, and everything that the write has seen. Sets change only
//! by [`join`](VersionSet::join). So messages may arrive late, twice, in any order, or never.
//!
//! A client may retry a write through another node, so one operation may have several versions, its *copies*. All
//! copies stay until a write replaces one of them. That write has a higher rank, and replaces the other copies by the
//! name of the operation.
//!
//! Sources: Preguiça, Baquero, Almeida, Fonte, Gonçalves, "Dotted Version Vectors" (2012); Almeida, Shoker, Baquero,
//! "Delta State Replicated Data Types" (2018), for the add-wins join; and the losses of Riak (kv679), which show how
//! actors can go wrong.

mod version;
mod history;
mod version_set;
mod write;
mod precondition;
mod context;
#[cfg(any(test, feature = "test-util"))]
pub mod naive;
#[cfg(test)]
mod tests;

pub use context::{Context, ContextKey};
pub use history::{CausalHistory, DotRange, ReplacedRetry};
pub use precondition::precondition_holds;
pub use version::{Operation, OperationHash, Version, VersionExtras};
pub use version_set::{Replacement, VersionSet};
pub use write::{CreatedVersion, Supersedes, Write};
