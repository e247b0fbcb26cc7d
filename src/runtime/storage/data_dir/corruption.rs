//! Tracks corruption of the LSM tree, and swaps in a salvaged tree at startup.
//!
//! A corrupt block cannot simply be dropped, because that would resurrect older versions of its keys, including deleted
//! ones. Instead, startup copies every fully readable partition into a new tree. The node then restores the remaining
//! partitions from their other replicas.
//!
//! ```text
//! damage        the known corruption (below); replaced atomically, by rename
//! lsm-repaired  the new tree, while it is being written
//! lsm-damaged   the old tree, until all of its data has been restored
//!
//! body of `damage`:  needs_salvage u8   count u32   missing partitions u16...
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::BufMut;
use sloop_wire::codec::put_count;
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::ring::Partition;
use sloop_wire::{DecodeError, Reader};

use super::envelope::{Envelope, read_optional};
use super::{DataDirError, io_error, write_atomically};

const ENVELOPE: Envelope = Envelope { magic: b"SLOOPDMG", format: 1 };
const FILE: &str = "damage";

const TREE_DIR: &str = "lsm";
const SALVAGED_DIR: &str = "lsm-repaired";
const CORRUPT_DIR: &str = "lsm-damaged";

/// The known corruption of a node's LSM tree.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Corruption {
    /// Whether a file of the tree is corrupt, so that the next startup must salvage the tree.
    pub needs_salvage: bool,
    /// Partitions that a salvage dropped and that have not been restored from other replicas yet.
    pub missing: BTreeSet<Partition>,
}

impl Corruption {
    /// Reads the corruption state of a data directory. A missing file means that none is known.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(dir: &Path) -> Result<Corruption, DataDirError> {
        let path = dir.join(FILE);
        match read_optional(&path)? {
            Some(bytes) => ENVELOPE.decode(&path, &bytes, get_corruption),
            None => Ok(Corruption::default()),
        }
    }

    /// Writes the corruption state atomically and durably.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), DataDirError> {
        let bytes = ENVELOPE.encode(|out| {
            out.put_u8(self.needs_salvage.into());
            put_count(out, self.missing.len());
            for partition in &self.missing {
                out.put_u16_le(partition.0);
            }
        });
        write_atomically(&dir.join(FILE), &bytes)
    }
}

fn get_corruption(from: &mut Reader) -> Result<Corruption, DecodeError> {
    let needs_salvage = from.u8("needs salvage")? != 0;
    let count = from.count("partitions", MAX_PARTITIONS.into(), 2)?;
    let missing = (0..count).map(|_| from.u16("partition").map(Partition)).collect::<Result<_, _>>()?;
    Ok(Corruption { needs_salvage, missing })
}

/// Creates an empty directory for the salvaged tree, and returns its path.
///
/// # Errors
/// Returns [`DataDirError::Io`] if the directory cannot be created.
pub fn start_salvage(dir: &Path) -> Result<PathBuf, DataDirError> {
    let path = dir.join(SALVAGED_DIR);
    remove_dir(&path)?;
    fs::create_dir(&path).map_err(|cause| io_error("cannot create", &path, cause))?;
    Ok(path)
}

/// Removes an incomplete salvaged tree to free its disk space.
///
/// # Errors
/// Returns [`DataDirError::Io`] if it cannot be removed.
pub fn cancel_salvage(dir: &Path) -> Result<(), DataDirError> {
    remove_dir(&dir.join(SALVAGED_DIR))
}

/// Replaces the corrupt tree with the salvaged one, which must be complete and durable.
///
/// # Errors
/// Returns [`DataDirError::Io`] if a rename fails. The next startup completes the swap or rolls it back.
pub fn finish_salvage(dir: &Path) -> Result<(), DataDirError> {
    remove_dir(&dir.join(CORRUPT_DIR))?;
    rename(dir, TREE_DIR, CORRUPT_DIR)?;
    rename(dir, SALVAGED_DIR, TREE_DIR)
}

/// Completes a swap of the trees that a crash interrupted, or removes the output of an interrupted salvage. Must run
/// before the tree is opened.
pub(super) fn resume_salvage(dir: &Path) -> Result<(), DataDirError> {
    let exists = |name: &str| dir.join(name).exists();
    if exists(CORRUPT_DIR) && !exists(TREE_DIR) {
        return rename(dir, if exists(SALVAGED_DIR) { SALVAGED_DIR } else { CORRUPT_DIR }, TREE_DIR);
    }
    remove_dir(&dir.join(SALVAGED_DIR))
}

/// Removes the corrupt tree, once all of its data has been restored.
///
/// # Errors
/// Returns [`DataDirError::Io`] if it cannot be removed.
pub fn remove_corrupt_tree(dir: &Path) -> Result<(), DataDirError> {
    remove_dir(&dir.join(CORRUPT_DIR))
}

fn rename(dir: &Path, from: &str, to: &str) -> Result<(), DataDirError> {
    let path = dir.join(from);
    let renamed = fs::rename(&path, dir.join(to)).and_then(|()| fs::File::open(dir)?.sync_all());
    renamed.map_err(|cause| io_error("cannot rename", &path, cause))
}

fn remove_dir(dir: &Path) -> Result<(), DataDirError> {
    match fs::remove_dir_all(dir) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(io_error("cannot remove", dir, cause)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_flipped_bits() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Corruption::read(dir.path()).unwrap(), Corruption::default());
        let corruption = Corruption { needs_salvage: true, missing: [3, 517].map(Partition).into() };
        corruption.write(dir.path()).unwrap();
        assert_eq!(Corruption::read(dir.path()).unwrap(), corruption);

        let path = dir.path().join(FILE);
        let bytes = fs::read(&path).unwrap();
        assert_eq!(hex::encode(&bytes[..21]), "534c4f4f50444d4701000000010200000003000502");
        for offset in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            fs::write(&path, changed).unwrap();
            assert!(Corruption::read(dir.path()).is_err(), "byte {offset}");
        }
    }

    /// Simulates a restart after a crash that left these directories behind. Returns the name of the directory that
    /// became the tree, and whether a salvaged tree remains.
    fn resume(dirs: &[&str]) -> (String, bool) {
        let data_dir = tempfile::tempdir().unwrap();
        for name in dirs {
            fs::create_dir(data_dir.path().join(name)).unwrap();
            fs::write(data_dir.path().join(name).join("name"), name).unwrap();
        }
        resume_salvage(data_dir.path()).unwrap();
        let tree = fs::read_to_string(data_dir.path().join(TREE_DIR).join("name")).unwrap();
        (tree, data_dir.path().join(SALVAGED_DIR).exists())
    }

    #[test]
    fn crash_leaves_old_or_complete_new_tree() {
        assert_eq!(resume(&[TREE_DIR, SALVAGED_DIR]), (TREE_DIR.to_owned(), false), "the new tree may be incomplete");
        assert_eq!(resume(&[CORRUPT_DIR, SALVAGED_DIR]), (SALVAGED_DIR.to_owned(), false));
        assert_eq!(resume(&[TREE_DIR, CORRUPT_DIR]), (TREE_DIR.to_owned(), false));
        assert_eq!(resume(&[CORRUPT_DIR]), (CORRUPT_DIR.to_owned(), false));
    }
}
