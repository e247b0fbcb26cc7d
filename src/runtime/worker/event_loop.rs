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
use sloop_store::wal::{SegmentId, SegmentSalt};
use sloop_wire::types::{CoreId, Instant, WallTime};
use tokio::sync::watch;

use super::connections::Connections;
use super::mailbox::{ControlMessage, WorkerMessage};
use super::schedule::{BUSY_TICK, TickSchedule};
use super::{Phase, Worker, WorkerParts};
use crate::entropy;
use crate::io::{Backend, Watch};
use crate::metrics::heartbeat::Heartbeats;
use crate::net::auth::Authenticator;
use crate::net::inbound::{Accepted, Caller, Connection};
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::signal::Signal;
use crate::storage::data_dir::ShutdownState;
use crate::storage::wal_writer::{WalWriter, create_segment};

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
    pub wal: PathBuf,
    /// A file that holds an artificial delay for each WAL write, in milliseconds, for experiments with slow disks.
    pub disk_delay: Option<PathBuf>,
    /// The highest segment number that any worker has used.
    pub last_segment: Arc<AtomicU32>,
    pub heartbeats: Arc<Heartbeats>,
    /// The client tokens of the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    /// Client connections that are idle for longer are closed.
    pub idle_timeout: Duration,
    /// Receives one result when the worker has drained during a graceful shutdown.
    pub drain_results: flume::Sender<DrainResult>,
}

/// The receiving ends of a worker's channels.
#[derive(Debug)]
pub struct Inbox {
    /// Messages from the control thread.
    pub control: flume::Receiver<ControlMessage>,
    /// Messages from other workers, the I/O thread and the maintenance thread.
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
    /// The worker's garbage collection clock, which is saved for the next start.
    pub gc_clock: Option<WallTime>,
}

/// The state that the tasks of a worker thread share.
#[derive(Clone)]
struct EventLoop<B> {
    backend: B,
    id: CoreId,
    worker: Rc<RefCell<Worker>>,
    connections: Rc<RefCell<Connections>>,
    /// Raised when a connection is ready or has responses to send, and when the WAL writer becomes idle.
    ready: Rc<Signal>,
    /// Raised when there may be records to write to the WAL.
    wal_signal: Rc<Signal>,
    /// Set when a WAL write has completed and the next one follows immediately.
    has_next_write: Rc<Cell<bool>>,
    /// Raised when a segment is needed.
    segment_signal: Rc<Signal>,
    /// Raised when the worker starts draining, and again when it must exit.
    stop: Rc<Signal>,
}

/// Runs a worker until the node shuts down. Returns the state that the next start needs to continue as the same actor.
pub(crate) async fn run<B: Backend>(backend: B, setup: WorkerSetup, poller: Poller, watch: B::Watch) -> ShutdownState {
    let WorkerSetup {
        parts,
        inbox,
        wal,
        disk_delay,
        last_segment: numbers,
        heartbeats,
        authenticator: guard,
        idle_timeout: idle_max,
        drain_results: rest,
    } = setup;
    let (log, segments) = (Rc::new(Signal::default()), Rc::new(Signal::default()));
    // Incoming requests may use as much memory as outgoing responses.
    let connections = Connections::new(poller, guard, parts.max_response_bytes);
    let shared = EventLoop {
        backend,
        id: parts.id,
        worker: Rc::new(RefCell::new(Worker::new(parts, Rc::clone(&log), Rc::clone(&segments)))),
        ready: connections.signal(),
        connections: Rc::new(RefCell::new(connections)),
        wal_signal: log,
        has_next_write: Rc::default(),
        segment_signal: segments,
        stop: Rc::new(Signal::default()),
    };
    heartbeats.beat(shared.id);
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    heartbeats.register_waker(shared.id, waker, shared.worker.borrow().metrics().stalls.clone());
    let beats = Timers {
        heartbeats: Arc::clone(&heartbeats),
        schedule: TickSchedule::default(),
        swept_at: Instant(0),
        idle_timeout: idle_max,
    };
    B::spawn(shared.clone().serve(watch, inbox, beats));
    let writer = WalWriter::new(shared.backend.clone(), &wal);
    B::spawn(shared.clone().run_wal_writer(writer, disk_delay, heartbeats));
    B::spawn(shared.clone().run_segment_allocator(wal, numbers));
    shared.stop.wait().await;
    // If the node no longer waits, it ends without the mark of a clean stop.
    let _ = rest.send(shared.drain().await);
    while shared.worker.borrow().phase() != Phase::Stopped {
        shared.stop.wait().await;
    }
    // Read only now: until all cores have drained, even a core without requests takes part in repairs and cleanup.
    shared.worker.borrow().shutdown_state()
}

/// The state of the event loop's periodic work.
struct Timers {
    heartbeats: Arc<Heartbeats>,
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
    /// the worker responds to the other group and reads its next requests. The worker must read before it completes the
    /// write; otherwise both groups join one group commit, and the worker is idle while the disk is busy.
    async fn serve(self, mut watch: B::Watch, inbox: Inbox, mut beats: Timers) {
        // The time of the first iteration since the executor last ran.
        let mut first_turn = None;
        let mut was_idle = true;
        loop {
            let (turned, is_idle, now) = {
                let (mut core, mut connections) = (self.worker(), self.connections.borrow_mut());
                core.update_saturation(was_idle);
                self.receive_messages(&mut core, &mut connections, &inbox);
                let turned = connections.run_iteration(&mut core);
                self.run_timers(&mut core, &mut connections, &mut beats);
                (turned, turned.allows_sleep() && connections.are_idle(), core.instant())
            };
            let is_alone = self.other_tasks_are_idle();
            was_idle = is_idle && inbox.notifier.begin_sleep();
            if was_idle {
                self.sleep(&mut watch).await;
                inbox.notifier.end_sleep();
            }
            let yields_after = if is_alone { IDLE_YIELD_INTERVAL } else { YIELD_INTERVAL };
            let is_due = turned.woke_log || yields_after < now.since(*first_turn.get_or_insert(now));
            match was_idle && !is_alone {
                true => {}
                false if is_due => B::yield_to_io().await,
                false => continue,
            }
            self.submit_next_write().await;
            first_turn = None;
        }
    }

    /// Lets the WAL writer handle a completed write. If it starts the next write, the kernel gets that write before the
    /// worker sends the responses for the previous one.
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
        self.connections.borrow_mut().wait();
    }

    /// Returns whether all other tasks are waiting for a signal, which only the event loop can raise.
    fn other_tasks_are_idle(&self) -> bool {
        [&self.wal_signal, &self.segment_signal, &self.stop].iter().all(|signal| signal.is_awaited())
    }

    /// Borrows the worker and refreshes its cached time.
    fn worker(&self) -> RefMut<'_, Worker> {
        let mut core = self.worker.borrow_mut();
        core.refresh_clock();
        core
    }

    /// Handles messages from other threads. The responses are sent at the end of the iteration.
    fn receive_messages(&self, core: &mut Worker, connections: &mut Connections, inbox: &Inbox) {
        if !inbox.notifier.take() {
            return;
        }
        for mail in inbox.control.try_iter().take(MESSAGES_PER_ITERATION) {
            match mail {
                ControlMessage::Request(request) => core.on_control_request(request),
                ControlMessage::Connection(arrival) => register_connection(core, connections, arrival),
                ControlMessage::Dialed { node, core: of, attempt, line } => {
                    connections.on_dialed(core, (node, of), attempt, line);
                }
            }
        }
        core.on_messages(inbox.messages.try_iter().take(MESSAGES_PER_ITERATION).collect());
        if !inbox.control.is_empty() || !inbox.messages.is_empty() || core.has_queued_forwards() {
            inbox.notifier.notify();
        }
        if core.phase() != Phase::Serving {
            self.stop.raise();
        }
    }

    /// Fires the timers and the tick that are due, and arms the timer that interrupts the next sleep.
    fn run_timers(&self, core: &mut Worker, connections: &mut Connections, beats: &mut Timers) {
        let mut wakes_at = core.wakes_at();
        if wakes_at.is_some_and(|at| at <= core.instant()) {
            connections.check_timers(core);
            core.flush();
            wakes_at = core.wakes_at();
        }
        let Timers { heartbeats, schedule, swept_at, idle_timeout: idle_max } = beats;
        if schedule.is_tick_due(core.instant(), core.is_busy()) {
            heartbeats.beat(self.id);
            connections.tick(core);
            core.flush();
            heartbeats.set_disk_full(self.id, core.is_disk_full());
            heartbeats.set_links(self.id, core.link_states());
            connections.iter().for_each(Connection::resume);
            if SWEEP_INTERVAL <= core.instant().since(*swept_at) {
                *swept_at = core.instant();
                connections.sweep(core, *swept_at, *idle_max);
            }
            schedule.on_tick(core.instant(), core.is_busy());
            wakes_at = core.wakes_at();
        }
        if let Some(after) = schedule.next_timer(core.instant(), wakes_at) {
            connections.set_timer(after);
        }
    }

    /// Runs group commit without a timer: each write starts when the previous one has completed, and takes all queued
    /// records. Segments are opened with `O_DSYNC`, so a write includes its fsync. The responses for one write are sent
    /// while the disk is busy with the next.
    async fn run_wal_writer(self, mut writer: WalWriter<B>, disk_delay: Option<PathBuf>, heartbeats: Arc<Heartbeats>) {
        loop {
            let strain = self.worker.borrow().write_delay();
            if !strain.is_zero() {
                // The disk is behind, so apply backpressure, but do not delay the responses for durable writes.
                self.worker.borrow_mut().flush();
                B::sleep(strain).await;
            }
            let next = self.worker.borrow_mut().next_write(|| SegmentSalt(entropy::random_u64()));
            let Some(write) = next else {
                {
                    let mut core = self.worker.borrow_mut();
                    core.flush();
                    core.request_segment();
                }
                self.ready.raise();
                self.wal_signal.wait().await;
                continue;
            };
            if self.worker.borrow().has_pending_output() {
                self.ready.raise();
            }
            let begun = self.worker().instant();
            let written = writer.write(&write).await;
            if let Some(file) = &disk_delay {
                B::sleep(read_delay(file)).await;
            }
            let mut core = self.worker();
            match written {
                Ok(()) => {
                    let took = core.instant().since(begun);
                    core.on_written(write, took);
                    heartbeats.record_append(self.id);
                    self.has_next_write.set(core.is_writing());
                }
                Err(error) => {
                    tracing::error!(core = %self.id, %error, "a write to the log failed: this core accepts no writes \
                                                              until the node restarts");
                    heartbeats.set_wal_failed(self.id);
                    core.on_write_failed(entropy::random_u64());
                    core.flush();
                    return;
                }
            }
        }
    }

    async fn run_segment_allocator(self, wal: PathBuf, numbers: Arc<AtomicU32>) {
        loop {
            let wanted = self.worker().next_segment();
            let Some(wanted) = wanted else {
                self.ready.raise();
                self.segment_signal.wait().await;
                continue;
            };
            let id = SegmentId(numbers.fetch_add(1, Ordering::Relaxed) + 1);
            let made = create_segment(&self.backend, &wal, id, wanted.bytes).await;
            if let Err(error) = &made {
                tracing::error!(core = %self.id, %error, "cannot create a log segment: retrying");
            }
            let mut core = self.worker();
            core.on_segment(made.map_err(|error| error.kind()));
            core.flush();
        }
    }

    /// Waits up to [`DRAIN_TIMEOUT`] for requests in flight to complete, and then closes all connections.
    async fn drain(&self) -> DrainResult {
        let begun = self.worker().instant();
        let overdue = || self.worker().instant().since(begun) > DRAIN_TIMEOUT;
        let at_rest = || {
            let answered = self.connections.borrow().iter().all(|connection| connection.is_idle());
            answered && !self.worker.borrow().is_busy()
        };
        while !at_rest() && !overdue() {
            B::sleep(BUSY_TICK / 2).await;
        }
        let drained = !self.worker.borrow().is_busy();
        self.connections.borrow().iter().for_each(Connection::close);
        DrainResult { core: self.id, drained, gc_clock: self.worker.borrow().gc_clock() }
    }
}

fn register_connection(core: &mut Worker, connections: &mut Connections, arrival: Accepted) {
    let peer = arrival.peer;
    if let Caller::Peer(node) = arrival.caller {
        core.on_peer_accepted(node);
    }
    match connections.register(core.instant(), arrival) {
        Ok(()) => core.metrics().connections_opened.increment(1),
        Err(error) => tracing::warn!(%peer, %error, "a connection broke before its first request"),
    }
}

/// Reads a number of milliseconds from a file. Returns zero if the file is missing or invalid.
fn read_delay(file: &Path) -> Duration {
    let millis = fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
    Duration::from_millis(millis.unwrap_or(0))
}
