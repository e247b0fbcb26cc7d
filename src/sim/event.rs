//! All events of a run, and the ids of nodes, cores and requests.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use sloop_protocol::ids::{PeerRequestId, ScanId, TicketId};
use sloop_protocol::io::Scan;
use sloop_protocol::membership::{AdminCommand, CommandId, ExchangeId, Transport};
use sloop_protocol::peer::RpcError;
use sloop_protocol::ring::{ChangeStep, View};
use sloop_store::wal::SpareSegment;
use sloop_store::{KeyVersions, QueueRead};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{CoreId, Instant, Key, NodeId};

/// The index of a node.
pub(super) type NodeIndex = usize;

/// Counts the processes of a node. Events for an earlier process are dropped.
pub(super) type Pid = u64;

/// One core of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub node: NodeIndex,
    pub pid: Pid,
    pub core: CoreId,
}

/// The name of the core in traces.
impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}/{}", self.node, self.core)
    }
}

#[derive(Debug)]
pub(super) enum Event {
    Core(Place, CoreEvent),
    Members(NodeIndex, Pid, MembersEvent),
    Client(usize, ClientEvent),
    /// Faults, and the operator.
    World(WorldEvent),
}

#[derive(Debug)]
pub(super) enum CoreEvent {
    /// A tick, with its number.
    Tick(u64),
    /// A timer of the shard: it checks requests that wait for peers.
    Timers(Instant),
    /// A write to the log has ended.
    Written {
        /// False if the write failed.
        is_durable: bool,
    },
    /// A segment is ready.
    Prepared(SpareSegment),
    /// A flush has ended. It failed if the disk is full.
    Flushed,
    /// A read of the LSM tree has ended.
    Fetched(Key),
    /// The Merkle tree of a partition is compared with the sets.
    Scrubbed(Partition),
    /// A scan of the tree begins, with the newer sets that memory held when the shard asked for it.
    Scanned(ScanId, Box<Scan>, Vec<KeyVersions>),
    /// A read of a garbage collection queue reaches the tree.
    QueueRead(Box<QueueRead>),
    View(Arc<View>),
    /// A connection to a peer is ready.
    Linked(NodeId),
    ClientRequest {
        caller: Caller,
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
    /// The node tells its membership whether it holds data.
    Count,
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
    /// The answer to a request; `None` for a timeout.
    Answered(ExchangeId, Option<Bytes>),
    /// The write of the membership's file has ended.
    Persisted,
    /// A core has reached a step of a layout change.
    Reached(CoreId, LayoutId, ChangeStep),
    /// A core knows another layout than a peer.
    Differs(LayoutId),
    Order(CommandId, AdminCommand),
}

#[derive(Debug)]
pub(super) enum ClientEvent {
    /// The client may begin the next request.
    Next,
    /// The reply to a request; `None` if the connection ended.
    Reply(u64, Option<Bytes>),
    /// The client stops waiting for a reply.
    GiveUp(u64),
}

/// An event that belongs to no node or client.
#[derive(Debug)]
pub(super) enum WorldEvent {
    NextFault,
    EndFault(FaultEnd),
    /// Two nodes connect again, if that is possible.
    Reconnect(NodeIndex, NodeIndex),
    /// The operator checks its orders.
    Operate,
}

#[derive(Clone, Debug)]
pub(super) enum FaultEnd {
    Restart(NodeIndex),
    /// The node starts again, and the next one is restarted.
    RollingRestart(NodeIndex),
    /// The node continues after a pause.
    Resume(NodeIndex),
    /// Messages arrive again in these directions.
    Reconnect(Vec<(NodeIndex, NodeIndex)>),
    /// The disk has room again.
    FreeDisk(NodeIndex),
    /// The node, its disk and its store threads are as fast as others.
    SpeedUp(NodeIndex),
    /// The network loses, delays and doubles no more messages.
    CalmNetwork,
}

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub client: usize,
    pub number: u64,
}

/// Where the response to a peer's request goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    /// The core that has sent the request.
    pub place: Place,
    /// The id of the request for the simulator. A doubled request has a second id, whose response is dropped.
    pub ticket: TicketId,
    /// The sender's id of the request.
    pub request: PeerRequestId,
}
