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

/// The only checksum type that is verified here.
const XXH3: u8 = 0;

/// Returns the path of the first corrupt manifest under `lsm`, if any.
///
/// # Errors
/// Returns the path and the OS error if a file or directory cannot be read.
pub(super) fn find_corrupt_manifest(lsm: &Path) -> Result<Option<PathBuf>, (PathBuf, io::Error)> {
    let keyspaces = lsm.join("keyspaces");
    let failed = |cause| (keyspaces.clone(), cause);
    let entries = match fs::read_dir(&keyspaces) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let dir = entry.map_err(failed)?.path();
        let Some(current) = read(&dir.join("current"))? else { continue };
        let Some((id, checksum)) = parse_current(&current) else { continue };
        let manifest = dir.join(format!("v{id}"));
        if read(&manifest)?.is_none_or(|bytes| xxh3_128(&bytes) != checksum) {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

/// Parses a `current` file into the id and the checksum of the manifest.
fn parse_current(current: &[u8]) -> Option<(u64, u128)> {
    let (id, rest) = current.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    (rest == [XXH3]).then(|| (u64::from_le_bytes(*id), u128::from_le_bytes(*checksum)))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, (PathBuf, io::Error)> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        // fjall was killed while creating this file or directory.
        Err(cause) if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(cause) => Err((path.to_owned(), cause)),
    }
}
