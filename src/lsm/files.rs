//! Operations on the files of a tree.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::LsmError;

/// Fsyncs a file or a directory.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Recreates the directory `from` as `to`, with hard links to its files.
pub(super) fn link_files(from: &Path, to: &Path) -> Result<(), LsmError> {
    let failed = |cause| LsmError::Io { path: from.to_owned(), cause };
    fs::create_dir(to).map_err(failed)?;
    for entry in fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let (path, link) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            link_files(&path, &link)?;
        } else if let Err(cause) = fs::hard_link(&path, &link)
            // Compaction may have replaced the file.
            && cause.kind() != io::ErrorKind::NotFound
        {
            return Err(failed(cause));
        }
    }
    sync(to).map_err(failed)
}
