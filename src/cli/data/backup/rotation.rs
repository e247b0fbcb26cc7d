//! A directory of backups that are named after their start times, of which only the newest are retained.

use std::fs::{self, File, TryLockError};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::file::{self, Contents};
use crate::command::CliError;
use crate::data::dump_reader::DumpReader;
use crate::data::manifest::Manifest;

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
            if !entry.file_type().map_err(CliError::for_path(&path))?.is_file() {
                continue;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.split('.').collect::<Vec<_>>()[..] {
                [time] if is_backup_name(time) => earlier.push(path),
                [time, _, "tmp"] if is_backup_name(time) => {
                    fs::remove_file(&path).map_err(CliError::for_path(&path))?
                }
                _ => {}
            }
        }
        earlier.sort();
        earlier.reverse();
        Ok(Rotation { dir: dir.to_owned(), earlier, _lock: lock })
    }

    /// Returns the file for a backup that starts at this time.
    pub(super) fn path(&self, start: SystemTime) -> PathBuf {
        self.dir.join(humantime::format_rfc3339_seconds(start).to_string().replace(':', ""))
    }

    /// Returns the newest backup with this prefix that an incremental one can follow.
    pub(super) fn newest_with_cursor(&self, prefix: &[u8]) -> Result<&Path, CliError> {
        let has_cursor = |manifest: Manifest| manifest.prefix == prefix && manifest.link.is_some();
        let newest = self.earlier.iter().find(|path| read_manifest(path).is_some_and(has_cursor));
        newest.map(PathBuf::as_path).ok_or_else(|| {
            let dir = self.dir.display();
            CliError::usage(format!("{dir} has no backup with a cursor and this prefix: take one without --since"))
        })
    }

    /// Neither counts nor deletes the backups that `new` cannot replace: those of another prefix or quorum, those with
    /// an unreadable manifest and, if `new` is empty, those that have keys.
    pub(super) fn exempt_unless_replaced_by(&mut self, new: &Contents) {
        self.earlier.retain(|path| is_replaced_by(path, new).unwrap_or(false));
    }

    /// Deletes the oldest of the earlier backups, so that `count` remain including the new one. Returns their paths.
    /// The ancestors of any file that remains in the directory are kept too.
    pub(super) fn retain(&self, count: NonZeroUsize) -> Result<Vec<PathBuf>, CliError> {
        let mut expired = self.earlier.get(count.get() - 1..).unwrap_or_default().to_vec();
        let entries = fs::read_dir(&self.dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut kept: Vec<PathBuf> = entries.map_err(CliError::for_path(&self.dir))?;
        kept.retain(|path| path.is_file() && !expired.contains(path));
        while let Some(path) = kept.pop() {
            if let Some(parent) = read_manifest(&path).as_ref().and_then(Manifest::parent) {
                kept.extend(expired.extract_if(.., |path| path.ends_with(&parent.name)));
            }
        }
        // The newest go first, so that an interruption leaves no backup without its parent.
        for path in &expired {
            fs::remove_file(path).map_err(CliError::for_path(path))?;
        }
        Ok(expired)
    }
}

fn read_manifest(path: &Path) -> Option<Manifest> {
    Some(file::open(path).and_then(file::read_header).ok()?.manifest)
}

fn is_replaced_by(path: &Path, new: &Contents) -> Result<bool, CliError> {
    let mut old = DumpReader::open(file::open(path)?)?;
    let is_alike = old.manifest.prefix == new.manifest.prefix && old.manifest.quorum == new.manifest.quorum;
    Ok(is_alike && (new.keys > 0 || (old.manifest.parent().is_none() && old.next_key()?.is_none())))
}

fn is_backup_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0") == NAME_PATTERN
}
