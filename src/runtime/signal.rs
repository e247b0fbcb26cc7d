//! Lets one task wake another on the same thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

/// A flag that one task waits for.
#[derive(Debug, Default)]
pub struct Signal {
    raised: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Signal {
    /// Raises the flag. Returns true if that woke a task.
    pub fn raise(&self) -> bool {
        self.raised.set(true);
        let waiter = self.waiter.borrow_mut().take();
        waiter.map(Waker::wake).is_some()
    }

    /// Returns whether a task is blocked on the flag.
    pub fn is_awaited(&self) -> bool {
        self.waiter.borrow().is_some()
    }

    pub fn lower(&self) {
        self.raised.set(false);
    }

    /// Waits until the flag is raised, and then clears it.
    pub async fn wait(&self) {
        poll_fn(|context| if self.poll_raised(context) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Clears the flag and returns true if it was raised. Otherwise registers the task to be woken.
    pub fn poll_raised(&self, context: &Context) -> bool {
        let raised = self.raised.take();
        if !raised {
            *self.waiter.borrow_mut() = Some(context.waker().clone());
        }
        raised
    }
}
