//! The format of a job. docs/EXPERIMENTS.md explains every field.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use sloop_cluster::Verb;
use toml::Spanned;

use super::values::{Delay, NodeSelector, Quorum, Rate, Size, Sweep, Text, Time};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Experiment {
    /// One line for lists and headings.
    pub title: String,
    /// A few sentences for the report.
    #[serde(default)]
    pub about: String,
    #[serde(default)]
    pub cluster: ClusterSpec,
    #[serde(default)]
    pub run: RunSpec,
    #[serde(default)]
    pub quick: QuickOverrides,
    pub clients: Vec<Spanned<ClientSpec>>,
    /// Faults and layout changes at certain times.
    #[serde(default)]
    pub faults: Vec<Spanned<FaultSpec>>,
    #[serde(default)]
    pub assertions: Vec<Spanned<Assertion>>,
    #[serde(default)]
    pub plots: Vec<Spanned<Plot>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSpec {
    /// Number of nodes; by default, the number of copies.
    pub nodes: Option<Sweep<u8>>,
    pub quorum: Sweep<Quorum>,
    /// Overrides N of `quorum`.
    pub n: Option<Sweep<u8>>,
    /// Overrides R of `quorum`.
    pub r: Option<Sweep<u8>>,
    /// Overrides W of `quorum`.
    pub w: Option<Sweep<u8>>,
    pub cores: u16,
    pub memory: String,
    /// Nodes are distributed over these zones.
    pub zones: Vec<String>,
    /// Delay of messages between nodes.
    pub links: Sweep<Delay>,
    pub repairs: Sweep<RepairOrder>,
    /// Whether nodes keep hints for owners that are down.
    pub hints: Sweep<bool>,
    /// Other settings (docs/CONFIGURATION.md).
    pub settings: BTreeMap<String, Sweep<Text>>,
}

impl Default for ClusterSpec {
    fn default() -> ClusterSpec {
        ClusterSpec {
            nodes: None,
            quorum: Quorum::DEFAULT.into(),
            n: None,
            r: None,
            w: None,
            cores: 1,
            memory: "96MiB".to_owned(),
            zones: vec![],
            links: Delay::default().into(),
            repairs: RepairOrder::Urgency.into(),
            hints: true.into(),
            settings: BTreeMap::new(),
        }
    }
}

/// The order in which nodes repair data that is out of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairOrder {
    /// Partitions with few copies in sync first, then old and large differences. Reads also repair hot keys.
    Urgency,
    /// The oldest difference first.
    Fifo,
}

impl fmt::Display for RepairOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == RepairOrder::Fifo { "fifo" } else { "urgency" })
    }
}

/// Duration and repeats.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RunSpec {
    /// Duration of each run, without the warm-up.
    pub duration: Time,
    /// Requests in this time are not counted.
    pub warmup: Time,
    /// How often each case is run.
    pub repeats: u32,
    pub seed: u64,
}

impl Default for RunSpec {
    fn default() -> RunSpec {
        let seconds = |seconds| Time(std::time::Duration::from_secs(seconds));
        RunSpec { duration: seconds(10), warmup: seconds(1), repeats: 1, seed: 1 }
    }
}

/// Values that `--quick` uses instead of those in the rest of the job.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QuickOverrides {
    pub duration: Option<Time>,
    pub warmup: Option<Time>,
    pub repeats: Option<u32>,
    pub connections: Option<Sweep<u16>>,
    pub workload: Option<Sweep<String>>,
    pub rate: Option<Sweep<Rate>>,
    pub keys: Option<u64>,
    pub trials: Option<u32>,
    pub ttl: Option<Time>,
    /// Settings that override or add to those of the cluster.
    pub settings: BTreeMap<String, Sweep<Text>>,
    /// Replaces all faults of the job.
    pub faults: Option<Vec<Spanned<FaultSpec>>>,
    /// Replaces all conditions of the job.
    pub assertions: Option<Vec<Spanned<Assertion>>>,
}

/// A group of clients. Their work is one of `workload`, `script`, `carts` and `read_after`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientSpec {
    pub name: String,
    /// Random operations: `put`, `get`, or YCSB's `a`, `b`, `c`, `d` or `f`, or `sessions`.
    pub workload: Option<Sweep<String>>,
    /// Steps that each client runs in order.
    pub script: Vec<ScriptStep>,
    /// Number of shopping carts.
    pub carts: Option<u64>,
    /// Each key is written through one node, and read through another one after each of these times.
    pub read_after: Vec<Time>,
    /// Number of clients.
    pub connections: Sweep<u16>,
    /// Operations a second of the whole group. Without a rate, each client waits for the response before its next
    /// request.
    pub rate: Option<Sweep<Rate>>,
    /// Number of keys of a workload. They are written before the run.
    pub keys: u64,
    pub value_size: Sweep<Size>,
    /// Time to live of each value; by default, values never expire.
    pub ttl: Option<Time>,
    /// Which keys a workload uses: `uniform`, `zipfian`, `latest` or `recent`.
    pub distribution: Option<String>,
    /// Connections without the client library, so without retries and hedging. They cost less CPU time, for loads near
    /// the capacity.
    pub raw: bool,
    /// Deadline of each request, retries included.
    pub deadline: Option<Sweep<Time>>,
    /// Reads accept a value that is at most this old, or `"any"`.
    pub staleness: Option<Text>,
    /// R and W of the requests, instead of those of the cluster: `"N3 R1 W2"`.
    pub quorum: Option<Quorum>,
    /// Clients only use these nodes.
    pub via: Vec<String>,
    /// When the group begins, counted from the end of the warm-up.
    pub from: Time,
    /// When the group ends; by default, at the end of the run.
    pub until: Option<Time>,
    /// How often each client runs its script.
    pub times: u32,
    /// Number of writes for each time of `read_after`.
    pub trials: u32,
}

impl Default for ClientSpec {
    fn default() -> ClientSpec {
        ClientSpec {
            name: "clients".to_owned(),
            workload: None,
            script: vec![],
            carts: None,
            read_after: vec![],
            connections: 16.into(),
            rate: None,
            keys: 1_000,
            value_size: Size(100).into(),
            ttl: None,
            distribution: None,
            raw: false,
            deadline: None,
            staleness: None,
            quorum: None,
            via: vec![],
            from: Time::default(),
            until: None,
            times: 1,
            trials: 50,
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScriptStep {
    pub op: Verb,
    pub key: String,
    /// Only used by a put.
    #[serde(default)]
    pub value: Text,
}

/// A fault or a layout change. Exactly one of the fields from `kill` on names it; the others are options.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultSpec {
    /// When the fault begins, counted from the end of the warm-up.
    pub at: Time,
    /// Duration of the fault; by default, the rest of the run.
    #[serde(rename = "for")]
    pub duration: Option<Time>,
    /// The fault is repeated at this interval.
    pub every: Option<Time>,
    /// Nodes to kill with SIGKILL, and to start again at the end.
    pub kill: Option<NodeSelector>,
    /// Nodes to stop cleanly, and to start again at the end.
    pub stop: Option<NodeSelector>,
    /// Nodes to pause with SIGSTOP.
    pub pause: Option<NodeSelector>,
    /// Nodes to cut off from all other nodes, but not from clients.
    pub isolate: Option<NodeSelector>,
    /// Nodes to cut off from the nodes in `to`.
    pub cut: Option<NodeSelector>,
    /// Option of `cut`; by default, all other nodes.
    pub to: Option<NodeSelector>,
    /// Option of `cut`: only messages from `cut` to `to` are lost.
    pub one_way: bool,
    /// Nodes that receive messages of other nodes after a `delay`.
    pub slow: Option<NodeSelector>,
    /// Nodes with a slow disk: each write to the log takes longer by `delay`.
    pub slow_disk: Option<NodeSelector>,
    /// Option of `slow` and `slow_disk`: the additional time.
    pub delay: Option<Delay>,
    /// Option of `slow`: percentage of the messages that are late; by default, all.
    pub share: Option<f64>,
    /// Number of nodes that join.
    pub join: Option<u8>,
    /// Nodes that hand over their data, and leave.
    pub leave: Option<NodeSelector>,
    /// Nodes that lose their disks, and copy their data from other nodes.
    pub lose_disk: Option<NodeSelector>,
    /// Random faults and layout changes, as in `sloop torture`.
    pub random: bool,
}

/// A condition that must hold.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assertion {
    /// The claim in words.
    pub description: String,
    pub measure: Option<Measure>,
    /// A metric of the nodes, instead of a measure. Every node must meet the condition.
    pub metric: Option<String>,
    /// Whether the bounds apply to the growth over the last third of the run, in percent, rather than to the value.
    #[serde(default)]
    pub growth: bool,
    /// All cases that match this filter must meet the condition.
    #[serde(default, rename = "where")]
    pub filter: Filter,
    /// The measure is divided by the same measure of the cases that match this filter.
    #[serde(default)]
    pub relative_to: Option<Filter>,
    pub at_most: Option<f64>,
    pub at_least: Option<f64>,
}

impl Assertion {
    /// Whether the claim depends on faults, slow links or settings of the nodes.
    pub(super) fn needs_local_cluster(&self) -> bool {
        const OF_NODES: [Dimension; 5] =
            [Dimension::Nodes, Dimension::Links, Dimension::Repairs, Dimension::Hints, Dimension::Settings];
        let is_harm =
            matches!(self.measure, Some(Measure::Failed | Measure::Absent | Measure::Stale | Measure::Violations));
        let mut named = self.filter.keys().chain(self.relative_to.iter().flat_map(BTreeMap::keys));
        self.measure == Some(Measure::Recovery)
            || self.metric.is_some()
            || is_harm && self.at_least.is_some()
            || named.any(|dimension| OF_NODES.contains(dimension))
    }
}

/// Accepted values for some dimensions.
pub(crate) type Filter = BTreeMap<Dimension, Sweep<Text>>;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plot {
    pub title: String,
    pub kind: PlotKind,
    /// One measure, or several that are drawn as lines.
    pub measure: Option<Sweep<Measure>>,
    /// Metrics of the nodes over time (docs/METRICS.md). Each metric, and each measure next to them, has a panel.
    pub metric: Option<Sweep<String>>,
    /// The horizontal axis.
    pub x: Option<Dimension>,
    /// Each value has its own line or box.
    pub by: Option<Dimension>,
    /// Each value has its own panel.
    pub panels: Option<Dimension>,
    /// The plot shows the results that match this filter.
    #[serde(default, rename = "where")]
    pub filter: Filter,
}

/// The kind of a plot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlotKind {
    /// A measure against a setting.
    Line,
    /// A measure over time, with faults.
    Timeline,
    /// Number of operations by latency.
    Histogram,
    /// Cumulative distribution of the latency.
    Cdf,
    /// Latency by percentile.
    Percentiles,
    /// Median, quartiles and tails.
    Box,
}

macro_rules! names {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal, $label:literal;)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
        pub enum $name {
            $($(#[$doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            /// The name in jobs and tables.
            pub(crate) fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }

            /// The name in plots.
            pub(crate) fn label(self) -> &'static str {
                match self { $($name::$variant => $label,)* }
            }
        }
    };
}

names! {
    /// A property in which results can differ.
    Dimension {
        Nodes = "nodes", "nodes";
        /// N, R and W together.
        Quorum = "quorum", "copies and quorums";
        N = "n", "copies (N)";
        R = "r", "copies that a read waits for (R)";
        W = "w", "copies that a write waits for (W)";
        Links = "links", "delay between nodes";
        Repairs = "repairs", "order of repairs";
        Hints = "hints", "hints";
        /// Other swept settings of the nodes.
        Settings = "settings", "settings";
        Clients = "clients", "clients";
        Workload = "workload", "workload";
        Connections = "connections", "clients at the same time";
        Rate = "rate", "offered load";
        ValueSize = "value_size", "bytes of a value";
        Deadline = "deadline", "deadline";
        Operation = "operation", "operation";
        Delay = "delay", "ms between acknowledgement and read";
        /// The node of a metric.
        Node = "node", "node";
    }
}

names! {
    /// A measure of the results.
    Measure {
        /// Successful operations a second.
        Throughput = "throughput", "operations a second";
        /// Operations a second in a closed loop, which is measured before a rate in percent.
        Capacity = "capacity", "operations a second";
        P50 = "p50", "p50, ms";
        P95 = "p95", "p95, ms";
        P99 = "p99", "p99, ms";
        P999 = "p99.9", "p99.9, ms";
        Max = "max", "slowest, ms";
        Failed = "failed", "failed operations, %";
        Absent = "absent", "reads without a value, %";
        /// Percent of all reads that missed an acknowledged write.
        Stale = "stale", "stale reads, %";
        /// Percent of all operations that succeeded within their deadline.
        InTime = "in_time", "in time, %";
        Violations = "violations", "broken promises";
        /// Seconds from the last fault and the last request until all copies were in sync.
        Recovery = "recovery", "seconds until all copies are equal";
        Operations = "operations", "operations";
    }
}

impl Measure {
    /// Whether the measure is a percentage of operations.
    pub(crate) fn is_percentage(self) -> bool {
        matches!(self, Measure::Failed | Measure::Absent | Measure::Stale | Measure::InTime)
    }
}
