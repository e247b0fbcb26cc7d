//! The admin commands with which operators stage, preview, commit and discard topology changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;

use crate::ids::ClusterVersion;
use crate::ring::ReplicationConfig;

/// Matches a response to its [`AdminCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandId(pub u64);

/// A command from an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum AdminCommand {
    /// Preview the staged changes.
    Plan,
    /// Stage the decommissioning of a node, which hands off its data before it leaves.
    Leave(NodeId),
    /// Stage the removal of a node that is down. Its data counts as lost, and is copied from the other replicas.
    Remove(NodeId),
    /// Stage the replacement of a node that is down, either by the newly joined node `by`, or else by a node that will
    /// start with the same name and an empty data directory.
    Replace { node: NodeId, by: Option<NodeId> },
    /// Stage a new weight for a node.
    Weight(NodeId, u32),
    /// Stage a new zone for a node.
    Zone(NodeId, Arc<str>),
    /// Stage a new replication factor. A quorum that is not given stays a majority if it is one now, and otherwise
    /// keeps its value.
    Replicas { n: u8, r: Option<u8>, w: Option<u8> },
    /// Start a layout change with all staged changes. If a layout change is already in progress, this commits only
    /// the removal or replacement of dead nodes, along with any joins. A second change then applies them.
    Commit,
    /// Like `Commit`, but these partitions may have lost all of their replicas. They then start again empty.
    CommitWithLoss(BTreeSet<Partition>),
    /// Discard everything that operators have staged. Nodes that have joined remain staged.
    Clear,
    /// Ask the members to abandon the layout change in progress, and to return to the current layout.
    Cancel,
    /// Raise the cluster version to the newest one that the members support. They can then no longer be downgraded.
    FinalizeUpgrade,
    /// Execute `command` only if the plan still has this [`Plan::revision`].
    IfPlan { revision: String, command: Box<AdminCommand> },
}

/// One staged change of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub struct StagedChange {
    pub node: NodeId,
    pub name: Arc<str>,
    pub kind: ChangeKind,
    /// Whether the change was committed during another one, and starts by itself after it.
    pub is_committed: bool,
}

/// What the next commit does to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub enum ChangeKind {
    /// The node joins the layout, and gets its share of the partitions.
    Join,
    /// The node hands off its data, and leaves.
    Leave,
    /// The node is removed without a handoff.
    Remove,
    /// A node with the same name and an empty data directory replaces the node. `has_joined` says whether that
    /// replacement has joined yet.
    Replace { has_joined: bool },
    /// The node's weight changes.
    Weight { from: u32, to: u32 },
    /// The node's zone changes.
    Zone { from: Arc<str>, to: Arc<str> },
}

impl ChangeKind {
    /// Whether the change can be committed during another one, which it then follows.
    pub(super) fn can_be_queued(&self) -> bool {
        matches!(self, ChangeKind::Join | ChangeKind::Remove | ChangeKind::Replace { has_joined: true })
    }
}

/// The staged changes, and what committing them would do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub struct Plan {
    pub current: LayoutId,
    pub pending: Option<LayoutId>,
    /// If the change in progress is being cancelled, the names of the members that have yet to agree.
    pub cancel_waits_for: Option<Vec<String>>,
    pub staged: Vec<StagedChange>,
    /// The N, R and W of the newest layout.
    pub replication: ReplicationConfig,
    /// The N, R and W of the next layout.
    pub next_replication: ReplicationConfig,
    /// The load of every node in the newest or the next layout.
    pub loads: Vec<PlannedLoad>,
    /// Number of replicas of each partition in the next layout.
    pub replication_factor: usize,
    /// Number of partitions that have lost half of their replicas or more, counting those staged for removal or
    /// replacement. Their linearizable keys may lack acknowledged writes, whatever W is.
    pub without_majority: usize,
    /// The partitions that have lost all of their replicas, counted in the same way.
    pub lost: BTreeSet<Partition>,
    /// Why a commit would fail, if it would.
    pub error: Option<CommandError>,
}

impl Plan {
    /// Returns a hash of what committing, clearing or cancelling would do.
    pub fn revision(&self) -> String {
        let Plan { current, pending, staged, next_replication, loads, without_majority, lost, .. } = self;
        let text = format!("{:?}", (current, pending, staged, next_replication, loads, without_majority, lost));
        format!("{:016x}", seahash::hash(text.as_bytes()))
    }
}

/// The load of a node before and after the staged changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedLoad {
    /// The node.
    pub node: NodeId,
    /// The node's name.
    pub name: Arc<str>,
    /// The node's zone in the newest layout, or `None` if it is joining.
    pub old_zone: Option<Arc<str>>,
    /// The node's zone in the next layout, or `None` if it is leaving.
    pub zone: Option<Arc<str>>,
    /// The node's weight in the next layout, or 0 if it is leaving.
    pub weight: u32,
    /// Number of partitions that the node stores now.
    pub before: u32,
    /// Number of partitions that the node will store.
    pub after: u32,
    /// Number of partitions that the node has to copy.
    pub gains: u32,
}

/// Why an admin command was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum CommandError {
    #[error("there is no such node: `sloop cluster status` lists all nodes")]
    NoSuchNode,
    #[error(
        "node \"{name}\" is not in the layout: it is waiting to be added, or is leaving. To withdraw the node, stop it \
         and run `sloop cluster remove {name}`"
    )]
    NotInLayout { name: Arc<str> },
    #[error(
        "node \"{name}\" is up: use `sloop cluster leave {name}`, so that the node hands off its data first. If its \
         disk has failed, stop the node and repeat this command"
    )]
    StillUp { name: Arc<str> },
    #[error(
        "node \"{name}\" cannot be the replacement: it has not joined, or is already in the layout. Start a new node \
         with --join on an empty --data-dir first"
    )]
    NotJoined { name: Arc<str> },
    #[error("nothing is staged: `sloop cluster plan` lists the staged changes")]
    NothingStaged,
    #[error("the plan has changed since it was shown, and nothing was done: review it again")]
    PlanChanged,
    #[error(
        "a change to layout {} is in progress: `sloop cluster transfers` shows it. Commit the staged changes when it \
         has finished, or after `sloop cluster cancel`. Until then, only dead nodes can be removed or replaced",
        .pending.number
    )]
    ChangeInProgress { pending: LayoutId },
    #[error("no layout change is in progress: `sloop cluster clear` discards changes that are only staged")]
    NoChange,
    #[error(
        "it is too late to cancel the change to layout {}, because reads are switching to the new replicas: let it \
         finish (`sloop cluster transfers`), and then commit the opposite change",
        .pending.number
    )]
    TooLateToCancel { pending: LayoutId },
    #[error(
        "{} {} not respond, and a change waits for every member: start the missing nodes, or stage `sloop cluster \
         remove` or `replace` for nodes that do not come back",
        .names.join(", "),
        if .names.len() == 1 { "does" } else { "do" }
    )]
    Unresponsive { names: Vec<String> },
    #[error(
        "{name} is staged but down, and after this change it would stop garbage collection everywhere: start it, \
         or run `sloop cluster remove {name}`"
    )]
    StagedNodeDown { name: Arc<str> },
    #[error("{left} nodes would be left, but the replication factor is {n}: add nodes first, or cancel a leave")]
    TooFewNodes { left: usize, n: u8 },
    #[error(
        "{partitions} partitions have replicas only on nodes that are removed or replaced: start one of these nodes \
         with its data, or give the data up with `sloop cluster commit --accept-data-loss`"
    )]
    LosesData { partitions: usize },
    #[error(
        "{partitions} partitions would have too few replicas with all of their data, because the change in progress \
         moves them to the nodes that you remove: start or replace some of them. If they are only joining, run \
         `sloop cluster cancel` instead"
    )]
    LosesReplicas { partitions: u32 },
    #[error("node \"{name}\" is to be replaced: start it on an empty --data-dir with --name {name} and --join first")]
    ReplacementMissing { name: Arc<str> },
    #[error("all members must be up to finalize an upgrade: start {}, or complete the removal", .names.join(", "))]
    DownDuringUpgrade { names: Vec<String> },
    #[error("cluster version {version} needs a newer binary on {}: upgrade all nodes first", .names.join(", "))]
    NotUpgraded { names: Vec<String>, version: ClusterVersion },
    /// R or W does not fit the replication factor.
    #[error("{reason}")]
    Quorums { reason: String },
    /// A value is out of bounds.
    #[error("{reason}")]
    Invalid { reason: String },
}
