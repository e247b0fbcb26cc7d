//! Tells which sockets of a core are ready.
//!
//! glommio polls a socket for every read, which costs a ring entry, a completion and a wake-up for each request. With
//! many connections that costs more than the requests (docs/RESULTS.md). So each core has one
//! edge-triggered epoll set, with each socket registered once. One call in a turn reports everything that has arrived.
//!
//! A timer and the [`Notifier`] of the core are in the set too. If the executor has nothing else to do, the core waits
//! for the set with one system call. Otherwise glommio waits for the set, and needs a dozen.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::AsyncRead;
use glommio::net::TcpStream;
use glommio::timer::Timer;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};

use super::notifier::Notifier;
use crate::signal::Signal;

/// Events that one call reports at most. The next call reports the rest.
const EVENTS_MAX: usize = 512;

const AT_ONCE: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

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
        Ok(Poller { set, timer, events: Vec::with_capacity(EVENTS_MAX), has_waited: false })
    }

    /// Waits for events of this set.
    ///
    /// # Errors
    /// The error of the operating system, usually the limit of open files.
    pub fn watch(&self) -> io::Result<Watch> {
        let (set, outer) = (self.set.try_clone()?, epoll::create(CreateFlags::CLOEXEC)?);
        epoll::add(&outer, &set, EventData::new_u64(NO_SOCKET), EventFlags::empty())?;
        Ok(Watch { set, outer, is_muted: true, armed: None })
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

    /// Blocks this thread until something happens, which the next [`Poller::look`] reports.
    pub fn wait(&mut self) {
        self.poll(None);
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
    pub fn look(&mut self) -> impl Iterator<Item = Readiness> {
        if !std::mem::take(&mut self.has_waited) {
            self.poll(Some(&AT_ONCE));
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

    fn poll(&mut self, patience: Option<&Timespec>) {
        self.events.clear();
        if let Err(error) = epoll::wait(&self.set, rustix::buffer::spare_capacity(&mut self.events), patience) {
            // A signal interrupted the call. The next call reports the events.
            tracing::trace!(%error, "epoll");
        }
    }
}

/// Waits for a [`Poller`] on the ring of its executor.
///
/// The executor polls an outer epoll set, which contains the poller's set. Before the core blocks in `epoll_wait`, the
/// core mutes the inner set, and the poll stays in the ring. Cancelling the poll would take three more system calls.
#[derive(Debug)]
pub struct Watch {
    set: OwnedFd,
    outer: OwnedFd,
    is_muted: bool,
    armed: Option<TcpStream>,
}

impl Watch {
    /// Waits until the set has events, or `nudge` is raised. Returns true for events.
    ///
    /// # Errors
    /// The error of the operating system, usually the limit of open files.
    pub async fn ready(&mut self, nudge: &Signal) -> io::Result<bool> {
        self.set_muted(false);
        // A kept poll that is over would return at once, and no other task would run.
        poll_fn(|context| {
            self.armed.take_if(|armed| is_over(armed, context));
            Poll::Ready(())
        })
        .await;
        let mut armed = match self.armed.take() {
            Some(armed) => armed,
            None => poll_of(&self.outer)?,
        };
        let has_events = poll_fn(|context| match nudge.poll_raised(context) {
            true => Poll::Ready(false),
            false if is_over(&mut armed, context) => Poll::Ready(true),
            false => Poll::Pending,
        });
        let has_events = has_events.await;
        if !has_events {
            self.armed = Some(armed);
        }
        Ok(has_events)
    }

    /// Mutes the set, so that its events do not wake the executor while the core blocks in `epoll_wait`.
    pub fn mute(&mut self) {
        self.set_muted(true);
    }

    fn set_muted(&mut self, is_muted: bool) {
        if std::mem::replace(&mut self.is_muted, is_muted) != is_muted {
            let events = if is_muted { EventFlags::empty() } else { EventFlags::IN };
            let changed = epoll::modify(&self.outer, &self.set, EventData::new_u64(NO_SOCKET), events);
            changed.expect("the outer set contains the inner one");
        }
    }
}

/// Yields until the executor has submitted and completed its I/O, which it does only if no task is ready.
pub async fn give_way() {
    // The timer has its own task, because a signal could wake the caller before the executor has polled its I/O.
    glommio::spawn_local(async {
        let (mut pause, mut has_yielded) = (Duration::from_micros(1), false);
        // A timer that is over at its first poll does not yield. Reading a slow clock takes longer than 1 µs.
        while !has_yielded {
            let mut timer = Timer::new(pause);
            poll_fn(|context| {
                let polled = Pin::new(&mut timer).poll(context);
                has_yielded |= polled.is_pending();
                polled.map(drop)
            })
            .await;
            pause *= 2;
        }
    })
    .await;
}

/// glommio cannot wait for a plain file descriptor, but its streams poll before they read.
fn poll_of(descriptor: &OwnedFd) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::from(descriptor.try_clone()?);
    Ok(TcpStream::from(socket2::Socket::from(stream)))
}

/// Whether the poll has completed. The descriptor is not a socket and cannot be read, so from then on reads fail at
/// once.
fn is_over(armed: &mut TcpStream, context: &mut Context) -> bool {
    Pin::new(armed).poll_read(context, &mut []).is_ready()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use glommio::LocalExecutorBuilder;

    use super::*;

    #[test]
    fn a_task_gives_way_although_a_signal_has_woken_it() {
        let executor = LocalExecutorBuilder::default().ring_depth(32).io_memory(64 * 1024).make().unwrap();
        executor.run(async {
            // Only a pass of the executor ends this timer, like a write to the log.
            let (has_passed, timer) = (Rc::new(Cell::new(false)), Duration::from_millis(20));
            let passed = Rc::clone(&has_passed);
            let task = glommio::spawn_local(async move {
                Timer::new(timer).await;
                passed.set(true);
            });
            futures_lite::future::yield_now().await;
            let clock = crate::clock::Clock::start();
            while clock.instant().since(Default::default()) <= timer {}

            poll_fn(|context| Poll::Ready(context.waker().clone())).await.wake();
            give_way().await;
            assert!(has_passed.get());
            task.await;
        });
    }
}
