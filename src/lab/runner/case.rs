//! One run of a case: writes the keys, runs clients and faults, waits for the recovery, and checks the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sloop_cluster::clients::{Credentials, HistoryRecorder, Phase, Preload};
use sloop_cluster::{BoxFuture, Error, KeySpace, Result, try_join_all};
use sloop_loadgen::now;
use tokio::time::sleep;

use super::cluster::ExperimentCluster;
use super::{FaultSpan, GroupResult, MetricSample, RunOptions, RunResult};
use crate::experiment::{Case, Experiment};

/// Longest time for the last requests after the end of a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Measured capacities in operations a second. The key has the workload, the connections, the size of a value, R and W.
pub(super) type Capacities = BTreeMap<(String, u16, u64, u8, u8), f64>;

/// A run that is being prepared, or in progress.
pub(super) struct CaseRun<'a, 'b> {
    pub(super) experiment: &'a Experiment,
    pub(super) case: &'a Case,
    pub(super) cluster: &'a mut ExperimentCluster<'b>,
    pub(super) options: &'a RunOptions,
    /// Index of the run in the job.
    pub(super) index: usize,
    /// The end of the warm-up, from which all times of the results count.
    pub(super) measure_start: Instant,
    pub(super) faults: RefCell<Vec<FaultSpan>>,
}

pub(super) async fn run(
    job: &Experiment,
    case: &Case,
    nodes: &mut ExperimentCluster<'_>,
    options: &RunOptions,
    capacities: &mut Capacities,
    number: usize,
) -> Result<RunResult> {
    let seed = job.run.seed + number as u64;
    let mut record = HistoryRecorder::new(seed);
    if job.clients.iter().any(|clients| !clients.get_ref().raw) {
        record = HistoryRecorder::with_file(seed, &options.directory.join(format!("history-{}.jsonl", number + 1)))?;
    }
    record.samples = Some(vec![]);
    record.credentials = Credentials { token: options.token.clone(), trust: options.tls.clone() };
    nodes.test_run.recorder.replace(record);
    let mut run = CaseRun {
        experiment: job,
        case,
        cluster: nodes,
        options,
        index: number,
        measure_start: now(),
        faults: RefCell::default(),
    };
    let mut outcome = RunResult::default();
    let ended = run.execute(&mut outcome, capacities).await;
    let trial = &run.cluster.test_run;
    outcome.abort_reason = trial.failure_reason(ended).await?;
    trial.stop_clients()?;
    outcome.violations = trial.recorder.borrow().check().iter().map(ToString::to_string).collect();
    Ok(outcome)
}

impl CaseRun<'_, '_> {
    async fn execute(&mut self, outcome: &mut RunResult, capacities: &mut Capacities) -> Result<()> {
        let keys = self.preload().await?;
        let mut groups = self.prepare_raw_clients(capacities).await?;
        let (warmup, duration) = (self.experiment.run.warmup.0, self.experiment.run.duration.0);
        self.measure_start = now() + warmup;
        self.cluster.test_run.start_timer(warmup + duration);
        // If the run ends early, the metrics and faults up to then help to explain why.
        let measured = self.measure(&keys, &mut groups, &mut outcome.metrics).await;
        outcome.faults = self.faults.take();
        outcome.faults.sort_by(|one, other| one.from.total_cmp(&other.from));
        measured?;
        self.add_samples(&mut groups);
        outcome.groups = groups;
        if !self.experiment.faults.is_empty() {
            let begun = now();
            self.cluster.test_run.wait_until_ready().await?;
            self.cluster.test_run.wait_until_converged().await?;
            outcome.recovery = Some(begun.elapsed());
            self.cluster.test_run.read_all().await?;
        }
        Ok(())
    }

    /// The prefix of all keys of this run.
    pub(super) fn prefix(&self) -> String {
        format!("lab-{}-", self.index + 1)
    }

    /// Writes the keys of all workloads that use the client library.
    async fn preload(&self) -> Result<Arc<KeySpace>> {
        let workloads =
            self.experiment.clients.iter().zip(&self.case.clients).filter(|(clients, _)| !clients.get_ref().raw);
        let workloads = workloads.filter_map(|(_, case)| case.workload.as_ref());
        let (count, bytes) = workloads
            .fold((0, 0), |(count, bytes), workload| (count.max(workload.keys), bytes.max(workload.value_bytes)));
        let keys = Arc::new(KeySpace::new(self.prefix(), count));
        let addresses = self.cluster.addresses(&[])?;
        // Nothing else uses the record before there are clients.
        let mut record = self.cluster.test_run.recorder.replace(HistoryRecorder::new(0));
        let filled = record.write_keys(&addresses, count, &Preload::Keys(Arc::clone(&keys), bytes)).await;
        let (writes, failure) = (record.counts().writes, record.counts().first_error.clone());
        record.take_samples();
        self.cluster.test_run.recorder.replace(record);
        filled?;
        if writes < count {
            let why = failure.unwrap_or_default();
            return Err(Error::Failed(format!("only {writes} of {count} keys were written before the run: {why}")));
        }
        Ok(keys)
    }

    /// Runs clients, injects faults and collects metrics.
    async fn measure(
        &self,
        keys: &Arc<KeySpace>,
        groups: &mut [GroupResult],
        metrics: &mut Vec<MetricSample>,
    ) -> Result<()> {
        let mut futures: Vec<BoxFuture<'_>> = vec![Box::pin(self.run_groups(keys))];
        futures.push(Box::pin(self.run_raw_clients(groups)));
        if self.cluster.can_inject_faults() {
            futures.push(Box::pin(self.run_faults()));
            futures.push(Box::pin(self.collect_metrics(metrics)));
        }
        try_join_all(futures).await?;
        // The last responses may still arrive.
        let (trial, begun) = (&self.cluster.test_run, now());
        trial.client_groups.borrow().iter().for_each(|clients| clients.set_phase(Phase::Finish));
        while !trial.client_groups.borrow().iter().all(|clients| clients.is_done()) && begun.elapsed() < DRAIN_TIMEOUT {
            sleep(Duration::from_millis(10)).await;
        }
        trial.check()
    }

    /// Adds the samples of the groups that use the client library, without those of the warm-up.
    fn add_samples(&self, groups: &mut [GroupResult]) {
        let mut record = self.cluster.test_run.recorder.borrow_mut();
        let zero = record.micros_at(self.measure_start);
        for (number, mut sample) in record.take_samples() {
            sample.start_us -= zero;
            if let Some(group) = groups.get_mut(usize::from(number)).filter(|_| 0 <= sample.start_us) {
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
