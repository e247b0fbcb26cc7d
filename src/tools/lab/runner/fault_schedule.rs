//! Injects the faults and layout changes of an experiment on schedule.

use std::time::{Duration, Instant};

use sloop_harness::faults::{Fault as Kind, TopologyChange};
use sloop_harness::network::Cut;
use sloop_harness::{BoxFuture, Error, Result, try_join_all};
use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use super::FaultSpan;
use super::case::CaseRun;
use super::cluster::delays;
use crate::experiment::{FaultSpec, NodeSelector};

/// A fault or layout change that affects one node.
#[derive(Clone, Copy)]
enum Action {
    Fault(Kind),
    Change(TopologyChange),
}

impl CaseRun<'_, '_> {
    /// Injects all faults, and records their times.
    pub(super) async fn run_faults(&self) -> Result<()> {
        let mut rng = Rng::new(self.experiment.run.seed);
        let faults = self.experiment.faults.iter().map(|fault| (fault.get_ref(), rng.split()));
        let futures = faults.map(|(fault, rng)| self.repeat(fault, rng));
        try_join_all(futures).await
    }

    async fn repeat(&self, fault: &FaultSpec, mut rng: Rng) -> Result<()> {
        let mut next_time = self.measure_start + fault.at.0;
        loop {
            sleep(next_time.saturating_duration_since(now())).await;
            if self.cluster.test_run.is_over() {
                return Ok(());
            }
            self.inject(fault, &mut rng).await?;
            let Some(every) = fault.every else { return Ok(()) };
            next_time += every.0;
        }
    }

    async fn inject(&self, fault: &FaultSpec, rng: &mut Rng) -> Result<()> {
        let actions = [
            (&fault.kill, Action::Fault(Kind::Kill), "killed"),
            (&fault.stop, Action::Fault(Kind::Restart), "stopped"),
            (&fault.pause, Action::Fault(Kind::Pause), "paused"),
            (&fault.slow, Action::Fault(Kind::SlowNetwork), "slow"),
            (&fault.slow_disk, Action::Fault(Kind::SlowDisk), "slow disk"),
            (&fault.leave, Action::Change(TopologyChange::Leave), "leaves"),
            (&fault.lose_disk, Action::Change(TopologyChange::Wipe), "lost its disk"),
        ];
        let mut futures: Vec<BoxFuture<'_>> = vec![];
        for (nodes, action, label) in actions {
            let selected = nodes.as_ref().map_or(Ok(vec![]), |nodes| self.select_nodes(nodes, rng))?;
            for node in selected {
                futures.push(Box::pin(self.apply(node, action, label, fault)));
            }
        }
        if let Some(nodes) = &fault.isolate {
            for name in self.select_names(nodes, rng)? {
                futures.push(Box::pin(self.cut(vec![name.clone()], self.other_nodes(&[name]), fault)));
            }
        }
        if let Some(nodes) = &fault.cut {
            let side = self.select_names(nodes, rng)?;
            let others =
                fault.to.as_ref().map_or_else(|| Ok(self.other_nodes(&side)), |to| self.select_names(to, rng))?;
            futures.push(Box::pin(self.cut(side, others, fault)));
        }
        if let Some(nodes) = fault.join {
            futures.push(Box::pin(self.join(nodes.into())));
        }
        if fault.random {
            futures.push(Box::pin(self.inject_random(rng.split())));
        }
        try_join_all(futures).await
    }

    fn select_names(&self, nodes: &NodeSelector, rng: &mut Rng) -> Result<Vec<String>> {
        Ok(self.select_nodes(nodes, rng)?.into_iter().map(|node| self.cluster.test_run.name(node)).collect())
    }

    /// Returns the names of all nodes that are not in `side`.
    fn other_nodes(&self, side: &[String]) -> Vec<String> {
        self.cluster.test_run.names().into_iter().filter(|name| !side.contains(name)).collect()
    }

    fn select_nodes(&self, nodes: &NodeSelector, rng: &mut Rng) -> Result<Vec<usize>> {
        let names = match nodes {
            NodeSelector::Named(names) => names.clone(),
            NodeSelector::Any(count) => {
                let mut names = self.cluster.test_run.names();
                let count = names.len().saturating_sub(*count);
                for _ in 0..count {
                    names.swap_remove(rng.index(names.len()));
                }
                names
            }
        };
        let index = |name: &String| {
            let unknown = || format!("a fault names {name}: there is no such node (nodes are named n1, n2 and so on)");
            self.cluster.test_run.node_index(name).ok_or_else(|| Error::Failed(unknown()))
        };
        names.iter().map(index).collect()
    }

    /// Returns the duration of a fault, which defaults to the rest of the run.
    fn fault_duration(&self, fault: &FaultSpec) -> Duration {
        fault.duration.map_or(self.cluster.test_run.remaining(), |time| time.0)
    }

    async fn apply(&self, node: usize, action: Action, label: &str, fault: &FaultSpec) -> Result<()> {
        let test_run = &self.cluster.test_run;
        let start = now();
        let time = self.fault_duration(fault);
        let delay = fault.delay.unwrap_or_default();
        match action {
            Action::Fault(Kind::SlowNetwork) => {
                test_run.slow_link(node, delays(delay, fault.share.unwrap_or(100.0)), time).await?
            }
            Action::Fault(Kind::SlowDisk) => test_run.slow_disk(node, delay.max.0, time).await?,
            Action::Fault(kind) => test_run.disrupt_node(node, kind, time).await?,
            Action::Change(change) => test_run.change(change, node, 1).await?,
        }
        self.record_span(start, format!("{} {label}", test_run.name(node)));
        Ok(())
    }

    /// Partitions the nodes in `side` from `others`.
    async fn cut(&self, side: Vec<String>, others: Vec<String>, fault: &FaultSpec) -> Result<()> {
        let test_run = &self.cluster.test_run;
        let start = now();
        let names = side.join(", ");
        let is_alone = others.len() + 1 == test_run.names().len();
        let (kind, label) = match (fault.one_way, is_alone) {
            (true, _) => (Kind::CutOneWay, format!("{names} cannot send to {}", others.join(", "))),
            (false, true) => (Kind::Isolate, format!("{names} isolated")),
            (false, false) => (Kind::CutBothWays, format!("{names} cut from {}", others.join(", "))),
        };
        let duration = self.fault_duration(fault);
        try_join_all(side.iter().map(|name| test_run.cut(name, &others, kind, Cut::Stall, duration))).await?;
        self.record_span(start, label);
        Ok(())
    }

    async fn join(&self, nodes: usize) -> Result<()> {
        let start = now();
        self.cluster.test_run.join(nodes).await?;
        self.record_span(start, if nodes == 1 { "1 node joins".to_owned() } else { format!("{nodes} nodes join") });
        Ok(())
    }

    /// Injects random faults and layout changes, as `sloop torture` does.
    async fn inject_random(&self, mut rng: Rng) -> Result<()> {
        let test_run = &self.cluster.test_run;
        let start = now();
        let nodes = test_run.names().len();
        tokio::try_join!(
            test_run.inject_faults(rng.split()),
            test_run.inject_changes(nodes, rng.split(), async || ())
        )?;
        self.record_span(start, "random faults".to_owned());
        Ok(())
    }

    fn record_span(&self, start: Instant, label: String) {
        let seconds = |time: Instant| {
            let before = self.measure_start.saturating_duration_since(time).as_secs_f64();
            time.saturating_duration_since(self.measure_start).as_secs_f64() - before
        };
        self.faults.borrow_mut().push(FaultSpan { from: seconds(start), until: seconds(now()), label });
    }
}
