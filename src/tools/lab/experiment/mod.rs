//! Parses and validates the TOML files that describe experiments.

mod values;
mod error;
mod format;
mod workloads;
mod case;
mod validate;
mod reactor;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use sloop_wire::ring::region_of;

pub(crate) use self::case::{CASE_DIMENSIONS, Case, ClientCase, ClusterCase, Setting, is_one_of};
pub use self::error::{ExperimentError, closest_name};
pub use self::format::Experiment;
pub(crate) use self::format::{
    Assertion, ClientSpec, ClusterSpec, Dimension, FaultSpec, Filter, Measure, Plot, PlotKind, QuickOverrides,
    RepairOrder,
};
pub(crate) use self::values::{Delay, NodeSelector, Rate, Sweep};

/// A parsed experiment.
#[derive(Clone, Debug)]
pub struct Parsed {
    pub experiment: Experiment,
    /// Notes on the translation, if the file was in Reactor's format.
    pub notes: Vec<String>,
    /// The TOML text of the experiment, after any translation.
    pub text: String,
}

/// An experiment that is compiled into the binary.
#[derive(Clone, Copy, Debug)]
pub struct Builtin {
    pub name: &'static str,
    pub text: &'static str,
}

/// All built-in experiments, in the order in which `sloop lab run all` runs them.
pub const BUILTIN: [Builtin; 10] = [
    Builtin { name: "ycsb", text: include_str!("builtin/ycsb.toml") },
    Builtin { name: "quorums", text: include_str!("builtin/quorums.toml") },
    Builtin { name: "deadlines", text: include_str!("builtin/deadlines.toml") },
    Builtin { name: "staleness", text: include_str!("builtin/staleness.toml") },
    Builtin { name: "chaos", text: include_str!("builtin/chaos.toml") },
    Builtin { name: "anti-entropy", text: include_str!("builtin/anti-entropy.toml") },
    Builtin { name: "overload", text: include_str!("builtin/overload.toml") },
    Builtin { name: "grow", text: include_str!("builtin/grow.toml") },
    Builtin { name: "regions", text: include_str!("builtin/regions.toml") },
    Builtin { name: "soak", text: include_str!("builtin/soak.toml") },
];

impl Builtin {
    pub fn named(name: &str) -> Option<Builtin> {
        BUILTIN.into_iter().find(|builtin| builtin.name == name)
    }

    /// Parses the experiment. A test checks that this never fails.
    pub fn parse(&self) -> Result<Parsed, ExperimentError> {
        Experiment::parse(self.name, self.text)
    }
}

impl Experiment {
    /// Parses and validates an experiment. Error messages start with `name` and the line number.
    pub fn parse(name: &str, text: &str) -> Result<Parsed, ExperimentError> {
        if let Some(parsed) = reactor::translate(name, text)? {
            return Ok(parsed);
        }
        let experiment: Experiment =
            toml::from_str(text).map_err(|error| ExperimentError::from_toml(name, text, &error))?;
        validate::validate(&experiment).map_err(|(span, message)| ExperimentError::at(name, text, span, message))?;
        Ok(Parsed { experiment, notes: vec![], text: text.to_owned() })
    }

    /// Applies the overrides in the `[quick]` section.
    pub fn quick(mut self) -> Experiment {
        let QuickOverrides { duration, warmup, repeats, connections, workload, rate, keys, trials, ttl, .. } =
            self.quick.clone();
        self.run.duration = duration.unwrap_or(self.run.duration);
        self.run.warmup = warmup.unwrap_or(self.run.warmup);
        self.run.repeats = repeats.unwrap_or(1);
        self.cluster.settings.extend(self.quick.settings.clone());
        self.faults = self.quick.faults.clone().unwrap_or(self.faults);
        self.assertions = self.quick.assertions.clone().unwrap_or(self.assertions);
        for clients in &mut self.clients {
            let clients = clients.get_mut();
            clients.keys = keys.unwrap_or(clients.keys);
            clients.trials = trials.unwrap_or(clients.trials);
            if clients.ttl.is_some() && ttl.is_some() {
                clients.ttl = ttl;
            }
            if let Some(connections) = &connections {
                clients.connections = connections.clone();
            }
            if clients.workload.is_some() && workload.is_some() {
                clients.workload.clone_from(&workload);
            }
            if clients.rate.is_some() && rate.is_some() {
                clients.rate.clone_from(&rate);
            }
        }
        self
    }

    /// Returns the names of the node metrics that the assertions and plots use.
    pub(crate) fn metrics(&self) -> BTreeSet<&str> {
        let asserted = self.assertions.iter().filter_map(|assertion| assertion.get_ref().metric.as_ref());
        let plotted = self.plots.iter().filter_map(|plot| plot.get_ref().metric.as_ref()).flat_map(|names| &names.0);
        asserted.chain(plotted).map(String::as_str).collect()
    }

    fn has_several_regions(&self) -> bool {
        let zones = &self.cluster.zones;
        zones.iter().any(|zone| region_of(zone) != region_of(&zones[0]))
    }

    /// Whether any case delays, cuts or measures the links between nodes. Only then do the nodes run behind proxies,
    /// which take CPU time away from them.
    pub(crate) fn needs_proxies(&self) -> bool {
        let affects_links =
            |fault: &FaultSpec| fault.isolate.is_some() || fault.cut.is_some() || fault.slow.is_some() || fault.random;
        self.has_several_regions()
            || self.cluster.links.0.iter().any(|delay| *delay != Delay::default())
            || self.faults.iter().any(|fault| affects_links(fault.get_ref()))
    }

    /// Adapts the experiment to an existing cluster by removing the faults, and the assertions that depend on faults or
    /// node settings. Also returns the descriptions of the removed assertions.
    pub fn for_existing_cluster(mut self) -> (Experiment, Vec<String>) {
        self.faults.clear();
        let skipped = self.assertions.extract_if(.., |assertion| assertion.get_ref().needs_local_cluster());
        let skipped = skipped.map(|assertion| assertion.into_inner().description).collect();
        (self, skipped)
    }
}
