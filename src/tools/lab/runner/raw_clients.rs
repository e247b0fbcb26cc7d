//! Runs the client groups with `raw = true`, using the load generator of `sloop bench`, which needs little CPU time.

use std::io;

use sloop_harness::clients::RequestOptions;
use sloop_harness::{Error, POLL_INTERVAL, Result};
use sloop_loadgen::driver::{Limit, LoadConfig, LoadHandle};
use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{OpGenerator, Workload};

use super::GroupResult;
use super::case::{Capacities, CaseRun};
use crate::experiment::{Case, Experiment, Rate};

/// Number of latency samples to retain per second of the run, with the total clamped to the limits below. A long run
/// needs more samples to estimate the p99 at each point of a timeline.
const SAMPLES_PER_SECOND: u64 = 100;
const MIN_SAMPLES: u64 = 50_000;
const MAX_SAMPLES: u64 = 500_000;

/// Number of connections and pipeline depth during the preload.
const PRELOAD_CONNECTIONS: usize = 32;
const PRELOAD_PIPELINE: u16 = 8;

/// Pipeline depth at a rate above the capacity, so that the excess reaches the nodes instead of waiting in the client.
const OVERLOAD_PIPELINE: u16 = 512;

/// Returns the index and the workload of each raw client group.
fn raw_groups<'a>(experiment: &'a Experiment, case: &'a Case) -> impl Iterator<Item = (usize, &'a Workload)> {
    let groups = experiment.clients.iter().zip(&case.clients).enumerate().filter(|(_, (spec, _))| spec.get_ref().raw);
    groups.filter_map(|(i, (_, case))| Some((i, case.workload.as_ref()?)))
}

impl CaseRun<'_, '_> {
    /// Preloads the keys, and measures the cluster's capacity for groups whose rate is a percentage of it. Returns a
    /// result without samples for every group.
    pub(super) async fn prepare_raw_clients(&mut self, capacities: &mut Capacities) -> Result<Vec<GroupResult>> {
        let mut groups = vec![GroupResult::default(); self.experiment.clients.len()];
        for (i, workload) in raw_groups(self.experiment, self.case) {
            let config = self.load_config(i)?;
            let size = (workload.keys, workload.value_bytes);
            if !self.cluster.preloaded.contains(&size) {
                self.preload_raw(i, &config, workload).await?;
                // All value sizes use the same keys, so values of other sizes have been overwritten.
                self.cluster.preloaded.retain(|(_, bytes)| *bytes == size.1);
                self.cluster.preloaded.push(size);
            }
            if workload.mix.has_deletes() || self.experiment.clients[i].get_ref().ttl.is_some() {
                // Deletes or TTLs will remove keys, so the next run has to preload them again.
                self.cluster.preloaded.clear();
            }
            let clients = &self.case.clients[i];
            if matches!(clients.rate, Some(Rate::Percent(_))) {
                let quorum = self.case.cluster.quorum;
                let key = (workload.name.clone(), clients.connections, clients.value_bytes, quorum.r, quorum.w);
                if !capacities.contains_key(&key) {
                    let load = self.start_load(i, &config, workload.generators(self.experiment.run.seed, 1))?;
                    let stats = wait_for_load(load).await?;
                    capacities.insert(key.clone(), stats.throughput());
                }
                groups[i].capacity = capacities.get(&key).copied();
            }
        }
        Ok(groups)
    }

    /// Runs all raw client groups until the end of the run.
    pub(super) async fn run_raw_clients(&self, groups: &mut [GroupResult]) -> Result<()> {
        let mut loads: Vec<(usize, LoadHandle)> = vec![];
        let samples = self.experiment.run.duration.0.as_secs().saturating_mul(SAMPLES_PER_SECOND);
        let samples = samples.clamp(MIN_SAMPLES, MAX_SAMPLES) as usize;
        for (i, workload) in raw_groups(self.experiment, self.case) {
            let rate = match (self.case.clients[i].rate, groups[i].capacity) {
                (Some(Rate::Number(rate)), _) => Some(rate),
                (Some(Rate::Percent(percent)), Some(capacity)) => Some(capacity * percent / 100.0),
                _ => None,
            };
            let mut config = LoadConfig { samples, rate, ..self.load_config(i)? };
            if let Some(Rate::Percent(percent)) = self.case.clients[i].rate
                && percent > 100.0
            {
                config.pipeline = OVERLOAD_PIPELINE;
                // The generator then makes as many system calls as at the capacity. More would take CPU time from the
                // nodes, which share its machine.
                config.burst = (percent / 100.0).ceil() as u16;
            }
            loads.push((i, self.start_load(i, &config, workload.generators(self.experiment.run.seed, 1))?));
        }
        for (i, load) in loads {
            let stats = wait_for_load(load).await?;
            groups[i].seconds = stats.elapsed.as_secs_f64();
            groups[i].samples = stats.samples.into_vec();
        }
        Ok(())
    }

    /// Returns the configuration of a closed loop that lasts for the whole run.
    fn load_config(&self, group: usize) -> Result<LoadConfig> {
        let clients = &self.case.clients[group];
        let addresses = self.cluster.addresses(&self.experiment.clients[group].get_ref().via)?;
        Ok(LoadConfig {
            tls: self.options.tls.clone(),
            warmup: self.experiment.run.warmup.0,
            deadline: clients.deadline,
            ..LoadConfig::new(addresses, clients.connections.into(), Limit::Time(self.experiment.run.duration.0))
        })
    }

    fn start_load(&self, group: usize, config: &LoadConfig, generators: Vec<OpGenerator>) -> io::Result<LoadHandle> {
        let default_quorums = self.cluster.uses_default_quorums(self.experiment);
        let requests = self.experiment.clients[group].get_ref().request_options(self.case, group, default_quorums);
        let RequestOptions { read_quorum, write_quorum, .. } = requests;
        let defaults = RequestConfig::default();
        let deadline = config.deadline.unwrap_or(defaults.deadline);
        let ttl = self.experiment.clients[group].get_ref().ttl.map(|ttl| ttl.0);
        let options = RequestConfig { read_quorum, write_quorum, deadline, ttl, ..defaults };
        SloopCodec::new(self.options.token.clone(), options)?.start(config, generators, None)
    }

    /// Writes all keys once.
    async fn preload_raw(&self, group: usize, config: &LoadConfig, workload: &Workload) -> Result<()> {
        let config = LoadConfig {
            tls: config.tls.clone(),
            pipeline: PRELOAD_PIPELINE,
            ..LoadConfig::new(config.addresses.clone(), PRELOAD_CONNECTIONS, Limit::Exhaustion)
        };
        let load = self.start_load(group, &config, workload.preload(self.experiment.run.seed, 1))?;
        let stats = wait_for_load(load).await?;
        stats.check_preload(workload.keys).map_err(|reason| Error::Failed(format!("preload: {reason}")))
    }
}

async fn wait_for_load(load: LoadHandle) -> io::Result<RunStats> {
    while !load.is_finished() {
        tokio::time::sleep(POLL_INTERVAL / 10).await;
    }
    load.join()
}
