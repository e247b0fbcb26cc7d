//! The sizes in bytes that the parts of a version count as in [`VersionSet::bytes`](super::VersionSet::bytes). Stored
//! Merkle trees include them, so they must never change, even if the types do.

/// A register without its results.
pub(super) const REGISTER_BYTES: usize = 80;
/// The result of an operation, without its values.
pub(super) const RESULT_BYTES: usize = 104;
/// The sum or the base of a counter, without its name.
pub(super) const SUM_BYTES: usize = 32;
/// The floor of a sum.
pub(super) const FLOOR_BYTES: usize = 48;
/// A key's TTL without its floors.
pub(super) const KEY_TTL_BYTES: usize = 16;
/// A TTL that a put or delete has replaced.
pub(super) const REMOVED_TTL_BYTES: usize = 24;
