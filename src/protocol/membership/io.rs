//! Inputs and effects of a membership, and the messages between members.

use core::net::SocketAddr;
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::ring::{InvalidLayout, LayoutId};
use sloop_wire::types::{ClusterId, CoreId, NodeId, WallTime};

use super::command::{AdminCommand, CommandError, CommandId, Plan};
use super::member_table::{CompletedStep, MemberTable};
use super::rejection::NodeRejection;
use crate::causality::ContextKey;
use crate::ring::{ChangeStep, Layout, Liveness, View};

/// One request to another member, until its response arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExchangeId(pub u64);

/// One request from another member, until this node responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberRequestId(pub u64);

/// A packet of gossip. The frame around it has the cluster's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The node that sent the packet.
    pub sender: NodeId,
    /// The newest layout that the sender uses.
    pub layout: LayoutId,
    /// Digest of the sender's member table.
    pub table_digest: u64,
    /// The current value of the sender's [`Watermark`](super::Watermark).
    pub watermark: u32,
    /// The payload of SWIM, at most [`MAX_PAYLOAD_BYTES`](super::PAYLOAD_BYTES_MAX) bytes.
    pub payload: Bytes,
    /// Timestamps to compare the wall clocks of nodes.
    pub timestamps: Timestamps,
}

/// Wall clock times on a packet. A packet and its reply show how far the clocks of two nodes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Timestamps {
    /// When the packet was sent, by its sender's clock.
    pub sent_at: WallTime,
    /// [`Times::sent_at`] of the last packet that the sender got from the receiver; 0 for none.
    pub echo: WallTime,
    /// When that last packet arrived, by the clock of this packet's sender.
    pub echo_received_at: WallTime,
}

/// How a packet travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A datagram, the usual way.
    Udp,
    /// A TCP connection, for members that datagrams do not reach.
    Tcp,
}

/// Everything that a member knows.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ClusterState {
    /// The member's cluster; `None` for a node that is joining.
    pub cluster: Option<ClusterId>,
    /// The key with which the cluster authenticates contexts; present exactly if `cluster` is.
    pub context_key: Option<ContextKey>,
    /// Number of partitions of the cluster's ring; 0 for a node that is joining.
    pub partitions: u16,
    /// The member table.
    pub members: MemberTable,
    /// The nodes that respond, as far as the member knows, with the member itself.
    pub up: Vec<NodeId>,
    /// The stored layout.
    pub layout: Option<Arc<Layout>>,
    /// The pending layout, during a layout change.
    pub pending: Option<Arc<Layout>>,
}

impl ClusterState {
    /// Merges what another member of the same cluster knows. The result has the newest state of each row, all nodes
    /// that respond to one of the members, and the newest layouts. What a member of another cluster knows changes
    /// nothing.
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
            Ordering::Greater => (self.layout, self.pending) = (other.layout, other.pending),
            Ordering::Equal => self.pending = self.pending.take().or(other.pending),
            Ordering::Less => {}
        }
    }
}

/// A request from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberRequest {
    /// What the sender knows. The response is [`Answer::State`].
    PushPull(Box<ClusterState>),
}

/// A response to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberResponse {
    /// What the responder knew before it read the request.
    State(Box<ClusterState>),
}

/// Why an exchange got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum ExchangeError {
    /// No node responded at the address in time.
    Timeout,
    /// A node of another cluster responded.
    WrongCluster { theirs: ClusterId },
}

/// An input of a membership.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Input {
    /// A packet has arrived from a node that proved the cluster secret.
    Packet { from: SocketAddr, transport: Transport, packet: Packet },
    /// A request from a node that proved the cluster secret. The response is one [`Effect::Respond`].
    Request { id: MemberRequestId, from: NodeId, request: MemberRequest },
    /// Ends [`Effect::Exchange`].
    Response { exchange: ExchangeId, result: Result<MemberResponse, ExchangeError> },
    /// Ends [`Effect::Persist`]. True if the data is durable now.
    Persisted(bool),
    /// Whether the node holds any keys, or hints for other nodes. Needed about once a second while
    /// [`Membership::needs_data_report`](super::Membership::needs_holdings) is true.
    HasData(bool),
    /// A core has written to its log since the last input of this kind. Needed at least once per second during writes.
    Appended,
    /// A core has heard from a peer that uses this layout.
    PeerLayout(LayoutId),
    /// An operator gives an order. The response is one [`Effect::CommandDone`].
    Command { id: CommandId, command: AdminCommand },
    /// A core has completed a step of the change to this pending layout. The core may report that more than once.
    StepCompleted { core: CoreId, layout_id: LayoutId, step: ChangeStep },
    /// Addresses at which members may be found, in addition to those in the member table.
    Seeds(Vec<SocketAddr>),
    /// This node has a new address.
    AddressChanged(SocketAddr),
    /// The node stops, and tells a few members, who tell the others. No other input may follow.
    Leave,
    /// Time has passed; see [`Membership::next_deadline`](super::Membership::wakes_at).
    Tick,
}

/// What a membership wants done.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum Effect {
    /// Send a packet, which may get lost.
    Send { to: SocketAddr, transport: Transport, packet: Packet },
    /// Send a request to a member; if `to` is `None`, to any node at this address. Ended by [`Input::Response`].
    Exchange { id: ExchangeId, to: Option<NodeId>, address: SocketAddr, request: MemberRequest },
    /// Respond to the request of a member.
    Respond { id: MemberRequestId, response: MemberResponse },
    /// Respond to an operator, with the staged changes and their results, or with the reason for a refusal. What was
    /// staged or committed is durable at this point.
    CommandDone { id: CommandId, result: Result<Box<Plan>, CommandError> },
    /// Make this durable. Ended by [`Input::Persisted`]. There is only one such write at a time.
    Persist(Box<PersistedState>),
    /// Show this view to the cores.
    View(Arc<View>),
    /// Stop the node, which may not serve.
    Stop(NodeRejection),
    /// Report this in the log.
    Event(MembershipEvent),
}

/// What a member stores on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are those of `ClusterState`")]
pub struct PersistedState {
    pub cluster: ClusterId,
    pub context_key: ContextKey,
    pub partitions: u16,
    pub me: NodeId,
    pub members: MemberTable,
    /// The stored layout; `None` if the node has joined, but has not started since.
    pub layout: Option<Arc<Layout>>,
    pub pending: Option<Arc<Layout>>,
}

/// An event for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum MembershipEvent {
    /// A member's liveness has changed.
    Liveness { name: Arc<str>, liveness: Liveness },
    /// A node has joined, and waits for a place in a layout.
    Staged { name: Arc<str> },
    /// A layout change has begun.
    ChangeStarted { layout_id: LayoutId, nodes: usize },
    /// This node has made a mark in a layout change.
    StepCompleted { layout_id: LayoutId, completed: CompletedStep },
    /// A pending layout has lost against another one of the same number. Its changes are staged again.
    ChangeSuperseded { layout_id: LayoutId },
    /// A layout change has ended, so the layout is the stored one now.
    ChangeCompleted { layout_id: LayoutId, nodes: usize },
    /// Another member sent a layout that breaks a rule. This node does not use it.
    InvalidLayout { layout_id: LayoutId, rule: InvalidLayout },
    /// A joined node waits for an operator, since members hold data.
    JoinNeedsCommit,
    /// A node was started from an old image of its data directory. It does not serve.
    Rollback { name: Arc<str> },
    /// A node of another cluster responded where a member was expected.
    WrongCluster { address: SocketAddr, theirs: ClusterId },
    /// A member replies over TCP, but never over UDP.
    UdpFails { name: Arc<str>, address: SocketAddr },
    /// The member replies over UDP after all.
    UdpWorks { name: Arc<str> },
    /// This node's own loop was late. The node waits for a moment before it declares a member down.
    EventLoopStalled { delay: Duration },
    /// The state could not be written to disk. The node tries again.
    PersistFailed,
}
