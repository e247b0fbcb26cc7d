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
    /// Read a page of keys. `newer` holds the unflushed entries to merge with the LSM tree, sorted by key.
    Scan { scan: ScanId, of: Scan, newer: Vec<UnflushedKey> },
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
    /// Some or all keys of one fetch, in order.
    Fetched { fetched: Vec<Fetched>, took: Duration },
    /// A page of keys.
    Scanned { scan: ScanId, page: Result<ScanPage, Unreadable> },
    /// A page of a garbage collection queue.
    QueueRead { partition: Partition, page: Result<QueuePage, Unreadable> },
    /// A flush has completed. An error says whether the disk is full.
    Flushed { outcome: Result<(), DiskError>, took: Duration },
}

/// The I/O thread of one worker.
pub struct IoThread {
    pub core: CoreId,
    pub clock: Clock,
    pub ring: Ring,
    pub lsm: Lsm,
    /// The thread exits when the sender is dropped.
    pub jobs: flume::Receiver<IoJob>,
    pub maintenance: flume::Sender<MaintenanceCommand>,
    pub on_completion: Box<dyn Fn(IoCompletion) + Send>,
}

/// Bytes to read before passing them to the worker. The values of one fetch may not all fit into memory.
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
        let mut later = VecDeque::new();
        while let Some(job) = later.pop_front().or_else(|| self.jobs.recv().ok()) {
            match job {
                IoJob::Fetch(keys) => self.fetch(keys),
                IoJob::Scan { scan, of, newer } => self.scan(scan, of, newer, &mut later),
                IoJob::ReadQueue(read) => self.read_queue(read),
                IoJob::Flush(flush) => self.write_flush(flush, &mut later),
                IoJob::Exit => return,
            }
        }
    }

    /// Interrupts a long job: serves point reads, defers other jobs, and yields the CPU in case a worker needs it.
    fn serve_reads(&self, later: &mut VecDeque<IoJob>) {
        std::thread::yield_now();
        for job in self.jobs.try_iter() {
            match job {
                IoJob::Fetch(keys) => self.fetch(keys),
                IoJob::ReadQueue(read) => self.read_queue(read),
                long => later.push_back(long),
            }
        }
    }

    /// Reads one page. The limit on a page ([`Lsm::scan`]) bounds how long a flush can wait behind a scan.
    fn scan(&self, scan: ScanId, of: Scan, newer: Vec<UnflushedKey>, later: &mut VecDeque<IoJob>) {
        let go_on = || {
            self.serve_reads(later);
            !later.iter().any(|job| matches!(job, IoJob::Exit))
        };
        let partition = of.partition;
        let page = match self.lsm.scan(self.ring, of, newer, go_on) {
            Ok(Some(page)) => Ok(page),
            Ok(None) => {
                Err(Unreadable { reason: "the core has ended".to_owned(), is_corrupt: false, is_undecodable: false })
            }
            Err(error) => Err(self.unreadable(partition, &error)),
        };
        (self.on_completion)(IoCompletion::Scanned { scan, page });
    }

    fn read_queue(&self, read: QueueRead) {
        let partition = read.partition();
        let page = self.lsm.read_queue(read).map_err(|error| self.unreadable(partition, &error));
        (self.on_completion)(IoCompletion::QueueRead { partition, page });
    }

    fn fetch(&self, keys: Vec<Key>) {
        let begun = self.clock.instant();
        let read = |key: Key| {
            let place = PartitionKey { partition: self.ring.partition(&key), key };
            let found = self.lsm.get(&place).map_err(|error| self.unreadable(place.partition, &error));
            (place.key, found.map(|set| set.map(Arc::new)))
        };
        let mut keys = keys.into_iter().map(read);
        let (mut fetched, mut bytes) = (Vec::new(), 0);
        while let Some((key, found)) = keys.next() {
            bytes += found.as_ref().map_or(0, |set| set.as_ref().map_or(0, |set| set.bytes()));
            fetched.push((key, found));
            if keys.len() == 0 || bytes >= FETCH_BATCH_BYTES {
                let took = self.clock.instant().since(begun);
                (self.on_completion)(IoCompletion::Fetched { fetched: std::mem::take(&mut fetched), took });
                bytes = 0;
            }
        }
    }

    /// Reports a failed read, and converts its error. Corruption is logged only once, by the maintenance thread.
    fn unreadable(&self, partition: Partition, error: &LsmError) -> Unreadable {
        let is_damage = error.is_corruption();
        match is_damage {
            true => self.report(MaintenanceCommand::Unreadable(partition)),
            false => tracing::error!(%error, "cannot read the store"),
        }
        Unreadable { reason: error.to_string(), is_corrupt: is_damage, is_undecodable: error.is_undecodable() }
    }

    fn report(&self, order: MaintenanceCommand) {
        // The maintenance thread exits only when the node does.
        let _ = self.maintenance.send(order);
    }

    fn write_flush(&self, flush: Arc<Flush>, later: &mut VecDeque<IoJob>) {
        let begun = self.clock.instant();
        // If the worker has exited, its WAL still has everything in the flush.
        if !self.wait_while(|| self.lsm.should_stall_flushes(), later) {
            return;
        }
        let outcome = self.lsm.write_flush(&flush, || self.serve_reads(later));
        if let Err(failed) = &outcome {
            tracing::error!(core = %self.core, error = %failed, "a flush failed; it is kept and tried again");
        }
        let outcome = outcome.map_err(|error| error.kind());
        (self.on_completion)(IoCompletion::Flushed { outcome, took: self.clock.instant().since(begun) });
        if outcome.is_ok() {
            self.report(MaintenanceCommand::Flushed);
            // Wait to drop the last reference here. The hints of a flush are many small allocations, and freeing them
            // on the worker would delay requests.
            self.wait_while(|| Arc::strong_count(&flush) > 1, later);
        }
    }

    /// Serves point reads and defers other jobs while `condition` holds. Returns false if the worker has exited, in
    /// which case the condition may hold forever. The `Exit` job may already be in `deferred`.
    fn wait_while(&self, mut goes_on: impl FnMut() -> bool, later: &mut VecDeque<IoJob>) -> bool {
        while goes_on() {
            if later.iter().any(|job| matches!(job, IoJob::Exit)) {
                return false;
            }
            match self.jobs.recv_timeout(POLL_INTERVAL) {
                Ok(IoJob::Fetch(keys)) => self.fetch(keys),
                Ok(IoJob::ReadQueue(read)) => self.read_queue(read),
                Ok(IoJob::Exit) | Err(flume::RecvTimeoutError::Disconnected) => {
                    later.push_front(IoJob::Exit);
                    return false;
                }
                Ok(long) => later.push_back(long),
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

    fn io_thread(folder: &std::path::Path) -> (IoThread, flume::Sender<IoJob>, flume::Receiver<IoCompletion>) {
        let lsm = Lsm::open(folder, 1024 * 1024).unwrap();
        let (sender, jobs) = flume::unbounded();
        let (done, finished) = flume::unbounded();
        let on_finished = Box::new(move |job| drop(done.send(job)));
        let (core, clock) = (CoreId(0), Clock::start());
        let (maintenance, _) = flume::unbounded();
        (
            IoThread { core, clock, ring: Ring::new(16), lsm, jobs, maintenance, on_completion: on_finished },
            sender,
            finished,
        )
    }

    #[test]
    fn scans_complete_in_order_with_unflushed_keys() {
        let folder = tempfile::tempdir().unwrap();
        let (storekeeper, sender, finished) = io_thread(folder.path());
        let (one, other) = (Key::new("a").unwrap(), Key::new("b").unwrap());
        let want = || ScanMode::Digests { max: 10 };
        let of = || Scan {
            partition: Partition(3),
            prefix: bytes::Bytes::new(),
            leaves: LeafSet::ALL,
            after: None,
            mode: want(),
        };
        let newer = vec![
            UnflushedKey { key: one.clone(), versions: Some(Arc::default()) },
            UnflushedKey { key: other, versions: None },
        ];
        for scan in [1, 2].map(ScanId) {
            sender.send(IoJob::Scan { scan, of: of(), newer: newer.clone() }).unwrap();
        }
        sender.send(IoJob::Exit).unwrap();
        storekeeper.run();
        for scan in [1, 2].map(ScanId) {
            match finished.recv().unwrap() {
                IoCompletion::Scanned { scan: found, page: Ok(page) } => {
                    assert_eq!((found, page.digests.len(), &page.digests[0].key), (scan, 1, &one));
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn thread_exits_despite_unreleased_flush() {
        let folder = tempfile::tempdir().unwrap();
        let (storekeeper, sender, _finished) = io_thread(folder.path());
        let mut flush = Flush::default();
        flush.set_position(LogId { start: 1, core: CoreId(0) }, Lsn(1));
        let held = Arc::new(flush);

        // The worker exits during the flush, and never releases it.
        let mut later = VecDeque::from([IoJob::Exit]);
        storekeeper.write_flush(Arc::clone(&held), &mut later);
        assert!(later.iter().any(|job| matches!(job, IoJob::Exit)));

        sender.send(IoJob::Flush(Arc::clone(&held))).unwrap();
        sender.send(IoJob::Exit).unwrap();
        storekeeper.run();
    }
}
