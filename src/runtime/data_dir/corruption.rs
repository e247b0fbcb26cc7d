//! The durable record of corruption, and the directory that keeps the files of corrupt trees.
//!
//! ```text
//! damage        the known corruption; replaced atomically, by rename
//! lsm-damaged/  corrupt trees that have lost keys, until those have been restored from other replicas
//!   recorded    exists only while `damage` names the partitions of those keys
//!
//! body of `damage`: four lists, each `count u32, id u16...`: trees, and suspended, missing and lost partitions
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::{BufMut, BytesMut};
use sloop_replication::ids::ClusterVersion;
use sloop_store::TreeId;
use sloop_wire::codec::put_count;
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::ring::Partition;
use sloop_wire::{DecodeError, Reader};

use super::envelope::{self, read_optional};
use super::{DataDirError, io_error, sync_parents, write_atomically};
use crate::entropy;

const MAGIC: &[u8; 8] = b"SLOOPDMG";
const FILE: &str = "damage";
const KEPT_DIR: &str = "lsm-damaged";
const RECORDED_MARKER: &str = "lsm-damaged/recorded";

/// The known corruption of a node's store.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Corruption {
    /// The trees that need a rebuild.
    pub trees: BTreeSet<TreeId>,
    /// Partitions that crash recovery could not reconstruct. Their reads would silently return incomplete data, so they
    /// stay suspended until their tree has been rebuilt.
    pub suspended: BTreeSet<Partition>,
    /// Partitions that have lost keys, and have not been restored from other replicas yet.
    pub missing: BTreeSet<Partition>,
    /// Partitions that have dropped keys which no other replica is known to have. Their files are kept, and the loss is
    /// reported, until the operator deletes those.
    pub lost: BTreeSet<Partition>,
}

impl Corruption {
    /// Reads the corruption state of a data directory. A missing file means that none is known.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(dir: &Path) -> Result<Corruption, DataDirError> {
        let path = dir.join(FILE);
        match read_optional(&path)? {
            Some(bytes) => envelope::decode(MAGIC, &path, &bytes, get_corruption),
            None => Ok(Corruption::default()),
        }
    }

    /// Writes the corruption state atomically and durably.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), DataDirError> {
        let bytes = envelope::encode(MAGIC, ClusterVersion::FIRST, |out| {
            put_ids(out, self.trees.iter().map(|tree| tree.0));
            put_ids(out, self.suspended.iter().map(|partition| partition.0));
            put_ids(out, self.missing.iter().map(|partition| partition.0));
            put_ids(out, self.lost.iter().map(|partition| partition.0));
        });
        let marker = dir.join(RECORDED_MARKER);
        if !self.has_loss() && marker.exists() {
            let removed = fs::remove_file(&marker).and_then(|()| fs::File::open(dir.join(KEPT_DIR))?.sync_all());
            removed.map_err(|cause| io_error("cannot remove", &marker, cause))?;
        }
        write_atomically(&dir.join(FILE), &bytes)?;
        if self.has_loss() && kept_trees(dir).is_some() && !marker.exists() {
            write_atomically(&marker, b"")?;
        }
        Ok(())
    }

    /// Returns whether the directory has recorded a loss of keys that this state, which was read from it, lacks.
    pub fn is_stale(&self, dir: &Path) -> bool {
        !self.has_loss() && dir.join(RECORDED_MARKER).exists()
    }

    fn has_loss(&self) -> bool {
        !self.missing.is_empty() || !self.lost.is_empty()
    }
}

fn put_ids(out: &mut BytesMut, ids: impl ExactSizeIterator<Item = u16>) {
    put_count(out, ids.len());
    for id in ids {
        out.put_u16_le(id);
    }
}

fn get_corruption(from: &mut Reader) -> Result<Corruption, DecodeError> {
    Ok(Corruption {
        trees: get_ids(from, TreeId)?,
        suspended: get_ids(from, Partition)?,
        missing: get_ids(from, Partition)?,
        lost: get_ids(from, Partition)?,
    })
}

fn get_ids<T: Ord>(from: &mut Reader, wrap: fn(u16) -> T) -> Result<BTreeSet<T>, DecodeError> {
    let count = from.count("ids", MAX_PARTITIONS.into(), 2)?;
    (0..count).map(|_| from.u16("id").map(wrap)).collect()
}

/// Returns the directory in which the data directory `dir` keeps corrupt trees, if it has any.
pub fn kept_trees(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(KEPT_DIR)).filter(|path| path.exists())
}

/// Returns an unused path at which to keep a corrupt tree, and creates its parent directory.
///
/// # Errors
/// Returns [`DataDirError::Io`] if the directory cannot be created.
pub fn new_kept_tree_path(dir: &Path) -> Result<PathBuf, DataDirError> {
    let kept = dir.join(KEPT_DIR);
    let created = fs::create_dir_all(&kept).and_then(|()| sync_parents(&kept));
    created.map_err(|cause| io_error("cannot create", &kept, cause))?;
    Ok(kept.join(format!("{:016x}", entropy::random_u64())))
}

/// Removes the corrupt trees, once all of their data has been restored.
///
/// # Errors
/// Returns [`DataDirError::Io`] if they cannot be removed.
pub fn remove_kept_trees(dir: &Path) -> Result<(), DataDirError> {
    let kept = dir.join(KEPT_DIR);
    match fs::remove_dir_all(&kept) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(io_error("cannot remove", &kept, cause)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_trees_show_a_stale_record_only_while_it_should_name_a_loss() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, none) = (temp.path(), Corruption::default());
        new_kept_tree_path(dir).unwrap();
        assert!(!none.is_stale(dir), "a crash may come before the record");
        let loss = Corruption { missing: [Partition(3)].into(), ..Corruption::default() };
        loss.write(dir).unwrap();
        assert!(none.is_stale(dir) && !loss.is_stale(dir));
        none.write(dir).unwrap();
        assert!(!none.is_stale(dir), "the trees may outlast their repair");
    }

    #[test]
    fn round_trips_and_rejects_flipped_bits() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Corruption::read(dir.path()).unwrap(), Corruption::default());
        let corruption = Corruption {
            trees: [TreeId(1)].into(),
            suspended: [].into(),
            missing: [3, 517].map(Partition).into(),
            lost: [Partition(9)].into(),
        };
        corruption.write(dir.path()).unwrap();
        assert_eq!(Corruption::read(dir.path()).unwrap(), corruption);

        let path = dir.path().join(FILE);
        let bytes = fs::read(&path).unwrap();
        assert_eq!(hex::encode(&bytes[..30]), "534c4f4f50444d4701000000010000000100000000000200000003000502");
        for offset in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            fs::write(&path, changed).unwrap();
            assert!(Corruption::read(dir.path()).is_err(), "byte {offset}");
        }
    }
}
