//! Collections: the hashes, sorted sets, lists and sets that a linearizable key stores as one value.
//!
//! ```text
//! collection = MARKER, a header with the kind and the number of entries, the entries
//! ```
//! [`Entries`] finds entries in place, and an [`Editor`] builds the next value from the unchanged parts of the last.
//! Neither allocates for the entries that it passes, and each validates only those. A collection without entries is
//! never stored: its key has no value.

mod editor;
mod entries;
mod formats;
mod names;
#[cfg(test)]
mod tests;

pub use editor::{Editor, encode};
pub use entries::{CollectionError, Entries, Position, Slot};
pub use formats::{Element, Entry, Field, MARKER, Member, Scored, Take, is_large_hash, needs_version_6};
