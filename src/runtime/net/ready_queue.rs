//! The order in which a core serves its connections.

use std::cell::RefCell;
use std::rc::Rc;

use crate::fair::{FairQueue, Tenant};
use crate::signal::Signal;

/// The ready connections of one kind. Tenants alternate, and the connections of each are served in the order in which
/// they became ready.
#[derive(Debug)]
pub struct ReadyQueue<T> {
    waiting: RefCell<FairQueue<Rc<T>>>,
    /// Raised for each added connection.
    signal: Rc<Signal>,
}

impl<T> ReadyQueue<T> {
    /// No connection is ready. Each one that becomes ready raises `signal`.
    pub fn new(signal: Rc<Signal>) -> ReadyQueue<T> {
        ReadyQueue { waiting: RefCell::default(), signal }
    }

    /// Whether no connection is ready.
    pub fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// The number of ready connections.
    pub fn len(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// The connection of the next tenant that has waited longest.
    pub fn pop(&self) -> Option<Rc<T>> {
        self.waiting.borrow_mut().pop()
    }

    /// A connection is ready.
    pub fn push(&self, tenant: Tenant, connection: &Rc<T>) {
        self.waiting.borrow_mut().push(tenant, Rc::clone(connection));
        self.signal.raise();
    }
}
