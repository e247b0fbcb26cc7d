//! The keyspaces of a tree. Each rebuild creates its next *generation*, in a keyspace named `tree-ID.GENERATION`.
//!
//! If a tree has several keyspaces, the oldest one is current, so a rebuild commits by deleting its predecessor. Just
//! before that, it marks the new keyspace as complete. A later generation without this mark is an empty replacement or
//! a partial copy whose predecessor was lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock, PoisonError};

use fjall::{Database, Keyspace};
use sloop_store::TreeId;

use super::error::error;
use super::filters::KeyspaceFilters;
use super::{BadSectors, Lsm, LsmError, Tree, files, internals, manifest, tree_options};

/// The metadata entry that holds the last generation that was complete.
const COMPLETE_KEY: &[u8] = b"mcomplete";

/// Number of false positives, with no hit between them, after which reads bypass the main block cache.
const VAIN_READS: u8 = 8;

/// Shared by all handles to a keyspace. It removes the files of a deleted keyspace when the last handle is dropped, so
/// that reads in progress can finish.
pub(super) struct Generation {
    pub(super) number: u64,
    /// Number of ingestions since the keyspace was opened.
    pub(super) writes: AtomicU64,
    /// Rises with each read of a table that lacks the key despite its filter, and halves with each that finds it.
    false_positives: AtomicU8,
    /// What listings have spent on seeks that name indexes would have saved, less the cost of building those, in bytes.
    pub(super) index_credit: AtomicI64,
    deleted: OnceLock<Keyspace>,
    pub(super) filters: Arc<KeyspaceFilters>,
}

impl Generation {
    fn new(number: u64) -> Arc<Generation> {
        let (writes, false_positives, index_credit, deleted, filters) = Default::default();
        Arc::new(Generation { number, writes, false_positives, index_credit, deleted, filters })
    }

    /// Returns whether requests read tables almost only for keys that are not there, as when all their keys are new.
    /// Those blocks would fill the cache for nothing.
    pub(super) fn reads_in_vain(&self) -> bool {
        self.false_positives.load(Relaxed) >= VAIN_READS
    }

    /// Records the result of a request's read of a table. Concurrent calls may overwrite each other.
    pub(super) fn record_read(&self, is_found: bool) {
        let before = self.false_positives.load(Relaxed);
        let after = if is_found { before / 2 } else { (before + 1).min(2 * VAIN_READS) };
        if after != before {
            self.false_positives.store(after, Relaxed);
        }
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if let Some(data) = self.deleted.take()
            && let Err(error) = internals::remove_files(&data)
        {
            tracing::warn!(path = %data.path().display(), %error, "cannot remove a replaced tree: the next start does");
        }
    }
}

fn keyspace_name(id: TreeId, generation: u64) -> String {
    format!("tree-{id}.{generation}")
}

/// Opens the current keyspace of a tree, and deletes the output of an interrupted rebuild. Creates an empty keyspace if
/// there is none, which counts as complete only in a new store.
pub(super) fn open_keyspace(
    database: &Database,
    path: &Path,
    id: TreeId,
    is_new_store: bool,
) -> fjall::Result<(Keyspace, Arc<Generation>)> {
    let prefix = format!("tree-{id}.");
    let names = database.list_keyspace_names();
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.strip_prefix(&prefix)?.parse().ok()).collect();
    numbers.sort_unstable();
    let current = numbers.first().copied().unwrap_or(u64::from(!is_new_store));
    for number in numbers.into_iter().skip(1) {
        delete_unused(database, path, &keyspace_name(id, number))?;
    }
    Ok((database.keyspace(&keyspace_name(id, current), || tree_options(path))?, Generation::new(current)))
}

fn delete_unused(database: &Database, path: &Path, name: &str) -> fjall::Result<()> {
    let data = database.keyspace(name, || tree_options(path))?;
    database.delete_keyspace(data.clone())?;
    internals::remove_files(&data)
}

impl Tree {
    /// Returns the directory of the tree's files. It changes when the tree is rebuilt.
    pub fn path(&self) -> &Path {
        self.data.path()
    }

    /// Returns whether the keyspace has received all writes to the tree.
    pub(super) fn is_complete(&self) -> Result<bool, LsmError> {
        let number = self.generation.number;
        if number == 0 {
            return Ok(true);
        }
        let complete = self.data.get(COMPLETE_KEY).map_err(|cause| self.read_error(cause))?;
        Ok(complete.is_some_and(|complete| *complete == number.to_le_bytes()))
    }

    /// Creates the empty keyspace of the next generation.
    pub(super) fn create_successor(&self) -> Result<Tree, LsmError> {
        let Lsm { database, path, .. } = &self.lsm;
        let failed = |cause| error("cannot add a tree to", path, cause);
        let number = self.generation.number + 1;
        let name = keyspace_name(self.id, number);
        if database.keyspace_exists(&name) {
            delete_unused(database, path, &name).map_err(failed)?;
        }
        let data = database.keyspace(&name, || tree_options(path)).map_err(failed)?;
        Ok(Tree { data, generation: Generation::new(number), ..self.clone() })
    }

    /// Makes a complete successor the current keyspace. Writes to the tree must be blocked.
    pub(super) fn replace_with(&self, successor: &Tree) -> Result<(), LsmError> {
        let mut entries = vec![(COMPLETE_KEY.to_vec(), successor.generation.number.to_le_bytes().to_vec())];
        // The WAL positions may have been in a corrupt block. Those that were copied may be newer than those in memory.
        for (key, value) in self.lsm.flushed_positions().entries(self.id) {
            if !successor.contains(&key)? {
                entries.push((key, value));
            }
        }
        entries.sort_unstable();
        successor.ingest(|put| entries.iter().try_for_each(|(key, value)| put(key, Some(value))))?;
        self.delete()?;
        let mut current = self.lsm.slots[self.id.index()].current.write().unwrap_or_else(PoisonError::into_inner);
        *current = (successor.data.clone(), Arc::clone(&successor.generation));
        self.lsm.filters.set(self.id, &successor.generation.filters);
        Ok(())
    }

    /// Deletes the keyspace atomically and durably.
    pub(super) fn delete(&self) -> Result<(), LsmError> {
        self.lsm.database.delete_keyspace(self.data.clone()).map_err(|cause| self.error("cannot delete", cause))?;
        self.generation.deleted.get_or_init(|| self.data.clone());
        Ok(())
    }
}

/// Moves each keyspace that cannot be opened out of the closed store in `path`, to the path that `destination` returns
/// for its directory and its error. [`Lsm::open`] then replaces its tree with an empty one. Returns whether any
/// keyspace was moved.
///
/// # Errors
/// Fails on an I/O error, if `destination` fails, or if fjall's list of keyspaces is corrupt.
pub fn move_unopenable_trees<E: From<LsmError>>(
    path: &Path,
    bad_sectors: &BadSectors,
    mut destination: impl FnMut(&Path, &LsmError) -> Result<PathBuf, E>,
) -> Result<bool, E> {
    let mut has_moved = false;
    for dir in manifest::check_store(path)? {
        match bad_sectors.read(|| manifest::check_tree(path, &dir).and_then(|()| internals::try_open(&dir))) {
            Err(error) if error.is_corruption() => {
                let to = destination(&dir, &error)?;
                tracing::error!(%error, moved_to = %to.display(), "cannot open a tree: replacing it with an empty one");
                // fjall still lists the keyspace. A file in its place keeps a new, empty one from getting its ID.
                let moved = fs::rename(&dir, &to)
                    .and_then(|()| files::sync(&to.join("..")))
                    .and_then(|()| fs::File::create(&dir)?.sync_all())
                    .and_then(|()| files::sync(&path.join("keyspaces")));
                moved.map_err(|cause| LsmError::Io { path: dir, cause })?;
                has_moved = true;
            }
            result => result?,
        }
    }
    Ok(has_moved)
}
