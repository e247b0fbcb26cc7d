//! The I/O threads of a worker. Calls into the LSM tree block, so other threads make them: a pool of readers serves
//! cache misses, one thread reads large values, one scans, and one flushes memtables. No kind of job waits for another.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use flume::RecvTimeoutError;
use sloop_lsm::{Lsm, LsmError};
use sloop_replication::causality::VersionSet;
use sloop_replication::causality::deletion::QueuePage;
use sloop_replication::changes::LogPage;
use sloop_replication::ids::ScanId;
use sloop_replication::io::{LoadMode, Scan, ScanPage, Unreadable};
use sloop_store::scan::Readahead;
use sloop_store::{DiskError, Fetch, Flush, PartitionKey, QueueRead, UnflushedKey};
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{CoreId, Key};

use super::change_log::ChangeLogHandle;
use super::maintenance::MaintenanceCommand;
use super::priority::{IO_THREAD_NICE, lower_priority, run_with_priority};
use super::readers::{Reader, ReaderPool};
use crate::clock::Clock;

/// Number of reader threads that the workers of a node divide among them. An NVMe drive gains little from more reads
/// in flight.
const NODE_READERS: usize = 256;

/// Bounds on the size of one worker's reader pool.
const MIN_READERS: usize = 4;
const MAX_READERS: usize = 16;

/// Values of this size are all read by one thread. The allocator keeps the buffers that a thread has used, so a pool
/// of readers would multiply their memory.
const MIN_BULK_READ_BYTES: usize = 256 * 1024;

/// Interval at which [`wait_while`] checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time without a scan after which the buffers of abandoned listings are freed.
const READAHEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Queued scans that start within this time share a completion. Each completion preempts the scan thread, and makes the
/// worker send its responses, which costs more than a small page.
const SCAN_BATCH_TIME: Duration = Duration::from_millis(1);

/// A job that a worker submits to its I/O threads.
#[derive(Debug)]
pub enum IoJob {
    /// Read keys that missed the cache.
    Fetch(Vec<Fetch>),
    /// Read a page of keys. `unflushed` holds the unflushed entries to merge with the LSM tree, in its order.
    Scan { id: ScanId, scan: Scan, unflushed: Vec<UnflushedKey> },
    /// Read a page of a garbage collection queue.
    ReadQueue(QueueRead),
    /// Write a frozen memtable to the LSM tree, at a low priority unless that is urgent.
    Flush { flush: Arc<Flush>, is_urgent: bool },
}

/// A key and its versions in the LSM tree.
pub type Fetched = (Key, Result<Option<Arc<VersionSet>>, Unreadable>);

/// A scan and its page of keys.
pub type Scanned = (ScanId, Result<ScanPage, Unreadable>);

/// The result of an [`IoJob`]. Jobs may complete in any order.
#[derive(Debug)]
pub enum IoCompletion {
    /// The results for some keys of one or more fetches.
    Fetched { fetched: Vec<Fetched>, elapsed: Duration },
    /// The pages of one or more scans.
    Scanned(Vec<Scanned>),
    /// A page of the change log, or `None` after an I/O error.
    ChangeLogRead { id: ScanId, page: Option<Box<LogPage>> },
    /// The change log is durably gone, as the change to this layout has required.
    ChangeLogDiscarded { layout: LayoutId },
    /// A page of a garbage collection queue.
    QueueRead { partition: Partition, page: Result<QueuePage, Unreadable> },
    /// A flush has completed.
    Flushed { outcome: Result<(), DiskError>, elapsed: Duration },
}

/// What the I/O threads of one worker need to perform its jobs.
pub struct IoContext {
    pub core: CoreId,
    pub clock: Clock,
    pub ring: Ring,
    pub lsm: Lsm,
    pub maintenance: flume::Sender<MaintenanceCommand>,
    pub change_log: Option<ChangeLogHandle>,
    /// Maximum size of what unfinished listings have read ahead.
    pub readahead_bytes: usize,
    pub on_completion: Box<dyn Fn(IoCompletion) + Send + Sync>,
}

/// The I/O threads of one worker. Dropping this makes them exit without waiting for them.
pub struct IoThreads {
    queues: Arc<Queues>,
    threads: Vec<JoinHandle<()>>,
}

struct Queues {
    reads: ReaderPool<PointReader>,
    values: flume::Sender<Option<Task>>,
    scans: flume::Sender<Option<ScanTask>>,
    writes: flume::Sender<Option<Task>>,
    is_closed: AtomicBool,
}

/// A job of the scan thread.
type ScanTask = Box<dyn FnOnce(&IoContext, &mut Readahead) -> Scanned + Send>;

/// A job of the thread for large values or for flushes. The flag is set once the worker has exited.
type Task = Box<dyn FnOnce(&IoContext, &AtomicBool) + Send>;

/// A job of the reader pool.
pub(super) enum Read {
    Key(Fetch),
    Queue(Box<QueueRead>),
}

impl IoThreads {
    /// Starts the threads for one of the node's `cores` workers.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(context: IoContext, cores: u16) -> io::Result<IoThreads> {
        let core = context.core;
        let context = Arc::new(context);
        let max_readers = (NODE_READERS / usize::from(cores)).clamp(MIN_READERS, MAX_READERS);
        let reader_name = format!("read-{core}");
        let reads = ReaderPool::new(reader_name.clone(), max_readers, context.clock);
        let (values, value_tasks) = flume::unbounded();
        let reader = PointReader { context: Arc::clone(&context), values: values.clone() };
        let (scans, scan_tasks) = flume::unbounded();
        let (writes, write_tasks) = flume::unbounded();
        let queues = Arc::new(Queues { reads, values, scans, writes, is_closed: AtomicBool::new(false) });
        let mut io = IoThreads { queues, threads: Vec::new() };
        for (name, tasks) in [("values", value_tasks), ("store", write_tasks)] {
            let (context, queues) = (Arc::clone(&context), Arc::clone(&io.queues));
            let run = move || context.run_tasks(&tasks, &queues.is_closed);
            io.threads.push(Builder::new().name(format!("{name}-{core}")).spawn(run)?);
        }
        let queues = Arc::clone(&io.queues);
        let run = move || context.run_scans(&scan_tasks, &queues.is_closed);
        io.threads.push(Builder::new().name(format!("scan-{core}")).spawn(run)?);
        let queues = Arc::clone(&io.queues);
        io.threads.push(Builder::new().name(reader_name).spawn(move || queues.reads.run(&reader))?);
        Ok(io)
    }

    /// Returns a function that submits a job without blocking.
    pub fn submitter(&self) -> Box<dyn Fn(IoJob) + Send> {
        let queues = Arc::clone(&self.queues);
        Box::new(move |job| queues.submit(job))
    }

    /// Discards the queued jobs, and waits for the threads to exit. Call this after the worker has exited. Its flushes
    /// can then be abandoned, because all of their data is still in the WAL.
    pub fn stop(mut self) {
        let threads = std::mem::take(&mut self.threads);
        drop(self);
        for thread in threads {
            // A panic would already have aborted the process.
            let _ = thread.join();
        }
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        self.queues.is_closed.store(true, Relaxed);
        self.queues.reads.close();
        // A send fails only if the thread has already exited.
        let _ = self.queues.values.send(None);
        let _ = self.queues.scans.send(None);
        let _ = self.queues.writes.send(None);
    }
}

impl Queues {
    fn submit(&self, job: IoJob) {
        // A send fails only if the node is stopping.
        match job {
            IoJob::Fetch(keys) => self.reads.submit(keys.into_iter().map(Read::Key)),
            IoJob::ReadQueue(read) => self.reads.submit([Read::Queue(Box::new(read))]),
            IoJob::Scan { id, scan, unflushed } => {
                let task: ScanTask = Box::new(move |io, readahead| io.scan(id, scan, unflushed, readahead));
                let _ = self.scans.send(Some(task));
            }
            IoJob::Flush { flush, is_urgent } => {
                let nice = if is_urgent { 0 } else { IO_THREAD_NICE };
                let task: Task =
                    Box::new(move |io, is_closed| run_with_priority(nice, || io.write_flush(&flush, is_closed)));
                let _ = self.writes.send(Some(task));
            }
        }
    }
}

/// What the threads of the reader pool share.
struct PointReader {
    context: Arc<IoContext>,
    values: flume::Sender<Option<Task>>,
}

impl Reader for PointReader {
    type Request = Read;
    type Output = Fetched;

    fn read(&self, request: Read, batch: &mut Vec<Fetched>) -> usize {
        match request {
            Read::Key(Fetch { key, mode }) => {
                let mut fetched = self.context.fetch(Fetch { key, mode: mode.min(LoadMode::Head) });
                let mut bytes = 0;
                if let (key, Ok(Some(head))) = &fetched
                    && head.is_head()
                    && mode == LoadMode::Complete
                {
                    let fetch = Fetch { key: key.clone(), mode };
                    bytes = head.bytes();
                    if bytes >= MIN_BULK_READ_BYTES {
                        // The send fails only if the node is stopping.
                        let _ = self.values.send(Some(Box::new(move |io, _| io.fetch_alone(fetch))));
                        return 0;
                    }
                    fetched = self.context.fetch(fetch);
                }
                batch.push(fetched);
                bytes
            }
            Read::Queue(read) => {
                self.context.read_queue(*read);
                0
            }
        }
    }

    fn deliver(&self, fetched: Vec<Fetched>, elapsed: Duration) {
        (self.context.on_completion)(IoCompletion::Fetched { fetched, elapsed });
    }
}

impl IoContext {
    /// Runs background tasks in order until the worker has exited.
    fn run_tasks(&self, tasks: &flume::Receiver<Option<Task>>, is_closed: &AtomicBool) {
        while let Ok(Some(task)) = tasks.recv()
            && !is_closed.load(Relaxed)
        {
            task(self, is_closed);
        }
    }

    /// Runs scans in order, at a low priority, until the worker has exited.
    fn run_scans(&self, tasks: &flume::Receiver<Option<ScanTask>>, is_closed: &AtomicBool) {
        lower_priority(IO_THREAD_NICE);
        let mut readahead = Readahead::new(self.readahead_bytes);
        loop {
            let task = if readahead.is_empty() {
                tasks.recv().map_err(RecvTimeoutError::from)
            } else {
                tasks.recv_timeout(READAHEAD_TIMEOUT)
            };
            match task {
                Ok(Some(task)) if !is_closed.load(Relaxed) => {
                    let Some(scanned) = self.scan_batch(task, tasks, &mut readahead, SCAN_BATCH_TIME) else { return };
                    (self.on_completion)(IoCompletion::Scanned(scanned));
                }
                Err(RecvTimeoutError::Timeout) => readahead = Readahead::new(self.readahead_bytes),
                _ => return,
            }
        }
    }

    /// Runs a scan, and then those that are queued until `time` is up. Returns `None` if the worker has exited.
    fn scan_batch(
        &self,
        first: ScanTask,
        queued: &flume::Receiver<Option<ScanTask>>,
        readahead: &mut Readahead,
        time: Duration,
    ) -> Option<Vec<Scanned>> {
        let started_at = self.clock.instant();
        let mut scanned = vec![first(self, readahead)];
        while self.clock.instant().since(started_at) < time
            && let Ok(task) = queued.try_recv()
        {
            scanned.push(task?(self, readahead));
        }
        Some(scanned)
    }

    fn scan(&self, id: ScanId, scan: Scan, unflushed: Vec<UnflushedKey>, readahead: &mut Readahead) -> Scanned {
        let partition = scan.partition;
        let page = self
            .lsm
            .tree_of(partition)
            .scan(self.ring, scan, unflushed, readahead)
            .map_err(|error| self.report_read_error(partition, &error));
        (id, page)
    }

    fn read_queue(&self, read: QueueRead) {
        let partition = read.partition();
        let page =
            self.lsm.tree_of(partition).read_queue(read).map_err(|error| self.report_read_error(partition, &error));
        (self.on_completion)(IoCompletion::QueueRead { partition, page });
    }

    fn fetch(&self, Fetch { key, mode }: Fetch) -> Fetched {
        let stored_key = PartitionKey::of(self.ring, &key);
        let found = self.lsm.tree_of(stored_key.partition).get(&stored_key, mode);
        let found = found.map_err(|error| self.report_read_error(stored_key.partition, &error));
        (stored_key.key, found.map(|versions| versions.map(Arc::new)))
    }

    fn fetch_alone(&self, fetch: Fetch) {
        let started_at = self.clock.instant();
        let fetched = vec![self.fetch(fetch)];
        (self.on_completion)(IoCompletion::Fetched { fetched, elapsed: self.clock.instant().since(started_at) });
    }

    /// Reports a failed read, and converts its error. Corruption is logged only once, by the maintenance thread.
    fn report_read_error(&self, partition: Partition, error: &LsmError) -> Unreadable {
        let is_corrupt = error.is_corruption();
        if let Some(failure) = error.read_failure() {
            let _ = self.maintenance.send(MaintenanceCommand::Unreadable(Some(partition), failure));
        } else {
            tracing::error!(%error, "cannot read the store");
        }
        Unreadable { reason: error.to_string(), is_corrupt, is_undecodable: error.is_undecodable() }
    }

    fn write_flush(&self, flush: &Arc<Flush>, is_closed: &AtomicBool) {
        let started_at = self.clock.instant();
        if !self.wait_for_compaction(is_closed) {
            return;
        }
        // After the flush, the WAL can no longer replace what a crash cuts off the change log.
        if let Some(change_log) = &self.change_log {
            change_log.sync();
        }
        let outcome = self.lsm.write_flush(flush);
        if let Err(error) = &outcome {
            tracing::error!(core = %self.core, %error, "a flush failed: retrying");
        }
        let outcome = outcome.map_err(|error| error.kind());
        (self.on_completion)(IoCompletion::Flushed { outcome, elapsed: self.clock.instant().since(started_at) });
        if outcome.is_ok() {
            // Wait for the worker to release the flush, so that it is freed on this thread. Its hints are many small
            // allocations, and freeing them on the worker would delay requests.
            wait_while(|| Arc::strong_count(flush) > 1, is_closed);
        }
    }

    /// Waits while flushes are stalled. Returns false if the worker has exited.
    fn wait_for_compaction(&self, is_closed: &AtomicBool) -> bool {
        let is_stalled = || {
            let is_stalled = self.lsm.should_stall_flushes();
            // Count each interval, so that the metrics show a stall before it has ended.
            if is_stalled {
                self.lsm.activity().record_stall(POLL_INTERVAL);
            }
            is_stalled
        };
        wait_while(is_stalled, is_closed)
    }
}

/// Sleeps while `condition` holds. Returns false if the worker has exited, in which case it may hold forever.
fn wait_while(mut condition: impl FnMut() -> bool, is_closed: &AtomicBool) -> bool {
    while condition() {
        if is_closed.load(Relaxed) {
            return false;
        }
        #[expect(clippy::disallowed_methods, reason = "this thread has nothing else to do")]
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

#[cfg(test)]
mod tests {
    use sloop_replication::ids::{LogId, Lsn};
    use sloop_replication::io::ScanMode;

    use super::*;
    use crate::fixtures::TIMEOUT;

    fn context(dir: &std::path::Path) -> (IoContext, flume::Receiver<IoCompletion>) {
        let lsm = Lsm::open(dir, sloop_store::TreeMap::SINGLE, 1024 * 1024, u64::MAX).unwrap();
        let (done, completions) = flume::unbounded();
        let on_completion = Box::new(move |completion| drop(done.send(completion)));
        let (maintenance, _) = flume::unbounded();
        let (clock, ring) = (Clock::start(), Ring::new(16));
        let context = IoContext {
            core: CoreId(0),
            clock,
            ring,
            lsm,
            maintenance,
            change_log: None,
            readahead_bytes: 0,
            on_completion,
        };
        (context, completions)
    }

    fn start(dir: &std::path::Path) -> (IoThreads, flume::Receiver<IoCompletion>) {
        let (context, completions) = context(dir);
        (IoThreads::start(context, 1).unwrap(), completions)
    }

    fn flush() -> Arc<Flush> {
        let mut flush = Flush::default();
        flush.set_position(LogId { start: 1, core: CoreId(0) }, Lsn(1));
        Arc::new(flush)
    }

    #[test]
    fn blocked_flush_delays_neither_reads_nor_exit() {
        let dir = tempfile::tempdir().unwrap();
        let (threads, completions) = start(dir.path());
        let submit = threads.submitter();
        let next = || completions.recv_timeout(TIMEOUT).unwrap();
        // The flush thread waits for this reference to be dropped.
        let unreleased = flush();
        submit(IoJob::Flush { flush: Arc::clone(&unreleased), is_urgent: false });
        assert!(matches!(next(), IoCompletion::Flushed { outcome: Ok(()), .. }));

        let key = Key::new("a").unwrap();
        submit(IoJob::Fetch(vec![Fetch { key: key.clone(), mode: LoadMode::Complete }]));
        assert!(matches!(next(), IoCompletion::Fetched { fetched, .. } if matches!(fetched[..], [(_, Ok(None))])));

        let scan = Scan::new(Partition(3), ScanMode::Digests { max: 10 });
        let unflushed = vec![UnflushedKey { key, versions: Some(Arc::default()) }];
        submit(IoJob::Scan { id: ScanId(1), scan, unflushed });
        let IoCompletion::Scanned(scanned) = next() else { panic!("no page") };
        assert!(matches!(&scanned[..], [(ScanId(1), Ok(page))] if page.digests.len() == 1));
        threads.stop();
    }

    #[test]
    fn queued_scans_share_a_completion_while_there_is_time() {
        let dir = tempfile::tempdir().unwrap();
        let (context, _) = context(dir.path());
        let task = |id| -> ScanTask { Box::new(move |_, _| (ScanId(id), Ok(ScanPage::default()))) };
        let (queue, queued) = flume::unbounded();
        let batch = |time| {
            let scanned = context.scan_batch(task(0), &queued, &mut Readahead::default(), time)?;
            Some(Vec::from_iter(scanned.into_iter().map(|(id, _)| id.0)))
        };
        for id in 1..=3 {
            queue.send(Some(task(id))).unwrap();
        }
        assert_eq!(batch(Duration::ZERO), Some(vec![0]));
        assert_eq!(batch(Duration::MAX), Some(vec![0, 1, 2, 3]));
        queue.send(None).unwrap();
        assert_eq!(batch(Duration::MAX), None);
    }

    #[test]
    fn blocked_scan_does_not_delay_flushes() {
        let dir = tempfile::tempdir().unwrap();
        let (threads, completions) = start(dir.path());
        let queues = Arc::clone(&threads.queues);
        let blocked_scan: ScanTask = Box::new(move |_, _| {
            assert!(!wait_while(|| true, &queues.is_closed));
            (ScanId(1), Ok(ScanPage::default()))
        });
        threads.queues.scans.send(Some(blocked_scan)).unwrap();
        threads.submitter()(IoJob::Flush { flush: flush(), is_urgent: true });
        assert!(matches!(completions.recv_timeout(TIMEOUT).unwrap(), IoCompletion::Flushed { outcome: Ok(()), .. }));
        threads.stop();
    }
}
