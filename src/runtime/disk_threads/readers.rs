//! A pool of threads for blocking point reads, which uses as many threads as the reads need.
//!
//! Most reads take a few microseconds: they find their blocks in the block cache or the page cache.
//! Waking a thread costs about as much, so one thread serves all reads and returns their results in batches, with help
//! only if it falls behind. While reads wait for the disk, each thread wakes another before it blocks, until the disk
//! has as many reads in flight as the pool has threads. Threads start on demand and exit when idle.
//!
//! Elapsed time cannot tell a slow disk from a busy CPU, on which more threads would only add context switches. Neither
//! can blocking, since a reader also blocks on a lock whose holder was preempted. A read therefore counts as slow only
//! if the kernel has charged disk input to its thread. Where it keeps no such count, as with FUSE, only a backlog or a
//! stall adds threads.

#![expect(clippy::disallowed_types, reason = "a worker takes the lock once per batch of misses, and no I/O holds it")]

use std::collections::VecDeque;
use std::ffi::c_long;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Builder, Scope, Thread};
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use sloop_wire::types::Instant;

use crate::clock::Clock;

/// A read that takes less than this has not waited for the disk. Even a fast disk needs 40 to 100 µs.
const MIN_DISK_LATENCY: Duration = Duration::from_micros(25);

/// Average I/O wait per read above which reads run in parallel, because waking a thread costs less.
const SLOW_IO_WAIT: Duration = Duration::from_micros(10);

/// Number of queued reads per active thread at which another thread is worth waking even if no read blocks.
const BACKLOG_PER_THREAD: usize = 16;

/// Number of threads that keep a worker busy if no read blocks. Each further one would only take about 1 MiB from the
/// cache, which the allocator keeps for it.
const MAX_FAST_THREADS: usize = 2;

/// If no read has started for this long, queued reads get another thread even though reads are fast on average. It
/// is multiplied by the cube of the number of active threads, since a busy CPU also stalls them all.
const STALL_TIMEOUT: Duration = Duration::from_millis(1);

/// Number of reads over which the I/O wait is averaged.
const IO_WAIT_WINDOW: u32 = 16;

/// Time for which a thread may collect the results of fast reads before it delivers them.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(1);

/// Size in bytes at which a batch is delivered, and to which concurrent reads should add up. Large values need no
/// concurrency to keep a disk busy, and each one in flight takes several times its size in memory.
const TARGET_BYTES: usize = 4 * 1024 * 1024;

/// Time after which an idle thread exits, which also releases the memory that the allocator has cached for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of idle threads that never exit: one for the next read, and a spare in case that read blocks.
const MIN_IDLE_THREADS: usize = 2;

/// Performs the reads of a [`ReaderPool`].
pub(super) trait Reader: Sync {
    type Request: Send;
    type Output;

    /// Performs a read, and adds its result to `batch`. Returns the size of the result in bytes.
    fn read(&self, request: Self::Request, batch: &mut Vec<Self::Output>) -> usize;

    /// Delivers a batch. `elapsed` is the time since its first request was submitted.
    fn deliver(&self, batch: Vec<Self::Output>, elapsed: Duration);
}

/// A queue of reads and the threads that serve it. Reads start in order, but may complete in any order.
pub(super) struct ReaderPool<R: Reader> {
    thread_name: String,
    max_threads: usize,
    clock: Clock,
    state: Mutex<State<R::Request>>,
}

struct State<T> {
    /// Requests with their submission times. Admission control bounds their number.
    queue: VecDeque<(T, Instant)>,
    /// Number of threads, including those that are idle or starting.
    threads: usize,
    /// The idle threads. The last is woken first, so that its CPU caches are warm and the others can time out.
    idle: Vec<Thread>,
    load: Load,
    is_closed: bool,
}

impl<T> State<T> {
    /// Decides whether a thread that is between batches takes another. `last_start` is when it started its last read.
    fn try_continue(&mut self, last_start: Option<Instant>, now: Instant) -> bool {
        // This thread's own progress says nothing about the others, which may all be stuck.
        self.load.last_progress.take_if(|progress| Some(*progress) == last_start);
        let others = self.threads - self.idle.len() - 1;
        let is_needed = self.load.needs_thread(self.queue.len(), others, now);
        if is_needed {
            self.load.last_progress = Some(now);
        }
        is_needed
    }
}

/// Decides from recent reads how many threads should be reading.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// Exponential moving average of the time that a read waits for the disk.
    io_wait: Duration,
    /// Number of reads that have waited for the disk since reads became slow. Each allows one more thread, so that a
    /// single outlier does not start them all.
    disk_reads: usize,
    /// When a thread last started a read or was woken, or `None` if that thread has since finished its batch.
    last_progress: Option<Instant>,
    /// Maximum number of concurrent reads. The size of a value is unknown until it has been read, so this limit drops
    /// after a large value, and rises by one after each small one.
    max_depth: usize,
}

impl Load {
    fn new() -> Load {
        Load { io_wait: Duration::ZERO, disk_reads: 0, last_progress: None, max_depth: 1 }
    }

    fn record(&mut self, io_wait: Duration, bytes: usize) {
        self.io_wait = (self.io_wait * (IO_WAIT_WINDOW - 1) + io_wait) / IO_WAIT_WINDOW;
        self.disk_reads = if self.is_slow() { self.disk_reads + usize::from(!io_wait.is_zero()) } else { 0 };
        self.max_depth = (TARGET_BYTES / bytes.max(1)).clamp(1, self.max_depth + 1);
    }

    fn is_slow(&self) -> bool {
        self.io_wait >= SLOW_IO_WAIT
    }

    /// Returns whether `queued` reads need a thread in addition to the `active` ones.
    fn needs_thread(&self, queued: usize, active: usize, now: Instant) -> bool {
        let waits_for_disk = self.is_slow() && active <= self.disk_reads;
        let is_backlogged = active < MAX_FAST_THREADS && queued > active * BACKLOG_PER_THREAD;
        let timeout = STALL_TIMEOUT * active.pow(3) as u32;
        let is_stalled = self.last_progress.is_none_or(|progress| now.since(progress) >= timeout);
        queued > 0 && active < self.max_depth && (waits_for_disk || is_backlogged || is_stalled)
    }
}

/// The number of blocks that the calling thread has read from a disk, as opposed to the page cache.
struct DiskInput {
    blocks: Option<c_long>,
}

impl DiskInput {
    fn measure() -> DiskInput {
        DiskInput { blocks: getrusage(UsageWho::RUSAGE_THREAD).ok().map(|usage| usage.block_reads()) }
    }

    /// Returns whether the thread has read from a disk since the last call, or true if `getrusage` fails.
    fn has_grown(&mut self) -> bool {
        let before = std::mem::replace(self, DiskInput::measure()).blocks;
        before.is_none() || before != self.blocks
    }
}

impl<R: Reader> ReaderPool<R> {
    /// Creates a pool of up to `max_threads` threads. It serves no reads until a thread calls [`ReaderPool::run`].
    pub(super) fn new(thread_name: String, max_threads: usize, clock: Clock) -> ReaderPool<R> {
        let state = State { queue: VecDeque::new(), threads: 1, idle: Vec::new(), load: Load::new(), is_closed: false };
        ReaderPool { thread_name, max_threads, clock, state: Mutex::new(state) }
    }

    /// Queues reads, and wakes at most one thread.
    pub(super) fn submit(&self, requests: impl IntoIterator<Item = R::Request>) {
        let now = self.clock.instant();
        let mut state = self.lock();
        state.queue.extend(requests.into_iter().map(|request| (request, now)));
        Self::unlock_and_wake(state, now);
    }

    /// Makes the calling thread the pool's first reader. Returns once the pool is closed and all threads have exited.
    pub(super) fn run(&self, reader: &R) {
        thread::scope(|scope| self.serve(reader, scope, true));
    }

    /// Discards the queued reads, and makes the threads exit.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.queue.clear();
        for thread in state.idle.drain(..) {
            thread.unpark();
        }
    }

    fn serve<'scope>(&'scope self, reader: &'scope R, scope: &'scope Scope<'scope, '_>, is_first: bool) {
        let mut last_start = None;
        while self.wait_for_reads(is_first, last_start) {
            self.start_spare(reader, scope);
            last_start = self.read_batch(reader);
        }
    }

    /// Starts a thread if none is idle. Readers do this in advance, because a thread that a worker started would delay
    /// its requests and inherit its CPU affinity.
    fn start_spare<'scope>(&'scope self, reader: &'scope R, scope: &'scope Scope<'scope, '_>) {
        let mut state = self.lock();
        if !state.idle.is_empty() || state.threads >= self.max_threads {
            return;
        }
        state.threads += 1;
        drop(state);
        let builder = Builder::new().name(self.thread_name.clone());
        if let Err(error) = builder.spawn_scoped(scope, move || self.serve(reader, scope, false)) {
            // The node may have reached its limit on tasks. The existing threads continue to serve all reads.
            tracing::debug!(%error, "cannot start another reader thread");
            self.lock().threads -= 1;
        }
    }

    /// Blocks until this thread is needed. Returns false if it should exit instead.
    fn wait_for_reads(&self, is_first: bool, last_start: Option<Instant>) -> bool {
        let mut state = self.lock();
        if state.is_closed {
            return false;
        }
        let now = self.clock.instant();
        if state.try_continue(last_start, now) {
            return true;
        }
        let me = thread::current();
        state.idle.push(me.clone());
        loop {
            drop(state);
            thread::park_timeout(IDLE_TIMEOUT);
            state = self.lock();
            let Some(index) = state.idle.iter().position(|thread| thread.id() == me.id()) else {
                return !state.is_closed;
            };
            if !is_first && state.idle.len() > MIN_IDLE_THREADS && self.clock.instant().since(now) >= IDLE_TIMEOUT {
                state.idle.remove(index);
                state.threads -= 1;
                return false;
            }
        }
    }

    /// Performs queued reads until their results are due, and delivers them. Returns when the last one started.
    fn read_batch(&self, reader: &R) -> Option<Instant> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut oldest = None;
        let mut last_start = None;
        let mut disk_input = DiskInput::measure();
        let mut state = self.lock();
        let batch_start = self.clock.instant();
        let mut now = batch_start;
        while let Some((request, submitted_at)) = state.queue.pop_front() {
            oldest.get_or_insert(submitted_at);
            last_start = Some(now);
            state.load.last_progress = last_start;
            Self::unlock_and_wake(state, now);
            // Waiting for the lock is not waiting for the disk.
            let started_at = self.clock.instant();
            let bytes = reader.read(request, &mut batch);
            now = self.clock.instant();
            let latency = now.since(started_at);
            let io_wait = if latency >= MIN_DISK_LATENCY && disk_input.has_grown() { latency } else { Duration::ZERO };
            batch_bytes += bytes;
            state = self.lock();
            state.load.record(io_wait, bytes);
            if state.load.is_slow() || batch_bytes >= TARGET_BYTES || now.since(batch_start) >= MAX_BATCH_DELAY {
                break;
            }
        }
        drop(state);
        if let Some(submitted_at) = oldest
            && !batch.is_empty()
        {
            reader.deliver(batch, now.since(submitted_at));
        }
        last_start
    }

    /// Releases the lock, and then wakes an idle thread if the queued reads need one.
    fn unlock_and_wake(mut state: MutexGuard<'_, State<R::Request>>, now: Instant) {
        if state.load.needs_thread(state.queue.len(), state.threads - state.idle.len(), now)
            && let Some(thread) = state.idle.pop()
        {
            state.load.last_progress = Some(now);
            drop(state);
            thread.unpark();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<R::Request>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{Advice, fadvise};

    use super::*;
    use crate::fixtures::TIMEOUT;

    const FAST: Duration = Duration::ZERO;
    const COLD: Duration = Duration::from_micros(100);

    fn load_after(reads: impl IntoIterator<Item = (Duration, usize)>) -> Load {
        let mut load = Load { last_progress: Some(Instant(0)), ..Load::new() };
        for (io_wait, bytes) in reads {
            load.record(io_wait, bytes);
        }
        load
    }

    fn depth(load: Load) -> usize {
        (0..).find(|active| !load.needs_thread(1, *active, Instant(0))).unwrap()
    }

    #[test]
    fn only_slow_reads_use_several_threads() {
        assert_eq!(depth(load_after([(FAST, 100); 100])), 1);
        assert_eq!(depth(load_after([(FAST, 100); 100].into_iter().chain([(COLD, 100)]))), 1);
        assert!(depth(load_after([(COLD, 100); 16])) >= 16);
        assert_eq!(depth(load_after([(COLD, 100); 100].into_iter().chain([(FAST, 100); 48]))), 1);
    }

    #[test]
    fn one_very_slow_read_adds_one_thread() {
        assert_eq!(depth(load_after([(FAST, 100); 100].into_iter().chain([(100 * COLD, 100), (FAST, 100)]))), 2);
    }

    #[test]
    fn large_values_limit_concurrency() {
        let after_value_of = |bytes| depth(load_after([(COLD, 100); 100].into_iter().chain([(COLD, bytes)])));
        assert_eq!([1 << 20, 10 << 20].map(after_value_of), [4, 1]);
    }

    #[test]
    fn backlog_of_fast_reads_uses_several_threads() {
        let load = load_after([(FAST, 100); 100]);
        let threads = |queued| (0..).find(|active| !load.needs_thread(queued, *active, Instant(0))).unwrap();
        assert_eq!([0, 1, 16, 17, 64].map(threads), [0, 1, 1, 2, 2]);
    }

    #[test]
    fn blocked_reader_gets_help() {
        let load = load_after([(FAST, 100); 100]);
        assert!(!load.needs_thread(1, 1, Instant(0) + STALL_TIMEOUT / 2));
        assert!(load.needs_thread(1, 1, Instant(0) + STALL_TIMEOUT));
        assert!(!load.needs_thread(1, 2, Instant(0) + STALL_TIMEOUT));
        assert!(load.needs_thread(1, 2, Instant(0) + 8 * STALL_TIMEOUT));
    }

    /// Runs each request, which is a function.
    struct Caller;

    impl Reader for Caller {
        type Request = fn();
        type Output = ();

        fn read(&self, request: fn(), _: &mut Vec<()>) -> usize {
            request();
            0
        }

        fn deliver(&self, _: Vec<()>, _: Duration) {}
    }

    fn is_slow_after(read: fn()) -> bool {
        let pool = ReaderPool::<Caller>::new("read".to_owned(), 1, Clock::start());
        pool.submit([read; 100]);
        while pool.read_batch(&Caller).is_some() {}
        pool.lock().load.is_slow()
    }

    #[test]
    fn reads_that_block_without_disk_input_are_not_slow() {
        assert!(!is_slow_after(|| thread::park_timeout(COLD)));
    }

    #[test]
    #[ignore = "needs a build directory on a disk"]
    fn reads_from_the_disk_are_slow() {
        assert!(is_slow_after(|| {
            let file = tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
            file.write_all_at(&[1; 4_096], 0).unwrap();
            file.sync_data().unwrap();
            fadvise(&file, 0, None, Advice::DontNeed).unwrap();
            file.read_exact_at(&mut [0; 4_096], 0).unwrap();
        }));
    }

    #[test]
    fn own_progress_does_not_hide_a_blocked_reader() {
        let pool = ReaderPool::<Caller>::new("read".to_owned(), 2, Clock::start());
        // The other thread is blocked in a read.
        pool.lock().threads = 2;
        let read: fn() = || {};
        pool.submit([read]);
        let last_start = pool.read_batch(&Caller);
        pool.submit([read]);
        assert!(pool.lock().try_continue(last_start, last_start.unwrap()));
    }

    /// A read reports that it has started, and then blocks until the test drops the sender of its gate.
    struct GatedReader {
        started: flume::Sender<usize>,
        delivered: flume::Sender<usize>,
    }

    impl Reader for GatedReader {
        type Request = (usize, flume::Receiver<()>);
        type Output = usize;

        fn read(&self, (id, gate): Self::Request, batch: &mut Vec<usize>) -> usize {
            self.started.send(id).unwrap();
            gate.recv_timeout(TIMEOUT).unwrap_err();
            batch.push(id);
            0
        }

        fn deliver(&self, batch: Vec<usize>, _: Duration) {
            for id in batch {
                self.delivered.send(id).unwrap();
            }
        }
    }

    #[test]
    fn slow_reads_overlap_up_to_the_limit() {
        let (started, starts) = flume::unbounded();
        let (delivered, deliveries) = flume::unbounded();
        let pool: &ReaderPool<GatedReader> = Box::leak(Box::new(ReaderPool::new("read".to_owned(), 4, Clock::start())));
        pool.lock().load = load_after([(Duration::from_secs(1), 0); 16]);
        let first = Builder::new().spawn(move || pool.run(&GatedReader { started, delivered })).unwrap();
        let (mut gates, requests): (Vec<_>, Vec<_>) = (0..6).map(|_| flume::unbounded()).unzip();
        pool.submit(requests.into_iter().enumerate());

        let mut in_flight = [(); 4].map(|()| starts.recv_timeout(TIMEOUT).unwrap());
        in_flight.sort_unstable();
        assert_eq!(in_flight, [0, 1, 2, 3]);
        assert_eq!(pool.lock().threads, 4);

        // One thread completes the last three reads while the first three are still blocked.
        gates.truncate(3);
        assert_eq!([(); 3].map(|()| deliveries.recv_timeout(TIMEOUT).unwrap()), [3, 4, 5]);
        drop(gates);
        pool.close();
        first.join().unwrap();
        assert_eq!(deliveries.len(), 3);
    }
}
