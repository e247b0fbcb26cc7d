//! The event loop of a [`Worker`], and its group commit loop.
//!
//! Each worker thread runs three tasks. The event loop handles requests, peer responses, messages from other threads
//! and timers. The WAL writer performs group commits, and the segment allocator preallocates WAL segments.
//!
//! While the other two tasks are idle, the event loop blocks the thread in `epoll_wait`. That takes one system call,
//! where glommio needs a dozen. The executor handles no completions or timers in the meantime.

use std::cell::{Cell, RefCell, RefMut};
use std::fs;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_lite::future::yield_now;
use sloop_store::driver::BUSY_TICK;
use sloop_store::wal::{SegmentId, SegmentSalt};
use sloop_wire::types::{CoreId, Instant, WallTime};
use tokio::sync::watch;

use super::connections::Connections;
use super::mailbox::{ControlMessage, WorkerMessage};
use super::schedule::TickSchedule;
use super::{Phase, Worker, WorkerParts};
use crate::data_dir::ShutdownState;
use crate::entropy;
use crate::io::{Backend, Watch};
use crate::metrics::heartbeat::Heartbeats;
use crate::net::auth::Authenticator;
use crate::net::inbound::{Accepted, Caller, PeerIdentity};
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::signal::Signal;
use crate::wal_writer::{WalIoError, WalWriter, create_segment};

/// Interval between two checks for connections that have timed out.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Time that a graceful shutdown gives requests in flight to complete.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that the event loop runs before it lets the executor poll for disk completions, which takes three
/// system calls.
const YIELD_INTERVAL: Duration = Duration::from_micros(200);

/// The yield interval while the other tasks are idle. glommio counts wake-ups from other threads
/// ([`Heartbeats::wake_stalled`]) until the executor runs, and panics at 32,767.
const IDLE_YIELD_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of messages to receive from each channel per iteration, so that connections are not starved.
const MESSAGES_PER_ITERATION: usize = 256;

/// Everything that a worker thread needs to start serving.
pub struct WorkerSetup {
    pub parts: WorkerParts,
    pub inbox: Inbox,
    /// The directory of the WAL segments.
    pub wal_dir: PathBuf,
    /// A file that holds an artificial delay for each WAL write, in milliseconds, for experiments with slow disks.
    pub disk_delay: Option<PathBuf>,
    /// The highest segment number that any worker has used.
    pub last_segment: Arc<AtomicU32>,
    pub heartbeats: Arc<Heartbeats>,
    /// The access tokens of the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    /// Time after which an idle client connection is closed.
    pub idle_timeout: Duration,
    /// Receives one result when the worker has drained during a graceful shutdown.
    pub drain_results: flume::Sender<DrainResult>,
}

/// The receiving ends of a worker's channels.
#[derive(Debug)]
pub struct Inbox {
    /// Messages from the control thread.
    pub control: flume::Receiver<ControlMessage>,
    /// Messages from other workers, the I/O threads and the maintenance thread.
    pub messages: flume::Receiver<WorkerMessage>,
    /// Wakes the worker for either channel.
    pub notifier: Arc<Notifier>,
}

/// The outcome of draining a worker during a graceful shutdown.
#[derive(Clone, Copy, Debug)]
pub struct DrainResult {
    pub core: CoreId,
    /// Whether all requests in flight completed within [`DRAIN_TIMEOUT`].
    pub drained: bool,
    /// The time of the worker's garbage collection clock, which is saved for the next boot.
    pub gc_clock: Option<WallTime>,
}

/// The state that the tasks of a worker thread share.
#[derive(Clone)]
struct EventLoop<B> {
    backend: B,
    id: CoreId,
    worker: Rc<RefCell<Worker>>,
    connections: Rc<RefCell<Connections>>,
    heartbeats: Arc<Heartbeats>,
    /// Raised when a connection is ready or has responses to send, and when the WAL writer becomes idle.
    ready: Rc<Signal>,
    /// Raised when there may be records to write to the WAL, or segments to delete.
    wal_signal: Rc<Signal>,
    /// Set when a WAL write has completed and the next one follows immediately.
    has_next_write: Rc<Cell<bool>>,
    /// Raised when a segment is needed.
    segment_signal: Rc<Signal>,
    /// Raised when the worker starts draining, and again when it must exit.
    stop: Rc<Signal>,
}

/// Runs a worker until the node shuts down. Returns the state that the next boot needs in order to reuse the worker's
/// actor id.
pub(crate) async fn run<B: Backend>(backend: B, setup: WorkerSetup, poller: Poller, watch: B::Watch) -> ShutdownState {
    let wal_signal = Rc::new(Signal::default());
    let segment_signal = Rc::new(Signal::default());
    // Incoming requests may use as much memory as outgoing responses.
    let connections = Connections::new(poller, setup.authenticator, setup.parts.max_response_bytes);
    let this = EventLoop {
        backend,
        id: setup.parts.id,
        worker: Rc::new(RefCell::new(Worker::new(setup.parts, Rc::clone(&wal_signal), Rc::clone(&segment_signal)))),
        ready: Rc::clone(&connections.signal),
        connections: Rc::new(RefCell::new(connections)),
        heartbeats: setup.heartbeats,
        wal_signal,
        has_next_write: Rc::default(),
        segment_signal,
        stop: Rc::default(),
    };
    this.heartbeats.record_heartbeat(this.id);
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    this.heartbeats.register_waker(this.id, waker, this.worker.borrow().metrics().stalls.clone());
    let timers = Timers { schedule: TickSchedule::default(), swept_at: Instant(0), idle_timeout: setup.idle_timeout };
    B::spawn(this.clone().serve(watch, setup.inbox, timers));
    let writer = WalWriter::new(this.backend.clone(), &setup.wal_dir);
    B::spawn(this.clone().run_wal_writer(writer, setup.disk_delay));
    B::spawn(this.clone().run_segment_allocator(setup.wal_dir, setup.last_segment));
    this.stop.wait().await;
    // If the node has stopped waiting, it exits without recording a clean shutdown.
    let _ = setup.drain_results.send(this.drain().await);
    while this.worker.borrow().phase != Phase::Stopped {
        this.stop.wait().await;
    }
    // Read the state last, because a drained worker keeps taking part in repair and cleanup until all workers have
    // drained.
    this.worker.borrow().shutdown_state()
}

/// The state of the event loop's periodic work.
struct Timers {
    schedule: TickSchedule,
    /// When connections were last checked for timeouts.
    swept_at: Instant,
    idle_timeout: Duration,
}

impl<B: Backend> EventLoop<B> {
    /// Runs the event loop. The executor submits and completes disk I/O only if no task is ready, so the loop yields
    /// immediately after it has woken the WAL writer, and otherwise every [`YIELD_INTERVAL`].
    ///
    /// Under load, the clients form two groups, often of unequal size. The disk writes the records of one group while
    /// the worker responds to the other group and reads its next requests. The worker must read those requests before
    /// it handles the write's completion. Otherwise both groups end up in the same group commit, and the worker is idle
    /// while the disk is busy.
    async fn serve(self, mut watch: B::Watch, inbox: Inbox, mut timers: Timers) {
        // The time of the first iteration since the executor last ran.
        let mut running_since = None;
        let mut was_idle = true;
        loop {
            let (stats, is_idle, now) = {
                let mut worker = self.worker();
                let mut connections = self.connections.borrow_mut();
                worker.update_saturation(was_idle);
                self.receive_messages(&mut worker, &mut connections, &inbox);
                let stats = connections.run_iteration(&mut worker);
                self.run_timers(&mut worker, &mut connections, &mut timers);
                (stats, stats.allows_sleep() && connections.are_idle(), worker.instant())
            };
            let others_are_idle = self.other_tasks_are_idle();
            was_idle = is_idle && inbox.notifier.begin_sleep();
            if was_idle {
                self.sleep(&mut watch).await;
                inbox.notifier.end_sleep();
            }
            let yield_interval = if others_are_idle { IDLE_YIELD_INTERVAL } else { YIELD_INTERVAL };
            let running_for = now.since(*running_since.get_or_insert(now));
            // If other tasks were busy, the sleep went through the executor, which counts as a yield.
            let has_yielded = was_idle && !others_are_idle;
            if !has_yielded {
                if !stats.woke_wal_writer && running_for <= yield_interval {
                    continue;
                }
                B::yield_to_io().await;
            }
            self.submit_next_write().await;
            running_since = None;
        }
    }

    /// Lets the WAL writer handle a completed write. If that starts another write, it is submitted to the kernel before
    /// the worker sends the responses for the completed one.
    async fn submit_next_write(&self) {
        yield_now().await;
        if self.has_next_write.take() {
            B::yield_to_io().await;
        }
    }

    /// Waits until a socket is ready, a message arrives, or another task has something to send.
    async fn sleep(&self, watch: &mut B::Watch) {
        while !self.other_tasks_are_idle() {
            match watch.ready(&self.ready).await {
                Ok(false) if self.other_tasks_are_idle() && self.connections.borrow().are_idle() => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(core = %self.id, %error, "cannot poll the sockets: retrying soon");
                    return B::sleep(BUSY_TICK).await;
                }
            }
        }
        watch.mute();
        self.connections.borrow_mut().poller.wait();
    }

    /// Returns whether all other tasks are waiting for a signal, which only the event loop can raise.
    fn other_tasks_are_idle(&self) -> bool {
        [&self.wal_signal, &self.segment_signal, &self.stop].iter().all(|signal| signal.is_awaited())
    }

    /// Borrows the worker and refreshes its cached time.
    fn worker(&self) -> RefMut<'_, Worker> {
        let mut worker = self.worker.borrow_mut();
        worker.refresh_clock();
        worker
    }

    /// Handles messages from other threads. The responses are sent at the end of the iteration.
    fn receive_messages(&self, worker: &mut Worker, connections: &mut Connections, inbox: &Inbox) {
        if !inbox.notifier.take() {
            return;
        }
        for message in inbox.control.try_iter().take(MESSAGES_PER_ITERATION) {
            match message {
                ControlMessage::Request(request) => worker.on_control_request(request),
                ControlMessage::Connection(accepted) => register_connection(worker, connections, accepted),
                ControlMessage::ListClients(reply) => {
                    let clients = connections.iter().filter_map(|connection| connection.client_info(worker.instant()));
                    // The requester may have timed out.
                    let _ = reply.send(clients.collect());
                }
                ControlMessage::Dialed { to, attempt, dialed } => connections.on_dialed(worker, to, attempt, dialed),
            }
        }
        worker.on_messages(inbox.messages.try_iter().take(MESSAGES_PER_ITERATION).collect());
        if !inbox.control.is_empty() || !inbox.messages.is_empty() || worker.has_queued_forwards() {
            inbox.notifier.notify();
        }
        if worker.phase != Phase::Serving {
            self.stop.raise();
        }
    }

    /// Fires the timers and the tick that are due, and arms the timer that interrupts the next sleep.
    fn run_timers(&self, worker: &mut Worker, connections: &mut Connections, timers: &mut Timers) {
        let mut next_timer = worker.next_timer();
        if next_timer.is_some_and(|due| due <= worker.instant()) {
            connections.check_timers(worker);
            worker.flush();
            next_timer = worker.next_timer();
        }
        let Timers { schedule, swept_at, idle_timeout } = timers;
        if schedule.is_tick_due(worker.instant(), worker.is_busy()) {
            self.heartbeats.record_heartbeat(self.id);
            connections.tick(worker);
            worker.flush();
            self.heartbeats.set_disk_full(self.id, worker.is_disk_full());
            self.heartbeats.set_wal_failed(self.id, worker.has_wal_failed());
            self.heartbeats.set_voting(self.id, worker.voting());
            self.heartbeats.set_links(self.id, worker.links.states());
            for connection in connections.iter() {
                connection.resume();
            }
            if worker.instant().since(*swept_at) >= SWEEP_INTERVAL {
                *swept_at = worker.instant();
                connections.close_timed_out(worker, *swept_at, *idle_timeout);
            }
            schedule.on_tick(worker.instant(), worker.is_busy());
            next_timer = worker.next_timer();
        }
        if let Some(after) = schedule.next_timer(worker.instant(), next_timer) {
            connections.poller.set_timer(after);
        }
    }

    /// Runs group commit without a timer: each write starts when the previous one has completed, and takes all queued
    /// records. Segments are opened with `O_DSYNC`, so a write includes its fsync. The responses for one write are sent
    /// while the disk is busy with the next. An idle writer deletes the segments that the WAL no longer needs.
    async fn run_wal_writer(self, mut writer: WalWriter<B>, disk_delay: Option<PathBuf>) {
        loop {
            let delay = self.worker.borrow_mut().engine().write_delay();
            if !delay.is_zero() {
                // The disk is falling behind, so apply backpressure.
                self.worker.borrow_mut().on_write_delayed(delay);
                B::sleep(delay).await;
            }
            let next = self.worker.borrow_mut().engine().next_write(|| SegmentSalt(entropy::random_u64()));
            let Some(write) = next else {
                {
                    let mut worker = self.worker.borrow_mut();
                    worker.flush();
                    worker.request_segment();
                }
                self.ready.raise();
                let surplus = self.worker.borrow_mut().engine().take_surplus_segment();
                match surplus {
                    Some(segment) => {
                        if let Err(error) = writer.remove(segment).await {
                            tracing::warn!(core = %self.id, %error, "cannot delete a spare WAL segment");
                        }
                    }
                    None => self.wal_signal.wait().await,
                }
                continue;
            };
            if self.worker.borrow().has_pending_output() {
                self.ready.raise();
            }
            let started_at = self.worker().instant();
            self.heartbeats.start_commit(self.id);
            let written = if self.heartbeats.is_directory_missing() {
                Err(WalIoError::DirectoryMissing)
            } else {
                writer.write(&write).await
            };
            if let Some(file) = &disk_delay {
                B::sleep(read_delay(file)).await;
            }
            self.heartbeats.finish_commit(self.id);
            let mut worker = self.worker();
            match written {
                Ok(()) => {
                    let elapsed = worker.instant().since(started_at);
                    worker.on_written(write, elapsed);
                    self.heartbeats.record_append(self.id);
                    self.has_next_write.set(worker.engine().is_writing());
                }
                Err(error) => {
                    tracing::error!(core = %self.id, %error, "a WAL write failed: this core accepts no writes \
                                                              until the node restarts");
                    worker.on_write_failed(entropy::random_u64());
                    worker.flush();
                    return;
                }
            }
        }
    }

    async fn run_segment_allocator(self, wal_dir: PathBuf, last_segment: Arc<AtomicU32>) {
        loop {
            let now = self.worker().instant();
            let request = self.worker.borrow_mut().engine().next_segment(now);
            let Some(request) = request else {
                self.ready.raise();
                self.segment_signal.wait().await;
                continue;
            };
            let id = SegmentId(last_segment.fetch_add(1, Ordering::Relaxed) + 1);
            let result = create_segment(&self.backend, &wal_dir, id, request.bytes).await;
            if let Err(error) = &result {
                tracing::error!(core = %self.id, %error, "cannot create a WAL segment: retrying");
            }
            let mut worker = self.worker();
            if let Err(WalIoError::DiskFull { shortage, .. }) = &result {
                worker.parts.space.record_shortage(*shortage);
            }
            worker.on_segment(result.map_err(|error| error.kind()));
            worker.flush();
        }
    }

    /// Waits up to [`DRAIN_TIMEOUT`] for requests in flight to complete, and then closes all connections.
    async fn drain(&self) -> DrainResult {
        let started_at = self.worker().instant();
        while !self.is_drained() && self.worker().instant().since(started_at) <= DRAIN_TIMEOUT {
            B::sleep(BUSY_TICK / 2).await;
        }
        let drained = !self.worker.borrow().is_busy();
        for connection in self.connections.borrow().iter() {
            connection.close();
        }
        DrainResult { core: self.id, drained, gc_clock: self.worker.borrow_mut().engine().clock() }
    }

    fn is_drained(&self) -> bool {
        self.connections.borrow().iter().all(|connection| connection.is_idle()) && !self.worker.borrow().is_busy()
    }
}

fn register_connection(worker: &mut Worker, connections: &mut Connections, accepted: Accepted) {
    let peer = accepted.peer;
    if let Caller::Peer(PeerIdentity { node, .. }) = accepted.caller {
        worker.links.on_accepted(worker.instant(), node);
    }
    match connections.register(worker.instant(), accepted) {
        Ok(()) => worker.metrics().connections_opened.increment(1),
        Err(error) => tracing::warn!(%peer, %error, "connection failed before its first request"),
    }
}

/// Reads a number of milliseconds from a file. Returns zero if the file is missing or invalid.
fn read_delay(file: &Path) -> Duration {
    let millis = fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
    Duration::from_millis(millis.unwrap_or(0))
}
