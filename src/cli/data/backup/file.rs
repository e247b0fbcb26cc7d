//! Backup files. A file has a temporary name until it is complete and fsynced.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::blocks::BlockReader;
use crate::command::CliError;
use crate::data::dump_reader::DumpReader;
use crate::data::manifest::Manifest;
use crate::data::run::input;

/// What a backup contains.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) keys: u64,
    pub(super) manifest: Manifest,
}

/// Returns whether the path stands for standard input or output.
pub(super) fn is_stream(path: &Path) -> bool {
    path == Path::new("-")
}

/// Returns whether the backup can be read more than once.
pub(super) fn is_regular(path: &Path) -> bool {
    !is_stream(path) && path.is_file()
}

/// Opens a backup, and returns its decompressed bytes.
pub(super) fn open(path: &Path) -> Result<BlockReader<Box<dyn Read + Send>>, CliError> {
    if is_stream(path) && io::stdin().is_terminal() {
        return Err(CliError::usage("standard input is a terminal: pipe a backup into this command"));
    }
    if !is_stream(path) && path.is_dir() {
        return Err(CliError::usage(format!("{} is a directory: name one of the backups in it", path.display())));
    }
    Ok(BlockReader::new(input(Some(path))?))
}

/// Reads the header of a backup. The link of a full one is in a gzip comment, which sloop 0.3 ignores.
pub(super) fn read_header<R: Read>(backup: BlockReader<R>) -> Result<DumpReader<BlockReader<R>>, CliError> {
    let mut dump = DumpReader::open(backup)?;
    if let Some(comment) = dump.input().comment() {
        dump.manifest.link = serde_json::from_str(comment).ok();
    }
    Ok(dump)
}

/// Reads a whole backup. Fails if it is truncated or corrupt.
pub(super) fn verify(backup: BlockReader<impl Read>) -> Result<Contents, CliError> {
    let unusable = |error: CliError| error.with_hint("This backup cannot be restored: use another one");
    let mut dump = read_header(backup).map_err(unusable)?;
    let link = dump.manifest.link.clone();
    while dump.next_key().map_err(unusable)?.is_some() {}
    dump.manifest.link = dump.manifest.link.or(link);
    Ok(Contents { keys: dump.keys, manifest: dump.manifest })
}

/// A backup that is being written to `NAME.RANDOM.tmp`. Dropping it deletes that file.
pub(super) struct NewFile {
    pub(super) temp: NamedTempFile,
    path: PathBuf,
    pub(super) dir: PathBuf,
}

impl NewFile {
    /// Creates the file and its directory. Fails if `path` exists.
    pub(super) fn create(path: &Path) -> Result<NewFile, CliError> {
        let is_new_file = path.symlink_metadata().is_err() && !path.to_string_lossy().ends_with('/');
        let (Some(dir), Some(name), true) = (path.parent(), path.file_name(), is_new_file) else {
            let path = path.display();
            return Err(CliError::failure(format!("{path} exists or is a directory: name a new file for the backup")));
        };
        let dir = Path::new(".").join(dir);
        fs::create_dir_all(&dir).map_err(CliError::for_path(&dir))?;
        let temp = tempfile::Builder::new().prefix(&format!("{}.", name.display())).suffix(".tmp").tempfile_in(&dir)?;
        Ok(NewFile { temp, path: path.to_owned(), dir })
    }

    /// Makes the file durable under its final name.
    pub(super) fn publish(self) -> io::Result<()> {
        self.temp.as_file().sync_all()?;
        self.temp.persist(self.path)?;
        File::open(self.dir)?.sync_all()
    }
}
