//! Runs the passes over a source on another thread, and keeps count of what they find.

use std::sync::Arc;
use std::time::Duration;
use std::{mem, thread};

use sloop_client::Key;
use sloop_resp::Database;
use sloop_wire::message::SavedValue;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::item::{Item, Pass, Visit, expires_at, now};
use super::records::Records;
use super::scan::Scan;
use super::server::Server;
use crate::command::{CliError, PROGRESS_INTERVAL, print_stderr};
use crate::data::key_set::KeySet;

/// Limits on the keys that are handed over together, and on the size of their values.
const MAX_BATCH_KEYS: usize = 256;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How long a pass runs before it first reports its progress.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

pub(super) type Batch = Vec<(Key, Vec<SavedValue>)>;

pub(super) enum Source {
    Redis(Server),
    Records(Records),
}

/// What a pass has found.
#[derive(Default)]
pub(super) struct Findings {
    /// Number of keys that sloop can hold, and how many of those are known to have expired.
    pub(super) keys: u64,
    pub(super) expired: u64,
    /// Number of keys that it cannot hold.
    pub(super) unsupported: u64,
    /// The unsupported keys that any pass has named.
    named: KeySet,
    /// The keys of a server that were copied.
    copied: KeySet,
}

/// The databases that a server is authoritative for.
pub(super) struct Scope(pub(super) Vec<Database>);

impl Scope {
    /// Returns a prefix of all their keys.
    pub(super) fn prefix(&self) -> &'static [u8] {
        if let [only] = self.0[..] { only.prefix() } else { b"=db" }
    }

    /// Returns whether a key of the cluster is in one of the databases, but was not copied from the source.
    pub(super) fn is_extra(&self, key: &Key, findings: &Findings) -> bool {
        Database::of(key).is_some_and(|database| self.0.contains(&database)) && !findings.copied.contains(key)
    }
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
        let mut findings = Findings { named: earlier.named, ..Findings::default() };
        // A scan may return a key twice.
        let is_scan = pass == Pass::Copy && matches!(self, Source::Redis(_));
        let send = |batch| batches.blocking_send(batch).map_err(|_| CliError::failure("the import has stopped"));
        let (mut batch, mut bytes, mut due) = (vec![], 0, Instant::now() + PROGRESS_DELAY);
        self.read(pass, &mut |item| {
            if Instant::now() >= due {
                print_stderr(&format!("sloop: {verb}: {}{total} keys", findings.keys));
                due = Instant::now() + PROGRESS_INTERVAL;
            }
            match item {
                Item::Unsupported { name, reason } => {
                    findings.unsupported += 1;
                    if findings.named.insert(&name) {
                        print_stderr(&format!("sloop: unsupported: {name}: {reason}"));
                    }
                }
                Item::Key(key, _) if is_scan && !findings.copied.insert(&key) => {}
                Item::Key(key, values) => {
                    findings.keys += 1;
                    findings.expired += u64::from(expires_at(&values).is_some_and(|time| time <= now()));
                    if pass == Pass::Copy {
                        bytes += values.iter().map(SavedValue::bytes).sum::<usize>();
                        batch.push((key, values));
                    }
                }
            }
            if batch.len() == MAX_BATCH_KEYS || bytes >= MAX_BATCH_BYTES {
                bytes = 0;
                send(mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        send(batch)?;
        Ok(findings)
    }

    fn read(&self, pass: Pass, visit: Visit) -> Result<(), CliError> {
        let server = match self {
            Source::Records(records) => return records.read(pass, visit),
            Source::Redis(server) => server,
        };
        let mut session = server.connect()?;
        for database in session.databases.clone() {
            let mut scan = Scan::start(&mut session, database, pass).map_err(|error| server.error(&error))?;
            while let Some(items) = scan.next_items().map_err(|error| server.error(&error))? {
                items.into_iter().try_for_each(&mut *visit)?;
            }
        }
        Ok(())
    }
}
