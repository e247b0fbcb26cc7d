//! Salvages a corrupt LSM tree during startup, by copying its readable partitions into a new tree.

use std::collections::BTreeSet;

use sloop_wire::ring::{Partition, Ring};

use super::config::StartError;
use crate::storage::data_dir::cluster_file;
use crate::storage::data_dir::corruption::{
    Corruption, cancel_salvage, finish_salvage, remove_corrupt_tree, start_salvage,
};
use crate::storage::data_dir::{DataDir, DataDirError};
use crate::storage::lsm::{Lsm, LsmError};

/// Size of the block cache during a salvage. Each block is read only once, so a larger cache would not help.
const SALVAGE_CACHE_BYTES: u64 = 16 * 1024 * 1024;

/// Returns whether other nodes replicate this node's data, so that corrupt partitions can be discarded.
pub(super) fn has_other_replicas(data_dir: &DataDir) -> Result<bool, DataDirError> {
    let layout = cluster_file::read(data_dir.path())?.and_then(|state| state.layout);
    Ok(layout.is_some_and(|layout| layout.replica_count() > 1))
}

/// Copies everything readable into a new tree, and returns that tree and the partitions that are now missing. The
/// partitions in `lost` are discarded even if they are readable, and those in `missing` remain marked as missing. If
/// the disk has no space for a second tree, the corrupt one is kept.
pub(super) fn salvage(
    data_dir: &DataDir,
    lsm: Lsm,
    ring: Ring,
    missing: &BTreeSet<Partition>,
    lost: BTreeSet<Partition>,
    block_cache_bytes: u64,
) -> Result<(Lsm, Corruption), StartError> {
    let dir = data_dir.path();
    tracing::warn!(bytes = lsm.size().bytes_on_disk, "the store is corrupt: salvaging the readable data");
    let missing = match copy(data_dir, &lsm, ring, lost.clone())? {
        Ok(lost) => missing | &lost,
        Err(error) => {
            tracing::error!(%error, "cannot salvage the store, which needs as much free space as the store takes: \
                free some space, and restart the node");
            let corruption = Corruption { needs_salvage: true, missing: missing | &lost };
            corruption.write(dir)?;
            return Ok((lsm, corruption));
        }
    };
    // If the node crashes before the swap is complete, the next startup repeats the salvage and discards the same data.
    Corruption { needs_salvage: true, missing: missing.clone() }.write(dir)?;
    let map = lsm.tree_map();
    lsm.close()?;
    finish_salvage(dir)?;
    let corruption = Corruption { needs_salvage: false, missing };
    corruption.write(dir)?;
    let partitions = corruption.missing.len();
    tracing::warn!(partitions, "salvaged the store: restoring the corrupt partitions from other replicas");
    if partitions == 0 {
        remove_corrupt_tree(dir)?;
    }
    Ok((Lsm::open(&data_dir.lsm_dir(), map, block_cache_bytes)?, corruption))
}

fn copy(
    data_dir: &DataDir,
    lsm: &Lsm,
    ring: Ring,
    lost: BTreeSet<Partition>,
) -> Result<Result<BTreeSet<Partition>, LsmError>, StartError> {
    let path = start_salvage(data_dir.path())?;
    let copied = Lsm::open(&path, lsm.tree_map(), SALVAGE_CACHE_BYTES).and_then(|target| {
        let missing =
            lsm.trees().try_fold(lost, |lost, tree| tree.salvage_into(&target.tree(tree.id()), ring, lost))?;
        target.close()?;
        Ok(missing)
    });
    if copied.is_err() {
        cancel_salvage(data_dir.path())?;
    }
    Ok(copied)
}
