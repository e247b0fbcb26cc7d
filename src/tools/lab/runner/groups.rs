//! Runs the client groups that use the client library. All of them are recorded in one history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sloop_harness::clients::{GroupConfig, Phase, RateSchedule};
use sloop_harness::{KeySpace, POLL_INTERVAL, Result};
use sloop_loadgen::now;
use tokio::time::sleep;

use super::case::CaseRun;
use crate::experiment::{ClientSpec, Rate};

impl CaseRun<'_, '_> {
    /// Starts and stops each group on schedule, until the end of the run.
    pub(super) async fn run_groups(&self, keys: &Arc<KeySpace>) -> Result<()> {
        let test_run = &self.cluster.test_run;
        let groups = self.experiment.clients.iter().map(|clients| clients.get_ref()).enumerate();
        let mut waiting: Vec<(usize, &ClientSpec)> = groups.filter(|(_, clients)| !clients.raw).collect();
        waiting.sort_by_key(|(_, clients)| self.start_time(clients));
        let mut ends = vec![];
        while !test_run.is_over() {
            test_run.check()?;
            while let Some(&(i, clients)) = waiting.first()
                && self.start_time(clients) <= now()
            {
                waiting.remove(0);
                let group = self.group(i, clients, keys);
                let addresses = self.cluster.addresses(&clients.via)?;
                let started = test_run.recorder.borrow_mut().start(&addresses, &group)?;
                test_run.client_groups.borrow_mut().push(started);
                // A group with a rate schedule stops by itself.
                let until = if group.schedule.is_none() { clients.until } else { None };
                ends.push(until.map(|until| self.measure_start + until.0));
            }
            for (clients, until) in test_run.client_groups.borrow().iter().zip(&ends) {
                if until.is_some_and(|until| until <= now()) {
                    clients.set_phase(Phase::Finish);
                }
            }
            if waiting.is_empty() && self.is_done() {
                return Ok(());
            }
            sleep(test_run.remaining().min(POLL_INTERVAL)).await;
        }
        Ok(())
    }

    /// Returns whether the run can end early, because all clients have finished and there are no faults.
    fn is_done(&self) -> bool {
        let has_end = self.experiment.clients.iter().all(|clients| !clients.get_ref().runs_until_end());
        has_end
            && self.experiment.faults.is_empty()
            && self.cluster.test_run.client_groups.borrow().iter().all(|clients| clients.is_done())
    }

    /// Returns when a group starts. By default, clients that run until the end also take part in the warm-up.
    fn start_time(&self, clients: &ClientSpec) -> Instant {
        if clients.from.0.is_zero() && clients.runs_until_end() {
            return self.measure_start - self.experiment.run.warmup.0;
        }
        self.measure_start + clients.from.0
    }

    fn group(&self, i: usize, clients: &ClientSpec, keys: &Arc<KeySpace>) -> GroupConfig {
        let case = &self.case.clients[i];
        let is_checked = !clients.local && clients.quorum.unwrap_or(self.case.cluster.quorum).overlaps();
        let until: Duration = clients.until.map_or(self.experiment.run.duration.0, |until| until.0);
        let schedule = |rate| RateSchedule { rate, start: self.start_time(clients), end: self.measure_start + until };
        GroupConfig {
            id: u16::try_from(i).expect("an experiment has few groups"),
            clients: case.connections.into(),
            workload: clients.client_workload(case, keys, &self.prefix(), is_checked),
            options: clients.request_options(self.case, i, self.cluster.uses_default_quorums(self.experiment)),
            schedule: match case.rate {
                Some(Rate::Number(rate)) => Some(schedule(rate)),
                Some(Rate::Percent(_)) | None => None,
            },
        }
    }
}
