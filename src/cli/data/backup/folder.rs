//! The directory of a backup, and files in it with their checksums. A file has a temporary name until it is complete.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::command::Failed;

/// Creates the directory of a backup. Fails if there are files in it.
pub(super) fn begin(dir: &Path) -> Result<(), Failed> {
    let is_empty = fs::create_dir_all(dir).and_then(|()| Ok(fs::read_dir(dir)?.next().is_none()));
    match is_empty.map_err(Failed::at(dir))? {
        true => Ok(()),
        false => Err(Failed::refused(format!(
            "{} is not empty: choose a new directory, or delete this one if its backup was interrupted",
            dir.display()
        ))),
    }
}

/// Creates a file under a temporary name.
pub(super) fn create(dir: &Path, name: &str) -> Result<File, Failed> {
    File::create_new(temporary(dir, name)).map_err(Failed::at(&dir.join(name)))
}

/// Syncs a file and gives it its name, durably.
pub(super) async fn publish(file: File, dir: &Path, name: &str) -> Result<(), Failed> {
    let (from, to, folder) = (temporary(dir, name), dir.join(name), dir.to_owned());
    let publish = move || {
        file.sync_all()?;
        fs::rename(from, to)?;
        File::open(folder)?.sync_all()
    };
    spawn_blocking(publish).await?.map_err(Failed::at(&dir.join(name)))
}

fn temporary(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.tmp"))
}

/// Passes bytes on, and computes their SHA-256.
pub(super) struct Summed<W> {
    to: W,
    sum: Sha256,
}

impl<W> Summed<W> {
    pub(super) fn new(to: W) -> Summed<W> {
        Summed { to, sum: Sha256::new() }
    }

    /// Also returns the SHA-256 of all bytes, in hexadecimal digits.
    pub(super) fn finish(self) -> (W, String) {
        (self.to, hex::encode(self.sum.finalize()))
    }
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}
