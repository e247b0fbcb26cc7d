//! The file that holds a cursor of the change feed. `sloop load` writes it, and `sloop changes` reads it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::command::CliError;

/// Returns the saved cursor, which is empty if there is no file.
pub(super) fn read(path: &Path) -> Result<String, CliError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(CliError::for_path(path)(error)),
    }
}

/// A cursor file that is locked for writing. Two writers could apply the values of a key in the wrong order.
pub(super) struct CursorFile {
    path: PathBuf,
    saved: String,
    _lock: File,
}

impl CursorFile {
    /// Locks `PATH.lock`, because the file itself is replaced by every save.
    pub(super) fn open(path: &Path) -> Result<CursorFile, CliError> {
        let lock_path = path.with_added_extension("lock");
        let lock = File::create(&lock_path).map_err(CliError::for_path(&lock_path))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                CliError::failure(format!("{} is locked by another load: wait for it to finish", path.display()))
            }
            TryLockError::Error(error) => CliError::for_path(&lock_path)(error),
        })?;
        Ok(CursorFile { path: path.to_owned(), saved: read(path)?, _lock: lock })
    }

    /// Replaces the cursor atomically and durably, unless it is unchanged.
    pub(super) fn save(&mut self, cursor: String) -> Result<(), CliError> {
        if cursor != self.saved {
            self.replace(&cursor).map_err(CliError::for_path(&self.path))?;
            self.saved = cursor;
        }
        Ok(())
    }

    fn replace(&self, cursor: &str) -> io::Result<()> {
        let temp_path = self.path.with_added_extension("tmp");
        let mut temp = File::create(&temp_path)?;
        writeln!(temp, "{cursor}")?;
        temp.sync_all()?;
        fs::rename(temp_path, &self.path)?;
        File::open(Path::new(".").join(&self.path).with_file_name("."))?.sync_all()
    }
}
