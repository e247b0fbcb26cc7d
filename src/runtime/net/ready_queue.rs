//! The queue of connections that the event loop has to serve.

use std::cell::RefCell;
use std::rc::Rc;

use sloop_replication::io::tenant::Tenant;

use crate::fair::FairQueue;

/// The ready connections of one kind, served round-robin by tenant and in FIFO order within a tenant.
#[derive(Debug)]
pub struct ReadyQueue<T> {
    waiting: RefCell<FairQueue<Rc<T>>>,
}

impl<T> Default for ReadyQueue<T> {
    fn default() -> ReadyQueue<T> {
        ReadyQueue { waiting: RefCell::default() }
    }
}

impl<T> ReadyQueue<T> {
    pub fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    pub fn len(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// Removes the next tenant's longest-waiting connection.
    pub fn pop(&self) -> Option<Rc<T>> {
        self.waiting.borrow_mut().pop()
    }

    pub fn push(&self, tenant: Tenant, connection: &Rc<T>) {
        self.waiting.borrow_mut().push(tenant, Rc::clone(connection));
    }
}
