//! What a replica knows about the writes that it may lack. Repair records it, and reads derive their staleness bounds
//! from it (docs/concepts/staleness.md).

pub(crate) mod divergent_keys;
pub(crate) mod sync_proofs;
pub(crate) mod sloppy_writes;
pub(crate) mod missing_partitions;
