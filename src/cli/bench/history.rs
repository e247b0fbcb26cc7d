//! Records the history of a run in a file.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use sloop_checker::{Event, Timestamp, jsonl};
use sloop_loadgen::recorder::{Recorder, UNIQUE_BYTES};
use sloop_loadgen::workload::{OpGenerator, PREFIX_BYTES, tagged_prefix};

use crate::command::CliError;

/// Maximum number of events queued for writing. The benchmark blocks while the queue is full.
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
    pub(super) fn create(
        path: &str,
        value_bytes: usize,
        quorum: u8,
        ttl: Option<Duration>,
    ) -> Result<HistoryWriter, CliError> {
        if value_bytes < UNIQUE_BYTES {
            let reason = format!("with --history, values are unique, and have at least {UNIQUE_BYTES} bytes");
            return Err(CliError::usage(format!("--value-size {value_bytes}: {reason}")));
        }
        let failed = |error: io::Error| CliError::failure(format!("--history {path}: {error}"));
        let file = File::create_new(path).map_err(failed)?;
        let (sender, events) = sync_channel(MAX_QUEUED_EVENTS);
        let writer = Builder::new().name("history".to_owned()).spawn(move || write(file, &events)).map_err(failed)?;
        let prefix = tagged_prefix(getrandom::u64().map_err(|error| CliError::failure(error.to_string()))?);
        Ok(HistoryWriter {
            path: path.to_owned(),
            recorder: Recorder::new(sender, sloop_loadgen::now(), quorum, ttl),
            writer,
            prefix,
        })
    }

    /// Returns the recorder for a phase. Each phase has its own client numbers in the history.
    pub(super) fn recorder(&self, phase: Phase, connections: usize) -> Recorder {
        let connections = u32::try_from(connections).expect("there are fewer connections than ports");
        self.recorder.with_first_client(connections * phase as u32)
    }

    /// Configures the generators so that their keys are unique to this run, and no two values are equal.
    pub(super) fn make_unique(&self, phase: Phase, generators: Vec<OpGenerator>) -> Vec<OpGenerator> {
        let unique = |(thread, generator): (u16, OpGenerator)| generator.unique(self.prefix, phase as u8, thread);
        (0..).zip(generators).map(unique).collect()
    }

    /// Waits until all events have been written.
    pub(super) fn finish(self) -> Result<(), CliError> {
        drop(self.recorder);
        let written = self.writer.join().expect("the history writer does not panic");
        written.map_err(|error| CliError::failure(format!("--history {}: {error}", self.path)))
    }
}

/// A phase of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Preload = 0,
    Measured = 1,
}

fn write(file: File, events: &Receiver<(Timestamp, Event)>) -> io::Result<()> {
    let mut out = BufWriter::new(file);
    writeln!(out, "{}", jsonl::header())?;
    for (time, event) in events {
        writeln!(out, "{}", jsonl::encode_event(time, &event))?;
    }
    out.flush()
}
