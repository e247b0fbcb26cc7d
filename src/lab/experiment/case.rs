//! The cases of a job: one for each combination of the values that are swept.

use std::time::Duration;

use sloop_loadgen::workload::{Distribution, Workload};
use sloop_wire::limits::MAX_VALUE_BYTES;

use super::format::{ClientSpec, ClusterSpec, Dimension, Experiment, Filter, RepairOrder};
use super::values::{Delay, Quorum, Rate, Sweep, Text};

/// Maximum number of keys of a workload. The lab keeps the newest write of each key in memory.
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
    pub settings: Vec<Setting>,
}

/// A setting of all nodes of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub name: String,
    pub value: String,
    /// Whether other cases have other values.
    pub is_swept: bool,
}

/// Dimensions in which cases and groups of clients can differ.
pub(crate) const CASE_DIMENSIONS: [Dimension; 12] = [
    Dimension::Nodes,
    Dimension::Quorum,
    Dimension::Links,
    Dimension::Repairs,
    Dimension::Hints,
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
    /// Whether another case can use the same nodes. R and W may differ, because each request can set them.
    pub(crate) fn can_reuse_for(&self, other: &ClusterCase) -> bool {
        let quorum = Quorum { n: other.quorum.n, ..self.quorum };
        *self == ClusterCase { quorum, ..other.clone() }
    }

    /// The settings that differ between cases, if there are any. Without commas, which would break CSV files.
    fn swept_settings(&self) -> Option<String> {
        let swept = self.settings.iter().filter(|setting| setting.is_swept);
        let parts: Vec<String> = swept.map(|Setting { name, value, .. }| format!("{name} {value}")).collect();
        (!parts.is_empty()).then(|| parts.join(" "))
    }
}

impl Experiment {
    /// All combinations of the swept values. The settings of the cluster change least often.
    pub(crate) fn cases(&self) -> Vec<Case> {
        let (mut choices, mut cases) = (Combinations::default(), vec![]);
        loop {
            let cluster = cluster_case(&self.cluster, &mut choices);
            let clients = self.clients.iter().map(|clients| client_case(clients.get_ref(), &mut choices)).collect();
            cases.push(Case { cluster, clients });
            if !choices.advance() {
                return cases;
            }
        }
    }
}

impl Case {
    /// The value of a dimension for a group of clients; none for a dimension of single operations.
    pub(crate) fn value(&self, dimension: Dimension, group: usize) -> Option<String> {
        let (cluster, clients) = (&self.cluster, self.clients.get(group));
        Some(match dimension {
            Dimension::Nodes => cluster.nodes.to_string(),
            Dimension::Quorum => cluster.quorum.to_string(),
            Dimension::N => cluster.quorum.n.to_string(),
            Dimension::R => cluster.quorum.r.to_string(),
            Dimension::W => cluster.quorum.w.to_string(),
            Dimension::Links => cluster.links.to_string(),
            Dimension::Repairs => cluster.repairs.to_string(),
            Dimension::Hints => cluster.hints.to_string(),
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

    /// Whether the group matches the filter. Dimensions of single operations are ignored.
    pub(crate) fn matches(&self, filter: &Filter, group: usize) -> bool {
        let has = |(dimension, wanted): (&Dimension, &Sweep<Text>)| match dimension {
            Dimension::Operation | Dimension::Delay | Dimension::Node => true,
            dimension => self.value(*dimension, group).is_some_and(|value| is_one_of(&value, wanted)),
        };
        filter.iter().all(has)
    }

    /// The values in which the case differs from others, such as `workload a, connections 64`.
    pub(crate) fn label(&self, all: &[Case]) -> String {
        let mut parts: Vec<String> = vec![];
        for dimension in CASE_DIMENSIONS {
            for group in 0..self.clients.len() {
                let differs = |other: &Case| other.value(dimension, group) != self.value(dimension, group);
                if let Some(value) = self.value(dimension, group).filter(|_| all.iter().any(differs)) {
                    parts.push(format!("{} {value}", dimension.name()));
                }
            }
        }
        parts.dedup();
        parts.join(", ")
    }
}

/// Whether a value is in a list. Quorums may be written in different ways.
pub(crate) fn is_one_of(value: &str, wanted: &Sweep<Text>) -> bool {
    let quorum = |text: &str| Quorum::try_from(text.to_owned()).ok();
    wanted.0.iter().any(|Text(text)| text == value || quorum(text).is_some_and(|text| quorum(value) == Some(text)))
}

fn cluster_case(cluster: &ClusterSpec, choices: &mut Combinations) -> ClusterCase {
    let nodes = cluster.nodes.as_ref().map(|nodes| *choices.pick(nodes));
    let Quorum { n, r, w } = *choices.pick(&cluster.quorum);
    let mut one = |values: &Option<Sweep<u8>>, otherwise| values.as_ref().map_or(otherwise, |all| *choices.pick(all));
    let quorum = Quorum { n: one(&cluster.n, n), r: one(&cluster.r, r), w: one(&cluster.w, w) };
    let settings = cluster.settings.iter().map(|(name, values)| {
        let Text(value) = choices.pick(values).clone();
        Setting { name: name.clone(), value, is_swept: 1 < values.0.len() }
    });
    ClusterCase {
        settings: settings.collect(),
        nodes: nodes.unwrap_or(quorum.n),
        quorum,
        links: *choices.pick(&cluster.links),
        repairs: *choices.pick(&cluster.repairs),
        hints: *choices.pick(&cluster.hints),
    }
}

fn client_case(clients: &ClientSpec, choices: &mut Combinations) -> ClientCase {
    let value_bytes = choices.pick(&clients.value_size).0;
    let name = clients.workload.as_ref().map(|names| choices.pick(names));
    ClientCase {
        name: clients.name.clone(),
        workload: name.map(|name| workload(name, clients, value_bytes).expect("the job was checked")),
        connections: *choices.pick(&clients.connections),
        rate: clients.rate.as_ref().map(|rates| *choices.pick(rates)),
        value_bytes,
        deadline: clients.deadline.as_ref().map(|deadlines| choices.pick(deadlines).0),
    }
}

/// The workload of a group. The error says which field is invalid.
pub(super) fn workload(name: &str, clients: &ClientSpec, value_bytes: u64) -> Result<Workload, String> {
    let value_bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
    if MAX_VALUE_BYTES < value_bytes {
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

/// Iterates over all combinations of some lists. For each combination, call [`Combinations::pick`] with the same lists in
/// the same order, and then [`Combinations::advance`].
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

    /// Moves to the next combination, if there is one. The last list changes first.
    fn advance(&mut self) -> bool {
        self.next = 0;
        for (at, length) in self.positions.iter_mut().rev() {
            *at += 1;
            if *at < *length {
                return true;
            }
            *at = 0;
        }
        false
    }
}
