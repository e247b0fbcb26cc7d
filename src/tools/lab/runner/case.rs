//! One run of a case: preloads the keys, runs clients and faults, waits for recovery, and checks the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sloop_harness::clients::{Credentials, HistoryRecorder, Phase, Preload};
use sloop_harness::{BoxFuture, Error, KeySpace, Result, try_join_all};
use sloop_loadgen::now;
use sloop_loadgen::workload::TOOL_PREFIX;
use tokio::time::sleep;

use super::cluster::ExperimentCluster;
use super::{FaultSpan, GroupResult, RunOptions, RunResult};
use crate::experiment::{Case, Experiment};

/// How long to wait for outstanding requests after the end of a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Measured capacities in operations per second, by workload, connections, value size, R and W.
pub(super) type Capacities = BTreeMap<(String, u16, u64, u8, u8), f64>;

/// A run that is being prepared or is in progress.
pub(super) struct CaseRun<'a, 'b> {
    pub(super) experiment: &'a Experiment,
    pub(super) case: &'a Case,
    pub(super) cluster: &'a mut ExperimentCluster<'b>,
    pub(super) options: &'a RunOptions,
    /// The index of the run within the experiment.
    pub(super) index: usize,
    /// The end of the warm-up. All times in the results are relative to it.
    pub(super) measure_start: Instant,
    pub(super) faults: RefCell<Vec<FaultSpan>>,
}

pub(super) async fn run(
    experiment: &Experiment,
    case: &Case,
    cluster: &mut ExperimentCluster<'_>,
    options: &RunOptions,
    capacities: &mut Capacities,
    index: usize,
) -> Result<RunResult> {
    let seed = experiment.run.seed + index as u64;
    let mut recorder = HistoryRecorder::new(seed);
    if experiment.clients.iter().any(|clients| !clients.get_ref().raw) {
        recorder = HistoryRecorder::with_file(seed, &options.directory.join(format!("history-{}.jsonl", index + 1)))?;
    }
    recorder.samples = Some(vec![]);
    recorder.credentials = Credentials { token: options.token.clone(), tls: options.tls.clone() };
    cluster.test_run.recorder.replace(recorder);
    let mut run =
        CaseRun { experiment, case, cluster, options, index, measure_start: now(), faults: RefCell::default() };
    let mut result = RunResult::default();
    let ended = run.execute(&mut result, capacities).await;
    let test_run = &run.cluster.test_run;
    result.abort_reason = test_run.failure_reason(ended).await?;
    test_run.stop_clients()?;
    result.violations = test_run.recorder.borrow().check().iter().map(ToString::to_string).collect();
    Ok(result)
}

impl CaseRun<'_, '_> {
    async fn execute(&mut self, result: &mut RunResult, capacities: &mut Capacities) -> Result<()> {
        let keys = self.preload().await?;
        let mut groups = self.prepare_raw_clients(capacities).await?;
        let warmup = self.experiment.run.warmup.0;
        let duration = self.experiment.run.duration.0;
        self.measure_start = now() + warmup;
        self.cluster.test_run.start_timer(warmup + duration);
        // If the run is aborted, the metrics and faults up to that point help to explain why.
        let measured = self.measure(&keys, &mut groups, result).await;
        result.faults = self.faults.take();
        result.faults.sort_by(|left, right| left.from.total_cmp(&right.from));
        measured?;
        self.add_samples(&mut groups);
        result.groups = groups;
        if !self.experiment.faults.is_empty() {
            let start = now();
            self.cluster.test_run.wait_until_ready().await?;
            self.cluster.test_run.wait_until_converged().await?;
            result.recovery = Some(start.elapsed());
            self.cluster.test_run.read_all().await?;
        }
        Ok(())
    }

    /// Returns the prefix of all keys of this run.
    pub(super) fn prefix(&self) -> String {
        let run = self.index + 1;
        if self.experiment.run.one_partition {
            format!("{TOOL_PREFIX}:{{lab-{run}}}-")
        } else {
            format!("{TOOL_PREFIX}:lab-{run}-")
        }
    }

    /// Preloads the keys of all workloads that use the client library.
    async fn preload(&self) -> Result<Arc<KeySpace>> {
        let workloads =
            self.experiment.clients.iter().zip(&self.case.clients).filter(|(clients, _)| !clients.get_ref().raw);
        let workloads = workloads.filter_map(|(_, case)| case.workload.as_ref());
        let (count, bytes) = workloads
            .fold((0, 0), |(count, bytes), workload| (count.max(workload.keys), bytes.max(workload.value_bytes)));
        let keys = Arc::new(KeySpace::new(self.prefix(), count));
        let addresses = self.cluster.addresses(&[])?;
        // Nothing else uses the recorder until the clients start.
        let mut recorder = self.cluster.test_run.recorder.replace(HistoryRecorder::new(0));
        let filled = recorder.write_keys(&addresses, count, &Preload::Keys(Arc::clone(&keys), bytes)).await;
        let writes = recorder.counts().writes;
        let failure = recorder.counts().first_error.clone();
        recorder.take_samples();
        self.cluster.test_run.recorder.replace(recorder);
        filled?;
        if writes < count {
            let reason = failure.unwrap_or_default();
            return Err(Error::Failed(format!("preload: only {writes} of {count} keys were written: {reason}")));
        }
        Ok(keys)
    }

    /// Runs clients, injects faults and collects metrics.
    async fn measure(&self, keys: &Arc<KeySpace>, groups: &mut [GroupResult], result: &mut RunResult) -> Result<()> {
        let mut futures: Vec<BoxFuture<'_>> = vec![Box::pin(self.run_groups(keys))];
        futures.push(Box::pin(self.run_raw_clients(groups)));
        if self.cluster.can_inject_faults() {
            futures.push(Box::pin(self.run_faults()));
            futures.push(Box::pin(self.collect_metrics(&mut result.metrics)));
            futures.push(Box::pin(self.collect_traffic(&mut result.traffic)));
        }
        try_join_all(futures).await?;
        // Waits for the outstanding responses.
        let test_run = &self.cluster.test_run;
        for clients in test_run.client_groups.borrow().iter() {
            clients.set_phase(Phase::Finish);
        }
        let start = now();
        while !test_run.client_groups.borrow().iter().all(|clients| clients.is_done())
            && start.elapsed() < DRAIN_TIMEOUT
        {
            sleep(Duration::from_millis(10)).await;
        }
        test_run.check()
    }

    /// Adds the samples of the groups that use the client library, excluding the warm-up.
    fn add_samples(&self, groups: &mut [GroupResult]) {
        let mut recorder = self.cluster.test_run.recorder.borrow_mut();
        let measure_start = recorder.micros_at(self.measure_start);
        for (group, mut sample) in recorder.take_samples() {
            sample.start_us -= measure_start;
            if let Some(group) = groups.get_mut(usize::from(group))
                && sample.start_us >= 0
            {
                group.samples.push(sample);
            }
        }
        let clients = self.experiment.clients.iter().map(|clients| clients.get_ref());
        for (clients, group) in clients.zip(groups).filter(|(clients, _)| !clients.raw) {
            let until = clients.until.map_or(self.experiment.run.duration.0, |until| until.0);
            group.samples.sort_by_key(|sample| sample.start_us);
            group.seconds = until.saturating_sub(clients.from.0).as_secs_f64();
        }
    }
}
