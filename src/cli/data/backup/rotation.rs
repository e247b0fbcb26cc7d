//! A directory of backups that are named after their start times, of which only the newest are retained.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use sloop_client::ClusterId;

use super::chain::{self, Chain};
use super::file::{self, Contents};
use crate::command::CliError;
use crate::data::manifest::Manifest;

/// The form of a backup's name, with `0` for any digit. It has no colons, which `scp` and `kubectl cp` would misread.
const NAME_PATTERN: &str = "0000-00-00T000000Z";

/// A locked directory of backups. Entries with other names, and the backups of other clusters, are never touched.
pub(super) struct Rotation {
    dir: PathBuf,
    /// The cluster's backups from earlier runs with their headers, newest first.
    earlier: Vec<(PathBuf, Manifest)>,
    /// The files that have been read to the end, by name.
    verified: BTreeMap<PathBuf, Result<Contents, CliError>>,
    /// What the operator should know about the directory.
    pub(super) notes: Vec<String>,
    _lock: File,
}

impl Rotation {
    /// Creates and locks the directory, and deletes interrupted backups, which may have filled the disk.
    pub(super) fn open(dir: &Path, cluster: ClusterId) -> Result<Rotation, CliError> {
        let lock = file::create_dir(dir).and_then(|()| File::open(dir)).map_err(CliError::for_path(dir))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                CliError::failure(format!("another backup is being written to {}: wait for it", dir.display()))
            }
            TryLockError::Error(error) => CliError::for_path(dir)(error),
        })?;
        let mut earlier = vec![];
        let mut others = BTreeMap::<&str, Vec<String>>::new();
        for name in sorted_file_names(dir)?.into_iter().rev() {
            let path = dir.join(&name);
            match name.split('.').collect::<Vec<_>>()[..] {
                [time] if is_backup_name(time) => match read_own_header(&path, cluster) {
                    Ok(manifest) => earlier.push((path, manifest)),
                    Err(reason) => others.entry(reason).or_default().push(name),
                },
                [time, _, "tmp"] if is_backup_name(time) => {
                    fs::remove_file(&path).map_err(CliError::for_path(&path))?
                }
                _ => {}
            }
        }
        let note = |(reason, names): (&str, Vec<String>)| {
            format!("--retain neither counts nor deletes these files, which {reason}: {}", names.join(", "))
        };
        let notes = others.into_iter().map(note).collect();
        Ok(Rotation { dir: dir.to_owned(), earlier, verified: BTreeMap::new(), notes, _lock: lock })
    }

    /// Returns the file for a backup that starts now. If the name of this second is taken, it waits for the next.
    pub(super) async fn next_path(&self) -> PathBuf {
        loop {
            #[expect(clippy::disallowed_methods, reason = "a backup is named after the wall clock time")]
            let now = humantime::format_rfc3339_seconds(SystemTime::now());
            let path = self.dir.join(now.to_string().replace(':', ""));
            if !path.exists() {
                return path;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the newest backup with this prefix that an incremental one can follow.
    pub(super) fn newest_with_cursor(&self, prefix: &[u8]) -> Result<&Path, CliError> {
        let newest = self.earlier.iter().find(|(_, manifest)| manifest.prefix == prefix && manifest.link.is_some());
        newest.map(|(path, _)| path.as_path()).ok_or_else(|| {
            CliError::failure(format!("{} has no backup of this cluster and prefix with a cursor", self.dir.display()))
        })
    }

    /// Deletes the oldest backups that the last one of `new` can replace, so that `count` remain that can be restored,
    /// including that one. Returns their paths. The ancestors of any file that remains in the directory are kept too.
    pub(super) fn retain(&mut self, count: NonZeroUsize, new: &Chain) -> Result<Vec<PathBuf>, CliError> {
        for (path, contents) in new {
            self.verified.insert(path.file_name().unwrap_or_default().into(), Ok(contents.clone()));
        }
        let replaced = self.earlier.iter().filter(|(path, old)| is_replaced_by(path, old, &new[0].1));
        let mut retained = 1;
        let mut expired = vec![];
        for path in Vec::from_iter(replaced.map(|(path, _)| path.clone())) {
            if retained == count.get() {
                expired.push(path);
            } else if let Err(error) = self.check_restorable(&path) {
                self.notes.push(format!("--retain does not count {}: {}", path.display(), error.first_line()));
            } else if new[0].1.keys == 0 || !is_empty(&path) {
                retained += 1;
            }
        }
        let entries = fs::read_dir(&self.dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut kept: Vec<PathBuf> = entries.map_err(CliError::for_path(&self.dir))?;
        kept.retain(|path| path.is_file() && !expired.contains(path));
        while let Some(path) = kept.pop() {
            if let Err(error) = File::open(&path) {
                self.notes.push(format!("--retain deletes nothing, because {} may need it: {error}", path.display()));
                return Ok(vec![]);
            }
            if let Ok(dump) = file::open(&path).and_then(file::read_header)
                && let Some(parent) = dump.manifest.parent()
            {
                kept.extend(expired.extract_if(.., |path| path.ends_with(&parent.name)));
            }
        }
        // The newest go first, so that an interruption leaves no backup without its parent.
        for path in &expired {
            fs::remove_file(path).map_err(CliError::for_path(path))?;
        }
        Ok(expired)
    }

    /// Fails unless a backup and its ancestors are intact and complete. No file is read twice.
    fn check_restorable(&mut self, path: &Path) -> Result<(), CliError> {
        let mut read = |path: &Path| {
            let entry = self.verified.entry(path.file_name().unwrap_or_default().into());
            entry.or_insert_with(|| file::verify(file::open(path)?)).clone()
        };
        let chain = chain::with_ancestors(path, read(path)?, read)?;
        chain[0].1.manifest.skipped_error().map_or(Ok(()), Err)
    }
}

/// Returns the names of the regular files in a directory.
fn sorted_file_names(dir: &Path) -> Result<Vec<String>, CliError> {
    let mut names = vec![];
    for entry in fs::read_dir(dir).map_err(CliError::for_path(dir))? {
        let entry = entry.map_err(CliError::for_path(dir))?;
        if entry.file_type().map_err(CliError::for_path(&entry.path()))?.is_file() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Returns the manifest in the header of one of the cluster's backups. The error says what else the file is.
fn read_own_header(path: &Path, cluster: ClusterId) -> Result<Manifest, &'static str> {
    let dump = file::open(path).and_then(file::read_header).map_err(|_| "cannot be read as backups")?;
    match dump.input().cluster {
        None => Err("are from a release that did not record their cluster"),
        Some(other) if other != cluster => Err("belong to another cluster"),
        Some(_) => Ok(dump.manifest),
    }
}

/// Returns whether a chain that starts with `new` can stand in for the backup at `path`. It must have the same prefix
/// and quorum, and may be empty only if that backup is too.
fn is_replaced_by(path: &Path, old: &Manifest, new: &Contents) -> bool {
    old.prefix == new.manifest.prefix && old.quorum == new.manifest.quorum && (new.keys > 0 || is_empty(path))
}

/// Returns whether a backup is a full one without keys.
fn is_empty(path: &Path) -> bool {
    let dump = file::open(path).and_then(file::read_header);
    dump.is_ok_and(|mut dump| dump.manifest.parent().is_none() && matches!(dump.next_key(), Ok(None)))
}

fn is_backup_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0") == NAME_PATTERN
}
