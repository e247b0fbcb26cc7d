//! The inputs and effects of a [`Membership`](super::Membership), and the messages between members.

use core::net::SocketAddr;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::ring::{InvalidLayout, LayoutId};
use sloop_wire::types::{ClusterId, CoreId, NodeId, WallTime};

use super::command::{AdminCommand, CommandError, CommandId, Plan, PlannedLoad};
use super::member_table::{CompletedStep, MemberTable};
use super::rejection::NodeRejection;
use crate::causality::ContextKey;
use crate::ids::ClusterVersion;
use crate::ring::{Abandonment, ChangeStep, CoreLags, LagReport, Layout, Liveness, Slowness, View};

/// Identifies a push-pull exchange that this node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExchangeId(pub u64);

/// Identifies a push-pull request from another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberRequestId(pub u64);

/// A gossip packet. The cluster id is in the header that the codec adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The sender's cluster version, which determines the format of the packet.
    pub version: ClusterVersion,
    /// The node that sent the packet.
    pub sender: NodeId,
    /// The newest layout that the sender uses.
    pub layout: LayoutId,
    /// Digest of the sender's member table.
    pub table_digest: u64,
    /// The current value of the sender's [`Watermark`](super::Watermark).
    pub watermark: u32,
    /// The SWIM message, of at most [`MAX_SWIM_PAYLOAD_BYTES`](super::MAX_SWIM_PAYLOAD_BYTES) bytes.
    pub payload: Bytes,
    /// Timestamps for measuring clock skew and round-trip times.
    pub timestamps: Timestamps,
    /// The sender's lags, unless the payload leaves no room for them.
    pub lag_report: Option<LagReport>,
}

/// The wall clock timestamps in a packet. Together, a packet and its reply yield the offset between two clocks, and
/// the round-trip time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Timestamps {
    /// When the packet was sent, by its sender's clock.
    pub sent_at: WallTime,
    /// [`Timestamps::sent_at`] of the last packet that the sender got from the receiver, or 0 if there was none.
    pub echo: WallTime,
    /// When that last packet arrived, by the clock of this packet's sender.
    pub echo_received_at: WallTime,
    /// The cluster time at `sent_at`, if the clocks that the sender has measured confirm it.
    pub cluster_time: Option<WallTime>,
}

/// How a gossip packet is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// As a datagram, which is the default.
    Udp,
    /// Over a TCP connection, for members that UDP does not reach.
    Tcp,
}

/// A member's complete view of the cluster's metadata, as sent in a push-pull exchange.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ClusterState {
    /// The member's cluster; `None` for a node that is joining.
    pub cluster: Option<ClusterId>,
    /// The key with which the cluster authenticates contexts; present if and only if `cluster` is.
    pub context_key: Option<ContextKey>,
    /// Number of partitions of the cluster's ring; 0 for a node that is joining.
    pub partitions: u16,
    /// The member table.
    pub members: MemberTable,
    /// The nodes that the member considers up, including itself.
    pub up: Vec<NodeId>,
    /// The current layout.
    pub layout: Option<Arc<Layout>>,
    /// The pending layout, during a layout change.
    pub pending: Option<Arc<Layout>>,
}

impl ClusterState {
    /// Merges the state of another member of the same cluster. The result has the merged member table, all nodes that
    /// either considers up, and the newest layouts. The state of another cluster is ignored.
    pub fn merge(&mut self, other: ClusterState) {
        if (self.cluster, self.partitions) != (other.cluster, other.partitions) {
            return;
        }
        self.members.merge(&other.members);
        self.up.extend(other.up);
        self.up.sort_unstable();
        self.up.dedup();
        let number = |layout: &Option<Arc<Layout>>| layout.as_ref().map(|layout| layout.id().number);
        match number(&other.layout).cmp(&number(&self.layout)) {
            Ordering::Greater => {
                self.layout = other.layout;
                self.pending = other.pending;
            }
            Ordering::Equal => self.pending = self.pending.take().or(other.pending),
            Ordering::Less => {}
        }
    }
}

/// Why a push-pull exchange failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum ExchangeError {
    /// No node responded at the address in time.
    Timeout,
    /// A node of another cluster responded.
    WrongCluster { theirs: ClusterId },
}

/// An input to a [`Membership`](super::Membership).
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum Input {
    /// A gossip packet has arrived, and was authenticated with the cluster secret.
    Packet { from: SocketAddr, transport: Transport, packet: Packet },
    /// An authenticated node has started a push-pull exchange. The response is one [`Effect::Respond`].
    Request { id: MemberRequestId, from: NodeId, request: Box<ClusterState> },
    /// Completes an [`Effect::Exchange`].
    Response { exchange: ExchangeId, result: Result<Box<ClusterState>, ExchangeError> },
    /// Completes an [`Effect::Persist`], with `true` if the state was fsynced.
    Persisted(bool),
    /// Completes an [`Effect::CheckJoins`], with its `joins` if they fit, and otherwise with none.
    JoinsChecked(BTreeSet<NodeId>),
    /// Whether the node stores any keys or hints. Required about once per second while
    /// [`Membership::needs_data_report`](super::Membership::needs_data_report) is true.
    HasData(bool),
    /// A shard has appended to its WAL since the last such input. Required at least once per second during writes.
    Appended,
    /// A shard has heard from a peer that uses this layout.
    PeerLayout(LayoutId),
    /// An operator has issued a command. The response is one [`Effect::CommandDone`].
    Command { id: CommandId, command: AdminCommand },
    /// A shard has completed a step of the change to this pending layout. It may report that more than once.
    StepCompleted { core: CoreId, layout_id: LayoutId, step: ChangeStep },
    /// A shard has abandoned a gather step, or has made up for it. It must repeat this until the view confirms it.
    Abandonment { core: CoreId, abandonment: Abandonment },
    /// A shard has nothing left of the partitions that it does not hold in this layout. It must repeat this until the
    /// view confirms it.
    CleanedUp { core: CoreId, layout_id: LayoutId },
    /// A shard has found that this node was rolled back.
    RolledBack,
    /// A shard has measured its lags.
    Lags { core: CoreId, lags: CoreLags },
    /// Replaces the seed addresses.
    Seeds(Vec<SocketAddr>),
    /// This node has a new address.
    AddressChanged(SocketAddr),
    /// This node is shutting down, and should announce that to a few members. No other input may follow.
    Leave,
    /// Time has passed; see [`Membership::next_deadline`](super::Membership::next_deadline).
    Tick,
}

/// An action that a [`Membership`](super::Membership) asks its caller to perform.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum Effect {
    /// Send a gossip packet. It may get lost.
    Send { to: SocketAddr, transport: Transport, packet: Packet },
    /// Start a push-pull exchange with the member `to`, or with any node at `address` if that is `None`. Completed by
    /// [`Input::Response`].
    Exchange { id: ExchangeId, to: Option<NodeId>, address: SocketAddr, request: Box<ClusterState> },
    /// Respond to an [`Input::Request`] with this node's state from before it merged the request.
    Respond { id: MemberRequestId, response: Box<ClusterState> },
    /// Respond to an admin command with the resulting plan, or with an error. Whatever the command staged or committed
    /// is durable at this point.
    CommandDone { id: CommandId, result: Result<Box<Plan>, CommandError> },
    /// Write this state to disk and fsync it. Completed by [`Input::Persisted`]. At most one write is in flight.
    Persist(Box<PersistedState>),
    /// Check that the nodes have the resources for `loads`, before these nodes join without an operator. Completed by
    /// [`Input::JoinsChecked`]. At most one check is in flight.
    CheckJoins { joins: BTreeSet<NodeId>, loads: Vec<PlannedLoad> },
    /// Publish this view to the shards.
    View(Arc<View>),
    /// Stop the node, because its cluster has rejected it.
    Stop(NodeRejection),
    /// Log this event.
    Event(MembershipEvent),
}

/// The properties of a cluster that never change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub id: ClusterId,
    pub context_key: ContextKey,
    pub partitions: u16,
}

/// The membership state that a node stores on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are those of `ClusterState`")]
pub struct PersistedState {
    pub cluster: ClusterId,
    pub context_key: ContextKey,
    pub partitions: u16,
    pub me: NodeId,
    pub members: MemberTable,
    /// The current layout, or `None` if the node is about to bootstrap a cluster.
    pub layout: Option<Arc<Layout>>,
    pub pending: Option<Arc<Layout>>,
}

/// An event that operators should see in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum MembershipEvent {
    /// A member's liveness has changed.
    Liveness { name: Arc<str>, liveness: Liveness },
    /// A member has begun to lag, or has recovered if `slowness` is `None`.
    Slowness { name: Arc<str>, slowness: Option<Slowness> },
    /// A node has joined, and is waiting to be added to a layout.
    Staged { name: Arc<str> },
    /// A layout change has started.
    ChangeStarted { layout_id: LayoutId, nodes: usize },
    /// This node has durably completed a step of a layout change.
    StepCompleted { layout_id: LayoutId, completed: CompletedStep },
    /// A pending layout has been superseded by a concurrently committed one. Its changes are staged again.
    ChangeSuperseded { layout_id: LayoutId },
    /// A layout change was cancelled. This layout, which has the previous replicas, is now the current one.
    ChangeCancelled { layout_id: LayoutId },
    /// A layout change has finished, and this layout is now the current one.
    ChangeCompleted { layout_id: LayoutId, nodes: usize },
    /// Another member sent a layout that violates a rule. This node ignores it.
    InvalidLayout { layout_id: LayoutId, rule: InvalidLayout },
    /// A new node is waiting for an operator's commit, because members already store data.
    JoinNeedsCommit,
    /// A node was started from an old image of its data directory. It does not serve.
    Rollback { name: Arc<str> },
    /// A node of another cluster responded where a member was expected.
    WrongCluster { address: SocketAddr, theirs: ClusterId },
    /// A node has a cluster version that this binary does not support. Its state is ignored.
    UnsupportedVersion { version: ClusterVersion },
    /// A member replies over TCP, but never over UDP.
    UdpFails { name: Arc<str>, address: SocketAddr },
    /// A member that was only reachable over TCP now replies over UDP.
    UdpWorks { name: Arc<str> },
    /// This node's event loop stalled, so it waits briefly before it declares any member down.
    EventLoopStalled { delay: Duration },
    /// The state could not be written to disk. The write will be retried.
    PersistFailed,
}
