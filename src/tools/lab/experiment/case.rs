//! Expands the parameter sweeps of an experiment into cases, one for each combination of values.

use std::time::Duration;

use sloop_loadgen::workload::{Distribution, Workload};
use sloop_wire::limits::MAX_VALUE_BYTES;

use super::format::{ClientSpec, ClusterSpec, Dimension, Experiment, Filter, RepairOrder};
use super::values::{Delay, Quorum, Rate, Sweep, Text};

/// Maximum number of keys in a workload. The lab tracks the latest write of each key in memory.
const MAX_KEYS: u64 = 10_000_000;

/// One combination of all swept values.
#[derive(Clone, Debug, PartialEq)]
pub struct Case {
    pub cluster: ClusterCase,
    pub clients: Vec<ClientCase>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterCase {
    pub nodes: u8,
    pub quorum: Quorum,
    /// Delay of messages between nodes.
    pub links: Delay,
    pub repairs: RepairOrder,
    pub hints: bool,
    pub sac: bool,
    pub settings: Vec<Setting>,
}

/// A setting that applies to all nodes of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub name: String,
    pub value: String,
    /// Whether the value differs between cases.
    pub is_swept: bool,
}

/// The dimensions in which cases and client groups can differ.
pub(crate) const CASE_DIMENSIONS: [Dimension; 13] = [
    Dimension::Nodes,
    Dimension::Quorum,
    Dimension::Links,
    Dimension::Repairs,
    Dimension::Hints,
    Dimension::Sac,
    Dimension::Settings,
    Dimension::Clients,
    Dimension::Workload,
    Dimension::Connections,
    Dimension::Rate,
    Dimension::ValueSize,
    Dimension::Deadline,
];

#[derive(Clone, Debug, PartialEq)]
pub struct ClientCase {
    pub name: String,
    pub workload: Option<Workload>,
    pub connections: u16,
    pub rate: Option<Rate>,
    pub value_bytes: u64,
    pub deadline: Option<Duration>,
}

impl ClusterCase {
    /// Returns whether another case can run on the same nodes. R and W may differ, because requests can override them.
    pub(crate) fn can_reuse_for(&self, other: &ClusterCase) -> bool {
        let quorum = Quorum { n: other.quorum.n, ..self.quorum };
        *self == ClusterCase { quorum, ..other.clone() }
    }

    /// Formats the swept settings, if there are any.
    fn swept_settings(&self) -> Option<String> {
        let swept = self.settings.iter().filter(|setting| setting.is_swept);
        let parts: Vec<String> = swept.map(|Setting { name, value, .. }| format!("{name} {value}")).collect();
        if parts.is_empty() { None } else { Some(parts.join(" ")) }
    }
}

impl Experiment {
    /// Returns all combinations of the swept values. Cluster settings vary slowest, so that nodes can be reused.
    pub(crate) fn cases(&self) -> Vec<Case> {
        let mut combinations = Combinations::default();
        let mut cases = vec![];
        loop {
            let cluster = cluster_case(&self.cluster, &mut combinations);
            let clients =
                self.clients.iter().map(|clients| client_case(clients.get_ref(), &mut combinations)).collect();
            cases.push(Case { cluster, clients });
            if !combinations.advance() {
                return cases;
            }
        }
    }
}

impl Case {
    /// Returns the value of a dimension for a client group, or `None` if the dimension does not apply to whole groups.
    pub(crate) fn value(&self, dimension: Dimension, group: usize) -> Option<String> {
        let cluster = &self.cluster;
        let clients = self.clients.get(group);
        Some(match dimension {
            Dimension::Nodes => cluster.nodes.to_string(),
            Dimension::Quorum => cluster.quorum.to_string(),
            Dimension::N => cluster.quorum.n.to_string(),
            Dimension::R => cluster.quorum.r.to_string(),
            Dimension::W => cluster.quorum.w.to_string(),
            Dimension::Links => cluster.links.to_string(),
            Dimension::Repairs => cluster.repairs.to_string(),
            Dimension::Hints => cluster.hints.to_string(),
            Dimension::Sac => cluster.sac.to_string(),
            Dimension::Settings => cluster.swept_settings()?,
            Dimension::Clients => clients?.name.clone(),
            Dimension::Workload => clients?.workload.as_ref()?.name.clone(),
            Dimension::Connections => clients?.connections.to_string(),
            Dimension::Rate => clients?.rate?.to_string(),
            Dimension::ValueSize => clients?.value_bytes.to_string(),
            Dimension::Deadline => humantime::format_duration(clients?.deadline?).to_string(),
            Dimension::Operation | Dimension::Delay | Dimension::Node => return None,
        })
    }

    /// Returns whether a client group matches the filter, ignoring the dimensions of individual operations.
    pub(crate) fn matches(&self, filter: &Filter, group: usize) -> bool {
        filter.iter().all(|(dimension, wanted)| match dimension {
            Dimension::Operation | Dimension::Delay | Dimension::Node => true,
            dimension => self.value(*dimension, group).is_some_and(|value| is_one_of(&value, wanted)),
        })
    }

    /// Describes the values that distinguish this case from the others, such as `workload a, connections 64`.
    pub(crate) fn label(&self, all: &[Case]) -> String {
        let mut parts: Vec<String> = vec![];
        for dimension in CASE_DIMENSIONS {
            for group in 0..self.clients.len() {
                let Some(value) = self.value(dimension, group) else { continue };
                if all.iter().any(|other| other.value(dimension, group).as_ref() != Some(&value)) {
                    parts.push(format!("{} {value}", dimension.name()));
                }
            }
        }
        parts.dedup();
        parts.join(", ")
    }
}

/// Returns whether a value is in a list, treating different spellings of a quorum as equal.
pub(crate) fn is_one_of(value: &str, wanted: &Sweep<Text>) -> bool {
    let quorum = |text: &str| Quorum::try_from(text.to_owned()).ok();
    wanted.0.iter().any(|Text(text)| text == value || quorum(text).is_some_and(|text| quorum(value) == Some(text)))
}

fn cluster_case(cluster: &ClusterSpec, combinations: &mut Combinations) -> ClusterCase {
    let nodes = cluster.nodes.as_ref().map(|nodes| *combinations.pick(nodes));
    let Quorum { n, r, w } = *combinations.pick(&cluster.quorum);
    let mut pick_or =
        |values: &Option<Sweep<u8>>, default| values.as_ref().map_or(default, |all| *combinations.pick(all));
    let quorum = Quorum { n: pick_or(&cluster.n, n), r: pick_or(&cluster.r, r), w: pick_or(&cluster.w, w) };
    let settings = cluster.settings.iter().map(|(name, values)| {
        let Text(value) = combinations.pick(values).clone();
        Setting { name: name.clone(), value, is_swept: values.0.len() > 1 }
    });
    ClusterCase {
        settings: settings.collect(),
        nodes: nodes.unwrap_or(quorum.n),
        quorum,
        links: *combinations.pick(&cluster.links),
        repairs: *combinations.pick(&cluster.repairs),
        hints: *combinations.pick(&cluster.hints),
        sac: *combinations.pick(&cluster.sac),
    }
}

fn client_case(clients: &ClientSpec, combinations: &mut Combinations) -> ClientCase {
    let value_bytes = combinations.pick(&clients.value_size).0;
    let name = clients.workload.as_ref().map(|names| combinations.pick(names));
    ClientCase {
        name: clients.name.clone(),
        workload: name.map(|name| workload(name, clients, value_bytes).expect("the experiment was validated")),
        connections: *combinations.pick(&clients.connections),
        rate: clients.rate.as_ref().map(|rates| *combinations.pick(rates)),
        value_bytes,
        deadline: clients.deadline.as_ref().map(|deadlines| combinations.pick(deadlines).0),
    }
}

/// Builds the workload of a client group, or returns an error that names the invalid field.
pub(super) fn workload(name: &str, clients: &ClientSpec, value_bytes: u64) -> Result<Workload, String> {
    let value_bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
    if value_bytes > MAX_VALUE_BYTES {
        return Err(format!("value_size = {value_bytes}: a value has at most {MAX_VALUE_BYTES} bytes"));
    }
    if !(1..=MAX_KEYS).contains(&clients.keys) {
        return Err(format!("keys = {}: choose 1 to {MAX_KEYS}", clients.keys));
    }
    let names = || Workload::names().collect::<Vec<_>>().join(", ");
    let mut workload = Workload::named(name, clients.keys, value_bytes)
        .ok_or_else(|| format!("workload = {name:?}: choose {}", names()))?;
    if let Some(name) = &clients.distribution {
        let known = Distribution::NAMES.map(|(name, _)| name).join(", ");
        workload.distribution =
            Distribution::named(name).ok_or_else(|| format!("distribution = {name:?}: choose {known}"))?;
    }
    Ok(workload)
}

/// Iterates over the Cartesian product of several lists. For each combination, call [`Combinations::pick`] with the
/// same lists in the same order, and then [`Combinations::advance`].
#[derive(Default)]
struct Combinations {
    /// Index of the current value in each list, and the length of the list.
    positions: Vec<(usize, usize)>,
    next: usize,
}

impl Combinations {
    fn pick<'a, T>(&mut self, Sweep(values): &'a Sweep<T>) -> &'a T {
        if self.next == self.positions.len() {
            self.positions.push((0, values.len()));
        }
        self.next += 1;
        &values[self.positions[self.next - 1].0]
    }

    /// Moves to the next combination, and returns whether there is one. The last list varies fastest.
    fn advance(&mut self) -> bool {
        self.next = 0;
        for (index, length) in self.positions.iter_mut().rev() {
            *index += 1;
            if *index < *length {
                return true;
            }
            *index = 0;
        }
        false
    }
}
