//! The thread that writes and reads the node's [`ChangeLog`], and the log's files in `changes/`.
//!
//! Workers queue their commits without waking the thread. It takes them before each read or sync, so a read sees every
//! write that has been acknowledged.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use sloop_lsm::DiskSpace;
use sloop_replication::changes::{LogPage, LogQuery, SegmentName};
use sloop_store::changes::{ChangeLog, CommitKeys, SegmentFiles};
use sloop_wire::timeouts::HUNG_DISK_TIMEOUT;

use crate::clock::Clock;
use crate::log_limit::LogLimit;

/// Interval at which the thread writes the queued commits, and trims the log.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum memory of the queued commits. If the thread falls further behind, the log is discarded.
const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;

/// The directory of a change log. A segment's name is `BOOT-INDEX`.
#[derive(Debug)]
pub struct ChangeDir {
    path: PathBuf,
    /// The segment that was created last.
    newest: Option<(SegmentName, File)>,
}

impl ChangeDir {
    /// Returns a handle to the directory, which is created with its first segment.
    pub fn new(path: PathBuf) -> ChangeDir {
        ChangeDir { path, newest: None }
    }

    /// Runs a file operation, and explains its error.
    fn with_path<T>(
        &self,
        verb: &str,
        name: SegmentName,
        run: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<T, String> {
        let path = self.path.join(format!("{}-{}", name.boot, name.index));
        run(&path).map_err(|error| format!("cannot {verb} {}: {error}", path.display()))
    }

    /// Like [`ChangeDir::with_path`], with the open file. The newest segment needs no further descriptor.
    fn with_file<T>(
        &self,
        verb: &str,
        name: SegmentName,
        run: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<T, String> {
        self.with_path(verb, name, |path| match &self.newest {
            Some((newest, file)) if *newest == name => run(file),
            _ => run(&File::open(path)?),
        })
    }
}

impl SegmentFiles for ChangeDir {
    fn list(&mut self) -> Result<Vec<SegmentName>, String> {
        let failed = |error| format!("cannot list {}: {error}", self.path.display());
        let mut names = Vec::new();
        if self.path.exists() {
            for entry in fs::read_dir(&self.path).map_err(failed)? {
                names.extend(entry.map_err(failed)?.file_name().to_str().and_then(parse_name));
            }
        }
        Ok(names)
    }

    fn read(&mut self, name: SegmentName, offset: u64, max_bytes: usize) -> Result<Vec<u8>, String> {
        if self.with_path("read", name, Path::try_exists) == Ok(false) {
            return Ok(Vec::new());
        }
        self.with_file("read", name, |mut file| {
            let mut bytes = Vec::with_capacity(max_bytes.min(file.metadata()?.len() as usize));
            file.seek(SeekFrom::Start(offset))?;
            file.take(max_bytes as u64).read_to_end(&mut bytes)?;
            Ok(bytes)
        })
    }

    fn create(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String> {
        self.newest = None;
        let file = self.with_path("create", name, |path| {
            if !self.path.exists() {
                fs::create_dir(&self.path)?;
                File::open(self.path.join(".."))?.sync_all()?;
            }
            let mut file = File::options().read(true).append(true).create_new(true).open(path)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            File::open(&self.path)?.sync_all()?;
            Ok(file)
        })?;
        self.newest = Some((name, file));
        Ok(())
    }

    fn append(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String> {
        self.with_file("write", name, |mut file| file.write_all(bytes))
    }

    fn sync(&mut self, name: SegmentName) -> Result<(), String> {
        self.with_file("sync", name, File::sync_data)
    }

    fn remove(&mut self, name: SegmentName) -> Result<(), String> {
        self.newest.take_if(|(newest, _)| *newest == name);
        self.with_path("delete", name, |path| match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        })
    }

    fn sync_removals(&mut self) -> Result<(), String> {
        match File::open(&self.path).and_then(|dir| dir.sync_all()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|error| format!("cannot sync {}: {error}", self.path.display())),
        }
    }
}

fn parse_name(name: &str) -> Option<SegmentName> {
    let (boot, index) = name.split_once('-')?;
    Some(SegmentName { boot: boot.parse().ok()?, index: index.parse().ok()? })
}

/// The state of a change log, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeLogStats {
    /// Size of the segments on disk.
    pub bytes: u64,
    /// How far back the log has all changes.
    pub age: Duration,
    /// Number of times that the log was discarded since the node started.
    pub failures: u64,
}

enum Job {
    Read(LogQuery, Box<dyn FnOnce(Option<LogPage>) + Send>),
    Discard(Box<dyn FnOnce() + Send>),
    /// A sync has been queued.
    Wake,
    Stop,
}

#[derive(Default)]
struct Shared {
    queued_bytes: AtomicUsize,
    /// Whether a commit was dropped because the queue was full.
    has_overflowed: AtomicBool,
    /// Whether a flush has given up on a sync that is still not complete.
    is_hung: AtomicBool,
    bytes: AtomicU64,
    age_ms: AtomicU64,
    failures: AtomicU64,
}

/// A handle to the thread of a change log. Only [`ChangeLogHandle::sync`] blocks.
#[derive(Clone)]
pub struct ChangeLogHandle {
    commits: flume::Sender<CommitKeys>,
    /// The flushes that wait for a sync. They come before the queued reads.
    syncs: flume::Sender<flume::Sender<()>>,
    jobs: flume::Sender<Job>,
    shared: Arc<Shared>,
}

impl ChangeLogHandle {
    /// Starts the thread, which keeps changes for `retention` as far as the free `space` allows.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(
        log: ChangeLog<ChangeDir>,
        retention: Duration,
        clock: Clock,
        space: Arc<DiskSpace>,
    ) -> io::Result<(ChangeLogHandle, JoinHandle<()>)> {
        let (commit_sender, commits) = flume::unbounded();
        let (sync_sender, syncs) = flume::unbounded();
        let (job_sender, jobs) = flume::unbounded();
        let shared = Arc::new(Shared::default());
        let writer = Writer { log, retention, clock, space, commits, shared: Arc::clone(&shared), is_failing: false };
        let thread = Builder::new().name("changes".to_owned()).spawn(move || writer.run(&syncs, &jobs))?;
        Ok((ChangeLogHandle { commits: commit_sender, syncs: sync_sender, jobs: job_sender, shared }, thread))
    }

    /// Queues the keys of a group commit.
    pub fn append(&self, commit: CommitKeys) {
        if self.shared.queued_bytes.load(Relaxed) > MAX_QUEUED_BYTES {
            return self.shared.has_overflowed.store(true, SeqCst);
        }
        self.shared.queued_bytes.fetch_add(commit.bytes(), Relaxed);
        // The thread outlives the workers.
        let _ = self.commits.send(commit);
    }

    /// Reads the log, and calls `on_page` on its thread, with `None` after an I/O error.
    pub fn read(&self, query: LogQuery, on_page: impl FnOnce(Option<LogPage>) + Send + 'static) {
        let _ = self.jobs.send(Job::Read(query, Box::new(on_page)));
    }

    /// Discards the log, because the node cannot store the writes that a layout change needs in it. Calls
    /// `on_durable` on the log's thread, unless that has failed.
    pub fn discard(&self, on_durable: impl FnOnce() + Send + 'static) {
        let _ = self.jobs.send(Job::Discard(Box::new(on_durable)));
    }

    /// Waits until the queued commits are durable, unless the log hangs. A crash may then cost the log, but no write
    /// has to wait for it.
    pub fn sync(&self) {
        let (done, synced) = flume::bounded(1);
        let _ = self.syncs.send(done);
        let _ = self.jobs.send(Job::Wake);
        if !self.shared.is_hung.load(Relaxed) && synced.recv_timeout(HUNG_DISK_TIMEOUT).is_err() {
            self.shared.is_hung.store(true, Relaxed);
        }
    }

    /// Makes the thread sync the log and exit.
    pub fn stop(&self) {
        let _ = self.jobs.send(Job::Stop);
    }

    /// Returns the state of the log as of its last write.
    pub fn stats(&self) -> ChangeLogStats {
        let Shared { bytes, age_ms, failures, .. } = &*self.shared;
        let age = Duration::from_millis(age_ms.load(Relaxed));
        ChangeLogStats { bytes: bytes.load(Relaxed), age, failures: failures.load(Relaxed) }
    }
}

struct Writer {
    log: ChangeLog<ChangeDir>,
    retention: Duration,
    clock: Clock,
    space: Arc<DiskSpace>,
    commits: flume::Receiver<CommitKeys>,
    shared: Arc<Shared>,
    /// Whether the log has failed, and has not been started again.
    is_failing: bool,
}

impl Writer {
    fn run(mut self, syncs: &flume::Receiver<flume::Sender<()>>, jobs: &flume::Receiver<Job>) {
        let mut maintain_at = self.clock.instant();
        let mut read_errors = LogLimit::per_minute(1);
        loop {
            let job = jobs.recv_timeout(maintain_at.since(self.clock.instant()));
            let flushes = syncs.drain();
            self.take_commits();
            for done in flushes {
                self.log.sync();
                // The flush may have stopped waiting.
                let _ = done.send(());
            }
            self.shared.is_hung.store(false, Relaxed);
            match job {
                Ok(Job::Read(query, on_page)) => {
                    let page = self.log.read(&query);
                    if let Err(reason) = &page
                        && read_errors.admit(()).is_some()
                    {
                        tracing::warn!(%reason, "cannot read the change log: consumers continue with other nodes");
                    }
                    on_page(page.ok());
                }
                Ok(Job::Discard(on_durable)) => {
                    if self.log.discard_durably("the node cannot store the writes that it has missed".to_owned()) {
                        on_durable();
                    }
                }
                Ok(Job::Stop) | Err(flume::RecvTimeoutError::Disconnected) => return self.log.sync(),
                Ok(Job::Wake) | Err(flume::RecvTimeoutError::Timeout) => {}
            }
            if self.clock.instant() >= maintain_at {
                self.maintain();
                maintain_at = self.clock.instant() + WRITE_INTERVAL;
            }
        }
    }

    fn take_commits(&mut self) {
        for commit in self.commits.drain() {
            self.shared.queued_bytes.fetch_sub(commit.bytes(), Relaxed);
            self.log.append(&commit);
        }
        if self.shared.has_overflowed.swap(false, SeqCst) {
            self.log.discard("the disk does not keep up with it".to_owned());
        }
    }

    fn maintain(&mut self) {
        let now = self.clock.now().wall;
        self.log.maintain(now, self.retention, self.space.headroom());
        if let Some(reason) = self.log.take_failure()
            && !self.is_failing
        {
            self.shared.failures.fetch_add(1, Relaxed);
            tracing::warn!(%reason, "discarded the change log: cursors expire if that also happens on other nodes");
        }
        let complete_since = self.log.complete_since();
        self.is_failing = complete_since.is_none();
        self.shared.bytes.store(self.log.bytes(), Relaxed);
        self.shared.age_ms.store(complete_since.map_or(0, |since| now.0.saturating_sub(since.0)), Relaxed);
    }
}
