//! The executor of a core: the tasks that drive its [`Core`].
//!
//! One task serves everything that arrives: requests, responses of peers, messages of other threads, and the time. Two
//! others write the log and create its segments.
//!
//! While the other two have nothing to do, the first one blocks the thread until something arrives. That takes one
//! system call; glommio needs a dozen. Meanwhile, the executor handles no completions and no timers.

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

/// Time between two checks for slow or silent connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// When the node stops, requests in flight have this much time to end.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Turns may follow each other for this long before the executor looks whether a write to the disk has ended. That
/// takes three system calls.
const YIELD_INTERVAL: Duration = Duration::from_micros(200);

/// The same while no other task has anything to do. glommio counts the wake-ups by other threads
/// ([`Heartbeats::wake_stalled`]) until the executor runs, and panics at 32,767.
const IDLE_YIELD_INTERVAL: Duration = Duration::from_secs(1);

/// Mails that are taken in one turn, and as many messages, so that connections get their share.
const MESSAGES_PER_ITERATION: usize = 256;

/// Everything that the executor of a core needs.
pub struct WorkerSetup {
    /// The parts of the core.
    pub parts: WorkerParts,
    /// What other threads send.
    pub inbox: Inbox,
    /// The directory of the log segments.
    pub wal: PathBuf,
    /// A file with the milliseconds that each write to the log takes longer, for experiments with slow disks.
    pub disk_delay: Option<PathBuf>,
    /// The last segment number that any core has used.
    pub last_segment: Arc<AtomicU32>,
    /// The heartbeats of all cores.
    pub heartbeats: Arc<Heartbeats>,
    /// The tokens of clients, from the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    /// Connections that are silent for longer are closed.
    pub idle_timeout: Duration,
    /// Receives one message, when no request is in flight any more.
    pub drain_results: flume::Sender<DrainResult>,
}

/// Everything that other threads send to a core.
#[derive(Debug)]
pub struct Inbox {
    /// Mail of the acceptor and the control thread.
    pub control: flume::Receiver<ControlMessage>,
    /// Messages of other cores and the store thread.
    pub messages: flume::Receiver<WorkerMessage>,
    /// The notifier of both queues.
    pub notifier: Arc<Notifier>,
}

/// How a core has ended.
#[derive(Clone, Copy, Debug)]
pub struct DrainResult {
    /// The core.
    pub core: CoreId,
    /// Whether all requests in flight have ended.
    pub drained: bool,
    /// The time of the garbage collection clock of the core.
    pub gc_clock: Option<WallTime>,
}

/// What the tasks of a core share.
#[derive(Clone)]
struct EventLoop<B> {
    backend: B,
    id: CoreId,
    worker: Rc<RefCell<Worker>>,
    connections: Rc<RefCell<Connections>>,
    /// Raised when a connection is ready or has responses to send, and when the log has nothing more to write.
    ready: Rc<Signal>,
    /// Raised when there may be something to write to the log.
    wal_signal: Rc<Signal>,
    /// A write to the log has ended, and the next one follows at once.
    has_next_write: Rc<Cell<bool>>,
    /// Raised when a segment is needed.
    segment_signal: Rc<Signal>,
    /// Raised when the core stops, and when it ends.
    stop: Rc<Signal>,
}

/// Runs until the node has stopped. Returns the core's actor, the last counter of the actor, and the last record of its
/// log.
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

/// What a core does from time to time.
struct Timers {
    heartbeats: Arc<Heartbeats>,
    schedule: TickSchedule,
    /// When the core last looked for slow and silent connections.
    swept_at: Instant,
    idle_timeout: Duration,
}

impl<B: Backend> EventLoop<B> {
    /// Turns follow each other while connections are ready. In between, the executor must submit and complete disk
    /// I/O, which it does only if no task is ready. The core yields at once after it has woken the log task, and
    /// otherwise after [`YIELD_INTERVAL`].
    ///
    /// Under load, the clients form two groups, often of unequal size. The disk writes the records of one group, while
    /// the core responds to the other group and reads its next requests. The core must read before it completes the
    /// write. Otherwise both groups join one write, and the core is idle while the disk works.
    async fn serve(self, mut watch: B::Watch, inbox: Inbox, mut beats: Timers) {
        // When the first turn after the last pass of the executor began.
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

    /// Lets the log task handle a write that has just ended. If the log task begins the next write, the kernel gets
    /// that write before the core sends the responses to the previous one.
    async fn submit_next_write(&self) {
        yield_now().await;
        if self.has_next_write.take() {
            B::yield_to_io().await;
        }
    }

    /// Waits until something arrives, or another task has something to send.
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

    /// Whether all other tasks of this executor wait for a signal, which only a turn of this core can give.
    fn other_tasks_are_idle(&self) -> bool {
        [&self.wal_signal, &self.segment_signal, &self.stop].iter().all(|signal| signal.is_awaited())
    }

    /// The core, at the beginning of a new turn.
    fn worker(&self) -> RefMut<'_, Worker> {
        let mut core = self.worker.borrow_mut();
        core.refresh_clock();
        core
    }

    /// Handles what other threads have sent. The end of the turn sends the responses.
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

    /// Checks requests that wait for slow peers, and has a heartbeat if it is time. Sets the timer that ends the next
    /// wait.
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

    /// Group commit without a timer: the next write begins when the last one has ended, and takes everything that
    /// waits. The responses to the last write are sent after that, while the disk is busy.
    async fn run_wal_writer(self, mut writer: WalWriter<B>, disk_delay: Option<PathBuf>, heartbeats: Arc<Heartbeats>) {
        loop {
            let strain = self.worker.borrow().write_delay();
            if !strain.is_zero() {
                // Responses to durable writes do not wait for the next write.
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

    /// Ends the requests in flight, and reports the result.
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

/// The time in a file, as a number of milliseconds. Without the file, there is none.
fn read_delay(file: &Path) -> Duration {
    let millis = fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
    Duration::from_millis(millis.unwrap_or(0))
}
