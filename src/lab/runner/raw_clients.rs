//! Groups with bare connections use the load generator of `sloop bench`, which needs little CPU time.

use std::io;
use std::time::Duration;

use sloop_cluster::clients::RequestOptions;
use sloop_cluster::{Error, POLL_INTERVAL, Result};
use sloop_loadgen::driver::{Limit, LoadConfig, LoadHandle};
use sloop_loadgen::report::Report;
use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{OpGenerator, Workload};

use super::GroupResult;
use super::case::{Capacities, CaseRun};
use crate::experiment::{Case, Experiment, Rate};

/// Room for the latency samples of a run: this many per second, within the bounds. A long run needs more samples for
/// the p99 of each point in a timeline.
const SAMPLES_PER_SECOND: u64 = 100;
const MIN_SAMPLES: u64 = 50_000;
const MAX_SAMPLES: u64 = 500_000;

/// Connections, and requests in flight on each, while keys are written before the run.
const PRELOAD_CONNECTIONS: usize = 32;
const PRELOAD_PIPELINE: u16 = 8;

/// The groups with bare connections.
fn raw_groups<'a>(job: &'a Experiment, case: &'a Case) -> impl Iterator<Item = (usize, &'a Workload)> {
    let groups = job.clients.iter().zip(&case.clients).enumerate();
    groups.filter_map(|(at, (clients, case))| Some((at, case.workload.as_ref().filter(|_| clients.get_ref().raw)?)))
}

impl CaseRun<'_, '_> {
    /// Writes the keys, and measures the capacity if a rate is in percent. Returns all groups, still without samples.
    pub(super) async fn prepare_raw_clients(&mut self, capacities: &mut Capacities) -> Result<Vec<GroupResult>> {
        let mut groups = vec![GroupResult::default(); self.experiment.clients.len()];
        for (at, workload) in raw_groups(self.experiment, self.case) {
            let plan = self.load_config(at)?;
            let size = (workload.keys, workload.value_bytes);
            if !self.cluster.preloaded.contains(&size) {
                self.preload_raw(at, &plan, workload).await?;
                // Values of another size were replaced, because all sizes use the same keys.
                self.cluster.preloaded.retain(|(_, bytes)| *bytes == size.1);
                self.cluster.preloaded.push(size);
            }
            if workload.mix.has_deletes() || self.experiment.clients[at].get_ref().ttl.is_some() {
                // The keys will not last until the next run.
                self.cluster.preloaded.clear();
            }
            let clients = &self.case.clients[at];
            if matches!(clients.rate, Some(Rate::Percent(_))) {
                let quorum = self.case.cluster.quorum;
                let key = (workload.name.clone(), clients.connections, clients.value_bytes, quorum.r, quorum.w);
                if !capacities.contains_key(&key) {
                    let tally =
                        wait_for_load(self.start_load(at, &plan, workload.generators(self.experiment.run.seed, 1))?)
                            .await?;
                    capacities.insert(key.clone(), Report::new(tally).throughput());
                }
                groups[at].capacity = capacities.get(&key).copied();
            }
        }
        Ok(groups)
    }

    /// Runs all groups with bare connections until the end of the run.
    pub(super) async fn run_raw_clients(&self, groups: &mut [GroupResult]) -> Result<()> {
        let mut running: Vec<(usize, LoadHandle)> = vec![];
        let samples = self.experiment.run.duration.0.as_secs().saturating_mul(SAMPLES_PER_SECOND);
        let samples = samples.clamp(MIN_SAMPLES, MAX_SAMPLES) as usize;
        for (at, workload) in raw_groups(self.experiment, self.case) {
            let rate = match (self.case.clients[at].rate, groups[at].capacity) {
                (Some(Rate::Number(rate)), _) => Some(rate),
                (Some(Rate::Percent(percent)), Some(capacity)) => Some(capacity * percent / 100.0),
                _ => None,
            };
            let plan = LoadConfig { samples, rate, ..self.load_config(at)? };
            running.push((at, self.start_load(at, &plan, workload.generators(self.experiment.run.seed, 1))?));
        }
        for (at, running) in running {
            let tally = wait_for_load(running).await?;
            groups[at].seconds = tally.elapsed.as_secs_f64();
            groups[at].samples = tally.samples.into_vec();
        }
        Ok(())
    }

    /// A closed loop for the duration of a run.
    fn load_config(&self, at: usize) -> Result<LoadConfig> {
        let clients = &self.case.clients[at];
        Ok(LoadConfig {
            addresses: self.cluster.addresses(&self.experiment.clients[at].get_ref().via)?,
            tls: self.options.tls.clone(),
            connections: clients.connections.into(),
            pipeline: 1,
            warmup: self.experiment.run.warmup.0,
            limit: Limit::Time(self.experiment.run.duration.0),
            rate: None,
            deadline: clients.deadline,
            samples: 0,
        })
    }

    fn start_load(&self, at: usize, plan: &LoadConfig, sources: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        let of_cluster = self.cluster.uses_default_quorums(self.experiment);
        let requests = self.experiment.clients[at].get_ref().request_options(self.case, at, of_cluster);
        let RequestOptions { read_quorum, write_quorum, .. } = requests;
        let defaults = RequestConfig::default();
        let deadline = plan.deadline.unwrap_or(defaults.deadline);
        let ttl = self.experiment.clients[at].get_ref().ttl.map(|ttl| ttl.0);
        let options = RequestConfig { read_quorum, write_quorum, deadline, ttl, ..defaults };
        SloopCodec::new(self.options.token.clone(), options)?.start(plan, sources, None)
    }

    /// Writes all keys once.
    async fn preload_raw(&self, at: usize, plan: &LoadConfig, workload: &Workload) -> Result<()> {
        let plan = LoadConfig {
            connections: PRELOAD_CONNECTIONS,
            pipeline: PRELOAD_PIPELINE,
            warmup: Duration::ZERO,
            limit: Limit::Exhaustion,
            deadline: None,
            ..plan.clone()
        };
        let tally = wait_for_load(self.start_load(at, &plan, workload.preload(self.experiment.run.seed, 1))?).await?;
        let (written, keys) = (tally.operations(), workload.keys);
        if written == keys {
            return Ok(());
        }
        let why =
            tally.errors.kinds().next().map_or("the nodes do not respond", |(_, failures)| &failures.first_message);
        Err(Error::Failed(format!("only {written} of {keys} keys were written before the run: {why}")))
    }
}

async fn wait_for_load(running: LoadHandle) -> io::Result<RunStats> {
    while !running.is_finished() {
        tokio::time::sleep(POLL_INTERVAL / 10).await;
    }
    running.join()
}
