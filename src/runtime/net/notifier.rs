//! Tells a worker that other threads have sent it messages, and wakes it through an eventfd if it is asleep.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Wake, Waker};

use rustix::event::{EventfdFlags, eventfd};

use crate::frontend_thread::wake_after_ready_tasks;

/// The wake-up state of one worker, shared with all threads that send to it. The worker writes it at every sleep, so
/// it shares no cache line with another worker's.
#[derive(Debug)]
#[repr(align(128))]
pub struct Notifier {
    /// An eventfd in the worker's epoll set.
    event: OwnedFd,
    has_messages: AtomicBool,
    is_sleeping: AtomicBool,
}

impl Notifier {
    /// Creates the notifier of a worker that is awake.
    ///
    /// # Errors
    /// If the eventfd cannot be created, usually because of the limit on open files.
    pub fn new() -> io::Result<Notifier> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Notifier { event, has_messages: AtomicBool::new(false), is_sleeping: AtomicBool::new(false) })
    }

    /// Wakes the worker. Call this after queueing a message.
    pub fn notify(&self) {
        self.has_messages.store(true, SeqCst);
        self.interrupt_sleep();
    }

    /// Like [`Notifier::notify`], but a sleeping worker is woken only after the other ready tasks of the caller's Tokio
    /// runtime have run. It then finds their messages too, and sends its peers one packet for all of them.
    pub fn notify_soon(self: &Arc<Self>) {
        self.has_messages.store(true, SeqCst);
        if self.is_sleeping.load(SeqCst) {
            wake_after_ready_tasks(&Waker::from(Arc::clone(self)));
        }
    }

    /// Wakes the worker if it is asleep. Call this after setting a flag that it checks after [`Notifier::begin_sleep`].
    pub fn interrupt_sleep(&self) {
        if self.is_sleeping.load(SeqCst) && self.is_sleeping.swap(false, SeqCst) {
            // The write fails only if the eventfd's counter is full, in which case the worker is woken anyway.
            let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
        }
    }

    /// Returns whether messages were queued since the last [`Notifier::take`].
    pub fn has_messages(&self) -> bool {
        self.has_messages.load(Relaxed)
    }

    /// Returns whether messages were queued since the last call.
    pub fn take(&self) -> bool {
        self.has_messages() && self.has_messages.swap(false, SeqCst)
    }

    /// Announces that the worker is about to sleep. Returns false if messages are pending, in which case it must stay
    /// awake.
    ///
    /// No wake-up is lost: both sides write before they read, so either the worker sees the message here, or the sender
    /// sees that the worker is asleep.
    pub fn begin_sleep(&self) -> bool {
        self.is_sleeping.store(true, SeqCst);
        let may_sleep = !self.has_messages.load(SeqCst);
        if !may_sleep {
            self.end_sleep();
        }
        may_sleep
    }

    /// Records that the worker is awake again.
    pub fn end_sleep(&self) {
        self.is_sleeping.store(false, Relaxed);
    }
}

impl Wake for Notifier {
    fn wake(self: Arc<Self>) {
        // The worker may have been woken for another reason, and have taken the messages.
        if self.has_messages.load(SeqCst) {
            self.interrupt_sleep();
        }
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::clock::Clock;
    use crate::fixtures::TIMEOUT;
    use crate::net::poller::Poller;

    #[test]
    fn every_message_wakes_a_sleeping_worker() {
        let clock = Clock::start();
        let notifier = Notifier::new().expect("a descriptor is free");
        let mut poller = Poller::new(&notifier).expect("descriptors are free");
        for _ in 0..3 {
            assert!(notifier.begin_sleep());
            let deadline = clock.instant() + TIMEOUT;
            poller.set_timer(TIMEOUT);
            thread::scope(|threads| {
                threads.spawn(|| notifier.notify());
                poller.wait();
            });
            assert!(clock.instant() < deadline, "the timer ended the sleep, not the message");
            notifier.end_sleep();
            assert!(notifier.take());
        }
    }

    #[test]
    fn worker_with_messages_does_not_sleep() {
        let notifier = Notifier::new().expect("a descriptor is free");
        notifier.notify();
        assert!(!notifier.begin_sleep());
        assert!(notifier.take());
        assert!(notifier.begin_sleep());
    }
}
