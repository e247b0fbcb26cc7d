//! What memory adds to a scan over the sets of a partition.

use sloop_protocol::io::Scan;
use sloop_wire::ring::Ring;

use super::{Engine, KeyState};

/// Returns the sets of a scan's partition that are in memory and may be missing in the LSM tree, by key. Deleted keys
/// are among them, because they hide what the LSM tree has.
pub fn newer_than_tree(engine: &Engine, ring: Ring, scan: &Scan) -> Vec<KeyState> {
    engine.newer_than_tree(scan.partition, |key| scan.covers(ring, key))
}
