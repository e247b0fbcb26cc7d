//! Verifies the checksums of fjall's manifests before fjall reads them.
//!
//! fjall stores the checksum of a manifest, but does not verify it when it opens a tree (seen in 3.1). A flipped bit
//! could make fjall panic, or allocate more memory than there is. fjall could also take an older state for the newest
//! one, and delete the tables that were written since.
//!
//! ```text
//! keyspaces/N/current   id u64   xxh3 u128 over the whole manifest   kind of checksum u8, 0
//! keyspaces/N/v{id}     the manifest
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use xxhash_rust::xxh3::xxh3_128;

/// The only kind of checksum that is verified here.
const XXH3: u8 = 0;

/// Returns the first damaged manifest below `lsm`, if there is one.
///
/// # Errors
/// If a folder or file cannot be read, with its path.
pub(super) fn find_corrupt_manifest(lsm: &Path) -> Result<Option<PathBuf>, (PathBuf, io::Error)> {
    let keyspaces = lsm.join("keyspaces");
    let failed = |cause| (keyspaces.clone(), cause);
    let entries = match fs::read_dir(&keyspaces) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let folder = entry.map_err(failed)?.path();
        let Some(current) = read(&folder.join("current"))? else { continue };
        let Some((id, sum)) = parse_current(&current) else { continue };
        let manifest = folder.join(format!("v{id}"));
        if read(&manifest)?.is_none_or(|bytes| xxh3_128(&bytes) != sum) {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

/// Number and checksum of the manifest.
fn parse_current(current: &[u8]) -> Option<(u64, u128)> {
    let (id, rest) = current.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    (rest == [XXH3]).then(|| (u64::from_le_bytes(*id), u128::from_le_bytes(*sum)))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, (PathBuf, io::Error)> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        // fjall was killed while it created this file or folder.
        Err(cause) if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(cause) => Err((path.to_owned(), cause)),
    }
}
