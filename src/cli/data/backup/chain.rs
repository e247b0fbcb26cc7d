//! Chains of backups: a full one, and incremental ones that each hold the changes since their parent.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use sloop_client::Key;

use super::blocks::BlockReader;
use super::file::{self, Contents};
use crate::command::CliError;
use crate::data::manifest::{Link, Manifest, Parent};
use crate::terminal::escape;

/// Verified backups, oldest first.
pub(super) type Chain = Vec<(PathBuf, Contents)>;

/// The way out of any problem with an earlier backup.
pub(super) const FULL_BACKUP_HINT: &str = "For a full backup, omit --since";

/// Creates a link with a new ID.
pub(super) fn new_link(cursor: String, parent: Option<Parent>) -> Result<Link, CliError> {
    Ok(Link { id: format!("{:016x}", getrandom::u64().map_err(CliError::failure)?), cursor, parent })
}

/// Reads the backup at `path` and all its ancestors. Fails if one is missing, corrupt or from another chain.
pub(super) fn verify(path: &Path, backup: BlockReader<impl Read>) -> Result<Chain, CliError> {
    with_ancestors(path, file::verify(backup)?, |path| file::verify(file::open(path)?))
}

/// Returns the chain that ends in the backup at `path`, after reading each ancestor with `read`.
pub(super) fn with_ancestors(
    path: &Path,
    mut contents: Contents,
    mut read: impl FnMut(&Path) -> Result<Contents, CliError>,
) -> Result<Chain, CliError> {
    let mut chain = vec![];
    let mut path = path.to_owned();
    while let Some(parent) = contents.manifest.parent().cloned() {
        if !file::is_regular(&path) {
            return Err(stream_error(&parent));
        }
        let hint = format!("{} is incremental, and needs the backup that it follows beside it", path.display());
        let parent_path = parent_path(&path, &parent)?;
        chain.push((path, contents));
        path = parent_path;
        contents =
            read_parent(&path, &parent, &chain, &mut read).map_err(|error| in_file(&path, error).with_hint(hint))?;
    }
    chain.push((path, contents));
    chain.reverse();
    Ok(chain)
}

fn parent_path(child: &Path, parent: &Parent) -> Result<PathBuf, CliError> {
    let name = Path::new(&parent.name).file_name().unwrap_or_default();
    if child.is_symlink() {
        return Ok(child.canonicalize().map_err(CliError::for_path(child))?.with_file_name(name));
    }
    Ok(child.with_file_name(name))
}

fn read_parent(
    path: &Path,
    parent: &Parent,
    descendants: &Chain,
    read: impl FnOnce(&Path) -> Result<Contents, CliError>,
) -> Result<Contents, CliError> {
    if !file::is_regular(path) {
        return Err(CliError::failure("the file is missing"));
    }
    let contents = read(path)?;
    let is_parent = |manifest: &Manifest| manifest.link.as_ref().is_some_and(|link| link.id == parent.id);
    if !is_parent(&contents.manifest) || descendants.iter().any(|(_, other)| is_parent(&other.manifest)) {
        return Err(CliError::failure("this is another backup with the same name"));
    }
    Ok(contents)
}

/// Returns the error for an incremental backup that is read from a stream.
pub(super) fn stream_error(parent: &Parent) -> CliError {
    CliError::failure(format!(
        "the backup has only the changes since {}: save its whole chain in one directory, and name the newest file",
        escape(parent.name.as_bytes())
    ))
}

pub(super) fn in_file(path: &Path, error: CliError) -> CliError {
    CliError { message: format!("{}: {}", path.display(), error.message), ..error }
}

/// Returns where each wanted key of the incremental backups occurs last: the index in the chain, and the number of the
/// key in that backup, from 1.
pub(super) fn last_occurrences(
    chain: &Chain,
    is_wanted: impl Fn(&Key) -> bool,
) -> Result<BTreeMap<Key, (usize, u64)>, CliError> {
    let mut last = BTreeMap::new();
    for (i, (path, _)) in chain.iter().enumerate().skip(1) {
        let mut dump = file::read_header(file::open(path)?)?;
        while let Some((key, _)) = dump.next_key()? {
            if is_wanted(&key) {
                last.insert(key, (i, dump.keys));
            }
        }
    }
    Ok(last)
}
