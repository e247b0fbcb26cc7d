//! A load generator thread: an event loop over the connections of its clients.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

use super::client::{Client, split_token};
use super::scheduler::Scheduler;
use super::{CONNECT_TIMEOUT, Shared};
use crate::codec::Codec;
use crate::now as clock;
use crate::routing::{Router, Routes};
use crate::stats::RunStats;

/// Maximum number of events that one poll returns.
const MAX_EVENTS: usize = 1_024;

/// How often to run [`Client::maintain`], and to check the routes and the stop flag.
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(10);

const TIMER: Token = Token(usize::MAX);

pub(super) struct Worker<C> {
    clients: Vec<Client<C>>,
    router: Option<Router>,
    /// The routes that the clients have.
    routes: Option<Arc<Routes>>,
    pub(super) scheduler: Scheduler,
    poll: Poll,
    events: Events,
    /// Wakes an open loop on schedule. The poll timeout has only millisecond resolution.
    timer: OwnedFd,
    shared: Arc<Shared>,
    thread: usize,
    maintain_at: Instant,
    /// The client that gets the next operation in an open loop.
    next_client: usize,
}

impl<C: Codec> Worker<C> {
    pub(super) fn new(
        clients: Vec<Client<C>>,
        router: Option<Router>,
        scheduler: Scheduler,
        shared: Arc<Shared>,
        thread: usize,
    ) -> io::Result<Worker<C>> {
        let poll = Poll::new()?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let mut worker = Worker {
            clients,
            router,
            routes: None,
            scheduler,
            poll,
            events: Events::with_capacity(MAX_EVENTS),
            timer,
            shared,
            thread,
            maintain_at: clock(),
            next_client: 0,
        };
        worker.update_routes();
        Ok(worker)
    }

    fn update_routes(&mut self) {
        let Some(latest) = self.router.as_ref().map(Router::routes) else { return };
        if self.routes.as_ref().is_none_or(|routes| !Arc::ptr_eq(routes, &latest)) {
            for client in &mut self.clients {
                client.set_routes(&latest, &self.scheduler.generator);
            }
            self.routes = Some(latest);
        }
    }

    /// Opens all connections, and returns once each has connected or failed, or after [`CONNECT_TIMEOUT`].
    pub(super) fn connect(&mut self) -> io::Result<()> {
        let start = clock();
        while !self.clients.iter().all(Client::has_tried_connecting) && start.elapsed() < CONNECT_TIMEOUT {
            self.poll_once()?;
            if self.shared.stop.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(())
    }

    /// Runs operations until the end of the measurement.
    pub(super) fn run(mut self) -> io::Result<RunStats> {
        self.maintain_at = clock();
        loop {
            self.poll_once()?;
            let now = clock();
            if self.shared.stop.load(Ordering::Relaxed) {
                self.scheduler.stop(now);
            }
            if self.scheduler.is_finished(now) {
                return Ok(self.finish(now));
            }
        }
    }

    fn poll_once(&mut self) -> io::Result<()> {
        let now = clock();
        if now >= self.maintain_at {
            self.maintain_at = now + MAINTAIN_INTERVAL;
            self.update_routes();
            for client in &mut self.clients {
                client.maintain(self.poll.registry(), now, &mut self.scheduler);
            }
        }
        self.dispatch(now);
        self.publish_progress();
        match self.poll.poll(&mut self.events, Some(MAINTAIN_INTERVAL)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
        for event in &self.events {
            let (position, connection) = split_token(event.token());
            if let Some(client) = self.clients.get_mut(position) {
                let is_closed = event.is_read_closed() || event.is_error();
                client.on_event(connection, is_closed, &mut self.scheduler);
            }
        }
        Ok(())
    }

    /// In an open loop, distributes the due operations round-robin over the clients, and sets the timer for the
    /// next one.
    fn dispatch(&mut self, now: Instant) {
        let Some(due) = self.scheduler.due() else { return };
        let mut full = 0;
        while full < self.clients.len() && self.scheduler.due().is_some_and(|due| due <= now) {
            let started = self.clients[self.next_client].start_one_operation(now, &mut self.scheduler);
            full = if started { 0 } else { full + 1 };
            if !started || !self.scheduler.is_in_burst() {
                self.next_client = (self.next_client + 1) % self.clients.len();
            }
        }
        if due <= now {
            for client in &mut self.clients {
                client.flush(now, &mut self.scheduler);
            }
        }
        if let Some(next) = self.scheduler.due()
            && next > now
        {
            set_timer(&self.timer, next - now);
        }
    }

    fn publish_progress(&self) {
        let progress = &self.shared.progress[self.thread];
        progress.operations.store(self.scheduler.completed, Ordering::Relaxed);
        progress.errors.store(self.scheduler.stats.errors.count(), Ordering::Relaxed);
    }

    fn finish(mut self, now: Instant) -> RunStats {
        for client in self.clients.drain(..) {
            client.finish(now, &mut self.scheduler);
        }
        self.publish_progress();
        self.scheduler.finish(now)
    }
}

/// Arms the timer to fire once after `wait`, which must not be zero.
fn set_timer(timer: &OwnedFd, wait: Duration) {
    let wait = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: wait.subsec_nanos().into() };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: wait };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).expect("the time is valid");
}
