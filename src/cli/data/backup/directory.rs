//! The directory of a backup, and files in it with their checksums. A file has a temporary name until it is complete.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::command::CliError;

/// Creates the directory of a backup. Fails if it holds anything but the `lost+found` of a new file system.
pub(super) fn create_empty(dir: &Path) -> Result<(), CliError> {
    let entries = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir));
    let is_empty = entries.map(|mut all| all.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")));
    match is_empty.map_err(CliError::for_path(dir))? {
        true => Ok(()),
        false => Err(CliError::failure(format!(
            "{} is not empty: choose a new directory, or delete this one if its backup was interrupted",
            dir.display()
        ))),
    }
}

/// The name of the `number`th file with keys whose hashes start with this hexadecimal digit.
pub(super) fn file_name(digit: u64, number: u32) -> String {
    format!("{digit:x}-{number:05}.jsonl")
}

/// Whether a backup can have a file of this name.
pub(super) fn is_file_name(text: &str) -> bool {
    let parts = text.strip_suffix(".jsonl").and_then(|stem| stem.split_once('-'));
    let numbers = parts.and_then(|(digit, number)| u64::from_str_radix(digit, 16).ok().zip(number.parse().ok()));
    numbers.is_some_and(|(digit, number)| file_name(digit, number) == text)
}

/// Opens a file of a backup for reading. A backup may come from anywhere, so only regular files are accepted: a link
/// could lead out of the directory, and a FIFO or a device may never end.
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

/// Syncs a file and gives it its name, durably.
pub(super) async fn publish(file: File, dir: &Path, name: &str) -> Result<(), CliError> {
    let (from, to, folder) = (temp_path(dir, name), dir.join(name), dir.to_owned());
    let publish = move || {
        file.sync_all()?;
        fs::rename(from, to)?;
        File::open(folder)?.sync_all()
    };
    spawn_blocking(publish).await?.map_err(CliError::for_path(&dir.join(name)))
}

fn temp_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.tmp"))
}

/// Passes bytes on, and computes their SHA-256.
pub(super) struct HashingWriter<W> {
    inner: W,
    hasher: Sha256,
}

impl<W> HashingWriter<W> {
    pub(super) fn new(to: W) -> HashingWriter<W> {
        HashingWriter { inner: to, hasher: Sha256::new() }
    }

    /// Also returns the SHA-256 of all bytes, in hexadecimal digits.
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
