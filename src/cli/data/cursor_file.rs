//! The file that holds a cursor of the change feed. `sloop load` writes it, and `sloop changes` reads it.
//!
//! The first line is the cursor. A second one, `target=CLUSTER[/PREFIX]` in hexadecimal, may name the copy that has the
//! changes before it, and a third, `start=ID`, the start of the input that it came from.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::command::CliError;
use crate::files::read_text;

/// Maximum size of a file, with room for any cursor.
const MAX_FILE_BYTES: u64 = 1_024 * 1_024;

const TARGET_TAG: &str = "target=";
const START_TAG: &str = "start=";

/// The contents of a cursor file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SavedCursor {
    pub(super) cursor: String,
    pub(super) target: Option<String>,
    pub(super) start: Option<String>,
}

/// Returns the saved cursor, which is empty if there is no file.
pub(super) fn read(path: &Path) -> Result<SavedCursor, CliError> {
    let text = match read_text(path, MAX_FILE_BYTES) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SavedCursor::default()),
        Err(error) => return Err(CliError::for_path(path)(error)),
    };
    let path = path.display();
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [] => Err(CliError::usage(format!(
            "{path} is empty, so changes would be missed: put the last cursor back, or delete the file and start over \
             with an empty copy"
        ))),
        [cursor] => Ok(SavedCursor { cursor: cursor.to_owned(), ..SavedCursor::default() }),
        [cursor, target, start] if target.starts_with(TARGET_TAG) && start.starts_with(START_TAG) => Ok(SavedCursor {
            cursor: cursor.to_owned(),
            target: Some(target[TARGET_TAG.len()..].to_owned()),
            start: Some(start[START_TAG.len()..].to_owned()),
        }),
        _ => Err(CliError::usage(format!("{path} is not a cursor file, which has one cursor and no other text"))),
    }
}

/// A cursor file that is locked for writing. Two writers could apply the values of a key in the wrong order.
pub(super) struct CursorFile {
    path: PathBuf,
    saved: SavedCursor,
    /// The copy that is being written.
    target: String,
    /// The start of the input that is being loaded, or nothing if it names none.
    start: String,
    _lock: File,
}

impl CursorFile {
    /// Locks `PATH.lock`, because the file itself is replaced by every save.
    pub(super) fn open(path: &Path, target: String, start: String) -> Result<CursorFile, CliError> {
        let lock_path = path.with_added_extension("lock");
        let lock = File::create(&lock_path).map_err(CliError::for_path(&lock_path))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                CliError::failure(format!("{} is locked by another load: wait for it to finish", path.display()))
            }
            TryLockError::Error(error) => CliError::for_path(&lock_path)(error),
        })?;
        Ok(CursorFile { path: path.to_owned(), saved: read(path)?, target, start, _lock: lock })
    }

    pub(super) fn saved(&self) -> &SavedCursor {
        &self.saved
    }

    /// Replaces the cursor atomically and durably, unless it is unchanged.
    pub(super) fn save(&mut self, cursor: String) -> Result<(), CliError> {
        let new = SavedCursor { cursor, target: Some(self.target.clone()), start: Some(self.start.clone()) };
        if new != self.saved {
            self.replace(&new.cursor).map_err(CliError::for_path(&self.path))?;
            self.saved = new;
        }
        Ok(())
    }

    fn replace(&self, cursor: &str) -> io::Result<()> {
        let temp_path = self.path.with_added_extension("tmp");
        let mut temp = File::create(&temp_path)?;
        writeln!(temp, "{cursor}\n{TARGET_TAG}{}\n{START_TAG}{}", self.target, self.start)?;
        temp.sync_all()?;
        fs::rename(temp_path, &self.path)?;
        File::open(Path::new(".").join(&self.path).with_file_name("."))?.sync_all()
    }
}
