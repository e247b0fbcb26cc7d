//! The TOML format of an experiment. docs/reference/experiment-format.md describes every field.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use sloop_harness::Verb;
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
    /// Scheduled faults and layout changes.
    #[serde(default)]
    pub faults: Vec<Spanned<FaultSpec>>,
    #[serde(default, rename = "assert")]
    pub assertions: Vec<Spanned<Assertion>>,
    #[serde(default)]
    pub plots: Vec<Spanned<Plot>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSpec {
    /// Number of nodes. Defaults to the replication factor.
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
    /// Round-trip time between the regions of those zones.
    pub region_rtt: Time,
    /// Delay of messages between nodes.
    pub links: Sweep<Delay>,
    pub repairs: Sweep<RepairOrder>,
    /// Whether hinted handoff is enabled.
    pub hints: Sweep<bool>,
    /// Whether nodes and clients hedge requests and avoid slow nodes.
    pub sac: Sweep<bool>,
    /// Other settings (docs/reference/configuration.md).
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
            region_rtt: Time::default(),
            links: Delay::default().into(),
            repairs: RepairOrder::Urgency.into(),
            hints: true.into(),
            sac: true.into(),
            settings: BTreeMap::new(),
        }
    }
}

/// The order in which anti-entropy repairs divergent data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairOrder {
    /// Partitions with the fewest in-sync replicas first, then old and large differences. Reads also repair hot keys.
    Urgency,
    /// The oldest difference first.
    Fifo,
}

impl fmt::Display for RepairOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == RepairOrder::Fifo { "fifo" } else { "urgency" })
    }
}

/// The duration and number of the runs of each case.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RunSpec {
    /// Duration of each run, without the warm-up.
    pub duration: Time,
    /// Requests during the warm-up are not counted.
    pub warmup: Time,
    /// How often each case is run.
    pub repeats: u32,
    pub seed: u64,
    /// Whether the keys that the lab generates share a hash tag, and therefore a partition.
    pub one_partition: bool,
}

impl Default for RunSpec {
    fn default() -> RunSpec {
        let seconds = |seconds| Time(std::time::Duration::from_secs(seconds));
        RunSpec { duration: seconds(10), warmup: seconds(1), repeats: 1, seed: 1, one_partition: false }
    }
}

/// Values that override the rest of the experiment when it is run with `--quick`.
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
    /// Replaces all faults of the experiment.
    pub faults: Option<Vec<Spanned<FaultSpec>>>,
    /// Replaces all assertions of the experiment.
    #[serde(rename = "assert")]
    pub assertions: Option<Vec<Spanned<Assertion>>>,
}

/// A group of clients. Exactly one of `workload`, `script`, `carts` and `read_after` defines what they do.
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
    /// Each key is written through one node, and read through another after each of these delays.
    pub read_after: Vec<Time>,
    /// Number of clients.
    pub connections: Sweep<u16>,
    /// Target throughput of the whole group, in operations per second. Without it, the clients run in a closed loop.
    pub rate: Option<Sweep<Rate>>,
    /// Number of keys in a workload. They are preloaded before the run.
    pub keys: u64,
    pub value_size: Sweep<Size>,
    /// Time to live of each value, or of each cart; by default, they never expire.
    pub ttl: Option<Time>,
    /// The key distribution: `uniform`, `zipfian`, `latest` or `recent`.
    pub distribution: Option<String>,
    /// Use the load generator rather than the client library. It does not retry or hedge, but needs less CPU time,
    /// which matters for loads close to the cluster's capacity.
    pub raw: bool,
    /// Deadline of each request, retries included.
    pub deadline: Option<Sweep<Time>>,
    /// The staleness bound of reads: a duration, or `"any"`.
    pub staleness: Option<Text>,
    /// R and W of the requests, instead of those of the cluster: `"N3 R1 W2"`.
    pub quorum: Option<Quorum>,
    /// Whether requests use local quorums instead.
    pub local: bool,
    /// The nodes that the clients connect to. Defaults to all.
    pub via: Vec<String>,
    /// When the group starts, counted from the end of the warm-up.
    pub from: Time,
    /// When the group ends; by default, at the end of the run.
    pub until: Option<Time>,
    /// How often each client runs its script.
    pub times: u32,
    /// Number of writes for each delay in `read_after`.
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
            local: false,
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

/// A fault or a layout change. Exactly one field selects its kind, and the others are options.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultSpec {
    /// When the fault starts, counted from the end of the warm-up.
    pub at: Time,
    /// Duration of the fault; by default, the rest of the run.
    #[serde(rename = "for")]
    pub duration: Option<Time>,
    /// The fault is repeated at this interval.
    pub every: Option<Time>,
    /// Nodes to kill with SIGKILL, and to restart when the fault ends.
    pub kill: Option<NodeSelector>,
    /// Nodes to shut down gracefully, and to restart when the fault ends.
    pub stop: Option<NodeSelector>,
    /// Nodes to pause with SIGSTOP.
    pub pause: Option<NodeSelector>,
    /// Nodes to partition from all other nodes, but not from clients.
    pub isolate: Option<NodeSelector>,
    /// Nodes to partition from the nodes in `to`.
    pub cut: Option<NodeSelector>,
    /// Option of `cut`; by default, all other nodes.
    pub to: Option<NodeSelector>,
    /// Option of `cut`: only messages from `cut` to `to` are lost.
    pub one_way: bool,
    /// Nodes whose messages to and from other nodes are delayed by `delay`.
    pub slow: Option<NodeSelector>,
    /// Nodes whose write-ahead log takes `delay` longer for each write.
    pub slow_disk: Option<NodeSelector>,
    /// Option of `slow` and `slow_disk`: the added latency.
    pub delay: Option<Delay>,
    /// Option of `slow`: the percentage of messages that are delayed. Defaults to all.
    pub share: Option<f64>,
    /// Number of nodes that join.
    pub join: Option<u8>,
    /// Nodes to decommission.
    pub leave: Option<NodeSelector>,
    /// Nodes that lose their disks and have to rebuild from the other replicas.
    pub lose_disk: Option<NodeSelector>,
    /// Random faults and layout changes, as in `sloop torture`.
    pub random: bool,
}

/// A lower or upper bound on a measure or metric. The experiment fails if a result is out of bounds.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assertion {
    /// What is asserted, in words.
    pub description: String,
    pub measure: Option<Measure>,
    /// A node metric to check instead of a measure. The assertion must hold on every node.
    pub metric: Option<String>,
    /// Whether the bounds apply to the growth over the last third of the run, in percent, rather than to the value.
    #[serde(default)]
    pub growth: bool,
    /// The assertion must hold for every case that matches this filter.
    #[serde(default, rename = "where")]
    pub filter: Filter,
    /// Restricts the measure to the requests from this time on, counted from the end of the warm-up.
    pub from: Option<Time>,
    /// Restricts the measure to the requests before this time.
    pub until: Option<Time>,
    /// If set, the measure is divided by its value in the baseline cases that match this filter.
    #[serde(default)]
    pub relative_to: Option<Filter>,
    pub at_most: Option<f64>,
    pub at_least: Option<f64>,
}

impl Assertion {
    /// Returns whether the assertion depends on injected faults, link delays or node settings.
    pub(super) fn needs_local_cluster(&self) -> bool {
        const NODE_DIMENSIONS: [Dimension; 6] = [
            Dimension::Nodes,
            Dimension::Links,
            Dimension::Repairs,
            Dimension::Hints,
            Dimension::Sac,
            Dimension::Settings,
        ];
        let counts_anomalies =
            matches!(self.measure, Some(Measure::Failed | Measure::Absent | Measure::Stale | Measure::Violations));
        let mut named = self.filter.keys().chain(self.relative_to.iter().flat_map(BTreeMap::keys));
        matches!(self.measure, Some(Measure::Recovery | Measure::Copies))
            || self.metric.is_some()
            || counts_anomalies && self.at_least.is_some()
            || named.any(|dimension| NODE_DIMENSIONS.contains(dimension))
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
    /// Node metrics to plot over time (docs/reference/metrics.md). Each metric and each measure gets its own panel.
    pub metric: Option<Sweep<String>>,
    /// The horizontal axis.
    pub x: Option<Dimension>,
    /// The dimension whose values each get their own line or box.
    pub by: Option<Dimension>,
    /// The dimension whose values each get their own panel.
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
            /// Returns the name used in experiment files and tables.
            pub(crate) fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }

            /// Returns the label used in plots.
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
        Quorum = "quorum", "replication factor and quorums";
        N = "n", "replication factor (N)";
        R = "r", "read quorum (R)";
        W = "w", "write quorum (W)";
        Links = "links", "delay between nodes";
        Repairs = "repairs", "repair order";
        Hints = "hints", "hints";
        Sac = "sac", "SAC";
        /// Other swept settings of the nodes.
        Settings = "settings", "settings";
        Clients = "clients", "clients";
        Workload = "workload", "workload";
        Connections = "connections", "concurrent clients";
        Rate = "rate", "offered load";
        ValueSize = "value_size", "value size, bytes";
        Deadline = "deadline", "deadline";
        Operation = "operation", "operation";
        Delay = "delay", "ms between acknowledgement and read";
        /// The node of a metric.
        Node = "node", "node";
    }
}

names! {
    /// A quantity that the lab computes from the results, as opposed to a metric that nodes export.
    Measure {
        /// Successful operations per second.
        Throughput = "throughput", "operations per second";
        /// The closed-loop throughput, which is measured first if the rate is a percentage.
        Capacity = "capacity", "operations per second";
        /// The throughput in percent of the capacity.
        Goodput = "goodput", "successful operations, % of the capacity";
        P50 = "p50", "p50, ms";
        P95 = "p95", "p95, ms";
        P99 = "p99", "p99, ms";
        P999 = "p99.9", "p99.9, ms";
        Max = "max", "max, ms";
        Failed = "failed", "failed operations, %";
        Absent = "absent", "reads without a value, %";
        /// Percent of all reads that missed an acknowledged write.
        Stale = "stale", "stale reads, %";
        /// The 90th percentile of the staleness bounds that reads reported. A read without one counts as infinite.
        StalenessP90 = "staleness_p90", "p90 of the staleness bound, ms";
        /// Bytes that crossed between regions for each write of any client, divided by the size of a value.
        Copies = "copies", "copies between regions per write";
        /// Percent of all operations that succeeded within their deadline.
        InTime = "in_time", "within the deadline, %";
        Violations = "violations", "consistency violations";
        /// Seconds from the last fault and the last request until all replicas had converged.
        Recovery = "recovery", "seconds until the replicas converge";
        Operations = "operations", "operations";
    }
}

impl Measure {
    /// Returns whether the measure is a percentage of operations.
    pub(crate) fn is_percentage(self) -> bool {
        matches!(self, Measure::Failed | Measure::Absent | Measure::Stale | Measure::InTime)
    }
}
