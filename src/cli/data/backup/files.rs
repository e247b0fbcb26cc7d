//! Writes the files of a backup.
//!
//! Keys are split into files by the first hexadecimal digit of their hash, and then by size. The same data therefore
//! produces identical files, regardless of how many tasks write them.

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use sloop_client::Entry;

use super::directory::{HashingWriter, create, file_name, publish};
use super::manifest::BackupFile;
use crate::command::CliError;
use crate::data::dump::DumpWriter;
use crate::data::run::Output;

/// Writes keys to backup files. The keys must arrive in hash order.
pub(super) struct BackupWriter {
    dir: PathBuf,
    /// The size at which the next file is started.
    max_file_bytes: u64,
    current: Option<OpenFile>,
    finished: Vec<BackupFile>,
}

struct OpenFile {
    digit: u64,
    number: u32,
    dump: DumpWriter<BufWriter<HashingWriter<File>>>,
}

impl BackupWriter {
    pub(super) fn new(dir: &Path, max_file_bytes: u64) -> BackupWriter {
        BackupWriter { dir: dir.to_owned(), max_file_bytes, current: None, finished: vec![] }
    }

    pub(super) async fn write(&mut self, entry: &Entry) -> Result<(), CliError> {
        let digit = entry.key().ring_hash() >> 60;
        let last = self.current.as_ref().filter(|open| open.digit == digit);
        let number = last.map_or(0, |open| open.number + u32::from(open.dump.bytes >= self.max_file_bytes));
        if last.is_none_or(|open| open.number < number) {
            self.close().await?;
            let name = file_name(digit, number);
            let file = BufWriter::new(HashingWriter::new(create(&self.dir, &name)?));
            self.current = Some(OpenFile { digit, number, dump: DumpWriter::new(Output::new(&name, file))? });
        }
        self.current.as_mut().expect("a file is open").dump.write(entry)
    }

    /// Closes the last file, and returns all files.
    pub(super) async fn finish(mut self) -> Result<Vec<BackupFile>, CliError> {
        self.close().await?;
        Ok(self.finished)
    }

    async fn close(&mut self) -> Result<(), CliError> {
        let Some(OpenFile { digit, number, mut dump }) = self.current.take() else { return Ok(()) };
        dump.finish()?;
        let name = file_name(digit, number);
        let DumpWriter { keys, bytes, .. } = dump;
        let file = dump.into_inner().into_inner().map_err(CliError::for_path(&self.dir.join(&name)))?;
        let (file, sha256) = file.finish();
        publish(file, &self.dir, &name).await?;
        self.finished.push(BackupFile { name, keys, bytes, sha256 });
        Ok(())
    }
}
