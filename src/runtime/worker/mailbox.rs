//! Messages that a core gets from other threads, and notices that it sends to the control thread.

use std::sync::Arc;

use sloop_protocol::ids::RequestId;
use sloop_protocol::repair::OutOfSync;
use sloop_protocol::ring::{ChangeStep, View};
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{CoreId, Instant, Key, NodeId};
use tokio::sync::oneshot;

use crate::disk::io_thread::IoCompletion;
use crate::disk::maintenance::PartitionFault;
use crate::fair::Tenant;
use crate::metrics::hotspots::Hotspots;
use crate::net::dial::Dialed;
use crate::net::inbound::Accepted;
use crate::net::notifier::Notifier;

/// The size of a mailbox. A core empties its mailbox in every turn, so a full one belongs to a core that hangs. Senders
/// then get an error at once instead of waiting.
pub const MAILBOX_CAPACITY: usize = 4_096;

/// Sends messages to a core, and wakes it. Clones send to the same core.
#[derive(Debug)]
pub struct Mailbox<T> {
    queue: flume::Sender<T>,
    notifier: Arc<Notifier>,
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Mailbox<T> {
        Mailbox { queue: self.queue.clone(), notifier: Arc::clone(&self.notifier) }
    }
}

impl<T> Mailbox<T> {
    /// The queue must belong to the core of the notifier.
    pub fn new(queue: flume::Sender<T>, notifier: Arc<Notifier>) -> Mailbox<T> {
        Mailbox { queue, notifier }
    }

    /// Queues a message. Returns [`Failure::Overloaded`] if the queue is full, and [`Failure::ShuttingDown`] if the core
    /// has ended.
    pub fn send(&self, message: T) -> Result<(), ServerError> {
        self.queue.try_send(message).map_err(|refused| match refused {
            flume::TrySendError::Full(_) => ServerError::overloaded(),
            flume::TrySendError::Disconnected(_) => ServerError::ShuttingDown,
        })?;
        self.notifier.notify();
        Ok(())
    }
}

/// For a test that reads the queue itself.
#[cfg(any(test, feature = "test-util"))]
impl<T> From<flume::Sender<T>> for Mailbox<T> {
    fn from(queue: flume::Sender<T>) -> Mailbox<T> {
        Mailbox::new(queue, Arc::new(Notifier::new().expect("a test may open files")))
    }
}

/// Notices that may wait for the control thread.
pub const NOTICE_CAPACITY: usize = 64;

#[derive(Debug)]
pub enum ControlMessage {
    /// A request of the control thread, through its [`Control`](super::handle::Door).
    Request(ControlRequest),
    /// The acceptor hands over a connection after its handshake.
    Connection(Accepted),
    /// The result of a [`DialRequest`](crate::net::dial::DialRequest): a connection after its handshake, or
    /// none if the dialer failed.
    Dialed { node: NodeId, core: CoreId, attempt: u64, line: Option<Dialed> },
}

/// A notice of a core for the control thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A peer uses this layout. Compare it with this node's own.
    LayoutMismatch(LayoutId),
    /// The core has reached a step of the change to this layout. It repeats this until the view changes.
    StepCompleted { core: CoreId, stamp: LayoutId, step: ChangeStep },
}

/// A request of the control thread. If `answer` or `done` is dropped without a result, the core has ended.
#[derive(Debug)]
pub enum ControlRequest {
    /// A client's request for the shard of this core. Its deadline counts from now.
    Request { tenant: Tenant, request: Request, answer: oneshot::Sender<Outcome> },
    /// Flush everything that is durable now into the LSM tree, which a Merkle tree is built from.
    Checkpoint { done: oneshot::Sender<Result<(), ServerError>> },
    /// List the partitions that are out of sync with another owner.
    OutOfSync { answer: oneshot::Sender<Vec<OutOfSync>> },
    /// Report the hottest keys and the sizes of the partitions.
    Hotspots { answer: oneshot::Sender<Hotspots> },
    /// The view of the cluster has changed.
    View(Arc<View>),
}

/// Messages of other cores and of the store thread. The inbox is unbounded: each message belongs to a request, and the
/// number of requests is limited.
#[derive(Debug)]
pub enum WorkerMessage {
    /// A request for a key of this core. `ticket` is the id that the sender uses. The deadline is valid here, because
    /// all cores use the same clock.
    Forward { from: CoreId, ticket: RequestId, tenant: Tenant, request: Request, deadline: Instant },
    /// The outcome of a request that this core has forwarded under this id.
    Response { ticket: RequestId, outcome: Outcome },
    /// The store thread has finished a job.
    IoCompleted(IoCompletion),
    /// The maintenance has found a fault in a partition.
    PartitionFault(Partition, PartitionFault),
    /// Accept no more requests, and finish those in flight.
    Drain,
    /// All cores have finished: end.
    Exit,
}

impl WorkerMessage {
    /// The key of a forwarded request.
    pub(super) fn key(&self) -> Option<&Key> {
        match self {
            WorkerMessage::Forward { request, .. } => request.key(),
            _ => None,
        }
    }
}
