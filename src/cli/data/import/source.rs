//! Runs the passes over a source on another thread.

use std::sync::Arc;
use std::time::Duration;
use std::{mem, thread};

use sloop_client::Key;
use sloop_wire::message::SavedValue;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::findings::Findings;
use super::item::{Pass, Visit};
use super::records::Records;
use super::scan::Scan;
use super::server::Server;
use crate::command::{CliError, PROGRESS_INTERVAL, print_stderr};

/// Limits on the keys that are handed over together, and on the size of their values.
const MAX_BATCH_KEYS: usize = 256;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How long a pass runs before it first reports its progress.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

pub(super) type Batch = Vec<(Key, Vec<SavedValue>)>;

pub(super) enum Source {
    /// A server, and how many keys it had evicted before the import.
    Redis(Server, u64),
    Records(Records),
}

/// A pass in progress.
pub(super) struct Reader {
    batches: mpsc::Receiver<Batch>,
    result: oneshot::Receiver<Result<Findings, CliError>>,
}

impl Reader {
    /// Starts a pass, which reports its progress with `verb`. Only [`Pass::Copy`] yields batches.
    pub(super) fn spawn(
        source: &Arc<Source>,
        pass: Pass,
        verb: &'static str,
        earlier: Findings,
    ) -> Result<Reader, CliError> {
        let source = Arc::clone(source);
        let (batch_sender, batches) = mpsc::channel(1);
        let (result_sender, result) = oneshot::channel();
        thread::Builder::new().name("input".to_owned()).spawn(move || {
            // The receiver is gone if the command has failed.
            let _ = result_sender.send(source.run(pass, verb, earlier, batch_sender));
        })?;
        Ok(Reader { batches, result })
    }

    pub(super) async fn next_batch(&mut self) -> Option<Batch> {
        self.batches.recv().await
    }

    /// Waits for the end of the pass. Its batches must have been taken.
    pub(super) async fn finish(self) -> Result<Findings, CliError> {
        self.result.await.map_err(|_| CliError::failure("the input thread has stopped"))?
    }
}

impl Source {
    fn run(
        &self,
        pass: Pass,
        verb: &str,
        earlier: Findings,
        batches: mpsc::Sender<Batch>,
    ) -> Result<Findings, CliError> {
        let total = if earlier.keys > 0 { format!(" of {}", earlier.keys) } else { String::new() };
        let mut findings = earlier.next_pass(pass, matches!(self, Source::Redis(..)));
        let send = |batch| batches.blocking_send(batch).map_err(|_| CliError::failure("the import has stopped"));
        let (mut batch, mut bytes, mut due) = (vec![], 0, Instant::now() + PROGRESS_DELAY);
        let evicted = self.read(pass, &mut |item| {
            if Instant::now() >= due {
                print_stderr(&format!("sloop: {verb}: {}{total} keys", findings.keys));
                due = Instant::now() + PROGRESS_INTERVAL;
            }
            if let Some((key, values)) = findings.add(item)
                && pass == Pass::Copy
            {
                bytes += values.iter().map(SavedValue::bytes).sum::<usize>();
                batch.push((key, values));
            }
            if batch.len() == MAX_BATCH_KEYS || bytes >= MAX_BATCH_BYTES {
                bytes = 0;
                send(mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        send(batch)?;
        findings.finish(evicted);
        Ok(findings)
    }

    /// Visits every item, and returns how many keys the source has evicted since the import started.
    fn read(&self, pass: Pass, visit: Visit) -> Result<u64, CliError> {
        let (server, evicted_before) = match self {
            Source::Records(records) => return records.read(pass, visit).map(|()| 0),
            Source::Redis(server, evicted) => (server, *evicted),
        };
        let mut session = server.connect()?;
        for database in session.databases.clone() {
            let scan = Scan::start(&mut session, database, server.target(database), pass);
            let mut scan = scan.map_err(|error| server.error(&error))?;
            while let Some(items) = scan.next_items().map_err(|error| server.error(&error))? {
                items.into_iter().try_for_each(&mut *visit)?;
            }
        }
        let stats = session.current_info("stats").map_err(|error| server.error(&error))?;
        Ok(stats.number("evicted_keys").saturating_sub(evicted_before))
    }
}
