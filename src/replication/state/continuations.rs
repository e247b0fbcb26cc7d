//! Continuations: what to do when an RPC or a disk read completes, or when a key's versions are loaded. They mostly
//! hold ids, by which [`Shard`](crate::shard::Shard) routes each result to the component that is waiting for it.

use std::sync::Arc;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{CoreId, Instant, Key, NodeId};

use crate::causality::VersionSet;
use crate::hints::HintDelivery;
use crate::ids::{LoadId, PeerRequestId, RequestId, TicketId};
use crate::io::arrival::Arrival;
use crate::limits::FORWARD_DEADLINE_MARGIN;
use crate::peer::{Pull, Traffic};
use crate::ring::ChangeStep;

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Requester {
    /// A client of this node.
    Client(RequestId),
    /// Another node.
    Peer(TicketId),
    /// This node as the gateway of a peer's write, for its own copy.
    OwnCopy(TicketId),
    /// Another request on this shard, of which this one is a part.
    Parent(SubrequestId),
}

impl Requester {
    /// Returns whether the request has started on this node, so that no other node looks for a replica to serve it.
    pub(crate) fn is_origin(self) -> bool {
        matches!(self, Requester::Client(_) | Requester::Parent(_))
    }
}

/// The id of a request that another has started: a get for a listing, or a listing for a change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SubrequestId(pub(crate) u64);

/// The recipient of a reply, with the age and the deadline of its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) requester: Requester,
    pub(crate) arrival: Arrival,
}

impl ReplyTo {
    /// Changes when this shard stops working on the request.
    pub(crate) fn with_deadline(mut self, deadline: Instant) -> ReplyTo {
        self.arrival.deadline = deadline;
        self
    }

    /// Returns whether there is time to forward the request to another node.
    ///
    /// If the request times out at the node that it was forwarded to, that node has not failed. The next one could only
    /// add a duplicate or a hint, or end a proposer's ballot.
    pub(crate) fn has_time_to_fail_over(&self, now: Instant) -> bool {
        self.arrival.deadline.since(now) >= FORWARD_DEADLINE_MARGIN
    }
}

/// The id of a repair session, which synchronizes one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u64);

/// The id of one attempt to recover, transfer or catch up the registers of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JobId(pub(crate) u64);

/// The id of a copy of a partition's registers from one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyId(pub(crate) u64);

/// The id of a Paxos round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoundId(pub(crate) u64);

/// The id of a Merkle tree comparison with a shard of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ComparisonId(pub(crate) PeerCore, pub(crate) u64);

/// The phase of a client request that an RPC belongs to. The attempt and round numbers serve to detect stale responses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestRpc {
    /// A read, or the read before a write.
    Read {
        attempt: u32,
    },
    List {
        attempt: u32,
    },
    /// A ping before a write, to find out whether it can reach its quorum.
    Probe,
    /// A write for `replica`, sent to that node or to a fallback.
    Replicate {
        replica: NodeId,
    },
    /// A write with a hint, sent to a replica of one layout so that it counts as a fallback in the other.
    StandIn,
    Forward {
        id: u64,
    },
    /// A read of a change log.
    Changes,
    /// A poll of this core for a barrier.
    Gather(CoreId),
}

/// The state in which a shard may vote in a partition. While it stays the same, the shard holds all of its votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VoterStanding {
    pub(crate) partition: Partition,
    pub(crate) epoch: u64,
    /// How often the shard has lost registers.
    pub(crate) losses: u64,
}

/// The continuation of an RPC.
#[derive(Clone, Debug)]
pub(crate) enum RpcPurpose {
    /// A request in the coordinator's table.
    Coordinator(Requester, RequestRpc),
    /// A write that the receiver passes on to these other replicas.
    ToGateway(Requester, Box<[NodeId]>),
    /// A copy of the peer's write with this ticket, for which this node is the gateway.
    PassedOn(TicketId),
    /// The peer's request with this ticket, for which this node is the relay.
    Relayed(TicketId, Traffic),
    /// The given attempt of a request for a linearizable key, which the receiver is to propose.
    Propose(Requester, u32),
    /// A confirmation for a quorum read, or the whole read if it is delegated.
    QuorumRead(Requester),
    /// The prepare or, if the flag is set, the accept of a Paxos round.
    Vote(Key, RoundId, bool),
    /// A ping of a coordinator, proposer or acceptor whose response is late.
    Ping(PeerCore),
    /// A ping that measures the lag of the network, with the time at which it was sent.
    LagProbe(Instant),
    /// The delivery of a hint.
    Hint(HintDelivery),
    /// A read repair. The response is ignored.
    ReadRepair,
    /// The announcement of a large merge. The response is ignored.
    Announcement,
    /// The withdrawal of a waiting put. The response is ignored.
    Withdrawal,
    /// A request for the number of hints that a peer core has left for this node.
    CountHints(PeerCore),
    /// The question to a fallback whether it has any hints.
    HintPoll(PeerCore),
    /// An anti-entropy comparison.
    Compare(ComparisonId),
    /// A comparison at the start of this step of a layout change, which finds the partitions that are already in sync.
    TransferCheck((LayoutId, ChangeStep)),
    /// The comparison with this number, which finds the copies that have nothing to gather.
    Gather(u64),
    /// A scan that shows whether a replica of this layout can read its copy of a partition.
    CopyCheck(LayoutId),
    /// The comparison of registers for these jobs.
    Recover(Box<[(Partition, JobId)]>),
    /// A page of registers.
    Copy(CopyId),
    /// A repair session's request for a page of keys or a part of a Merkle tree.
    Session(SessionId, Traffic),
    /// A repair session's push of a key that the peer lacks.
    Push(SessionId, Key),
    /// A step of the given garbage collection round.
    Gc(u32),
}

/// The continuation of a disk read of one key.
#[derive(Debug)]
pub(crate) enum LoadPurpose {
    /// A coordinator's read of the durable versions, with its attempt number.
    Read(Requester, u32),
    /// A peer's read of the durable versions.
    Fetch(Requester),
    /// The local copy for a quorum read of a linearizable key.
    QuorumRead(Requester),
    /// The tasks in the key's queue.
    KeyTasks(Key),
    /// The delivery of a hint.
    Hint(HintDelivery),
    /// A repair session whose peer lacks this key.
    Push(SessionId, Key),
    /// The `Agree` step of a garbage collection round: the partition, the round number and the index of the key.
    Agree(Partition, u32, usize),
    /// The `Settle` step of a round for floors: the partition and the round number.
    Settle(Partition, u32),
}

/// A task that runs once the newest versions of its key are in memory.
#[derive(Debug)]
pub(crate) enum KeyTask {
    /// Create the version of a client's write.
    Write(Requester),
    /// Serve a peer's request.
    Serve(Requester),
    /// Vote on a peer's prepare or accept.
    Vote(Requester),
    /// Continue a Paxos round of this shard.
    Propose(RoundId),
    /// Merge the result of a read repair.
    Merge(Arc<VersionSet>),
    /// Merge versions that a repair session has pulled.
    Pulled(SessionId, Arc<VersionSet>),
    /// Merge a register that a copy has pulled.
    Copied(CopyId, Arc<VersionSet>),
    /// Drop the key's values if they expired long enough ago.
    DropValues,
}

impl KeyTask {
    /// Returns the client or peer that is waiting for the task, or `None` for background work.
    pub(crate) fn requester(&self) -> Option<Requester> {
        match self {
            KeyTask::Write(requester) | KeyTask::Serve(requester) | KeyTask::Vote(requester) => Some(*requester),
            KeyTask::Merge(_) | KeyTask::Pulled(..) | KeyTask::Copied(..) => None,
            KeyTask::Propose(_) | KeyTask::DropValues => None,
        }
    }
}

/// The continuation of a range scan.
#[derive(Debug)]
pub(crate) enum ScanPurpose {
    /// The local page of a listing, with its attempt number.
    List(Requester, u32),
    /// A page for a peer's listing, with this shard's standing when the scan started.
    ServeList(Requester, Option<VoterStanding>),
    /// A page for a peer's repair session.
    Pull(Requester, Box<Pull>),
    /// A page for a repair session that this shard has started.
    Session(SessionId),
    /// The local digests for a page of registers.
    Copy(CopyId),
}

/// The continuation of a read of the change log.
#[derive(Debug)]
pub(crate) enum LogReader {
    /// A request in the coordinator's table.
    Coordinator(Requester),
    /// A peer's request.
    Peer(Requester),
}

/// An operation that holds versions of a partition in memory, or is about to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InFlight {
    Request(Requester),
    PeerRequest(PeerRequestId),
    Load(LoadId),
    Round(RoundId),
    Copy(CopyId),
    Session(SessionId),
}
