//! Messages from other threads to a worker, and notices from a worker to the control thread.

use std::net::SocketAddr;
use std::sync::Arc;

use sloop_replication::ids::{RequestId, TicketId};
use sloop_replication::io::SenderState;
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::peer::{PeerRequest, PeerResponse};
use sloop_replication::repair::OutOfSync;
use sloop_replication::ring::{Abandonment, ChangeStep, CoreLags, View};
use sloop_wire::message::{Outcome, Refusal, Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{CoreId, Instant, Key};
use tokio::sync::oneshot;

use crate::disk_threads::io_thread::IoCompletion;
use crate::disk_threads::rebuilder::PartitionCommand;
use crate::frontend_thread::FrontendThread;
use crate::metrics::hotspots::Hotspots;
use crate::net::auth::Access;
use crate::net::dial::Dialed;
use crate::net::inbound::Accepted;
use crate::net::inbound::client::ClientInfo;
use crate::net::link::LinkId;
use crate::net::notifier::Notifier;

/// Capacity of the channel from the control thread to a worker. It is read in every iteration, so it fills up only if
/// the worker is stuck. Senders then fail immediately instead of blocking.
pub const MAILBOX_CAPACITY: usize = 4_096;

/// Sends messages to a worker and wakes it. Clones send to the same worker.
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
    /// Creates a mailbox. The queue and the notifier must belong to the same worker.
    pub fn new(queue: flume::Sender<T>, notifier: Arc<Notifier>) -> Mailbox<T> {
        Mailbox { queue, notifier }
    }

    /// Queues a message without blocking.
    ///
    /// # Errors
    /// [`ServerError::Overloaded`] if the queue is full, or [`ServerError::ShuttingDown`] if the worker has exited.
    pub fn send(&self, message: T) -> Result<(), ServerError> {
        self.enqueue(message)?;
        self.notifier.notify();
        Ok(())
    }

    /// Like [`Mailbox::send`], but wakes the worker as [`Notifier::notify_soon`] does.
    pub(super) fn send_soon(&self, message: T) -> Result<(), ServerError> {
        self.enqueue(message)?;
        self.notifier.notify_soon();
        Ok(())
    }

    fn enqueue(&self, message: T) -> Result<(), ServerError> {
        self.queue.try_send(message).map_err(|error| match error {
            flume::TrySendError::Full(_) => ServerError::overloaded(Refusal::CoreStalled),
            flume::TrySendError::Disconnected(_) => ServerError::ShuttingDown,
        })
    }
}

/// Creates a mailbox for a test that reads the queue itself.
#[cfg(any(test, feature = "test-util"))]
impl<T> From<flume::Sender<T>> for Mailbox<T> {
    fn from(queue: flume::Sender<T>) -> Mailbox<T> {
        Mailbox::new(queue, Arc::new(Notifier::new().expect("a test may open files")))
    }
}

/// Capacity of the channel of notices to the control thread.
pub const NOTICE_CAPACITY: usize = 64;

/// A message from the control thread.
#[derive(Debug)]
pub enum ControlMessage {
    /// A request sent through a [`WorkerHandle`](super::handle::WorkerHandle).
    Request(ControlRequest),
    /// An inbound connection that has completed its handshake.
    Connection(Accepted),
    /// A request to describe the connections of all clients.
    ListClients(oneshot::Sender<Vec<ClientInfo>>),
    /// A request to evict an idle [routing connection](crate::net::slots). The reply says whether there was one.
    EvictRoutingConnection(oneshot::Sender<bool>),
    /// The result of a [`DialRequest`](crate::net::dial::DialRequest). `dialed` has a connection for each lane, or
    /// is `None` if the attempt failed.
    Dialed { to: LinkId, attempt: u64, dialed: Option<[Dialed; 2]> },
}

/// A notification from a worker to the control thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A peer uses this layout, which differs from the local one.
    LayoutMismatch(LayoutId),
    /// The shard has completed a step of the layout change to `layout_id`. It repeats the notice until the view
    /// changes.
    StepCompleted { core: CoreId, layout_id: LayoutId, step: ChangeStep },
    /// The shard has abandoned a gather step, or has made up for it. It repeats the notice until the view confirms it.
    Abandonment { core: CoreId, abandonment: Abandonment },
    /// The shard has completed its cleanup for `layout_id`. It repeats the notice until the view confirms it.
    CleanedUp { core: CoreId, layout_id: LayoutId },
    /// The shard has found that the node was rolled back. It repeats the notice.
    RolledBack,
    /// The shard has measured its lags. It does so twice per second.
    Lags { core: CoreId, lags: CoreLags },
}

/// The sender of an HTTP request.
#[derive(Debug)]
pub struct HttpClient {
    pub address: SocketAddr,
    pub access: Arc<Access>,
    /// The thread that serves its connection.
    pub thread: FrontendThread,
}

/// A request from the control thread. If `reply` or `done` is dropped without a result, the worker has exited.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all messages are client requests")]
pub enum ControlRequest {
    /// A client request for this worker's shard.
    Request {
        tenant: Tenant,
        client: Option<Arc<HttpClient>>,
        request: Request,
        arrival: Arrival,
        reply: oneshot::Sender<Outcome>,
    },
    /// Count and log a refusal of the HTTP port.
    Refused(Refusal),
    /// Flush all durable writes to the LSM tree, from which Merkle snapshots are built.
    Checkpoint { done: oneshot::Sender<Result<(), ServerError>> },
    /// List the partitions that differ from another replica.
    OutOfSync { reply: oneshot::Sender<Vec<OutOfSync>> },
    /// Report the hottest keys and the sizes of the partitions.
    Hotspots { reply: oneshot::Sender<Hotspots> },
    /// The cluster view has changed.
    View(Arc<View>),
}

/// A message from another worker or a background thread. This channel is unbounded, because each message belongs to a
/// request and the number of requests is limited.
#[derive(Debug)]
pub enum WorkerMessage {
    /// A forwarded request for a key that this worker serves. `id` is the sender's id for it. All workers use the same
    /// clock, so the times need no conversion.
    Forward { from: CoreId, id: RequestId, tenant: Tenant, request: Request, sent_at: Instant, arrival: Arrival },
    /// The client of a forwarded write has given up. This must not overtake the write.
    Withdraw { from: CoreId, id: RequestId, tenant: Tenant },
    /// The outcome of a request that this worker has forwarded.
    Response { id: RequestId, outcome: Outcome },
    /// A peer's request for this worker's shard, which has arrived at the worker `from`.
    Relay { from: CoreId, ticket: TicketId, sender: SenderState, request: PeerRequest, arrival: Arrival },
    /// The response to a request that this worker has relayed, and whether the responding worker is saturated.
    RelayResponse { ticket: TicketId, response: PeerResponse, is_saturated: bool },
    /// An I/O thread has completed a job.
    IoCompleted(IoCompletion),
    /// The maintenance thread is repairing a partition.
    Repair(Partition, PartitionCommand),
    /// First phase of a graceful shutdown: reject new requests, and complete those in flight.
    Drain,
    /// Second phase of a graceful shutdown: all workers have drained, so exit.
    Exit,
}

impl WorkerMessage {
    /// Returns the key of a forwarded or relayed request.
    pub(super) fn key(&self) -> Option<&Key> {
        match self {
            WorkerMessage::Forward { request, .. } => request.key(),
            WorkerMessage::Relay { request, .. } => request.key(),
            _ => None,
        }
    }
}
