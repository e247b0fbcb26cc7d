//! The I/O thread of a worker. Calls into the LSM tree block, so this thread serves the worker's cache misses and
//! scans, and flushes its memtables.
//!
//! Point reads do not wait for a flush to finish: the thread serves them after every 512 flushed entries.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::ids::ScanId;
use sloop_protocol::io::{Scan, ScanPage, Unreadable};
use sloop_store::{DiskError, Flush, PartitionKey, QueueRead, UnflushedKey};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key};

use super::maintenance::MaintenanceCommand;
use super::priority::{IO_THREAD_NICE, lower_priority};
use crate::clock::Clock;
use crate::storage::lsm::{Lsm, LsmError};

/// A job that a worker submits to its I/O thread.
#[derive(Debug)]
pub enum IoJob {
    /// Read keys that missed the cache.
    Fetch(Vec<Key>),
    /// Read a page of keys. `unflushed` holds the unflushed entries to merge with the LSM tree, sorted by key.
    Scan { id: ScanId, scan: Scan, unflushed: Vec<UnflushedKey> },
    /// Read a page of a garbage collection queue.
    ReadQueue(QueueRead),
    /// Write a frozen memtable to the LSM tree.
    Flush(Arc<Flush>),
    /// The worker has exited.
    Exit,
}

/// A key and its versions in the LSM tree.
pub type Fetched = (Key, Result<Option<Arc<VersionSet>>, Unreadable>);

/// The result of an [`IoJob`].
#[derive(Debug)]
pub enum IoCompletion {
    /// The results for some or all keys of a fetch, in the order requested.
    Fetched { fetched: Vec<Fetched>, elapsed: Duration },
    /// A page of keys.
    Scanned { id: ScanId, page: Result<ScanPage, Unreadable> },
    /// A page of a garbage collection queue.
    QueueRead { partition: Partition, page: Result<QueuePage, Unreadable> },
    /// A flush has completed.
    Flushed { outcome: Result<(), DiskError>, elapsed: Duration },
}

/// The I/O thread of one worker.
pub struct IoThread {
    pub core: CoreId,
    pub clock: Clock,
    pub ring: Ring,
    pub lsm: Lsm,
    /// The job queue. The thread exits when the sender is dropped.
    pub jobs: flume::Receiver<IoJob>,
    pub maintenance: flume::Sender<MaintenanceCommand>,
    pub on_completion: Box<dyn Fn(IoCompletion) + Send>,
}

/// Size in bytes at which a fetch passes its results so far to the worker, since all of them may not fit in memory.
const FETCH_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Interval at which [`IoThread::wait_while`] checks its condition. Reads interrupt the wait.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl IoThread {
    pub fn start(self) -> io::Result<JoinHandle<()>> {
        let thread = Builder::new().name(format!("store-{}", self.core));
        thread.spawn(move || {
            lower_priority(IO_THREAD_NICE);
            self.run();
        })
    }

    /// Runs jobs until the worker has exited.
    fn run(self) {
        let mut deferred = VecDeque::new();
        while let Some(job) = deferred.pop_front().or_else(|| self.jobs.recv().ok()) {
            match job {
                IoJob::Fetch(keys) => self.fetch(keys),
                IoJob::Scan { id, scan, unflushed } => self.scan(id, scan, unflushed, &mut deferred),
                IoJob::ReadQueue(read) => self.read_queue(read),
                IoJob::Flush(flush) => self.write_flush(flush, &mut deferred),
                IoJob::Exit => return,
            }
        }
    }

    /// Runs between the steps of a long job. Serves pending point reads, defers other jobs, and yields the CPU in case
    /// a worker needs it.
    fn serve_reads(&self, deferred: &mut VecDeque<IoJob>) {
        std::thread::yield_now();
        for job in self.jobs.try_iter() {
            match job {
                IoJob::Fetch(keys) => self.fetch(keys),
                IoJob::ReadQueue(read) => self.read_queue(read),
                other => deferred.push_back(other),
            }
        }
    }

    /// Reads one page of a scan. The page size limit bounds how long a flush can wait behind a scan.
    fn scan(&self, id: ScanId, scan: Scan, unflushed: Vec<UnflushedKey>, deferred: &mut VecDeque<IoJob>) {
        let should_continue = || {
            self.serve_reads(deferred);
            !deferred.iter().any(|job| matches!(job, IoJob::Exit))
        };
        let partition = scan.partition;
        let page = match self.lsm.tree_of(partition).scan(self.ring, scan, unflushed, should_continue) {
            Ok(Some(page)) => Ok(page),
            Ok(None) => {
                Err(Unreadable { reason: "the worker has exited".to_owned(), is_corrupt: false, is_undecodable: false })
            }
            Err(error) => Err(self.report_read_error(partition, &error)),
        };
        (self.on_completion)(IoCompletion::Scanned { id, page });
    }

    fn read_queue(&self, read: QueueRead) {
        let partition = read.partition();
        let page =
            self.lsm.tree_of(partition).read_queue(read).map_err(|error| self.report_read_error(partition, &error));
        (self.on_completion)(IoCompletion::QueueRead { partition, page });
    }

    fn fetch(&self, keys: Vec<Key>) {
        let started_at = self.clock.instant();
        let mut fetched = Vec::new();
        let mut bytes = 0;
        let mut keys = keys.into_iter();
        while let Some(key) = keys.next() {
            let stored_key = PartitionKey { partition: self.ring.partition(&key), key };
            let found = self.lsm.get(&stored_key).map_err(|error| self.report_read_error(stored_key.partition, &error));
            if let Ok(Some(versions)) = &found {
                bytes += versions.bytes();
            }
            fetched.push((stored_key.key, found.map(|versions| versions.map(Arc::new))));
            if keys.len() == 0 || bytes >= FETCH_BATCH_BYTES {
                let elapsed = self.clock.instant().since(started_at);
                (self.on_completion)(IoCompletion::Fetched { fetched: std::mem::take(&mut fetched), elapsed });
                bytes = 0;
            }
        }
    }

    /// Reports a failed read, and converts its error. Corruption is logged only once, by the maintenance thread.
    fn report_read_error(&self, partition: Partition, error: &LsmError) -> Unreadable {
        let is_corrupt = error.is_corruption();
        if is_corrupt {
            self.report(MaintenanceCommand::Unreadable(partition));
        } else {
            tracing::error!(%error, "cannot read the store");
        }
        Unreadable { reason: error.to_string(), is_corrupt, is_undecodable: error.is_undecodable() }
    }

    fn report(&self, command: MaintenanceCommand) {
        // The maintenance thread exits only when the node does.
        let _ = self.maintenance.send(command);
    }

    fn write_flush(&self, flush: Arc<Flush>, deferred: &mut VecDeque<IoJob>) {
        let started_at = self.clock.instant();
        // The flush can be abandoned if the worker has exited, because all of its data is still in the WAL.
        if !self.wait_while(|| self.lsm.should_stall_flushes(), deferred) {
            return;
        }
        let outcome = self.lsm.write_flush(&flush, || self.serve_reads(deferred));
        if let Err(error) = &outcome {
            tracing::error!(core = %self.core, %error, "a flush failed: retrying");
        }
        let outcome = outcome.map_err(|error| error.kind());
        (self.on_completion)(IoCompletion::Flushed { outcome, elapsed: self.clock.instant().since(started_at) });
        if outcome.is_ok() {
            self.report(MaintenanceCommand::Flushed);
            // Wait for the worker to release the flush, so that it is freed on this thread. Its hints are many small
            // allocations, and freeing them on the worker would delay requests.
            self.wait_while(|| Arc::strong_count(&flush) > 1, deferred);
        }
    }

    /// Serves point reads and defers other jobs while `condition` holds. Returns false if the worker has exited, in
    /// which case the condition may hold forever. The `Exit` job may already be in `deferred`.
    fn wait_while(&self, mut condition: impl FnMut() -> bool, deferred: &mut VecDeque<IoJob>) -> bool {
        while condition() {
            if deferred.iter().any(|job| matches!(job, IoJob::Exit)) {
                return false;
            }
            match self.jobs.recv_timeout(POLL_INTERVAL) {
                Ok(IoJob::Fetch(keys)) => self.fetch(keys),
                Ok(IoJob::ReadQueue(read)) => self.read_queue(read),
                Ok(IoJob::Exit) | Err(flume::RecvTimeoutError::Disconnected) => {
                    deferred.push_front(IoJob::Exit);
                    return false;
                }
                Ok(other) => deferred.push_back(other),
                Err(flume::RecvTimeoutError::Timeout) => {}
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use sloop_protocol::ids::{LogId, Lsn};
    use sloop_protocol::io::ScanMode;
    use sloop_protocol::merkle::LeafSet;

    use super::*;

    fn io_thread(dir: &std::path::Path) -> (IoThread, flume::Sender<IoJob>, flume::Receiver<IoCompletion>) {
        let lsm = Lsm::open(dir, sloop_store::TreeMap::SINGLE, 1024 * 1024).unwrap();
        let (sender, jobs) = flume::unbounded();
        let (done, completions) = flume::unbounded();
        let on_completion = Box::new(move |completion| drop(done.send(completion)));
        let (maintenance, _) = flume::unbounded();
        let (clock, ring) = (Clock::start(), Ring::new(16));
        (IoThread { core: CoreId(0), clock, ring, lsm, jobs, maintenance, on_completion }, sender, completions)
    }

    #[test]
    fn scans_complete_in_order_with_unflushed_keys() {
        let dir = tempfile::tempdir().unwrap();
        let (thread, sender, completions) = io_thread(dir.path());
        let (one, other) = (Key::new("a").unwrap(), Key::new("b").unwrap());
        let scan = || Scan {
            partition: Partition(3),
            prefix: bytes::Bytes::new(),
            leaves: LeafSet::ALL,
            after: None,
            mode: ScanMode::Digests { max: 10 },
        };
        let unflushed = vec![
            UnflushedKey { key: one.clone(), versions: Some(Arc::default()) },
            UnflushedKey { key: other, versions: None },
        ];
        for id in [1, 2].map(ScanId) {
            sender.send(IoJob::Scan { id, scan: scan(), unflushed: unflushed.clone() }).unwrap();
        }
        sender.send(IoJob::Exit).unwrap();
        thread.run();
        for id in [1, 2].map(ScanId) {
            match completions.recv().unwrap() {
                IoCompletion::Scanned { id: found, page: Ok(page) } => {
                    assert_eq!((found, page.digests.len(), &page.digests[0].key), (id, 1, &one));
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn thread_exits_despite_unreleased_flush() {
        let dir = tempfile::tempdir().unwrap();
        let (thread, sender, _finished) = io_thread(dir.path());
        let mut flush = Flush::default();
        flush.set_position(LogId { start: 1, core: CoreId(0) }, Lsn(1));
        let flush = Arc::new(flush);

        // The worker exits during the flush, and never releases it.
        let mut deferred = VecDeque::from([IoJob::Exit]);
        thread.write_flush(Arc::clone(&flush), &mut deferred);
        assert!(deferred.iter().any(|job| matches!(job, IoJob::Exit)));

        sender.send(IoJob::Flush(Arc::clone(&flush))).unwrap();
        sender.send(IoJob::Exit).unwrap();
        thread.run();
    }
}
