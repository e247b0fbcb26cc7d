//! Records the history of a run in a file.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

use sloop_checker::{Event, Timestamp, jsonl};
use sloop_loadgen::recorder::{Recorder, UNIQUE_BYTES};
use sloop_loadgen::workload::{OpGenerator, PREFIX_BYTES};

use crate::command::CliError;

/// Maximum number of events that wait to be written. At this limit, the run waits.
const MAX_QUEUED_EVENTS: usize = 1 << 16;

/// Writes the history of one run.
#[derive(Debug)]
pub(super) struct HistoryWriter {
    path: String,
    recorder: Recorder,
    writer: JoinHandle<io::Result<()>>,
    /// The prefix of all keys of this run.
    prefix: [u8; PREFIX_BYTES],
}

impl HistoryWriter {
    /// Creates the file. Fails if it exists, or if values of this size are too short to be unique.
    pub(super) fn create(path: &str, value_bytes: usize) -> Result<HistoryWriter, CliError> {
        if value_bytes < UNIQUE_BYTES {
            let why = format!("with --history, values are unique, and have at least {UNIQUE_BYTES} bytes");
            return Err(CliError::usage(format!("--value-size {value_bytes}: {why}")));
        }
        let failed = |error: io::Error| CliError::failure(format!("--history {path}: {error}"));
        let file = File::create_new(path).map_err(failed)?;
        let (to, events) = sync_channel(MAX_QUEUED_EVENTS);
        let writer = Builder::new().name("history".to_owned()).spawn(move || write(jsonl, &events)).map_err(failed)?;
        let prefix = prefix(getrandom::u64().map_err(|error| CliError::failure(error.to_string()))?);
        Ok(HistoryWriter { path: path.to_owned(), recorder: Recorder::new(to, clock()), writer, prefix })
    }

    /// The recorder of a pass over the keys. Each pass has its own clients in the history.
    pub(super) fn recorder(&self, pass: Phase, connections: usize) -> Recorder {
        let connections = u32::try_from(connections).expect("there are fewer connections than ports");
        self.recorder.with_first_client(connections * pass as u32)
    }

    /// Makes the keys unique to this run, and all values unique.
    pub(super) fn make_unique(&self, pass: Phase, sources: Vec<OpGenerator>) -> Vec<OpGenerator> {
        let unique = |(thread, source): (u16, OpGenerator)| source.unique(self.prefix, pass as u8, thread);
        (0..).zip(sources).map(unique).collect()
    }

    /// Waits until everything is written.
    pub(super) fn finish(self) -> Result<(), CliError> {
        drop(self.recorder);
        let written = self.writer.join().expect("the writer ends without a panic");
        written.map_err(|error| CliError::failure(format!("--history {}: {error}", self.path)))
    }
}

/// A pass over the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Preload = 0,
    Measured = 1,
}

fn write(file: File, events: &Receiver<(Timestamp, Event)>) -> io::Result<()> {
    let mut out = BufWriter::new(jsonl);
    writeln!(out, "{}", jsonl::header())?;
    for (at, event) in events {
        writeln!(out, "{}", jsonl::encode_event(at, &event))?;
    }
    out.flush()
}

/// Four capital letters, because keys of runs without a history begin with small letters.
fn prefix(drawn: u64) -> [u8; PREFIX_BYTES] {
    let mut left = drawn;
    [0; PREFIX_BYTES].map(|_| {
        let letter = b'A' + (left % 26) as u8;
        left /= 26;
        letter
    })
}

#[expect(clippy::disallowed_methods, reason = "the moments of a history count from here")]
fn clock() -> Instant {
    Instant::now()
}
