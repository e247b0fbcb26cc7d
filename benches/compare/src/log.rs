//! A log with direct I/O and `O_DSYNC`, like sloop's own log. A write is durable when the system call returns.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// Size of the log in bytes. Writes wrap around at the end.
const FILE_BYTES: usize = 64 << 20;

/// Alignment of direct writes, in bytes.
const BLOCK: usize = 4_096;

/// A log file that is preallocated with zeros, so that no write changes its metadata.
#[derive(Debug)]
pub(crate) struct Log {
    file: File,
    offset: usize,
    buffer: Vec<u8>,
}

impl Log {
    /// Creates the log in `directory`.
    pub(crate) fn new(directory: &Path) -> io::Result<Log> {
        let path = directory.join("log");
        let zeros = vec![0; 1 << 20];
        let file = File::create(&path)?;
        for offset in (0..FILE_BYTES).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset as u64)?;
        }
        file.sync_all()?;
        let flags = OFlags::DIRECT | OFlags::DSYNC;
        let file = OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(path)?;
        Ok(Log { file, offset: 0, buffer: vec![] })
    }

    /// Writes durably. `fill` receives a buffer of whole blocks that is at least `bytes` long.
    pub(crate) fn write(&mut self, bytes: usize, fill: impl FnOnce(&mut [u8])) -> io::Result<()> {
        let bytes = bytes.next_multiple_of(BLOCK);
        if self.buffer.len() < bytes + BLOCK {
            self.buffer = vec![0; bytes + BLOCK];
        }
        let aligned = self.buffer.as_ptr().align_offset(BLOCK);
        let buffer = &mut self.buffer[aligned..aligned + bytes];
        fill(buffer);
        if self.offset + bytes > FILE_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(buffer, self.offset as u64)?;
        self.offset += bytes;
        Ok(())
    }
}
