//! One thread with an event loop over its connections.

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

use super::connection::Connection;
use super::scheduler::Scheduler;
use super::{CONNECT_TIMEOUT, Shared};
use crate::codec::Codec;
use crate::now as clock;
use crate::stats::RunStats;

/// Maximum number of events that one poll returns.
const MAX_EVENTS: usize = 1_024;

/// How often connections are maintained, and the stop flag is checked.
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(10);

const TIMER: Token = Token(usize::MAX);

pub(super) struct Worker<D> {
    connections: Vec<Connection<D>>,
    pub(super) scheduler: Scheduler,
    poll: Poll,
    events: Events,
    /// The timer of an open loop. The timeout of a poll is in milliseconds, which is too coarse for a schedule.
    timer: OwnedFd,
    shared: Arc<Shared>,
    thread: usize,
    maintain_at: Instant,
    /// The connection that gets the next operation of an open loop.
    next_connection: usize,
}

impl<D: Codec> Worker<D> {
    /// # Errors
    /// There are no free file descriptors.
    pub(super) fn new(
        connections: Vec<Connection<D>>,
        scheduler: Scheduler,
        shared: Arc<Shared>,
        thread: usize,
    ) -> io::Result<Worker<D>> {
        let poll = Poll::new()?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let (events, maintain_at) = (Events::with_capacity(MAX_EVENTS), clock());
        Ok(Worker { connections, scheduler, poll, events, timer, shared, thread, maintain_at, next_connection: 0 })
    }

    /// Opens all connections. Returns when each is ready or has failed once, or after [`CONNECT_TIMEOUT`].
    pub(super) fn connect(&mut self) -> io::Result<()> {
        let begun = clock();
        while !self.connections.iter().all(Connection::has_tried_connecting) && begun.elapsed() < CONNECT_TIMEOUT {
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
        if self.maintain_at <= now {
            self.maintain_at = now + MAINTAIN_INTERVAL;
            self.connections.iter_mut().for_each(|one| one.maintain(self.poll.registry(), now, &mut self.scheduler));
        }
        self.dispatch(now);
        self.publish_progress();
        match self.poll.poll(&mut self.events, Some(MAINTAIN_INTERVAL)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            end => end?,
        }
        for event in &self.events {
            if let Some(connection) = self.connections.get_mut(event.token().0) {
                let has_ended = event.is_read_closed() || event.is_error();
                connection.on_event(has_ended, clock, &mut self.scheduler);
            }
        }
        Ok(())
    }

    /// In an open loop, begins the operations that are due, on one connection after the other. Sets the timer for the
    /// next one.
    fn dispatch(&mut self, now: Instant) {
        let Some(due) = self.scheduler.due() else { return };
        let mut full = 0;
        while full < self.connections.len() && self.scheduler.due().is_some_and(|due| due <= now) {
            let begun = self.connections[self.next_connection].start_one(now, &mut self.scheduler);
            full = if begun { 0 } else { full + 1 };
            self.next_connection = (self.next_connection + 1) % self.connections.len();
        }
        if due <= now {
            let unsent = self.connections.iter_mut().filter(|connection| connection.has_unsent());
            unsent.for_each(|connection| connection.flush(now, &mut self.scheduler));
        }
        if let Some(next) = self.scheduler.due().filter(|next| now < *next) {
            set_timer(&self.timer, next - now);
        }
    }

    fn publish_progress(&self) {
        let progress = &self.shared.progress[self.thread];
        progress.operations.store(self.scheduler.completed, Ordering::Relaxed);
        progress.errors.store(self.scheduler.stats.errors.count(), Ordering::Relaxed);
    }

    fn finish(mut self, now: Instant) -> RunStats {
        self.connections.iter_mut().for_each(|connection| connection.fail_in_flight(now, &mut self.scheduler));
        self.publish_progress();
        self.scheduler.finish(now)
    }
}

/// Makes the timer expire once, after `wait`, which is not zero.
fn set_timer(timer: &OwnedFd, wait: Duration) {
    let wait = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: wait.subsec_nanos().into() };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: wait };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).expect("the time is valid");
}
