//! Layout changes: nodes join, leave, lose their disks, are removed and replaced. Transient faults can happen at the
//! same time.

use std::time::Duration;

use serde_json::Value as Json;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use super::event_log::ShuffleBag;
use super::faults::{CHANGES, TopologyChange};
use super::local::{LocalNode, Membership};
use super::quiesce::{CONVERGE_MAX, node, rows};
use super::{Error, POLL_INTERVAL, Result, TestRun, millis};

/// If a layout change takes longer than this, transient faults pause until it is done.
const FAULTS_DURING_CHANGE_MAX: Duration = Duration::from_secs(8);

impl TestRun<'_> {
    /// Makes random layout changes, one after the other, until the run is over.
    pub async fn inject_changes(&self, nodes_at_first: usize, mut random: Rng) -> Result<()> {
        let mut bag = ShuffleBag::new(CHANGES.map(|(change, _)| change));
        while !self.is_over() {
            sleep(millis(&mut random, 100, 1_500)).await;
            let change = bag.draw(&mut random);
            if change.is_possible(self.present().len(), nodes_at_first) {
                self.draw_change(change, &mut random).await?;
            }
        }
        Ok(())
    }

    fn present(&self) -> Vec<usize> {
        self.nodes_where(|slot| slot.membership == Membership::Present)
    }

    /// Makes a layout change with a random node.
    async fn draw_change(&self, change: TopologyChange, random: &mut Rng) -> Result<()> {
        if change.loses_disk() {
            self.wait_until_idle().await?;
            self.resume();
        }
        let present = self.present();
        let at = present[random.index(present.len())];
        if change.loses_disk() {
            sleep(millis(random, 0, 1_500)).await;
        }
        self.change(change, at, u32::try_from(1 + random.below(3)).unwrap_or(1)).await
    }

    /// Adds nodes in one layout change.
    pub async fn join(&self, nodes: usize) -> Result<()> {
        (0..nodes).try_for_each(|_| self.add_node())?;
        self.finish_change(TopologyChange::Join.name()).await
    }

    fn add_node(&self) -> Result<()> {
        let added = self.fleet.borrow_mut().add()?;
        Ok(self.log.fault(TopologyChange::Join.name(), &self.name(added))?)
    }

    /// Makes a layout change, and waits until it is done. Only [`Change::Weight`] uses the `weight`.
    pub async fn change(&self, change: TopologyChange, at: usize, weight: u32) -> Result<()> {
        let name = self.name(at);
        match change {
            TopologyChange::Join => self.add_node()?,
            TopologyChange::Leave | TopologyChange::Swap => {
                self.log.fault(change.name(), &name)?;
                if change == TopologyChange::Swap {
                    self.fleet.borrow_mut().add()?;
                }
                self.fleet.borrow_mut().slots[at].membership = Membership::Leaving;
                self.update_clients();
                self.operate(&["leave", &name, "--yes"]).await?;
            }
            TopologyChange::Weight => {
                let weight = weight.to_string();
                self.log.fault(change.name(), &format!("{name} {weight}"))?;
                self.operate(&["weight", &name, &weight]).await?;
            }
            TopologyChange::Wipe | TopologyChange::Remove | TopologyChange::Replace => {
                self.lose_disk(change, at).await?
            }
        }
        self.finish_change(change.name()).await?;
        if matches!(change, TopologyChange::Leave | TopologyChange::Swap) {
            self.finish_leave(at).await?;
        }
        Ok(self.log.line(&format!("{} is done", change.name()))?)
    }

    /// Kills a node and deletes its data. Then the node is replaced or removed.
    async fn lose_disk(&self, change: TopologyChange, at: usize) -> Result<()> {
        self.lock(at).await;
        let name = self.name(at);
        self.log.fault(change.name(), &name)?;
        self.begin_link_fault();
        self.kill(at).await?;
        self.end_link_fault();
        self.fleet.borrow().wipe(at)?;
        if change == TopologyChange::Wipe {
            self.operate(&["replace", &name, "--yes"]).await?;
            self.wait_for_replacement(at, &name).await?;
            self.fleet.borrow_mut().start(at)?;
            self.fleet.borrow_mut().slots[at].is_locked = false;
            return Ok(());
        }
        self.fleet.borrow_mut().slots[at].membership = Membership::Gone;
        self.update_clients();
        if change == TopologyChange::Replace {
            let by = self.fleet.borrow_mut().add()?;
            self.operate(&["replace", &name, "--by", &self.name(by), "--yes"]).await
        } else {
            self.operate(&["remove", &name, "--yes"]).await
        }
    }

    /// Waits until no fault or change controls the process of a node, and locks it.
    pub(super) async fn lock(&self, at: usize) {
        while self.fleet.borrow().slots[at].is_locked {
            sleep(POLL_INTERVAL).await;
        }
        self.fleet.borrow_mut().slots[at].is_locked = true;
    }

    /// Runs a `sloop cluster` command. While nodes refuse it, the command is retried.
    async fn operate(&self, arguments: &[&str]) -> Result<()> {
        let words = [&["cluster"], arguments].concat();
        self.retry(&arguments.join(" "), async |via| self.run_command(via, &words).await.map(drop)).await
    }

    /// Waits until all other nodes know that a node is to be replaced. Before that, they would not let a new node join
    /// with the same name.
    async fn wait_for_replacement(&self, at: usize, name: &str) -> Result<()> {
        let is_it = |staged: &Json| staged["change"] == "replace" && staged["node"] == name;
        self.retry(&format!("all nodes know that {name} is replaced"), async |_| {
            for at in self.present().into_iter().filter(|other| *other != at) {
                if !self.fleet.borrow().slots[at].is_available() {
                    return Err(Error::Retryable(format!("{} is down", self.name(at))));
                }
                if !rows(&self.cluster(at, "plan").await?, "staged").any(is_it) {
                    return Err(Error::Retryable(format!("{} does not know of the replacement yet", self.name(at))));
                }
            }
            Ok(())
        })
        .await
    }

    /// Commits staged changes until the layout has exactly the nodes that it should have.
    async fn finish_change(&self, what: &str) -> Result<()> {
        self.retry(what, async |via| self.commit(via).await).await?;
        self.update_clients();
        Ok(())
    }

    /// Commits staged changes. Returns [`Error::Retryable`] until this node sees the expected layout.
    async fn commit(&self, via: usize) -> Result<()> {
        let plan = self.cluster(via, "plan").await?;
        // A change in progress may wait for a dead node. The removal of this node must then be committed, too.
        if !plan["pending"].is_null() && !rows(&plan, "staged").any(|staged| staged["change"] == "remove") {
            return Err(Error::Retryable("a layout change is in progress".to_owned()));
        }
        if rows(&plan, "staged").next().is_some() {
            self.run_command(via, &["cluster", "commit", "--yes"]).await?;
            return Err(Error::Retryable(format!("staged: {}", plan["staged"])));
        }
        let cluster = self.cluster(via, "status").await?;
        for LocalNode { name, membership, .. } in &self.fleet.borrow().slots {
            let is_member = node(&cluster, name).is_some_and(|node| node["state"] == "member");
            if is_member != (*membership == Membership::Present) {
                let state = |node: &Json| format!("{}: {}", node["name"], node["state"]);
                let nodes = rows(&cluster, "nodes").map(state).collect::<Vec<_>>().join(", ");
                return Err(Error::Retryable(format!("{name} should be {membership:?}, but the states are {nodes}")));
            }
        }
        Ok(())
    }

    /// Waits until a leaving node has handed over its data, and stops it.
    async fn finish_leave(&self, at: usize) -> Result<()> {
        let name = self.name(at);
        self.retry(&format!("{name} leaves"), async |via| {
            let cluster = self.cluster(via, "status").await?;
            let state = node(&cluster, &name).map(|node| &node["state"]).filter(|state| **state != "removed");
            state.map_or(Ok(()), |state| Err(Error::Retryable(format!("it is {state}"))))
        })
        .await?;
        self.lock(at).await;
        self.fleet.borrow_mut().slots[at].membership = Membership::Gone;
        self.begin_link_fault();
        let stopped = self.stop(at).await;
        self.end_link_fault();
        stopped
    }

    /// Repeats an attempt, each time through another node, until it succeeds. After a while, transient faults are
    /// paused. Later, the attempt counts as failed.
    async fn retry(&self, what: &str, mut attempt: impl AsyncFnMut(usize) -> Result<()>) -> Result<()> {
        let (begun, mut attempts, mut last) = (self.log.time(), 0, String::new());
        let were_faults_paused = self.are_faults_paused.get();
        loop {
            self.check()?;
            let available = self.nodes_where(|slot| slot.is_available() && slot.membership == Membership::Present);
            let waited = self.log.time() - begun;
            if !available.is_empty() {
                attempts += 1;
                let reason = match attempt(available[attempts % available.len()]).await {
                    Ok(()) => break,
                    Err(Error::Retryable(reason)) => reason,
                    Err(error) => return Err(error),
                };
                // The text before the reason names the node, which changes with each attempt.
                let reason = reason.split_once(" refused: ").map_or(&*reason, |(_, reason)| reason);
                if reason != last {
                    self.log.line(&format!("{what}: {reason}"))?;
                    last = reason.to_owned();
                }
            }
            if FAULTS_DURING_CHANGE_MAX < waited && !self.are_faults_paused.get() {
                self.log.line(&format!("{what} takes long: no more faults until it is done"))?;
                self.pause_faults().await;
            }
            if FAULTS_DURING_CHANGE_MAX + CONVERGE_MAX < waited {
                return Err(Error::Failed(format!("{what} was not done within {waited:?}: {last}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.are_faults_paused.set(were_faults_paused);
        Ok(())
    }
}
