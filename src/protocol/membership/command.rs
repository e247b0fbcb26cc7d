//! Orders that operators give a membership: stage changes, show their results, commit them, or withdraw them.

use std::sync::Arc;

use sloop_wire::ring::LayoutId;
use sloop_wire::types::NodeId;

/// One order, until its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandId(pub u64);

/// An order of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum AdminCommand {
    /// Show the staged changes, and their results.
    Plan,
    /// Stage that a node hands over its data, and leaves.
    Leave(NodeId),
    /// Stage that a node that is down leaves without handing over its data. Its copies count as lost.
    Remove(NodeId),
    /// Stage that a node that is down is replaced. Its place goes to the joined node `by`. Without `by`, it goes to a
    /// node that will start with the same name on an empty data directory.
    Replace { node: NodeId, by: Option<NodeId> },
    /// Stage another weight for a node.
    Weight(NodeId, u32),
    /// Stage another zone for a node.
    Zone(NodeId, Arc<str>),
    /// Begin a change with everything that is staged. During a change, this only removes nodes that are down.
    Commit,
    /// Withdraw everything that operators have staged. Nodes that have joined stay staged.
    Clear,
}

/// One staged change of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub struct StagedChange {
    pub node: NodeId,
    pub name: Arc<str>,
    pub kind: ChangeKind,
}

/// A change of one node, which the next commit makes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub enum ChangeKind {
    /// The node joined, and gets its share of the partitions.
    Join,
    /// The node hands over its data, and leaves.
    Leave,
    /// The node leaves without handing over its data.
    Remove,
    /// An empty data directory takes the place of the node. `is_there` says whether a node with that
    /// directory has joined.
    Replace { has_joined: bool },
    /// The node gets another weight.
    Weight { from: u32, to: u32 },
    /// The node gets another zone.
    Zone { from: Arc<str>, to: Arc<str> },
}

/// The staged changes, and their results.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub struct Plan {
    pub stored: LayoutId,
    pub pending: Option<LayoutId>,
    pub staged: Vec<StagedChange>,
    /// The load of every node in the present or the next layout.
    pub loads: Vec<PlannedLoad>,
    /// Number of copies of each partition in the next layout.
    pub replication_factor: usize,
    /// Why a commit would be refused; `None` if it would succeed.
    pub error: Option<CommandError>,
}

/// The load of a node before and after the staged changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedLoad {
    /// The node.
    pub node: NodeId,
    /// The node's name.
    pub name: Arc<str>,
    /// Partitions that the node owns now.
    pub before: u32,
    /// Partitions that the node will own.
    pub after: u32,
    /// Partitions that the node has to copy.
    pub gains: u32,
}

/// Why an order was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum CommandError {
    #[error("there is no such node: `sloop cluster status` lists all nodes")]
    NoSuchNode,
    #[error(
        "node \"{name}\" has no place in the layout: it waits for one, or is leaving. To withdraw the node, stop it, \
         and run `sloop cluster remove {name}`"
    )]
    NotInLayout { name: Arc<str> },
    #[error("node \"{name}\" is up: use `sloop cluster leave {name}`, so that the node hands over its data first")]
    StillUp { name: Arc<str> },
    #[error(
        "node \"{name}\" cannot take the place: it has not joined, or has a place already. Start a new node with \
         --join on an empty --data-dir first"
    )]
    NotJoined { name: Arc<str> },
    #[error("nothing is staged: `sloop cluster plan` shows what is")]
    NothingStaged,
    #[error(
        "a change to layout {} is in progress: `sloop cluster transfers` shows it. Commit the staged changes when it \
         has ended; only nodes that are down can be removed before",
        .pending.number
    )]
    ChangeInProgress { pending: LayoutId },
    #[error(
        "{} {} not respond, and a change waits for every member: start the missing nodes, or stage `sloop cluster \
         remove` or `replace` for nodes that do not come back",
        .names.join(", "),
        if .names.len() == 1 { "does" } else { "do" }
    )]
    Unresponsive { names: Vec<String> },
    #[error("{left} nodes would be left, but every key has {n} copies: add nodes first")]
    TooFewNodes { left: usize, n: u8 },
    #[error(
        "{partitions} partitions have copies only on removed nodes, and would lose their data: start one of these nodes"
    )]
    LosesData { partitions: u32 },
    #[error(
        "{partitions} partitions would have too few owners with all of their data, because the change in progress \
         moves them to the nodes that you remove: start one of these nodes, or replace it (`sloop cluster replace`)"
    )]
    LosesReplicas { partitions: u32 },
    #[error("node \"{name}\" is to be replaced: start it on an empty --data-dir with --name {name} and --join first")]
    ReplacementMissing { name: Arc<str> },
    /// A value is out of bounds.
    #[error("{reason}")]
    Invalid { reason: String },
}
