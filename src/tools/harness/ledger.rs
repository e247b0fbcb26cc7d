//! Writes new keys all the time, and checks that a chain of incremental backups has those that were acknowledged.
//!
//! The history checker expects a read to see only full writes. A backup must have the sloppy ones too.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sloop_client::{Client, Key};
use tokio::time::sleep;

use crate::backup_file::parse;
use crate::{Error, POLL_INTERVAL, Result, TestRun, try_join_all};

/// The prefix of the ledger's keys, which are not part of the history.
pub(crate) const PREFIX: &str = "ledger:";

const WRITERS: usize = 4;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Time from the end of one backup to the start of the next.
const BACKUP_INTERVAL: Duration = Duration::from_secs(2);

/// The results of the incremental backups.
#[derive(Clone, Copy, Debug, Default)]
pub struct IncrementalBackups {
    /// Number of attempts.
    pub attempts: u64,
    /// Number of those that have succeeded, and were checked.
    pub complete: u64,
    /// Number of attempts during which at most one node was faulty.
    pub mild_attempts: u64,
    /// Number of those that have succeeded.
    pub mild_complete: u64,
    /// The duration of the slowest attempt.
    pub slowest: Duration,
    /// Number of writes that a fallback has helped to acknowledge.
    pub sloppy_writes: u64,
}

/// The acknowledged writes, and the chain of backups.
pub(crate) struct Ledger {
    dir: PathBuf,
    /// The keys in the order of their acknowledgements.
    acked: RefCell<Vec<Key>>,
    /// The newest backup, and the keys that its chain restores.
    newest: RefCell<Option<PathBuf>>,
    restored: RefCell<BTreeSet<Key>>,
    files: Cell<u64>,
    pub(crate) results: RefCell<IncrementalBackups>,
}

impl Ledger {
    /// Creates a ledger whose backups are in a subdirectory of `dir`.
    pub(crate) fn new(dir: &Path) -> Ledger {
        let (acked, newest, restored, files, results) = Default::default();
        Ledger { dir: dir.join("ledger"), acked, newest, restored, files, results }
    }

    /// Writes keys and takes backups until the run is over.
    pub(crate) async fn run(&self, run: &TestRun<'_>) -> Result<()> {
        let writers = try_join_all((0..WRITERS).map(|writer| self.write(run, writer)));
        tokio::try_join!(writers, self.take_backups(run)).map(drop)
    }

    async fn write(&self, run: &TestRun<'_>, writer: usize) -> Result<()> {
        let mut client = None;
        let mut number = 0;
        while !run.is_over() {
            sleep(WRITE_INTERVAL).await;
            let Some(connected) = &client else {
                client = Client::connect(addresses(run, writer).as_str()).await.ok();
                continue;
            };
            number += 1;
            let key = Key::new(format!("{PREFIX}{writer}:{number}")).expect("a short key");
            if let Ok(written) = connected.put(&key, "entry").await {
                self.results.borrow_mut().sloppy_writes += u64::from(written.quorum.fallbacks > 0);
                self.acked.borrow_mut().push(key);
            }
        }
        Ok(())
    }

    async fn take_backups(&self, run: &TestRun<'_>) -> Result<()> {
        while !run.is_over() {
            sleep(BACKUP_INTERVAL).await;
            let is_incremental = self.newest.borrow().is_some();
            let started = run.log.elapsed();
            let mut is_mild = true;
            let watch_faults = async {
                loop {
                    is_mild &= run.active_faults.get() + usize::from(run.is_change_disruptive.get()) <= 1;
                    sleep(POLL_INTERVAL).await;
                }
            };
            let result = tokio::select! {
                biased;
                result = watch_faults => result,
                result = self.take_backup(run) => result,
            };
            let is_complete = result.is_ok();
            match result {
                Err(Error::Retryable(reason)) => {
                    run.log.progress(&format!("a backup of the ledger failed: {reason}"))?
                }
                result => result?,
            }
            if is_incremental {
                let mut results = self.results.borrow_mut();
                results.attempts += 1;
                results.complete += u64::from(is_complete);
                results.mild_attempts += u64::from(is_mild);
                results.mild_complete += u64::from(is_mild && is_complete);
                results.slowest = results.slowest.max(run.log.elapsed() - started);
            }
        }
        Ok(())
    }

    /// Extends the chain or starts one, and checks it. Returns [`Error::Retryable`] if the command fails.
    pub(crate) async fn take_backup(&self, run: &TestRun<'_>) -> Result<()> {
        fs::create_dir_all(&self.dir)?;
        self.files.update(|count| count + 1);
        let path = self.dir.join(self.files.get().to_string());
        let (name, addresses) = (path.to_string_lossy(), addresses(run, self.files.get() as usize));
        let since = self.newest.borrow().as_ref().map(|newest| newest.to_string_lossy().into_owned());
        let mut args = vec!["backup", "create", &name, "--prefix", PREFIX, "--addr", &addresses];
        args.extend(since.iter().flat_map(|since| ["--since", since]));

        let acked = self.acked();
        let result = run.run_cli(0, &args).await;
        if matches!(&result, Err(Error::Retryable(reason)) if reason.contains("has expired")) {
            self.newest.take();
        }
        let summary = result?;
        run.log.event(summary.trim())?;

        let mut restored = self.restored.borrow_mut();
        if !summary.contains("changed since") {
            restored.clear();
        }
        for (key, values) in parse(File::open(&path)?)? {
            if values.is_empty() {
                restored.remove(&key);
            } else {
                restored.insert(key);
            }
        }
        self.check(acked, &name, |key| restored.contains(key))?;
        self.newest.replace(Some(path.clone()));
        Ok(())
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn acked(&self) -> usize {
        self.acked.borrow().len()
    }

    /// Checks that a backup has the writes that had been `acked` when it started.
    pub(crate) fn check(&self, acked: usize, backup: &str, has: impl Fn(&Key) -> bool) -> Result<()> {
        let keys = self.acked.borrow();
        let missing = Vec::from_iter(keys[..acked].iter().filter(|key| !has(key)));
        let Some(first) = missing.first() else { return Ok(()) };
        Err(Error::Failed(format!("{backup} lacks {} of {acked} acknowledged writes, such as {first}", missing.len())))
    }
}

/// Returns the addresses of all members, starting with one that depends on `turn`.
pub(crate) fn addresses(run: &TestRun<'_>, turn: usize) -> String {
    let mut addresses = Vec::from_iter(run.addresses().iter().map(ToString::to_string));
    let first = turn % addresses.len();
    addresses.rotate_left(first);
    addresses.join(",")
}
