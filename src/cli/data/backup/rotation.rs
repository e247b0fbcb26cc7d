//! A directory of backups that are named after their start times, of which only the newest are retained.

use std::fs::{self, File, TryLockError};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::directory::is_file_name;
use super::manifest::{MANIFEST_NAME, Manifest};
use crate::command::CliError;

/// The form of a backup's name, with `0` for any digit. It has no colons, which `scp` and `kubectl cp` would misread.
const NAME_PATTERN: &str = "0000-00-00T000000Z";

/// A locked directory of backups. Entries with other names are never touched.
pub(super) struct Rotation {
    dir: PathBuf,
    /// The complete backups from earlier runs, newest first.
    earlier: Vec<PathBuf>,
    _lock: File,
}

impl Rotation {
    /// Creates and locks the directory, and deletes interrupted backups, which may have filled the disk.
    pub(super) fn open(dir: &Path) -> Result<Rotation, CliError> {
        let lock = fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(CliError::for_path(dir))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                CliError::failure(format!("another backup is being written to {}: wait for it", dir.display()))
            }
            TryLockError::Error(error) => CliError::for_path(dir)(error),
        })?;
        let mut earlier = vec![];
        for entry in fs::read_dir(dir).map_err(CliError::for_path(dir))? {
            let entry = entry.map_err(CliError::for_path(dir))?;
            let path = entry.path();
            let is_dir = entry.file_type().map_err(CliError::for_path(&path))?.is_dir();
            if !is_dir || !entry.file_name().to_str().is_some_and(is_backup_name) {
                continue;
            }
            if path.join(MANIFEST_NAME).try_exists().map_err(CliError::for_path(&path))? {
                earlier.push(path);
            } else if has_only_backup_files(&path) {
                fs::remove_dir_all(&path).map_err(CliError::for_path(&path))?;
            }
        }
        earlier.sort();
        earlier.reverse();
        Ok(Rotation { dir: dir.to_owned(), earlier, _lock: lock })
    }

    /// Returns the directory for a backup that starts at this time.
    pub(super) fn path(&self, start: SystemTime) -> PathBuf {
        self.dir.join(humantime::format_rfc3339_seconds(start).to_string().replace(':', ""))
    }

    /// Neither counts nor deletes the backups that `new` cannot replace: those of another prefix, those with an
    /// unreadable manifest and, if `new` is empty, those that have keys.
    pub(super) fn exempt_unless_replaced_by(&mut self, new: &Manifest) {
        let is_replaced = |old: Manifest| old.prefix == new.prefix && (new.keys > 0 || old.keys == 0);
        self.earlier.retain(|path| Manifest::read(path).is_ok_and(is_replaced));
    }

    /// Deletes the oldest of the earlier backups, so that `count` remain including the new one. Returns their paths.
    pub(super) fn retain(&self, count: NonZeroUsize) -> Result<&[PathBuf], CliError> {
        let expired = self.earlier.get(count.get() - 1..).unwrap_or_default();
        for path in expired {
            // The manifest goes first, so that a partly deleted backup does not count as complete.
            let deleted = fs::remove_file(path.join(MANIFEST_NAME)).and_then(|()| fs::remove_dir_all(path));
            deleted.map_err(CliError::for_path(path))?;
        }
        Ok(expired)
    }
}

/// Returns whether a directory is readable, and holds nothing but what an interrupted backup leaves behind.
fn has_only_backup_files(dir: &Path) -> bool {
    let is_own = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let name = name.to_str().unwrap_or_default().trim_end_matches(".tmp");
        name == MANIFEST_NAME || is_file_name(name)
    };
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_own)))
}

fn is_backup_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0") == NAME_PATTERN
}
