//! Lets a node start with a corrupt store. Recovery records what it cannot read, and the maintenance thread repairs it
//! while the node serves (docs/internals/corruption.md).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sloop_lsm::{BadSectors, Lsm, LsmError, Tree, move_unopenable_trees};
use sloop_replication::causality::AcceptorRecord;
use sloop_replication::ids::Lsn;
use sloop_replication::merkle::MerkleTrees;
use sloop_store::FlushedPositions;
use sloop_store::wal::SegmentFile;
use sloop_store::wal::segment::SegmentHeader;
use sloop_wire::ring::{Partition, Ring};

use crate::data_dir::corruption::{Corruption, new_kept_tree_path};
use crate::data_dir::{DataDir, cluster_file};
use crate::node::config::StartError;
use crate::node::memory::MemoryBudget;

/// Opens the store. A tree that cannot be opened is replaced with an empty one, if other replicas can restore it.
/// Without them, nothing unreadable is given up: that cannot be undone, whereas the operator may still rescue the file.
pub(super) fn open_store(data_dir: &DataDir, memory: &MemoryBudget) -> Result<Lsm, StartError> {
    let path = data_dir.lsm_dir();
    let layout = cluster_file::read(data_dir.path())?.and_then(|state| state.layout);
    let is_replicated = layout.is_some_and(|layout| layout.replica_count() > 1);
    let probe = data_dir.wal_dir().join("probe-sector");
    let bad_sectors =
        Arc::new(if is_replicated { BadSectors::tolerate(path.clone(), probe) } else { BadSectors::default() });
    let MemoryBudget { block_cache_bytes, filter_bytes, .. } = *memory;
    let open = || Lsm::open_with(&path, data_dir.tree_map(), block_cache_bytes, filter_bytes, Arc::clone(&bad_sectors));
    let destination = |tree: &Path, cause: &LsmError| -> Result<PathBuf, StartError> {
        if !is_replicated {
            return Err(StartError::OnlyCopy { tree: tree.to_owned(), cause: cause.to_string() });
        }
        Ok(new_kept_tree_path(data_dir.path())?)
    };
    match open() {
        Err(error) if error.is_unreadable() && move_unopenable_trees(&path, &bad_sectors, destination)? => Ok(open()?),
        result => Ok(result?),
    }
}

/// Records that recovery cannot reconstruct these partitions.
pub(super) fn suspend(corruption: &mut Corruption, lsm: &Lsm, partitions: impl IntoIterator<Item = Partition>) {
    for partition in partitions {
        corruption.trees.insert(lsm.tree_map().tree_of(partition));
        corruption.suspended.insert(partition);
        corruption.missing.insert(partition);
    }
}

/// Advances each WAL's position to the start of its newest run of consecutive segments. An incomplete tree may have
/// been the only one to record a flush, but a segment is not reused before all of its records have been flushed.
pub(super) fn skip_reused_segments(flushed: &mut FlushedPositions, heads: &[SegmentFile]) {
    let mut headers: Vec<_> = heads.iter().filter_map(|head| SegmentHeader::read(&head.bytes).ok()).collect();
    headers.sort_by_key(|header| (header.log, header.index));
    for run in headers.chunk_by(|a, b| a.log == b.log && a.index + 1 == b.index) {
        let SegmentHeader { log, first_lsn, .. } = run[0];
        let position = flushed.position(log).max(Lsn(first_lsn.0.saturating_sub(1)));
        flushed.by_shard.insert(log.core, (log.start, position));
    }
}

/// Reads the acceptor records of all partitions, and suspends those whose record is unreadable.
pub(super) fn read_acceptors(
    lsm: &Lsm,
    ring: Ring,
    corruption: &mut Corruption,
) -> Result<BTreeMap<Partition, AcceptorRecord>, LsmError> {
    let mut acceptors = BTreeMap::new();
    for partition in (0..ring.partitions()).map(Partition) {
        match lsm.tree_of(partition).unless_corrupt(|tree| tree.acceptor(partition), &mut corruption.trees)? {
            Some(record) => acceptors.extend(record.map(|record| (partition, record))),
            None => suspend(corruption, lsm, [partition]),
        }
    }
    Ok(acceptors)
}

/// Reads the Merkle trees of all partitions that are not suspended, and suspends those whose tree is unreadable.
pub(super) fn read_merkle_trees(lsm: &Lsm, ring: Ring, corruption: &mut Corruption) -> Result<MerkleTrees, LsmError> {
    let mut merkle_trees = MerkleTrees::default();
    let partitions: BTreeSet<Partition> = (0..ring.partitions()).map(Partition).collect();
    for partition in &partitions - &corruption.suspended {
        let read = |tree: &Tree| tree.merkle_tree(partition);
        match lsm.tree_of(partition).unless_corrupt(read, &mut corruption.trees)? {
            Some(Some(merkle_tree)) => merkle_trees.insert(partition, merkle_tree),
            Some(None) => {}
            None => suspend(corruption, lsm, [partition]),
        }
    }
    Ok(merkle_trees)
}

#[cfg(test)]
mod tests {
    use sloop_store::fixtures::log_id;
    use sloop_store::wal::SegmentId;
    use sloop_store::wal::segment::SegmentSalt;

    use super::*;

    #[test]
    fn replay_starts_after_the_last_reused_segment() {
        let head = |index: u32| {
            let durable_lsn = Lsn(10 * u64::from(index));
            let (log, salt) = (log_id(1), SegmentSalt(7));
            let header = SegmentHeader {
                salt,
                log,
                index: index.into(),
                first_lsn: durable_lsn.next(),
                bytes: 8_192,
                durable_lsn,
            };
            let mut bytes = Vec::new();
            header.put(&mut bytes);
            SegmentFile { id: SegmentId(index), bytes: bytes.into() }
        };
        for (known, expected) in [(0, 30), (35, 35)] {
            let mut flushed = FlushedPositions::default();
            flushed.by_shard.insert(log_id(1).core, (1, Lsn(known)));
            skip_reused_segments(&mut flushed, &[4, 1, 3].map(head));
            assert_eq!(flushed.position(log_id(1)), Lsn(expected));
        }
    }
}
