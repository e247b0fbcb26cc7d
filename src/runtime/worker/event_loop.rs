//! The event loop of a [`Worker`], and its group commit loop.
//!
//! Each worker thread runs three tasks. The event loop handles requests, peer responses, messages from other threads
//! and timers. The WAL writer performs group commits, and the segment allocator preallocates WAL segments.
//!
//! The event loop does all the waiting: it blocks the thread in `epoll_wait`, which also reports completed disk I/O.
//! It lets the executor poll only when there is I/O to submit or to collect, so the executor never sleeps, and the
//! other tasks cannot use its timers.
//!
//! Nothing is held back to form larger batches. Delaying commits helps some loads as much as it hurts others, and a
//! delayed message would count as the peer's latency. A blocking `pwrite` on this thread would save CPU time, but lower
//! the throughput.

use std::cell::{Cell, RefCell, RefMut};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_lite::future::yield_now;
use sloop_replication::io::store::AdmissionError;
use sloop_store::wal::{SegmentId, SegmentSalt};
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;
use sloop_wire::types::{CoreId, Instant, WallTime};
use tokio::sync::watch;

use super::connections::Connections;
use super::mailbox::{ControlMessage, WorkerMessage};
use super::schedule::TickSchedule;
use super::tasks::{Tasks, current_waker};
use super::{Phase, Worker, WorkerParts};
use crate::data_dir::ShutdownState;
use crate::data_dir::wal_ends::WalEnds;
use crate::entropy;
use crate::io::{Backend, IoState};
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
pub const DRAIN_TIMEOUT: Duration = DEFAULT_TIMEOUT;

/// Maximum number of messages to receive from each channel per iteration, so that connections are not starved.
const MESSAGES_PER_ITERATION: usize = 256;

/// Everything that a worker thread needs to start serving.
pub struct WorkerSetup {
    pub parts: WorkerParts,
    pub inbox: Inbox,
    /// The directory of the WAL segments.
    pub wal_dir: PathBuf,
    pub wal_heads: PathBuf,
    pub wal_ends: WalEnds,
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
    wal_pause: Rc<Pause>,
}

/// A timer that the event loop fires.
#[derive(Default)]
struct Pause {
    ends_at: Cell<Option<Instant>>,
    ended: Signal,
}

/// Runs a worker until the node shuts down. Returns the state that the next boot needs in order to reuse the worker's
/// actor id.
pub(crate) async fn run<B: Backend>(backend: B, setup: WorkerSetup, poller: Poller) -> ShutdownState {
    // Incoming requests may use as much memory as outgoing responses.
    let connections = Connections::new(poller, setup.authenticator, setup.parts.max_response_bytes);
    let this = EventLoop {
        backend,
        id: setup.parts.id,
        worker: Rc::new(RefCell::new(Worker::new(setup.parts))),
        connections: Rc::new(RefCell::new(connections)),
        heartbeats: setup.heartbeats,
        wal_pause: Rc::default(),
    };
    this.heartbeats.record_heartbeat(this.id);
    let mut tasks = Tasks::new(Arc::clone(&setup.inbox.notifier));
    let (id, heartbeats) = (this.id, Arc::clone(&this.heartbeats));
    // The watchdog gets a task of its own, so that the event loop notices each wake-up and has the executor handle it.
    tasks.spawn::<B>(async move { heartbeats.register_waker(id, current_waker().await) });
    let writer = WalWriter::new(this.backend.clone(), &setup.wal_dir);
    tasks.spawn::<B>(this.clone().run_wal_writer(writer, setup.wal_heads, setup.wal_ends, setup.disk_delay));
    tasks.spawn::<B>(this.clone().run_segment_allocator(setup.wal_dir, setup.last_segment));
    let timers = Timers { schedule: TickSchedule::default(), swept_at: Instant(0), idle_timeout: setup.idle_timeout };
    this.serve(Rc::new(tasks), setup.inbox, timers, &setup.drain_results).await;
    // Read the state last, because a drained worker keeps taking part in repair and cleanup until all workers have
    // drained.
    this.worker.borrow().shutdown_state()
}

/// The progress of a graceful shutdown.
struct Drain {
    started_at: Instant,
    /// When the clients and peers were told to close their connections.
    announced_at: Option<Instant>,
}

/// The state of the event loop's periodic work.
struct Timers {
    schedule: TickSchedule,
    /// When connections were last checked for timeouts.
    swept_at: Instant,
    idle_timeout: Duration,
}

impl<B: Backend> EventLoop<B> {
    /// Runs the event loop until the worker has drained and is told to exit.
    ///
    /// Under load, the clients form two groups, often of unequal size. The disk writes the records of one group while
    /// the worker responds to the other group and reads its next requests. The worker must read those requests before
    /// it handles the write's completion. Otherwise both groups end up in the same group commit, and the worker is idle
    /// while the disk is busy. For the same reason, it submits the next write before it responds for the completed one.
    async fn serve(&self, tasks: Rc<Tasks>, inbox: Inbox, mut timers: Timers, drained: &flume::Sender<DrainResult>) {
        let mut was_idle = true;
        let mut drain = None;
        let mut has_drained = false;
        loop {
            let (stats, must_collect) = {
                let mut worker = self.worker();
                let mut connections = self.connections.borrow_mut();
                worker.update_saturation(was_idle);
                self.receive_messages(&mut worker, &mut connections, &inbox);
                let stats = connections.run_iteration(&mut worker);
                let has_ticked = self.run_timers(&mut worker, &mut connections, &mut timers);
                if worker.phase != Phase::Serving && !has_drained {
                    let drain = drain.get_or_insert(Drain { started_at: worker.instant(), announced_at: None });
                    if let Some(result) = self.try_drain(&mut worker, &connections, drain) {
                        // If the node has stopped waiting, it exits without recording a clean shutdown.
                        let _ = drained.send(result);
                        has_drained = true;
                    }
                }
                if worker.phase == Phase::Stopped && has_drained {
                    return;
                }
                // The kernel may refuse a submission for lack of memory. The executor retries it when it polls again.
                let must_retry = has_ticked && self.backend.io_state() == IoState::Submitted;
                (stats, connections.poller.take_completions() || must_retry)
            };
            // The executor needs a poll to notice a wake-up from another thread, so such a task stays runnable here.
            if !Self::run_tasks(&tasks).await || must_collect {
                self.poll_io(|| {}).await;
                Self::run_tasks(&tasks).await;
            }
            was_idle = stats.allows_sleep() && !tasks.is_any_runnable() && self.is_idle(&inbox);
            if was_idle {
                self.arm_timer(&mut timers.schedule);
                self.sleep(&tasks, &inbox.notifier).await;
            } else if self.backend.io_state() == IoState::Queued {
                self.poll_io(|| {}).await;
            }
        }
    }

    /// Runs the tasks that have been woken, without a system call. Returns false if one is still runnable.
    async fn run_tasks(tasks: &Tasks) -> bool {
        if tasks.is_any_runnable() {
            yield_now().await;
        }
        !tasks.is_any_runnable()
    }

    /// Lets the executor submit I/O, calls `wait`, and lets it collect the completions, including any that `wait` saw.
    async fn poll_io(&self, wait: impl FnOnce() + 'static) {
        self.backend.poll_io(wait).await;
        self.connections.borrow_mut().poller.take_completions();
    }

    /// Returns whether there is nothing to read or to send.
    fn is_idle(&self, inbox: &Inbox) -> bool {
        self.connections.borrow().are_idle()
            && !self.worker.borrow().has_pending_output()
            && !inbox.notifier.has_messages()
    }

    /// Submits queued I/O, and blocks the thread until a socket is ready, a message arrives, the timer expires, I/O
    /// completes or a task is woken.
    async fn sleep(&self, tasks: &Rc<Tasks>, notifier: &Arc<Notifier>) {
        let (tasks, notifier, connections) = (Rc::clone(tasks), Arc::clone(notifier), Rc::clone(&self.connections));
        let wait = move || {
            if notifier.begin_sleep() && !tasks.is_any_runnable() {
                connections.borrow_mut().poller.wait();
            }
            notifier.end_sleep();
        };
        if self.backend.io_state() == IoState::Queued {
            self.poll_io(wait).await;
        } else {
            wait();
        }
    }

    /// Arms the timer that interrupts the next sleep.
    fn arm_timer(&self, schedule: &mut TickSchedule) {
        let mut worker = self.worker.borrow_mut();
        if let Some(after) = schedule.next_timer(worker.instant(), worker.next_timer(), self.wal_pause.ends_at.get()) {
            self.connections.borrow().poller.set_timer(after);
        }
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
                ControlMessage::Request(request) => {
                    // The request may have been sent during a stall that began in this iteration.
                    worker.refresh_clock();
                    worker.on_control_request(request);
                }
                ControlMessage::Connection(accepted) => register_connection(worker, connections, accepted),
                ControlMessage::ListClients(reply) => {
                    let clients = connections.iter().filter_map(|connection| connection.client_info(worker.instant()));
                    // The requester may have timed out.
                    let _ = reply.send(clients.collect());
                }
                ControlMessage::EvictRoutingConnection(reply) => {
                    if !reply.is_closed() {
                        let _ = reply.send(connections.evict_routing_connection());
                    }
                }
                ControlMessage::Dialed { to, attempt, dialed } => connections.on_dialed(worker, to, attempt, dialed),
            }
        }
        worker.on_messages(inbox.messages.try_iter().take(MESSAGES_PER_ITERATION).collect());
        if !inbox.control.is_empty() || !inbox.messages.is_empty() || worker.has_queued_forwards() {
            inbox.notifier.notify();
        }
    }

    /// Fires the timers and the tick that are due. Returns whether the worker has ticked.
    fn run_timers(&self, worker: &mut Worker, connections: &mut Connections, timers: &mut Timers) -> bool {
        if self.wal_pause.ends_at.get().is_some_and(|due| due <= worker.instant()) {
            self.wal_pause.ends_at.set(None);
            self.wal_pause.ended.raise();
        }
        if worker.next_timer().is_some_and(|due| due <= worker.instant()) {
            connections.check_timers(worker);
            worker.flush();
        }
        let Timers { schedule, swept_at, idle_timeout } = timers;
        let is_tick_due = schedule.is_tick_due(worker.instant(), worker.is_busy());
        if is_tick_due {
            self.heartbeats.record_heartbeat(self.id);
            connections.tick(worker);
            worker.flush();
            let admission = worker.engine().admit();
            self.heartbeats.set_disk_full(self.id, admission == Err(AdmissionError::DiskFull));
            self.heartbeats.set_wal_failed(self.id, admission == Err(AdmissionError::WalFailed));
            self.heartbeats.set_voting(self.id, worker.parts.driver.shard.voting());
            self.heartbeats.set_links(self.id, worker.links.states());
            for connection in connections.iter() {
                worker.tick_connection(connection);
            }
            if worker.instant().since(*swept_at) >= SWEEP_INTERVAL {
                *swept_at = worker.instant();
                connections.close_timed_out(worker, *swept_at, *idle_timeout);
            }
            schedule.on_tick(worker.instant(), worker.is_busy());
        }
        is_tick_due
    }

    /// Suspends the WAL writer for `duration`.
    async fn pause_wal_writer(&self, duration: Duration) {
        self.wal_pause.ends_at.set(Some(self.worker().instant() + duration));
        self.wal_pause.ended.wait().await;
    }

    /// Runs group commit without a timer: each write starts when the previous one has completed, and takes all queued
    /// records. Segments are opened with `O_DSYNC`, so a write includes its fsync. The responses for one write are sent
    /// while the disk is busy with the next. An idle writer deletes the segments that the WAL no longer needs.
    async fn run_wal_writer(
        self,
        mut writer: WalWriter<B>,
        wal_heads: PathBuf,
        wal_ends: WalEnds,
        disk_delay: Option<PathBuf>,
    ) {
        let wal_signal = Rc::clone(&self.worker.borrow().wal_signal);
        loop {
            let delay = self.worker.borrow_mut().engine().write_delay();
            if !delay.is_zero() {
                // The disk is falling behind, so apply backpressure.
                self.worker.borrow_mut().on_write_delayed(delay);
                self.pause_wal_writer(delay).await;
            }
            let next = self.worker.borrow_mut().engine().next_write(|| SegmentSalt(entropy::random_u64()));
            let Some(write) = next else {
                {
                    let mut worker = self.worker.borrow_mut();
                    worker.flush();
                    worker.request_segment();
                }
                let surplus = self.worker.borrow_mut().engine().take_surplus_segment();
                match surplus {
                    Some(segment) => {
                        if let Err(error) = writer.remove(segment).await {
                            tracing::warn!(core = %self.id, %error, "cannot delete a spare WAL segment");
                        }
                    }
                    None => wal_signal.wait().await,
                }
                continue;
            };
            let started_at = self.worker().instant();
            self.heartbeats.start_commit(self.id);
            let mut written = if self.heartbeats.is_directory_missing() {
                Err(WalIoError::DirectoryMissing)
            } else {
                writer.write(&write).await
            };
            if write.starts_segment && written.is_ok() {
                written = writer.record_head(&wal_heads, self.id, &write).await;
            }
            if let Some(file) = &disk_delay {
                self.pause_wal_writer(read_delay(file)).await;
            }
            self.heartbeats.finish_commit(self.id);
            let mut worker = self.worker();
            match written {
                Ok(()) => {
                    let elapsed = worker.instant().since(started_at);
                    worker.on_written(write, elapsed);
                    wal_ends.advance(self.id, worker.engine().durable_lsn());
                    self.heartbeats.record_append(self.id);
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
        let segment_signal = Rc::clone(&self.worker.borrow().segment_signal);
        loop {
            let now = self.worker().instant();
            let request = self.worker.borrow_mut().engine().next_segment(now);
            let Some(request) = request else {
                segment_signal.wait().await;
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

    /// Closes all connections and returns the result, if the requests in flight have completed or [`DRAIN_TIMEOUT`] has
    /// passed.
    ///
    /// A request that crosses the close on its way would have an unknown outcome. The worker therefore announces the
    /// shutdown first, and keeps rejecting requests until the other sides have closed, or for [`STRAGGLER_TIMEOUT`].
    fn try_drain(&self, worker: &mut Worker, connections: &Connections, drain: &mut Drain) -> Option<DrainResult> {
        let drained = !worker.is_busy();
        let is_idle = drained && connections.iter().all(|connection| connection.is_idle());
        let now = worker.instant();
        if is_idle && drain.announced_at.is_none() {
            drain.announced_at = Some(now);
            for connection in connections.iter().filter(|connection| !connection.is_closed()) {
                worker.announce_shutdown(connection);
            }
        }
        let is_lingering = drain.announced_at.is_some_and(|announced_at| now.since(announced_at) < STRAGGLER_TIMEOUT)
            && connections.iter().any(|connection| !connection.is_closed());
        if (!is_idle || is_lingering) && now.since(drain.started_at) <= DRAIN_TIMEOUT {
            return None;
        }
        for connection in connections.iter() {
            connection.close();
        }
        Some(DrainResult { core: self.id, drained, gc_clock: worker.engine().clock() })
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
