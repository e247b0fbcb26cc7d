//! Verifies the checksums of fjall's manifests before fjall reads them.
//!
//! fjall stores a manifest's checksum, but does not verify it when it opens a tree (as of 3.1). A flipped bit could
//! make it panic or run out of memory. It could also mistake an older version of the tree for the current one, and
//! delete the tables written since.
//!
//! ```text
//! keyspaces/N/current   id u64   xxh3 u128 over the whole manifest   kind of checksum u8, 0
//! keyspaces/N/v{id}     the manifest
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use xxhash_rust::xxh3::xxh3_128;

use super::LsmError;

/// The only checksum type that fjall writes.
const XXH3: u8 = 0;

/// Returns the directories of the keyspaces of the store in `lsm`, except those that fjall has not finished creating.
pub(super) fn keyspace_dirs(lsm: &Path) -> Result<Vec<PathBuf>, LsmError> {
    let keyspaces = lsm.join("keyspaces");
    let failed = |cause| LsmError::Io { path: keyspaces.clone(), cause };
    let entries = match fs::read_dir(&keyspaces) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed)?,
    };
    let mut dirs = Vec::new();
    for entry in entries {
        let dir = entry.map_err(failed)?.path();
        if read(&dir.join("current"))?.is_some() {
            dirs.push(dir);
        }
    }
    Ok(dirs)
}

/// Verifies the current manifest of the keyspace in `dir`.
pub(super) fn verify(dir: &Path) -> Result<(), LsmError> {
    let current = dir.join("current");
    let Some((id, checksum)) = read(&current)?.and_then(|bytes| parse_current(&bytes)) else {
        return Err(LsmError::Corrupt { path: current });
    };
    let manifest = dir.join(format!("v{id}"));
    if read(&manifest)?.is_none_or(|bytes| xxh3_128(&bytes) != checksum) {
        return Err(LsmError::Corrupt { path: manifest });
    }
    Ok(())
}

/// Parses a `current` file into the id and the checksum of the manifest.
fn parse_current(current: &[u8]) -> Option<(u64, u128)> {
    let (id, rest) = current.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    (rest == [XXH3]).then(|| (u64::from_le_bytes(*id), u128::from_le_bytes(*checksum)))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, LsmError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        // fjall was killed while creating this file or directory.
        Err(cause) if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(cause) => Err(LsmError::Io { path: path.to_owned(), cause }),
    }
}
