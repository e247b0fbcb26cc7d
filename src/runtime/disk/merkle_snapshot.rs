//! Builds Merkle snapshots of the LSM tree. Each gets its own thread, because it may need a full scan.

use std::thread::Builder;

use sloop_protocol::merkle::{MerkleSnapshot, TokenRange};
use sloop_wire::ring::Ring;

use crate::storage::lsm::{Lsm, LsmError};

/// Starts building the snapshot of a token range. The receiver gets the snapshot or an error message.
pub fn spawn_build(lsm: &Lsm, ring: Ring, range: TokenRange) -> flume::Receiver<Result<MerkleSnapshot, String>> {
    let (made, tree) = flume::bounded(1);
    let (lsm, failures) = (lsm.clone(), made.clone());
    let make = move || {
        let outcome = make(&lsm, ring, range).map_err(|error| {
            tracing::error!(%error, "cannot build a Merkle tree");
            error.to_string()
        });
        // The requester may have gone.
        let _ = made.send(outcome);
    };
    if let Err(error) = Builder::new().name("tree".to_owned()).spawn(make) {
        let _ = failures.send(Err(format!("cannot start a thread: {error}")));
    }
    tree
}

/// Builds the snapshot from the stored Merkle trees if they are fine-grained enough, and otherwise by a full scan.
fn make(lsm: &Lsm, ring: Ring, range: TokenRange) -> Result<MerkleSnapshot, LsmError> {
    match MerkleSnapshot::from_merkle(range, ring, &lsm.merkle_trees()?) {
        Some(tree) => Ok(tree),
        None => read(lsm, range),
    }
}

fn read(lsm: &Lsm, range: TokenRange) -> Result<MerkleSnapshot, LsmError> {
    let mut tree = MerkleSnapshot::new(range);
    for entry in lsm.snapshot() {
        let (place, set) = entry?;
        tree.toggle(&place.key, &set);
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use sloop_protocol::causality::{Supersedes, VersionSet, Write};
    use sloop_store::{PartitionKey, fixtures};
    use sloop_wire::types::{ActorId, Dot, Key, Value, WallTime};

    use super::*;

    fn sets(ring: Ring) -> impl Iterator<Item = (PartitionKey, VersionSet)> {
        let set = |counter| {
            let value = Some(Value::new("v").unwrap());
            let write = Write {
                value,
                supersedes: Supersedes::All,
                operation: None,
                is_retry: false,
                written_at: WallTime(1),
                expires_at: None,
            };
            VersionSet::default().create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
        };
        (1..300).map(move |n| (PartitionKey::of(ring, &Key::new(format!("key {n}")).unwrap()), set(n)))
    }

    #[test]
    fn stored_trees_match_a_full_scan() {
        let (dir, ring) = (tempfile::tempdir().unwrap(), Ring::new(16));
        let lsm = Lsm::open(dir.path(), 1024 * 1024).unwrap();
        lsm.write_flush(&fixtures::flush(ring, sets(ring)), || {}).unwrap();

        for leaves in [1, 1_024, 4_096, 32_768] {
            let range = TokenRange::new(i64::MIN, i64::MAX, leaves).unwrap();
            assert_eq!(make(&lsm, ring, range).unwrap(), read(&lsm, range).unwrap(), "{leaves} leaves");
        }
        let half = TokenRange::new(i64::MIN, -1, 16).unwrap();
        let whole = TokenRange::new(i64::MIN, i64::MAX, 32).unwrap();
        let (half, whole) = (make(&lsm, ring, half).unwrap(), make(&lsm, ring, whole).unwrap());
        assert!(
            whole.leaves().take_while(|leaf| leaf.token < 0).eq(half.leaves()),
            "half a ring is half of its leaves"
        );
    }
}
