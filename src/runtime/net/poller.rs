//! A worker's epoll set, which reports the sockets that are ready.
//!
//! glommio polls a socket for every read, which costs a ring entry, a completion and a wake-up per request. With many
//! connections, that costs more than the requests themselves. So each worker registers its sockets once in an
//! edge-triggered epoll set, and one call per iteration reports all of them.
//!
//! A timerfd, the worker's [`Notifier`] and the executor's completion queues are in the set too, so the worker waits
//! for everything with one system call.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};

use super::notifier::Notifier;

/// Maximum number of events per call. The next call reports the rest.
const MAX_EVENTS: usize = 512;

const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// The epoll token of the timer and the notifier, whose only purpose is to interrupt a wait.
const WAKE_UP: u64 = u64::MAX;

/// The epoll token of the completion queues. The tokens of sockets are lower.
const COMPLETIONS: u64 = u64::MAX - 1;

/// The events on a socket since the last poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// The epoll token that the socket was registered with.
    pub token: u64,
    /// Data, EOF or an error has arrived.
    pub readable: bool,
    /// The socket accepts more bytes.
    pub writable: bool,
    /// The remote end has shut down its side, or the connection has failed.
    pub hung_up: bool,
}

/// The epoll set of one worker. Closing a socket removes it from the set.
pub struct Poller {
    epoll: OwnedFd,
    timer: OwnedFd,
    events: Vec<epoll::Event>,
    /// Whether `events` holds the results of a wait that have not been reported yet.
    has_waited: bool,
    has_completions: bool,
}

impl Poller {
    /// Creates a set that contains only the timer and the notifier.
    ///
    /// # Errors
    /// If a system call fails, usually because of the limit on open files.
    pub fn new(notifier: &Notifier) -> io::Result<Poller> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        // These descriptors are never read. The timer is level-triggered, so every wait sees its expiry until it is
        // rearmed. The notifier stays readable after its first write, so it must be edge-triggered.
        epoll::add(&epoll, &timer, EventData::new_u64(WAKE_UP), EventFlags::IN)?;
        epoll::add(&epoll, notifier, EventData::new_u64(WAKE_UP), EventFlags::IN | EventFlags::ET)?;
        Ok(Poller { epoll, timer, events: Vec::with_capacity(MAX_EVENTS), has_waited: false, has_completions: false })
    }

    /// Arms the timer that interrupts a wait, replacing the previous expiry.
    pub fn set_timer(&self, after: Duration) {
        // A duration of zero would disarm the timer.
        let it_value = Timespec::try_from(after.max(Duration::from_micros(1))).expect("ticks are short");
        let expiry = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &expiry).expect("the duration is valid");
    }

    /// Blocks this thread until there are events, which the next [`Poller::poll`] reports.
    pub fn wait(&mut self) {
        self.epoll_wait(None);
        self.has_waited = true;
    }

    /// Adds a socket under a `token` below `u64::MAX - 1`. If the socket is already ready, the next poll reports it.
    ///
    /// # Errors
    /// If the system call fails, usually because of the limit on epoll watches.
    pub fn add(&self, socket: impl AsFd, token: u64) -> io::Result<()> {
        let interest = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        Ok(epoll::add(&self.epoll, socket, EventData::new_u64(token), interest)?)
    }

    /// Adds a completion queue. It is level-triggered, so every poll sees it and no wait blocks until it is empty.
    ///
    /// # Errors
    /// If the system call fails, usually because of the limit on epoll watches.
    pub fn add_completion_queue(&self, queue: impl AsFd) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, queue, EventData::new_u64(COMPLETIONS), EventFlags::IN)?)
    }

    /// Returns whether a poll or a wait has found completed I/O since the last call.
    pub fn take_completions(&mut self) -> bool {
        std::mem::take(&mut self.has_completions)
    }

    /// Returns the events since the last call, without blocking.
    pub fn poll(&mut self) -> impl Iterator<Item = Readiness> {
        if !std::mem::take(&mut self.has_waited) {
            self.epoll_wait(Some(&NO_WAIT));
        }
        self.events.iter().filter(|event| event.data.u64() < COMPLETIONS).map(|event| {
            let flags = event.flags;
            let hung_up = flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR);
            Readiness {
                token: event.data.u64(),
                readable: hung_up || flags.contains(EventFlags::IN),
                writable: flags.contains(EventFlags::OUT),
                hung_up,
            }
        })
    }

    fn epoll_wait(&mut self, timeout: Option<&Timespec>) {
        self.events.clear();
        if let Err(error) = epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut self.events), timeout) {
            // The call was interrupted, and the next one reports the events. The usual cause is io_uring, which
            // interrupts a thread in order to post its completions.
            tracing::trace!(%error, "epoll");
            self.has_completions = true;
        }
        self.has_completions |= self.events.iter().any(|event| event.data.u64() == COMPLETIONS);
    }
}
