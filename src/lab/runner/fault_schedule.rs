//! Injects the faults and layout changes of a job at their times.

use std::time::{Duration, Instant};

use sloop_cluster::faults::{Fault as Kind, TopologyChange};
use sloop_cluster::network::Cut;
use sloop_cluster::{BoxFuture, Error, Result, try_join_all};
use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use super::FaultSpan;
use super::case::CaseRun;
use super::cluster::delays;
use crate::experiment::{FaultSpec, NodeSelector};

/// A fault or layout change of one node.
#[derive(Clone, Copy)]
enum Action {
    Fault(Kind),
    Change(TopologyChange),
}

impl CaseRun<'_, '_> {
    /// Injects all faults, and records their times.
    pub(super) async fn run_faults(&self) -> Result<()> {
        let mut random = Rng::new(self.experiment.run.seed);
        let faults = self.experiment.faults.iter().map(|fault| (fault.get_ref(), random.split()));
        let futures = faults.map(|(fault, random)| -> BoxFuture<'_> { Box::pin(self.repeat(fault, random)) }).collect();
        try_join_all(futures).await
    }

    async fn repeat(&self, fault: &FaultSpec, mut random: Rng) -> Result<()> {
        let mut at = self.measure_start + fault.at.0;
        loop {
            sleep(at.saturating_duration_since(now())).await;
            if self.cluster.test_run.is_over() {
                return Ok(());
            }
            self.inject(fault, &mut random).await?;
            let Some(every) = fault.every else { return Ok(()) };
            at += every.0;
        }
    }

    async fn inject(&self, fault: &FaultSpec, random: &mut Rng) -> Result<()> {
        let actions = [
            (&fault.kill, Action::Fault(Kind::Kill), "killed"),
            (&fault.stop, Action::Fault(Kind::Restart), "stopped"),
            (&fault.pause, Action::Fault(Kind::Pause), "paused"),
            (&fault.slow, Action::Fault(Kind::Slow), "slow"),
            (&fault.slow_disk, Action::Fault(Kind::SlowDisk), "slow disk"),
            (&fault.leave, Action::Change(TopologyChange::Leave), "leaves"),
            (&fault.lose_disk, Action::Change(TopologyChange::Wipe), "lost its disk"),
        ];
        let mut futures: Vec<BoxFuture<'_>> = vec![];
        for (nodes, action, what) in actions {
            let chosen = nodes.as_ref().map_or(Ok(vec![]), |nodes| self.select_nodes(nodes, random))?;
            for at in chosen {
                futures.push(Box::pin(self.apply(at, action, what, fault)));
            }
        }
        if let Some(nodes) = &fault.isolate {
            for name in self.select_names(nodes, random)? {
                futures.push(Box::pin(self.cut(name.clone(), self.other_nodes(&[name]), fault)));
            }
        }
        if let Some(nodes) = &fault.cut {
            let side = self.select_names(nodes, random)?;
            let others =
                fault.to.as_ref().map_or_else(|| Ok(self.other_nodes(&side)), |to| self.select_names(to, random))?;
            for name in side {
                futures.push(Box::pin(self.cut(name, others.clone(), fault)));
            }
        }
        if let Some(nodes) = fault.join {
            futures.push(Box::pin(self.join(nodes.into())));
        }
        if fault.random {
            futures.push(Box::pin(self.inject_random(random.split())));
        }
        try_join_all(futures).await
    }

    fn select_names(&self, nodes: &NodeSelector, random: &mut Rng) -> Result<Vec<String>> {
        Ok(self.select_nodes(nodes, random)?.into_iter().map(|at| self.cluster.test_run.name(at)).collect())
    }

    /// All other nodes.
    fn other_nodes(&self, side: &[String]) -> Vec<String> {
        self.cluster.test_run.names().into_iter().filter(|name| !side.contains(name)).collect()
    }

    fn select_nodes(&self, nodes: &NodeSelector, random: &mut Rng) -> Result<Vec<usize>> {
        let names = match nodes {
            NodeSelector::Named(names) => names.clone(),
            NodeSelector::Any(count) => {
                let mut names = self.cluster.test_run.names();
                let count = names.len().saturating_sub(*count);
                (0..count).for_each(|_| drop(names.swap_remove(random.index(names.len()))));
                names
            }
        };
        let number = |name: &String| {
            let unknown = || format!("a fault names {name}: there is no such node, they are n1, n2 and so on");
            self.cluster.test_run.node_index(name).ok_or_else(|| Error::Failed(unknown()))
        };
        names.iter().map(number).collect()
    }

    /// Duration of a fault.
    fn fault_duration(&self, fault: &FaultSpec) -> Duration {
        fault.duration.map_or(self.cluster.test_run.remaining(), |time| time.0)
    }

    async fn apply(&self, at: usize, action: Action, what: &str, fault: &FaultSpec) -> Result<()> {
        let (trial, begun, time) = (&self.cluster.test_run, now(), self.fault_duration(fault));
        let (name, delay) = (trial.name(at), fault.delay.unwrap_or_default());
        match action {
            Action::Fault(Kind::Slow) => trial.slow_link(at, delays(delay, fault.share.unwrap_or(100.0)), time).await?,
            Action::Fault(Kind::SlowDisk) => trial.slow_disk(at, delay.max.0, time).await?,
            Action::Fault(kind) => trial.disrupt(at, kind, time).await?,
            Action::Change(change) => trial.change(change, at, 1).await?,
        }
        self.record_span(begun, format!("{name} {what}"));
        Ok(())
    }

    /// Cuts the links between a node and others.
    async fn cut(&self, name: String, others: Vec<String>, fault: &FaultSpec) -> Result<()> {
        let (trial, begun, time) = (&self.cluster.test_run, now(), self.fault_duration(fault));
        let is_alone = others.len() + 1 == trial.names().len();
        let (kind, what) = match (fault.one_way, is_alone) {
            (true, _) => (Kind::CutOneWay, format!("{name} cannot send to {}", others.join(", "))),
            (false, true) => (Kind::Isolate, format!("{name} isolated")),
            (false, false) => (Kind::CutBothWays, format!("{name} cut from {}", others.join(", "))),
        };
        trial.cut(&name, &others, kind, Cut::Stall, time).await?;
        self.record_span(begun, what);
        Ok(())
    }

    async fn join(&self, nodes: usize) -> Result<()> {
        let begun = now();
        self.cluster.test_run.join(nodes).await?;
        self.record_span(begun, if nodes == 1 { "1 node joins".to_owned() } else { format!("{nodes} nodes join") });
        Ok(())
    }

    /// Random faults and layout changes, as in `sloop torture`.
    async fn inject_random(&self, mut random: Rng) -> Result<()> {
        let (trial, begun) = (&self.cluster.test_run, now());
        let (nodes, faults, changes) = (trial.names().len(), random.split(), random.split());
        tokio::try_join!(trial.inject_faults(faults), trial.inject_changes(nodes, changes))?;
        self.record_span(begun, "random faults".to_owned());
        Ok(())
    }

    fn record_span(&self, begun: Instant, what: String) {
        let seconds = |at: Instant| {
            let before = self.measure_start.saturating_duration_since(at).as_secs_f64();
            at.saturating_duration_since(self.measure_start).as_secs_f64() - before
        };
        self.faults.borrow_mut().push(FaultSpan { from: seconds(begun), until: seconds(now()), label: what });
    }
}
