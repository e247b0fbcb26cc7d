//! Reads a dump line by line.

use std::io::{BufRead, BufReader, Read};
use std::{mem, thread, vec};

use sloop_client::Key;
use sloop_wire::types::WallTime;
use tokio::sync::mpsc;

use super::dump_format::{self, Line, SavedValue};
use super::manifest::Manifest;
use crate::command::CliError;

/// Maximum length of a line, which fits the largest possible key with all its siblings.
pub(super) const MAX_LINE_BYTES: u64 = 160 * 1024 * 1024;

/// The start of 1974. As a number of seconds, it is thousands of years away.
const MIN_EXPIRY_MS: u64 = 126_230_400_000;

/// Reads a dump on another thread, so that writes continue while the input is idle.
pub(super) struct BackgroundReader {
    batches: mpsc::Receiver<Vec<Result<Line, CliError>>>,
    batch: vec::IntoIter<Result<Line, CliError>>,
}

impl BackgroundReader {
    pub(super) fn spawn(mut dump: DumpReader<impl Read + Send + 'static>) -> Result<BackgroundReader, CliError> {
        let (sender, batches) = mpsc::channel(1);
        thread::Builder::new().name("input".to_owned()).spawn(move || {
            let mut batch = vec![];
            loop {
                let line = dump.next_line().and_then(|line| dump.check(line));
                let is_last = matches!(line, Ok(Line::Trailer { .. }) | Err(_));
                batch.push(line);
                let may_block = !dump.reader.buffer().trim_ascii_start().contains(&b'\n');
                let is_closed = (is_last || may_block) && sender.blocking_send(mem::take(&mut batch)).is_err();
                if is_last || is_closed {
                    return;
                }
            }
        })?;
        Ok(BackgroundReader { batches, batch: vec::IntoIter::default() })
    }

    /// Returns the next line. It is safe to cancel.
    pub(super) async fn next(&mut self) -> Result<Line, CliError> {
        loop {
            if let Some(line) = self.batch.next() {
                return line;
            }
            let batch = self.batches.recv().await.ok_or_else(|| CliError::failure("the input thread has stopped"))?;
            self.batch = batch.into_iter();
        }
    }
}

/// Reads the keys of a dump and validates its structure.
pub(super) struct DumpReader<R> {
    reader: BufReader<R>,
    line_number: u64,
    line: Vec<u8>,
    /// Number of keys read so far.
    pub(super) keys: u64,
    /// The manifest of the header and, after the last key, that of the trailer.
    pub(super) manifest: Manifest,
}

impl<R: Read> DumpReader<R> {
    /// Reads the header.
    pub(super) fn open(from: R) -> Result<DumpReader<R>, CliError> {
        let reader = BufReader::new(from);
        let mut dump = DumpReader { reader, line_number: 0, line: Vec::new(), keys: 0, manifest: Manifest::default() };
        match dump.parse_line()? {
            Line::Header(manifest) => Ok(DumpReader { manifest, ..dump }),
            _ => Err(dump.error("this is not a dump: the first line must be {\"sloop\":\"dump\",\"format\":1}")),
        }
    }

    pub(super) fn input(&self) -> &R {
        self.reader.get_ref()
    }

    /// Returns the next key with its values, or `None` at the end of a complete dump.
    pub(super) fn next_key(&mut self) -> Result<Option<(Key, Vec<SavedValue>)>, CliError> {
        loop {
            match self.next_line()? {
                Line::Key(key, values) => return Ok(Some((key, values))),
                Line::Trailer { .. } => return Ok(None),
                Line::Header(_) | Line::Cursor(_) => {}
            }
        }
    }

    /// Returns the next line after the header.
    fn next_line(&mut self) -> Result<Line, CliError> {
        let line = self.parse_line()?;
        match &line {
            Line::Header(_) => return Err(self.error("another dump begins here")),
            Line::Key(..) => self.keys += 1,
            Line::Cursor(_) => {}
            Line::Trailer { keys, .. } if *keys != self.keys => {
                return Err(self.error(&format!("the dump has {} keys, but should have {keys}", self.keys)));
            }
            Line::Trailer { manifest, .. } => {
                self.manifest = manifest.clone();
                if self.read_line()? {
                    return Err(self.error("data follows the end of the dump: load one dump at a time"));
                }
            }
        }
        Ok(line)
    }

    /// Rejects the mistakes in a line that was written by hand. A time in seconds would delete its key as expired.
    fn check(&self, line: Line) -> Result<Line, CliError> {
        let Line::Key(key, values) = &line else { return Ok(line) };
        SavedValue::validate_all(key, values).map_err(|reason| self.error(&reason))?;
        match values.iter().filter_map(|saved| saved.expires_at).find(|time| time.0 < MIN_EXPIRY_MS) {
            Some(WallTime(time)) => Err(self.error(&format!(
                "the expiry time {time} is before 1974: give it in milliseconds since 1970, not in seconds, or leave \
                 it out for a value that never expires"
            ))),
            None => Ok(line),
        }
    }

    fn parse_line(&mut self) -> Result<Line, CliError> {
        if !self.read_line()? {
            return Err(self.error("the dump is incomplete: its last line is missing"));
        }
        dump_format::parse(&self.line).map_err(|error| self.error(&error))
    }

    /// Reads the next line that is not blank. Returns false at the end of the input.
    fn read_line(&mut self) -> Result<bool, CliError> {
        while self.read_any_line()? {
            if !self.line.trim_ascii().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_any_line(&mut self) -> Result<bool, CliError> {
        self.line_number += 1;
        self.line.clear();
        match self.reader.by_ref().take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut self.line) {
            Err(error) => Err(self.error(&error.to_string())),
            Ok(bytes) if bytes as u64 > MAX_LINE_BYTES => {
                Err(self.error(&format!("the line is longer than {} MiB", MAX_LINE_BYTES >> 20)))
            }
            Ok(bytes) => Ok(bytes > 0),
        }
    }

    fn error(&self, reason: &str) -> CliError {
        CliError::failure(format!("line {}: {reason}", self.line_number))
    }
}
