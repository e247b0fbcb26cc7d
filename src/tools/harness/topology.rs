//! Changes the topology of a cluster as an operator would, with `sloop cluster`. Transient faults continue meanwhile.

use std::time::Duration;

use sloop_admin_api::cluster::{ClusterStatus, MemberState};
use sloop_admin_api::topology::{ChangeKind, ChangePlan};
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use crate::faults::{Fault, ShuffleBag, TOPOLOGY_CHANGES, TopologyChange, random_millis};
use crate::local::{LocalNode, Membership};
use crate::quiesce::CONVERGENCE_TIMEOUT;
use crate::{Error, POLL_INTERVAL, Result, TestRun};

/// If a step of a topology change takes longer than this, transient faults are paused until it completes.
const MAX_TIME_UNDER_FAULTS: Duration = Duration::from_secs(8);

impl TestRun<'_> {
    /// Makes random topology changes, one at a time, until the run is over. It awaits `after_change` in between.
    pub async fn inject_changes(&self, initial_nodes: usize, mut rng: Rng, after_change: impl AsyncFn()) -> Result<()> {
        let mut bag = ShuffleBag::new(TOPOLOGY_CHANGES.map(|(change, _)| change));
        while !self.is_over() {
            sleep(random_millis(&mut rng, 100, 1_500)).await;
            let change = bag.draw(&mut rng);
            let active = self.active_nodes();
            if !change.is_possible(active.len(), initial_nodes) {
                continue;
            }
            let index = active[rng.index(active.len())];
            if change.loses_disk() {
                self.quiesce().await?;
                self.resume();
                sleep(random_millis(&mut rng, 0, 1_500)).await;
            }
            self.is_change_disruptive.set(change.loses_disk() || change == TopologyChange::RollingRestart);
            self.change(change, index, 1 + rng.below(3) as u32).await?;
            self.is_change_disruptive.set(false);
            after_change().await;
        }
        Ok(())
    }

    /// Adds `count` nodes in one layout change.
    pub async fn join(&self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.start_joining_node()?;
        }
        self.finish_change(TopologyChange::Join).await
    }

    fn start_joining_node(&self) -> Result<()> {
        let index = self.cluster.borrow_mut().add_and_start()?;
        Ok(self.log.fault(TopologyChange::Join.name(), &self.name(index))?)
    }

    /// Applies a change to a node, and waits until it is complete. Only [`TopologyChange::Weight`] uses `weight`.
    pub async fn change(&self, change: TopologyChange, index: usize, weight: u32) -> Result<()> {
        let name = self.name(index);
        match change {
            TopologyChange::Join => self.start_joining_node()?,
            TopologyChange::Leave | TopologyChange::Swap => {
                self.log.fault(change.name(), &name)?;
                if change == TopologyChange::Swap {
                    self.cluster.borrow_mut().add_and_start()?;
                }
                self.set_membership(index, Membership::Leaving);
                self.cluster_command(&["leave", &name, "--yes"]).await?;
            }
            TopologyChange::Weight => {
                self.log.fault(change.name(), &format!("{name} {weight}"))?;
                self.cluster_command(&["weight", &name, &weight.to_string()]).await?;
            }
            TopologyChange::RollingRestart => self.restart_members().await?,
            TopologyChange::Wipe | TopologyChange::Remove | TopologyChange::Replace => {
                self.lose_disk(change, index).await?;
            }
        }
        self.finish_change(change).await?;
        if matches!(change, TopologyChange::Leave | TopologyChange::Swap) {
            self.finish_leave(index).await?;
        }
        Ok(self.log.event(&format!("{} is done", change.name()))?)
    }

    async fn restart_members(&self) -> Result<()> {
        self.log.fault(TopologyChange::RollingRestart.name(), &self.names().join(" "))?;
        for index in self.active_nodes() {
            self.disrupt_node(index, Fault::Restart, Duration::ZERO).await?;
            let step = format!("restarting {}", self.name(index));
            self.retry(&step, async |_| self.query::<ClusterStatus>(index, "status").await.map(drop)).await?;
        }
        Ok(())
    }

    fn set_membership(&self, index: usize, membership: Membership) {
        self.cluster.borrow_mut().nodes[index].membership = membership;
        self.update_clients();
    }

    /// Kills a node, deletes its data, and stages its replacement or removal.
    async fn lose_disk(&self, change: TopologyChange, index: usize) -> Result<()> {
        self.lock(index).await;
        let name = self.name(index);
        self.log.fault(change.name(), &name)?;
        self.kill(index).await?;
        self.cluster.borrow().nodes[index].wipe()?;
        if change == TopologyChange::Wipe {
            self.cluster_command(&["replace", &name, "--yes"]).await?;
            self.wait_for_staged_replacement(index, &name).await?;
            self.cluster.borrow_mut().start(index)?;
            self.unlock(index);
            return Ok(());
        }
        self.set_membership(index, Membership::Gone);
        if change == TopologyChange::Replace {
            let replacement = self.cluster.borrow_mut().add_and_start()?;
            self.cluster_command(&["replace", &name, "--by", &self.name(replacement), "--yes"]).await
        } else {
            self.cluster_command(&["remove", &name, "--yes"]).await
        }
    }

    /// Runs a `sloop cluster` command, and retries it until a node accepts it.
    async fn cluster_command(&self, args: &[&str]) -> Result<()> {
        let command = [&["cluster"], args].concat();
        self.retry(&args.join(" "), async |via| self.run_cli(via, &command).await.map(drop)).await
    }

    /// Waits until all other nodes know that a node is being replaced. Until then, they reject a new node with its
    /// name.
    async fn wait_for_staged_replacement(&self, index: usize, name: &str) -> Result<()> {
        self.retry(&format!("announcing the replacement of {name}"), async |_| {
            for other in self.active_nodes().into_iter().filter(|&other| other != index) {
                if !self.cluster.borrow().nodes[other].is_available() {
                    return Err(Error::Retryable(format!("{} is down", self.name(other))));
                }
                let plan: ChangePlan = self.query(other, "plan").await?;
                if !plan.staged.iter().any(|staged| staged.change == ChangeKind::Replace && staged.node == name) {
                    return Err(Error::Retryable(format!("{} does not know about it yet", self.name(other))));
                }
            }
            Ok(())
        })
        .await
    }

    /// Commits staged changes until the layout has exactly the intended members.
    async fn finish_change(&self, change: TopologyChange) -> Result<()> {
        self.retry(change.name(), async |via| self.commit(via).await).await?;
        self.update_clients();
        Ok(())
    }

    /// Commits staged changes through the node `via`. Returns [`Error::Retryable`] until that node has the intended
    /// layout.
    async fn commit(&self, via: usize) -> Result<()> {
        let plan: ChangePlan = self.query(via, "plan").await?;
        // A change in progress may be waiting for a dead node, whose removal must then be committed right away.
        if plan.pending.is_some() && !plan.staged.iter().any(|staged| staged.change == ChangeKind::Remove) {
            return Err(Error::Retryable("a layout change is in progress".to_owned()));
        }
        if let Some(staged) = plan.staged.first() {
            self.run_cli(via, &["cluster", "commit", "--yes"]).await?;
            return Err(Error::Retryable(format!("committed: {:?} {}", staged.change, staged.node)));
        }
        let status: ClusterStatus = self.query(via, "status").await?;
        for LocalNode { name, membership, .. } in &self.cluster.borrow().nodes {
            let state = status.node(name).map(|node| node.state);
            if (state == Some(MemberState::Member)) != (*membership == Membership::Active) {
                return Err(Error::Retryable(format!("{name} should be {membership:?}, but its state is {state:?}")));
            }
        }
        Ok(())
    }

    /// Waits until a leaving node has transferred its data, and stops it.
    async fn finish_leave(&self, index: usize) -> Result<()> {
        let name = self.name(index);
        self.retry(&format!("decommissioning {name}"), async |via| {
            match self.query::<ClusterStatus>(via, "status").await?.node(&name) {
                Some(node) if node.state != MemberState::Removed => {
                    Err(Error::Retryable(format!("it is {}", node.state)))
                }
                _ => Ok(()),
            }
        })
        .await?;
        self.lock(index).await;
        self.set_membership(index, Membership::Gone);
        self.stop(index).await
    }

    /// Retries `attempt`, each time through another node, until it succeeds.
    ///
    /// After [`MAX_TIME_UNDER_FAULTS`], transient faults are paused. After a further [`CONVERGENCE_TIMEOUT`], the run
    /// fails.
    async fn retry(&self, step: &str, mut attempt: impl AsyncFnMut(usize) -> Result<()>) -> Result<()> {
        let started = self.log.elapsed();
        let were_faults_paused = self.are_faults_paused.get();
        let mut attempts = 0;
        let mut last_reason = String::new();
        loop {
            self.check()?;
            let available = self.nodes_where(|node| node.is_available() && node.membership == Membership::Active);
            let waited = self.log.elapsed() - started;
            if !available.is_empty() {
                attempts += 1;
                let reason = match attempt(available[attempts % available.len()]).await {
                    Ok(()) => break,
                    Err(Error::Retryable(reason)) => reason,
                    Err(error) => return Err(error),
                };
                // Strip the node's address, which changes with each attempt.
                let reason = reason.split_once(" rejected the request: ").map_or(&*reason, |(_, reason)| reason);
                if reason != last_reason {
                    self.log.event(&format!("{step}: {reason}"))?;
                    last_reason = reason.to_owned();
                }
            }
            if waited > MAX_TIME_UNDER_FAULTS && !self.are_faults_paused.get() {
                self.log.event(&format!("{step} is slow: pausing faults until it completes"))?;
                self.pause_faults().await;
            }
            if waited > MAX_TIME_UNDER_FAULTS + CONVERGENCE_TIMEOUT {
                return Err(Error::Failed(format!("{step} did not complete within {waited:?}: {last_reason}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.are_faults_paused.set(were_faults_paused);
        Ok(())
    }
}
