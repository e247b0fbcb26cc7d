//! File operations in a backup directory. A file has a temporary name until it is complete and fsynced.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::command::CliError;

/// Creates a backup directory. Fails if it already contains anything other than `lost+found`.
pub(super) fn create_empty(dir: &Path) -> Result<(), CliError> {
    let mut entries = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir)).map_err(CliError::for_path(dir))?;
    if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
        return Ok(());
    }
    Err(CliError::failure(format!(
        "{} is not empty: choose a new directory, or delete this one if its backup was interrupted",
        dir.display()
    )))
}

/// Returns the name of the `number`th file for the keys whose hashes start with this hexadecimal digit.
pub(super) fn file_name(digit: u64, number: u32) -> String {
    format!("{digit:x}-{number:05}.jsonl")
}

/// Returns whether this is a valid name for a backup file.
pub(super) fn is_file_name(text: &str) -> bool {
    let parts = text.strip_suffix(".jsonl").and_then(|stem| stem.split_once('-'));
    let numbers = parts.and_then(|(digit, number)| u64::from_str_radix(digit, 16).ok().zip(number.parse().ok()));
    numbers.is_some_and(|(digit, number)| file_name(digit, number) == text)
}

/// Opens a backup file for reading. A backup is untrusted, so only regular files are accepted: a symbolic link could
/// lead out of the directory, and a FIFO or a device may never end.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Err(Errno::LOOP) => return Err(io::Error::other("it is a symbolic link, not a regular file")),
        opened => File::from(opened?),
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(file)
}

/// Creates a file under a temporary name.
pub(super) fn create(dir: &Path, name: &str) -> Result<File, CliError> {
    File::create_new(temp_path(dir, name)).map_err(CliError::for_path(&dir.join(name)))
}

/// Fsyncs a file, renames it to its final name, and fsyncs the directory.
pub(super) async fn publish(file: File, dir: &Path, name: &str) -> Result<(), CliError> {
    let from = temp_path(dir, name);
    let to = dir.join(name);
    let parent = dir.to_owned();
    let publish = move || {
        file.sync_all()?;
        fs::rename(from, to)?;
        File::open(parent)?.sync_all()
    };
    spawn_blocking(publish).await?.map_err(CliError::for_path(&dir.join(name)))
}

fn temp_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.tmp"))
}

/// A writer that computes the SHA-256 of everything written through it.
pub(super) struct HashingWriter<W> {
    inner: W,
    hasher: Sha256,
}

impl<W> HashingWriter<W> {
    pub(super) fn new(inner: W) -> HashingWriter<W> {
        HashingWriter { inner, hasher: Sha256::new() }
    }

    /// Returns the inner writer and the SHA-256 in hexadecimal.
    pub(super) fn finish(self) -> (W, String) {
        (self.inner, hex::encode(self.hasher.finalize()))
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
