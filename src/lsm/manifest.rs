//! Checks the files of a store before fjall opens it, because its recovery deletes whatever they do not refer to.
//!
//! fjall takes a keyspace without a `current` file for an unfinished one. It does not verify the checksum of a manifest
//! either, so a flipped bit could make it panic, or mistake an older version of the tree for the current one.
//!
//! ```text
//! keyspaces/0           the list of the other keyspaces, which has the same files
//! keyspaces/N/current   id u64   xxh3 u128 over the whole manifest   kind of checksum u8, 0
//! keyspaces/N/v{id}     a manifest. The next one is written before `current` is replaced
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

use super::files::{link_files, sync};
use super::{LsmError, internals};

/// The only checksum type that fjall writes.
const XXH3: u8 = 0;

const CURRENT: &str = "current";

/// The directory of a store in which a manifest is tried on hard links to the files of its keyspace.
const TRIAL: &str = "trial";

/// Checks the files that the trees of the closed store in `lsm` share, and returns the directories of those trees.
/// Those that fjall has not finished creating or deleting are left out.
pub(super) fn check_store(lsm: &Path) -> Result<Vec<PathBuf>, LsmError> {
    let keyspaces = lsm.join("keyspaces");
    let mut ids = Vec::new();
    for path in list(&keyspaces)?.into_iter().filter(|path| path.is_dir()) {
        ids.push(number_after("", &path).ok_or(LsmError::Stray { path })?);
    }
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let version = lsm.join("version");
    if read(&version)?.is_none() {
        return Err(LsmError::Corrupt { path: version });
    }
    let lock = lsm.join("lock");
    File::options().create(true).append(true).open(&lock).map_err(failed(&lock))?;
    remove_dir(&lsm.join(TRIAL))?;

    ids.retain(|id| *id != 0);
    let meta = keyspaces.join("0");
    // After a deletion that has failed, the keyspace stays in use, so its deletion must not take effect later.
    check(lsm, &meta, |trial| Ok(internals::listed_keyspaces(trial, &ids)? == ids))?;
    let listed = internals::listed_keyspaces(&meta, &ids)?;
    Ok(listed.iter().map(|id| keyspaces.join(id.to_string())).collect())
}

/// Checks that the `current` file of the tree in `dir` refers to its newest manifest, and that this is intact.
pub(super) fn check_tree(lsm: &Path, dir: &Path) -> Result<(), LsmError> {
    check(lsm, dir, |trial| internals::try_open(trial).map(|()| true))
}

/// Checks the manifests of a keyspace. If `current` is one behind, either a crash has interrupted a change or the file
/// is stale. Completing the change is right in both cases, provided that `is_usable` accepts a copy with it.
fn check(lsm: &Path, dir: &Path, is_usable: impl Fn(&Path) -> Result<bool, LsmError>) -> Result<(), LsmError> {
    let current = dir.join(CURRENT);
    let newest = list(dir)?.iter().filter_map(|path| number_after("v", path)).max();
    let parsed = read(&current)?.and_then(|bytes| parse_current(&bytes));
    let Some((id, checksum)) = parsed.filter(|(id, _)| newest <= Some(id.saturating_add(1))) else {
        return Err(LsmError::Corrupt { path: current });
    };
    let manifest = dir.join(format!("v{id}"));
    if read(&manifest)?.is_none_or(|bytes| xxh3_128(&bytes) != checksum) {
        return Err(LsmError::Corrupt { path: manifest });
    }
    let Some(next) = newest.filter(|newest| *newest > id) else { return Ok(()) };

    let trials = lsm.join(TRIAL);
    let trial = trials.join(dir.file_name().unwrap_or_default());
    fs::create_dir(&trials).map_err(failed(&trials))?;
    link_files(dir, &trial)?;
    write_current(&trial, next).map_err(failed(&trial))?;
    match is_usable(&trial) {
        Ok(true) => fs::rename(trial.join(CURRENT), &current).and_then(|()| sync(dir)).map_err(failed(&current))?,
        Err(error) if !error.is_corruption() => return Err(error),
        Ok(false) | Err(_) => {}
    }
    remove_dir(&trials)
}

/// Durably gives the keyspace in `dir` a new `current` file that refers to a manifest.
fn write_current(dir: &Path, id: u64) -> io::Result<()> {
    let (current, manifest) = (dir.join(CURRENT), dir.join(format!("v{id}")));
    let checksum = xxh3_128(&fs::read(&manifest)?);
    fs::remove_file(&current)?;
    fs::write(&current, [&id.to_le_bytes()[..], &checksum.to_le_bytes(), &[XXH3]].concat())?;
    sync(&manifest).and_then(|()| sync(&current))
}

/// Parses a `current` file into the id and the checksum of the manifest.
fn parse_current(current: &[u8]) -> Option<(u64, u128)> {
    let (id, rest) = current.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    (rest == [XXH3]).then(|| (u64::from_le_bytes(*id), u128::from_le_bytes(*checksum)))
}

/// Parses the number that follows `prefix` in a file's name.
fn number_after(prefix: &str, path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix(prefix)?.parse().ok()
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, LsmError> {
    if_exists(fs::read(path), path)
}

/// Lists a directory, which may be missing.
pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>, LsmError> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    Ok(if_exists(paths, dir)?.unwrap_or_default())
}

fn remove_dir(dir: &Path) -> Result<(), LsmError> {
    if_exists(fs::remove_dir_all(dir), dir).map(drop)
}

fn if_exists<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, LsmError> {
    match result {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(failed(path)),
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> LsmError {
    move |cause| LsmError::Io { path: path.to_owned(), cause }
}

#[cfg(test)]
mod tests {
    use sloop_store::PartitionKey;
    use sloop_store::fixtures::{key, ring};

    use super::*;
    use crate::tests::{new_lsm, only_tree, open, write_key};

    /// Flushes the keys one by one, and then puts back the `current` file from after the first. Returns the directories
    /// of the store and of its tree.
    fn with_old_current(names: &[&str]) -> (tempfile::TempDir, PathBuf) {
        let (dir, lsm) = new_lsm();
        let tree = only_tree(&lsm).path().to_owned();
        write_key(&lsm, names[0]);
        let old = fs::read(tree.join(CURRENT)).unwrap();
        for name in &names[1..] {
            write_key(&lsm, name);
        }
        lsm.close().unwrap();
        fs::write(tree.join(CURRENT), old).unwrap();
        (dir, tree)
    }

    fn has_keys(dir: &tempfile::TempDir) -> [bool; 2] {
        let lsm = open(dir).unwrap();
        ["a", "b"].map(|name| lsm.get(&PartitionKey::of(ring(), &key(name))).unwrap().is_some())
    }

    #[test]
    fn next_manifest_is_adopted_only_if_it_is_complete() {
        assert_eq!(has_keys(&with_old_current(&["a", "b"]).0), [true, true]);
        for length in [0, 10, 100] {
            let (dir, tree) = with_old_current(&["a", "b"]);
            File::options().write(true).open(tree.join("v2")).unwrap().set_len(length).unwrap();
            assert_eq!(has_keys(&dir), [true, false], "{length} bytes");
        }
    }

    #[test]
    fn stale_current_is_rejected_and_deletes_no_table() {
        let (dir, tree) = with_old_current(&["a", "b", "c"]);
        assert!(open(&dir).err().unwrap().is_corruption());
        assert_eq!(list(&tree.join("tables")).unwrap().len(), 3);
    }

    #[test]
    fn unlisted_keyspace_is_deleted_but_a_stray_directory_is_rejected() {
        let (dir, tree) = with_old_current(&["a"]);
        let (stray, unlisted) = (tree.with_extension("old"), tree.with_file_name("9"));
        link_files(&tree, &stray).unwrap();
        assert!(matches!(open(&dir), Err(LsmError::Stray { .. })));
        fs::rename(&stray, &unlisted).unwrap();
        fs::remove_file(unlisted.join(CURRENT)).unwrap();
        assert_eq!((has_keys(&dir), unlisted.exists()), ([true, false], false));
    }
}
