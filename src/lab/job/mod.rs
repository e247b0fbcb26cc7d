//! Jobs: experiments as TOML files, which `sloop lab` runs.

mod values;
mod error;
mod format;
mod work;
mod case;
mod check;
mod reactor;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub(crate) use self::case::{Case, ClusterCase, OF_CASES, Setting, is_one_of};
pub use self::error::{JobError, nearest};
pub use self::format::Job;
pub(crate) use self::format::{
    Clients, Cluster, Dimension, Fault, Filter, Measure, Must, Plot, PlotKind, Quick, Repairs,
};
pub(crate) use self::values::{Delay, Nodes, Rate, Sweep};

/// A parsed job.
#[derive(Clone, Debug)]
pub struct Parsed {
    pub job: Job,
    /// Notes on the translation, if the job had the format of another program.
    pub notes: Vec<String>,
    /// The text of the job, translated if necessary.
    pub text: String,
}

/// A job that is part of the program.
#[derive(Clone, Copy, Debug)]
pub struct Shipped {
    pub name: &'static str,
    pub text: &'static str,
}

/// All jobs that are part of the program, in the order of `sloop lab run all`.
pub const SHIPPED: [Shipped; 9] = [
    Shipped { name: "ycsb", text: include_str!("jobs/ycsb.toml") },
    Shipped { name: "quorums", text: include_str!("jobs/quorums.toml") },
    Shipped { name: "deadlines", text: include_str!("jobs/deadlines.toml") },
    Shipped { name: "staleness", text: include_str!("jobs/staleness.toml") },
    Shipped { name: "chaos", text: include_str!("jobs/chaos.toml") },
    Shipped { name: "anti-entropy", text: include_str!("jobs/anti-entropy.toml") },
    Shipped { name: "overload", text: include_str!("jobs/overload.toml") },
    Shipped { name: "grow", text: include_str!("jobs/grow.toml") },
    Shipped { name: "soak", text: include_str!("jobs/soak.toml") },
];

impl Shipped {
    pub fn named(name: &str) -> Option<Shipped> {
        SHIPPED.into_iter().find(|shipped| shipped.name == name)
    }

    /// Parses the job. A test checks that this never fails.
    pub fn parse(&self) -> Result<Parsed, JobError> {
        Job::parse(self.name, self.text)
    }
}

impl Job {
    /// Parses a job. Errors begin with `name` and the line.
    pub fn parse(name: &str, text: &str) -> Result<Parsed, JobError> {
        if let Some(parsed) = reactor::translated(name, text)? {
            return Ok(parsed);
        }
        let job: Job = toml::from_str(text).map_err(|error| JobError::of_toml(name, text, &error))?;
        check::check(&job).map_err(|(span, what)| JobError::at(name, text, span, what))?;
        Ok(Parsed { job, notes: vec![], text: text.to_owned() })
    }

    /// Applies the section `quick` of the job.
    pub fn quick(mut self) -> Job {
        let Quick { duration, warmup, repeats, connections, workload, rate, keys, trials, ttl, .. } =
            self.quick.clone();
        self.run.duration = duration.unwrap_or(self.run.duration);
        self.run.warmup = warmup.unwrap_or(self.run.warmup);
        self.run.repeats = repeats.unwrap_or(1);
        self.cluster.settings.extend(self.quick.settings.clone());
        self.faults = self.quick.faults.clone().unwrap_or(self.faults);
        self.must = self.quick.must.clone().unwrap_or(self.must);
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
        let asserted = self.must.iter().filter_map(|must| must.get_ref().metric.as_ref());
        let plotted = self.plots.iter().filter_map(|plot| plot.get_ref().metric.as_ref()).flat_map(|names| &names.0);
        asserted.chain(plotted).map(String::as_str).collect()
    }

    /// Adapts the job to a cluster that exists already: removes faults, and the claims that depend on faults or on
    /// settings of the nodes. Returns these claims, too.
    pub fn for_given_cluster(mut self) -> (Job, Vec<String>) {
        self.faults.clear();
        let left_out = self.must.extract_if(.., |must| must.get_ref().needs_own_nodes());
        let left_out = left_out.map(|must| must.into_inner().that).collect();
        (self, left_out)
    }
}
