//! What waits for what: for a peer's response, for the store, or for the newest state of a key. These lists hold ids
//! only. [`Shard`](crate::shard::Shard) passes each result to the part that waits for it.

use std::sync::Arc;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, NodeId};

use crate::causality::VersionSet;
use crate::hints::table::HintDelivery;
use crate::ids::{LoadId, PeerRequestId, RequestId, TicketId};
use crate::peer::{Pull, Traffic};

/// Who gets the reply or response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Requester {
    /// A client of this node, which gets a reply.
    Client(RequestId),
    /// A peer, which gets a response.
    Peer(TicketId),
}

/// Who gets the reply, and the deadline for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) requester: Requester,
    pub(crate) deadline: Instant,
}

/// The id of one sync of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u64);

/// The id of one comparison with a core of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ComparisonId(pub(crate) PeerCore, pub(crate) u64);

/// What a request to a peer is for.
#[derive(Clone, Debug)]
pub(crate) enum RpcPurpose {
    /// A read, or the read before a write. The number counts how often the read was restarted.
    Read(Requester, u32),
    /// A page of a listing. The number counts how often the listing was restarted.
    List(Requester, u32),
    /// A copy of a write, for this owner: sent to the owner itself, or to a fallback. The number is the round of
    /// replication that it belongs to.
    Replicate(Requester, u8, NodeId),
    /// A forwarded request. The number is that of the attempt to forward the request.
    Forward(Requester, u64),
    /// The delivery of a hint.
    Hint(HintDelivery),
    /// A set for a replica that was behind. Nothing waits for the response.
    ReadRepair,
    /// A comparison: does the peer's core hold the same data?
    Compare(ComparisonId),
    /// A comparison before a transfer: which of the partitions that this core gains are in sync already?
    TransferCheck(ComparisonId),
    /// A page of sets, or a part of a Merkle tree, for the sync of a partition: a transfer or a repair.
    Session(SessionId, Traffic),
    /// A set that the peer lacks, sent by the sync of a partition.
    Push(SessionId),
    /// A step in the garbage collection round of this number.
    Gc(u32),
}

/// What a state that the store loads is for.
#[derive(Debug)]
pub(crate) enum LoadPurpose {
    /// The durable copy for a read, or for a peer. The number counts how often the read was restarted.
    Read(Requester, u32),
    /// The tasks that wait for the newest state of a key.
    KeyTasks(Key),
    /// The delivery of a hint.
    Hint(HintDelivery),
    /// The sync of a partition, whose peer lacks this key.
    Push(SessionId, Key),
    /// A garbage collection round, which checks the key at this index.
    Agree(Partition, u32, usize),
}

/// What to do with the newest state of a key, once that state is known.
#[derive(Debug)]
pub(crate) enum KeyTask {
    /// Create the version of a client's write.
    Write(Requester),
    /// Serve a peer's request.
    Serve(Requester),
    /// Merge a set that read repair has put together.
    Merge(Arc<VersionSet>),
    /// Merge a set that anti-entropy or a transfer has copied here.
    Pulled(SessionId, Arc<VersionSet>),
    /// Delete the set if it still has this digest, since all owners have it.
    Cleanup(SessionId, u64),
    /// Delete the set if it still has this digest, in the garbage collection round of this number.
    Purge(u32, u64),
    /// Drop the values, if they expired long ago.
    DropValues,
}

impl KeyTask {
    /// The client or peer that waits for the task; `None` for background work.
    pub(crate) fn requester(&self) -> Option<Requester> {
        match self {
            KeyTask::Write(requester) | KeyTask::Serve(requester) => Some(*requester),
            KeyTask::Merge(_)
            | KeyTask::Pulled(..)
            | KeyTask::Cleanup(..)
            | KeyTask::Purge(..)
            | KeyTask::DropValues => None,
        }
    }
}

/// What a scan of a partition's keys is for.
#[derive(Debug)]
pub(crate) enum ScanPurpose {
    /// This core's own page of a listing. The number counts how often the listing was restarted.
    List(Requester, u32),
    /// A page for a peer's listing.
    ServeList(Requester),
    /// A peer pulls a page of sets.
    Pull(Requester, Box<Pull>),
    /// A sync that this core has started.
    Session(SessionId),
}

/// Something that holds sets of a partition in memory, or will soon hold some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InFlight {
    Request(Requester),
    PeerRequest(PeerRequestId),
    Load(LoadId),
    Session(SessionId),
}
