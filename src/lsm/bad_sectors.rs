//! Tells a bad sector from an outage of the disk while a node starts (docs/internals/corruption.md).
//!
//! Both make a read fail with `EIO`. Recovery gives up the data under a bad sector, as if it were corrupt. It must not
//! do so in an outage, which may hit all replicas at once and destroys nothing.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use super::files::sync;
use super::{LsmError, ReadFailure, manifest};

/// How often a read has to fail again, and the pause before each attempt.
const ATTEMPTS: usize = 4;
const PAUSE: Duration = Duration::from_millis(250);

/// Decides which read errors count as corruption. By default, none does.
#[derive(Debug, Default)]
pub struct BadSectors {
    /// The directory of the store, and a scratch file on its disk.
    paths: Option<(PathBuf, PathBuf)>,
    /// The trees and files that are known to have a bad sector.
    confirmed: Mutex<BTreeSet<PathBuf>>,
}

impl BadSectors {
    /// Tolerates bad sectors in the store in `lsm`, whose keys must have other replicas. The file `probe` is written
    /// and deleted to test the disk.
    pub fn tolerate(lsm: PathBuf, probe: PathBuf) -> BadSectors {
        BadSectors { paths: Some((lsm, probe)), confirmed: Mutex::default() }
    }

    /// Runs a read, and repeats it after an `EIO`.
    ///
    /// # Errors
    /// Returns [`LsmError::BadSector`] if the read keeps failing while the rest of the disk works, and otherwise the
    /// error of its last attempt.
    pub fn read<T>(&self, read: impl Fn() -> Result<T, LsmError>) -> Result<T, LsmError> {
        let Some((lsm, probe)) = &self.paths else { return read() };
        let mut attempts = 0;
        loop {
            let error = match read() {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            let Some(ReadFailure::Io(path)) = error.read_failure() else { return Err(error) };
            let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
            if attempts == ATTEMPTS || confirmed.contains(&path) {
                if confirmed.insert(path.clone()) {
                    tracing::error!(%error, "a read keeps failing on a working disk: treating it as corrupt");
                }
                return Err(LsmError::BadSector { path });
            }
            attempts += 1;
            #[expect(clippy::disallowed_methods, reason = "nothing announces the end of a disk fault")]
            thread::sleep(PAUSE);
            if !is_writable(probe) || unreadable_tables(lsm)? > 1 {
                return Err(error);
            }
        }
    }
}

/// Returns whether the disk completes a write. Unlike a read, that cannot come from the page cache.
fn is_writable(probe: &Path) -> bool {
    fs::write(probe, [0]).and_then(|()| sync(probe)).and_then(|()| fs::remove_file(probe)).is_ok()
}

/// Counts the tables of a store whose first byte is unreadable.
fn unreadable_tables(lsm: &Path) -> Result<usize, LsmError> {
    let read = |table: &Path| -> io::Result<usize> { File::open(table)?.read(&mut [0]) };
    let mut count = 0;
    for keyspace in manifest::list(&lsm.join("keyspaces"))?.into_iter().filter(|path| path.is_dir()) {
        count += manifest::list(&keyspace.join("tables"))?.iter().filter(|table| read(table).is_err()).count();
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use rustix::io::Errno;

    use super::*;

    /// Runs a read whose first `failures` attempts fail with `EIO`.
    fn read(sectors: &BadSectors, failures: usize) -> Result<(), Option<ReadFailure>> {
        let attempts = Cell::new(0);
        let result = sectors.read(|| {
            attempts.update(|attempts| attempts + 1);
            if attempts.get() > failures {
                Ok(())
            } else {
                Err(LsmError::Io { path: "t".into(), cause: Errno::IO.into() })
            }
        });
        result.map_err(|error| error.read_failure())
    }

    #[test]
    fn only_a_lasting_error_on_a_working_disk_is_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let tolerant = |probe: &str| BadSectors::tolerate(dir.path().to_owned(), dir.path().join(probe));
        let (outage, corrupt) = (Err(Some(ReadFailure::Io("t".into()))), Err(Some(ReadFailure::Corrupt("t".into()))));
        assert_eq!(read(&BadSectors::default(), usize::MAX), outage, "the keys have no other replica");
        assert_eq!(read(&tolerant("probe"), 1), Ok(()));
        assert_eq!(read(&tolerant("probe"), usize::MAX), corrupt);
        assert_eq!(read(&tolerant("missing/probe"), usize::MAX), outage, "writes fail too");

        // Reading a directory fails.
        for table in ["keyspaces/1/tables/1", "keyspaces/2/tables/1"] {
            fs::create_dir_all(dir.path().join(table)).unwrap();
        }
        assert_eq!(read(&tolerant("probe"), usize::MAX), outage, "other tables fail too");
    }
}
