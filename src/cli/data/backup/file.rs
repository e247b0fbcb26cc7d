//! Backup files. A file has no name, or a temporary one, until it is complete and fsynced.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Seek};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};
use sloop_client::Key;
use sloop_runtime::data_dir::sync_parents;
use tempfile::TempPath;

use super::blocks::BlockReader;
use crate::command::CliError;
use crate::data::dump_reader::DumpReader;
use crate::data::manifest::Manifest;
use crate::data::run::input;

/// What a backup contains.
#[derive(Clone, Debug)]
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

/// Reads the header of a backup. A full one of sloop 0.4 has its link in a gzip comment.
pub(super) fn read_header<R: Read>(backup: BlockReader<R>) -> Result<DumpReader<BlockReader<R>>, CliError> {
    let mut dump = DumpReader::open(backup)?;
    if let Some(comment) = dump.input().comment() {
        dump.manifest.link = serde_json::from_str(comment).ok();
    }
    Ok(dump)
}

/// Reads a whole backup. Fails if it is truncated or corrupt.
pub(super) fn verify(backup: BlockReader<impl Read>) -> Result<Contents, CliError> {
    verify_keys(backup, |_| {})
}

/// Like [`verify`], but also passes each key to `visit`.
pub(super) fn verify_keys(backup: BlockReader<impl Read>, mut visit: impl FnMut(&Key)) -> Result<Contents, CliError> {
    let unusable = |error: CliError| error.with_hint("This backup cannot be restored: use another one");
    let mut dump = read_header(backup).map_err(unusable)?;
    let link = dump.manifest.link.clone();
    while let Some((key, _)) = dump.next_key().map_err(unusable)? {
        visit(&key);
    }
    dump.manifest.link = dump.manifest.link.or(link);
    Ok(Contents { keys: dump.keys, manifest: dump.manifest })
}

/// Creates a directory and its parents, so that they survive a power cut.
pub(super) fn create_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    sync_parents(dir)
}

/// A backup that is being written. It has no name, so that even a killed command leaves nothing behind. If the file
/// system does not allow that, it is `NAME.RANDOM.tmp` until it is dropped.
pub(super) struct NewFile {
    pub(super) file: File,
    temp: Option<TempPath>,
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
        create_dir(&dir).map_err(CliError::for_path(&dir))?;
        if let Some(file) = create_unnamed(&dir) {
            return Ok(NewFile { file, temp: None, path: path.to_owned(), dir });
        }
        let temp = tempfile::Builder::new().prefix(&format!("{}.", name.display())).suffix(".tmp").tempfile_in(&dir)?;
        let (file, temp) = temp.into_parts();
        Ok(NewFile { file, temp: Some(temp), path: path.to_owned(), dir })
    }

    /// Reads back what has been written.
    pub(super) fn verify(&mut self) -> Result<Contents, CliError> {
        self.file.rewind()?;
        verify(BlockReader::new(&self.file))
    }

    /// Makes the file durable under its final name.
    pub(super) fn publish(self) -> io::Result<()> {
        self.file.sync_all()?;
        match self.temp {
            Some(temp) => temp.persist(self.path)?,
            None => linkat(CWD, descriptor_path(&self.file), CWD, self.path, AtFlags::SYMLINK_FOLLOW)?,
        }
        // The link count is part of the file.
        self.file.sync_all()?;
        File::open(self.dir)?.sync_all()
    }
}

/// Creates a file without a name, unless it could not be given one later.
fn create_unnamed(dir: &Path) -> Option<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR).ok()?);
    descriptor_path(&file).exists().then_some(file)
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
