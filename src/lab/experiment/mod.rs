//! Jobs: experiments as TOML files, which `sloop lab` runs.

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

pub(crate) use self::case::{CASE_DIMENSIONS, Case, ClusterCase, Setting, is_one_of};
pub use self::error::{ExperimentError, nearest};
pub use self::format::Experiment;
pub(crate) use self::format::{
    Assertion, ClientSpec, ClusterSpec, Dimension, FaultSpec, Filter, Measure, Plot, PlotKind, QuickOverrides,
    RepairOrder,
};
pub(crate) use self::values::{Delay, NodeSelector, Rate, Sweep};

/// A parsed job.
#[derive(Clone, Debug)]
pub struct Parsed {
    pub experiment: Experiment,
    /// Notes on the translation, if the job had the format of another program.
    pub notes: Vec<String>,
    /// The text of the job, translated if necessary.
    pub text: String,
}

/// A job that is part of the program.
#[derive(Clone, Copy, Debug)]
pub struct Builtin {
    pub name: &'static str,
    pub text: &'static str,
}

/// All jobs that are part of the program, in the order of `sloop lab run all`.
pub const BUILTIN: [Builtin; 9] = [
    Builtin { name: "ycsb", text: include_str!("jobs/ycsb.toml") },
    Builtin { name: "quorums", text: include_str!("jobs/quorums.toml") },
    Builtin { name: "deadlines", text: include_str!("jobs/deadlines.toml") },
    Builtin { name: "staleness", text: include_str!("jobs/staleness.toml") },
    Builtin { name: "chaos", text: include_str!("jobs/chaos.toml") },
    Builtin { name: "anti-entropy", text: include_str!("jobs/anti-entropy.toml") },
    Builtin { name: "overload", text: include_str!("jobs/overload.toml") },
    Builtin { name: "grow", text: include_str!("jobs/grow.toml") },
    Builtin { name: "soak", text: include_str!("jobs/soak.toml") },
];

impl Builtin {
    pub fn named(name: &str) -> Option<Builtin> {
        BUILTIN.into_iter().find(|shipped| shipped.name == name)
    }

    /// Parses the job. A test checks that this never fails.
    pub fn parse(&self) -> Result<Parsed, ExperimentError> {
        Experiment::parse(self.name, self.text)
    }
}

impl Experiment {
    /// Parses a job. Errors begin with `name` and the line.
    pub fn parse(name: &str, text: &str) -> Result<Parsed, ExperimentError> {
        if let Some(parsed) = reactor::translate(name, text)? {
            return Ok(parsed);
        }
        let job: Experiment = toml::from_str(text).map_err(|error| ExperimentError::from_toml(name, text, &error))?;
        validate::validate(&job).map_err(|(span, what)| ExperimentError::at(name, text, span, what))?;
        Ok(Parsed { experiment: job, notes: vec![], text: text.to_owned() })
    }

    /// Applies the section `quick` of the job.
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

    /// Returns the names of the node metrics that the claims and plots use.
    pub(crate) fn metrics(&self) -> BTreeSet<&str> {
        let asserted = self.assertions.iter().filter_map(|must| must.get_ref().metric.as_ref());
        let plotted = self.plots.iter().filter_map(|plot| plot.get_ref().metric.as_ref()).flat_map(|names| &names.0);
        asserted.chain(plotted).map(String::as_str).collect()
    }

    /// Adapts the job to a cluster that exists already: removes faults, and the claims that depend on faults or on
    /// settings of the nodes. Returns these claims, too.
    pub fn for_existing_cluster(mut self) -> (Experiment, Vec<String>) {
        self.faults.clear();
        let left_out = self.assertions.extract_if(.., |must| must.get_ref().needs_local_cluster());
        let left_out = left_out.map(|must| must.into_inner().description).collect();
        (self, left_out)
    }
}
