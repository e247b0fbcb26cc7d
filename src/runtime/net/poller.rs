//! Tells which sockets of a core are ready.
//!
//! glommio polls a socket for every read, which costs a ring entry, a completion and a wake-up for each request. With
//! many connections that costs more than the requests (docs/RESULTS.md). So each core has one
//! edge-triggered epoll set, with each socket registered once. One call in a turn reports everything that has arrived.
//!
//! A timer and the [`Notifier`] of the core are in the set too. If the executor has nothing else to do, the core waits
//! for the set with one system call. Otherwise the executor waits for the set, and glommio needs a dozen.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};

use super::notifier::Notifier;

/// Events that one call reports at most. The next call reports the rest.
const MAX_EVENTS: usize = 512;

const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// The token of the timer and of the notifier, which only end a wait.
const NO_SOCKET: u64 = u64::MAX;

/// What has happened to a socket since the last call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// The token of the socket.
    pub token: u64,
    /// Bytes, the end of the stream or an error have arrived.
    pub readable: bool,
    /// The socket accepts more bytes.
    pub writable: bool,
    /// The remote side sends nothing more, or the connection is broken.
    pub hung_up: bool,
}

/// The sockets of one core. Closing a socket removes it.
pub struct Poller {
    set: OwnedFd,
    timer: OwnedFd,
    events: Vec<epoll::Event>,
    /// The events are those of the last wait, and were not reported yet.
    has_waited: bool,
}

impl Poller {
    /// A set without sockets.
    ///
    /// # Errors
    /// The error of the operating system, usually the limit of open files.
    pub fn new(notifier: &Notifier) -> io::Result<Poller> {
        let set = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        // Nobody reads from these descriptors. An expiry counts until the timer is set again, so no wait misses it. The
        // notifier stays readable after its first event, and at the edge the next one still ends a wait.
        epoll::add(&set, &timer, EventData::new_u64(NO_SOCKET), EventFlags::IN)?;
        epoll::add(&set, notifier, EventData::new_u64(NO_SOCKET), EventFlags::IN | EventFlags::ET)?;
        Ok(Poller { set, timer, events: Vec::with_capacity(MAX_EVENTS), has_waited: false })
    }

    /// Ends a wait after this time. Replaces the time of the last call.
    pub fn set_timer(&self, after: Duration) {
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        // A time of zero would stop the timer.
        let it_value =
            Timespec::try_from(after.max(Duration::from_micros(1))).expect("a core looks at its timers soon");
        let set = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &Itimerspec { it_interval: zero, it_value });
        set.expect("the time is valid");
    }

    /// Blocks this thread until something happens, which the next [`Poller::poll`] reports.
    pub fn wait(&mut self) {
        self.epoll_wait(None);
        self.has_waited = true;
    }

    /// Adds a socket. Its `token` is below `u64::MAX`. If the socket is ready already, the next call reports it.
    ///
    /// # Errors
    /// The error of the operating system, usually the limit of epoll watches.
    pub fn add(&self, socket: impl AsFd, token: u64) -> io::Result<()> {
        let wanted = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        Ok(epoll::add(&self.set, socket, EventData::new_u64(token), wanted)?)
    }

    /// What has happened since the last call. Does not block.
    pub fn poll(&mut self) -> impl Iterator<Item = Readiness> {
        if !std::mem::take(&mut self.has_waited) {
            self.epoll_wait(Some(&NO_WAIT));
        }
        self.events.iter().filter(|event| event.data.u64() != NO_SOCKET).map(|event| {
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

    fn epoll_wait(&mut self, patience: Option<&Timespec>) {
        self.events.clear();
        if let Err(error) = epoll::wait(&self.set, rustix::buffer::spare_capacity(&mut self.events), patience) {
            // A signal interrupted the call. The next call reports the events.
            tracing::trace!(%error, "epoll");
        }
    }
}

impl AsFd for Poller {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.set.as_fd()
    }
}
