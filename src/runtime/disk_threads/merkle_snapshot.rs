//! Builds Merkle snapshots of the LSM tree. Each build runs on its own thread, because it may need a full scan.

use std::thread::Builder;

use sloop_lsm::{Lsm, LsmError};
use sloop_replication::merkle::{MerkleSnapshot, TokenRange};
use sloop_wire::ring::Ring;

/// Starts building the snapshot of a range of ring tokens. The returned channel yields the snapshot or an error
/// message.
pub fn spawn_build(lsm: &Lsm, ring: Ring, range: TokenRange) -> flume::Receiver<Result<MerkleSnapshot, String>> {
    let (sender, receiver) = flume::bounded(1);
    let lsm = lsm.clone();
    let error_sender = sender.clone();
    let spawned = Builder::new().name("tree".to_owned()).spawn(move || {
        let result = build(&lsm, ring, range).map_err(|error| {
            tracing::error!(%error, "cannot build a Merkle tree");
            error.to_string()
        });
        // The HTTP client may have disconnected.
        let _ = sender.send(result);
    });
    if let Err(error) = spawned {
        let _ = error_sender.send(Err(format!("cannot start a thread: {error}")));
    }
    receiver
}

/// Builds the snapshot from the stored Merkle trees if they are fine-grained enough, and otherwise by a full scan.
fn build(lsm: &Lsm, ring: Ring, range: TokenRange) -> Result<MerkleSnapshot, LsmError> {
    match MerkleSnapshot::from_merkle(range, ring, &lsm.merkle_trees()?) {
        Some(tree) => Ok(tree),
        None => scan(lsm, range),
    }
}

fn scan(lsm: &Lsm, range: TokenRange) -> Result<MerkleSnapshot, LsmError> {
    let mut tree = MerkleSnapshot::new(range);
    for entry in lsm.snapshot() {
        let (stored_key, versions) = entry?;
        tree.toggle(&stored_key.key, &versions);
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use sloop_store::{PartitionKey, fixtures};
    use sloop_wire::types::Key;

    use super::*;
    use crate::fixtures::versions;

    #[test]
    fn stored_trees_match_a_full_scan() {
        let (dir, ring) = (tempfile::tempdir().unwrap(), Ring::new(16));
        let lsm = Lsm::open(dir.path(), sloop_store::TreeMap::SINGLE, 1024 * 1024, u64::MAX).unwrap();
        let entries =
            (1..300).map(|i| (PartitionKey::of(ring, &Key::new(format!("key {i}")).unwrap()), versions(i, 1)));
        lsm.write_flush(&fixtures::flush(ring, entries)).unwrap();

        for leaves in [1, 1_024, 4_096, 32_768] {
            let range = TokenRange::new(i64::MIN, i64::MAX, leaves).unwrap();
            assert_eq!(build(&lsm, ring, range).unwrap(), scan(&lsm, range).unwrap(), "{leaves} leaves");
        }
        let half = TokenRange::new(i64::MIN, -1, 16).unwrap();
        let whole = TokenRange::new(i64::MIN, i64::MAX, 32).unwrap();
        let (half, whole) = (build(&lsm, ring, half).unwrap(), build(&lsm, ring, whole).unwrap());
        assert!(whole.leaves().take_while(|leaf| leaf.token < 0).eq(half.leaves()));
    }
}
