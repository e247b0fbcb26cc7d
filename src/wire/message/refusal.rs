//! Why a node refuses a request as overloaded. Work is refused in three places:
//!
//! | Place | Protects | Causes |
//! |---|---|---|
//! | The port | Memory | `request_memory`, `response_memory`, `http_limit`, `core_stalled` |
//! | The shard | Concurrency | `queue`, `pending`, `listings`, `script_time`, `operation_ids` |
//! | The store | Its backlog | `disk_backlog` |
//!
//! The node that refuses counts the cause in `sloop_refusals_total`, and names it in its log and in the client's
//! message. Only a full mailbox is not counted, because its worker does the counting. A message has no cause if the
//! request needed a peer that sent only a bare rejection, or if the client's own queue is full. Every other reason not
//! to run a request, such as a full disk, has its own [`ServerError`](super::ServerError).

use std::fmt;

/// The cause of [`ServerError::Overloaded`](super::ServerError::Overloaded). `docs/reference/limits.md` has the limits.
///
/// The protocol numbers the causes in this order, so a new one goes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum Refusal {
    /// Port: the tenant's buffered input or requests in flight have used up its share of the core's memory, or a large
    /// write has waited for that memory for half of its timeout. Peers get this if another core is not taking the
    /// requests that are relayed to it.
    RequestMemory,
    /// Port: unread responses have used up the tenant's share of the core's memory, so a read's values were dropped.
    ResponseMemory,
    /// Port: an HTTP request has timed out waiting for a slot, or for memory for its body or response.
    HttpLimit,
    /// Port: the key's core was stuck or paused. Its mailbox is full, or a write has waited in it for so long that the
    /// client may have given up.
    CoreStalled,
    /// Shard: the window of the request's flow was full. Its queue was full too, or the request has waited there for a
    /// quarter of its timeout or until its client gave up. This is the usual result of too much load.
    Queue,
    /// Shard: `MAX_PENDING_REQUESTS` requests or disk reads are in flight, or the value would take the waiting writes
    /// past `MAX_PENDING_WRITE_BYTES`. Either a disk or a peer hangs, or several very large writes are in flight.
    Pending,
    /// Shard: `MAX_SCANS_IN_FLIGHT` listing pages or scans are in flight, or a page has waited for its tenant's turn
    /// until its deadline.
    Listings,
    /// Shard: the tenant's scripts have used up their share of the core's time.
    ScriptTime,
    /// Shard: a linearizable key remembers as many opaque operation ids as it can.
    OperationIds,
    /// Store: the WAL queue, the memtables or the unflushed WAL are at their limit. The write has waited for half of
    /// its timeout or `MAX_WRITE_STALL`, or could not wait because the disk hangs or too many others are waiting.
    DiskBacklog,
}

impl Refusal {
    /// All causes, in the order of their discriminants.
    pub const ALL: [Refusal; 10] = [
        Refusal::RequestMemory,
        Refusal::ResponseMemory,
        Refusal::HttpLimit,
        Refusal::CoreStalled,
        Refusal::Queue,
        Refusal::Pending,
        Refusal::Listings,
        Refusal::ScriptTime,
        Refusal::OperationIds,
        Refusal::DiskBacklog,
    ];

    /// Returns the value of the `cause` label.
    pub fn label(self) -> &'static str {
        self.label_and_reason().0
    }

    /// Returns the number of the cause in the protocol, which is never 0.
    pub(crate) fn number(self) -> u64 {
        self as u64 + 1
    }

    /// Returns the cause with this number, or `None` if this version does not know it.
    pub(crate) fn from_number(number: u64) -> Option<Refusal> {
        Refusal::ALL.into_iter().find(|cause| cause.number() == number)
    }

    fn label_and_reason(self) -> (&'static str, &'static str) {
        match self {
            Refusal::RequestMemory => ("request_memory", "no memory is left for requests"),
            Refusal::ResponseMemory => ("response_memory", "unread responses fill their memory"),
            Refusal::HttpLimit => ("http_limit", "too many HTTP requests or bytes are in flight"),
            Refusal::CoreStalled => ("core_stalled", "a core was stuck or paused"),
            Refusal::Queue => ("queue", "requests arrive faster than they finish"),
            Refusal::Pending => ("pending", "too much is waiting for the disk or other nodes"),
            Refusal::Listings => ("listings", "too many listings or scans are in flight"),
            Refusal::ScriptTime => ("script_time", "scripts have used up their CPU time"),
            Refusal::OperationIds => {
                ("operation_ids", "the key has had too many random operation ids in 10 minutes, so use UUIDv7s")
            }
            Refusal::DiskBacklog => ("disk_backlog", "the disk is not keeping up with writes"),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (label, reason) = self.label_and_reason();
        write!(f, "{label}: {reason}")
    }
}
