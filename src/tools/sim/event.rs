//! The events of the discrete-event simulation, and the addresses of nodes, shards and requests.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use sloop_replication::causality::deletion::QueuePage;
use sloop_replication::changes::LogQuery;
use sloop_replication::ids::{PeerRequestId, ScanId, TicketId};
use sloop_replication::io::Scan;
use sloop_replication::membership::{AdminCommand, CommandId, ExchangeId, Transport};
use sloop_replication::peer::RpcError;
use sloop_replication::ring::{Abandonment, ChangeStep, CoreLags, View};
use sloop_store::wal::SpareSegment;
use sloop_store::{Fetch, QueueRead, UnflushedKey};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{CoreId, Instant, Key, NodeId};

/// The index of a node.
pub(super) type NodeIndex = usize;

/// Process number, which increases with each restart of a node. Events for an earlier process are dropped.
pub(super) type Pid = u64;

/// The address of a shard in one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CoreAddr {
    pub node: NodeIndex,
    pub pid: Pid,
    pub core: CoreId,
}

/// Formats the address as it appears in traces.
impl fmt::Display for CoreAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}/{}", self.node, self.core)
    }
}

#[derive(Debug)]
pub(super) enum Event {
    Core(CoreAddr, CoreEvent),
    Members(NodeIndex, Pid, MembersEvent),
    Client(usize, ClientEvent),
    /// An event of the fault injector or the operator.
    World(WorldEvent),
}

#[derive(Debug)]
pub(super) enum CoreEvent {
    /// A tick, with its number.
    Tick(u64),
    /// A timer of the shard has expired.
    Timers(Instant),
    /// A graceful shutdown begins.
    #[cfg(test)]
    Drain,
    /// A client has closed its connection, and thereby gives up on its request.
    GiveUp(CallId),
    /// A write to the WAL has completed.
    Written {
        /// False if the write failed.
        is_durable: bool,
    },
    /// A preallocated WAL segment is ready.
    SegmentAllocated(SpareSegment),
    /// A memtable flush has completed, or has failed because the disk is full.
    Flushed,
    /// A read from the LSM tree has completed.
    Fetched(Fetch),
    /// The scrubber checks the Merkle tree of a partition against its data.
    Scrubbed(Partition),
    /// The rebuild of a corrupt tree has copied everything readable, and suspends this partition.
    Copied(Partition),
    /// The other replicas of this settled partition have been checked. If they are intact, it drops its corrupt keys.
    CopiesChecked {
        partition: Partition,
        are_intact: bool,
    },
    /// The operator accepts that this partition has lost data. Only scripts lose that much.
    #[cfg(test)]
    AcceptLoss(Partition),
    /// A scan of the LSM tree runs. It includes the unflushed entries that were in memory when the shard requested it.
    Scanned(ScanId, Box<Scan>, Vec<UnflushedKey>),
    /// A read of a garbage collection queue runs against the LSM tree.
    QueueRead(Box<QueueRead>),
    /// The result of such a read reaches the shard late.
    QueuePage(Partition, Box<QueuePage>),
    /// A read of the change log runs.
    ChangeLogRead(ScanId, Box<LogQuery>),
    DiscardChangeLog(LayoutId),
    View(Arc<View>),
    /// A connection to a peer is ready.
    PeerConnected(NodeId),
    /// A peer sends a probe, with its send time.
    Probe(CoreAddr, u32),
    /// A peer echoes a probe, with the time at which it has read it.
    ProbeEchoed(u32),
    ClientRequest {
        caller: CallId,
        frame: Bytes,
    },
    /// A peer sends a request.
    PeerRequest {
        /// Where the response goes.
        reply_to: ReplyTo,
        frame: Bytes,
    },
    PeerResponse {
        request: PeerRequestId,
        response: Result<Bytes, RpcError>,
    },
}

#[derive(Debug)]
pub(super) enum MembersEvent {
    Timer,
    /// The node tells the membership protocol whether it holds data.
    ReportData,
    Packet(NodeIndex, Transport, Bytes),
    /// A request from another node.
    Request {
        /// The sender, and its process.
        from: (NodeIndex, Pid),
        /// The sender's id of the exchange.
        exchange: ExchangeId,
        /// The receiver. `None` if the sender knows only an address.
        to: Option<NodeId>,
        bytes: Bytes,
    },
    /// The response to a request, or `None` after a timeout.
    Response(ExchangeId, Option<Bytes>),
    /// The membership state has been persisted.
    Persisted,
    /// A shard has completed a step of a layout change.
    Reached(CoreId, LayoutId, ChangeStep),
    /// A shard has abandoned a gather step, or has made up for it.
    Abandonment(CoreId, Abandonment),
    /// A shard has completed its cleanup for a layout.
    CleanedUp(CoreId, LayoutId),
    /// A shard has found that the node was rolled back.
    RolledBack,
    /// A shard has measured its lags.
    Lags(CoreId, CoreLags),
    /// A shard has found that a peer uses a different layout.
    PeerLayoutDiffers(LayoutId),
    Command(CommandId, AdminCommand),
}

#[derive(Debug)]
pub(super) enum ClientEvent {
    /// The client may send its next request.
    Next,
    /// The reply to a request; `None` if the connection ended.
    Reply(u64, Option<Bytes>),
    /// The client stops waiting for a reply.
    Timeout(u64),
    /// Something may be due in the client's library.
    Wake,
}

/// An event that belongs to no node or client.
#[derive(Debug)]
pub(super) enum WorldEvent {
    NextFault,
    /// The first node has just forwarded a write to the second.
    Forwarded(NodeIndex, NodeIndex),
    /// A step of garbage collection on this node is about to act on these keys.
    Collecting(NodeIndex, Vec<Key>),
    EndFault(FaultEnd),
    /// Two nodes reconnect if they can.
    Reconnect(NodeIndex, NodeIndex),
    /// The links to a node fail if its workers are still paused.
    CheckLinks(NodeIndex),
    /// A rollback of a node to an image takes its next step.
    RollBack,
    /// The operator checks on its admin commands.
    Operate,
}

#[derive(Clone, Debug)]
pub(super) enum FaultEnd {
    Restart(NodeIndex),
    /// The node starts again, and the rolling restart continues with the next node.
    RollingRestart(NodeIndex),
    /// The node resumes from a pause.
    Resume(NodeIndex),
    /// These directed links are restored.
    Reconnect(Vec<(NodeIndex, NodeIndex)>),
    /// The disk has free space again.
    FreeDisk(NodeIndex),
    /// The node, its disk and its store threads return to normal speed.
    SpeedUp(NodeIndex),
    /// This key is readable again on all nodes that have kept it.
    Readable(Key),
    /// The network stops dropping, delaying and duplicating messages.
    HealNetwork,
}

/// Identifies a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallId {
    pub client: usize,
    pub number: u64,
}

/// The return address of a peer request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    /// The shard that sent the request.
    pub addr: CoreAddr,
    /// The simulator's id of the request. A duplicate gets a second id, and its response is dropped.
    pub ticket: TicketId,
    /// The sender's id of the request.
    pub request: PeerRequestId,
}
