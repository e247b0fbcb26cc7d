//! Injects transient faults, like Jepsen's nemesis: process restarts and pauses, partitions, slow links and slow disks.

use std::time::Duration;

use rustix::process::Signal;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use crate::faults::{FAULTS, Fault, ShuffleBag, random_millis};
use crate::local::{LocalNode, Membership};
use crate::network::Cut;
use crate::network::Delays;
use crate::{POLL_INTERVAL, Result, TestRun};

/// A throttled node runs for a fifth of each such period.
const QUOTA_PERIOD: Duration = Duration::from_millis(50);

impl TestRun<'_> {
    /// Injects random faults, one at a time, until the run is over.
    pub async fn inject_faults(&self, mut rng: Rng) -> Result<()> {
        let mut bag = ShuffleBag::new(FAULTS.map(|(fault, _)| fault));
        while !self.is_over() {
            sleep(random_millis(&mut rng, 100, 2_000)).await;
            if self.are_faults_paused.get() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            self.inject(bag.draw(&mut rng), &mut rng).await?;
        }
        Ok(())
    }

    /// Injects a fault with a random target and duration.
    pub(crate) async fn inject(&self, fault: Fault, rng: &mut Rng) -> Result<()> {
        self.active_faults.update(|count| count + 1);
        let result = self.run_fault(fault, rng).await;
        self.active_faults.update(|count| count - 1);
        result
    }

    /// Waits for `duration`, and then for as long as faults are held.
    async fn let_fault_last(&self, duration: Duration) {
        sleep(duration).await;
        while self.are_faults_held.get() {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_fault(&self, fault: Fault, rng: &mut Rng) -> Result<()> {
        match fault {
            Fault::Kill
            | Fault::Restart
            | Fault::Stall
            | Fault::Pause
            | Fault::SlowDisk
            | Fault::SlowNetwork
            | Fault::SlowCpu => {
                let available = self.nodes_where(LocalNode::is_available);
                if available.is_empty() {
                    return Ok(());
                }
                let index = available[rng.index(available.len())];
                let duration = match fault {
                    Fault::SlowDisk => {
                        let delay = random_millis(rng, 5, 300);
                        return self.slow_disk(index, delay, random_millis(rng, 1_000, 5_000)).await;
                    }
                    Fault::SlowNetwork => {
                        let delays = Delays { per_thousand: 1_000, min: random_millis(rng, 10, 50), ..Delays::NONE };
                        return self.slow_link(index, delays, random_millis(rng, 2_000, 5_000)).await;
                    }
                    Fault::SlowCpu => random_millis(rng, 2_000, 5_000),
                    Fault::Stall => random_millis(rng, 200, 1_000),
                    Fault::Pause => random_millis(rng, 1_500, 6_000),
                    _ => random_millis(rng, 0, 3_000),
                };
                self.disrupt_node(index, fault, duration).await
            }
            Fault::CutOneWay | Fault::CutBothWays | Fault::Isolate => {
                let mut others = self.names();
                let target = others.swap_remove(rng.index(others.len()));
                if fault != Fault::Isolate {
                    others = vec![others.swap_remove(rng.index(others.len()))];
                }
                let cut = if rng.below(2) == 0 { Cut::Stall } else { Cut::Reset };
                self.cut(&target, &others, fault, cut, random_millis(rng, 500, 6_000)).await
            }
            Fault::Slow => {
                self.log.fault(fault.name(), "5% of all messages are delayed")?;
                let nodes = self.nodes_where(|_| true);
                self.delay_links(&nodes, Delays::OCCASIONAL, random_millis(rng, 1_000, 4_000)).await;
                Ok(())
            }
        }
    }

    /// Kills, stops, pauses or throttles a node, and brings it back after `duration`.
    pub async fn disrupt_node(&self, index: usize, fault: Fault, duration: Duration) -> Result<()> {
        self.lock(index).await;
        let result = self.disrupt_locked(index, fault, duration).await;
        self.unlock(index);
        result
    }

    async fn disrupt_locked(&self, index: usize, fault: Fault, duration: Duration) -> Result<()> {
        let name = self.name(index);
        self.log.fault(fault.name(), &format!("{name}, {duration:?}"))?;
        if matches!(fault, Fault::Stall | Fault::Pause) {
            self.cluster.borrow().nodes[index].signal(Signal::STOP);
            self.let_fault_last(duration).await;
            self.cluster.borrow().nodes[index].signal(Signal::CONT);
            return Ok(());
        }
        if fault == Fault::SlowCpu {
            for _ in 0..duration.as_millis() / QUOTA_PERIOD.as_millis() {
                self.cluster.borrow().nodes[index].signal(Signal::STOP);
                sleep(QUOTA_PERIOD * 4 / 5).await;
                self.cluster.borrow().nodes[index].signal(Signal::CONT);
                sleep(QUOTA_PERIOD / 5).await;
            }
            return Ok(());
        }
        if fault == Fault::Kill {
            self.kill(index).await?;
        } else {
            self.stop(index).await?;
        }
        self.let_fault_last(duration).await;
        // The node may have left the cluster in the meantime.
        if self.cluster.borrow().nodes[index].membership != Membership::Gone {
            self.cluster.borrow_mut().start(index)?;
            let cores = self.cluster.borrow().nodes[index].cores.last().map(|cores| format!(" with cores = {cores}"));
            self.log.event(&format!("{name} restarts{}", cores.unwrap_or_default()))?;
        }
        Ok(())
    }

    /// Waits for exclusive control of a node's process, which faults and topology changes compete for.
    pub(crate) async fn lock(&self, index: usize) {
        while self.cluster.borrow().nodes[index].is_locked {
            sleep(POLL_INTERVAL).await;
        }
        self.cluster.borrow_mut().nodes[index].is_locked = true;
    }

    pub(crate) fn unlock(&self, index: usize) {
        self.cluster.borrow_mut().nodes[index].is_locked = false;
    }

    /// Cuts the links between the node `target` and `others` for `duration`.
    pub async fn cut(&self, target: &str, others: &[String], fault: Fault, cut: Cut, duration: Duration) -> Result<()> {
        self.log.fault(fault.name(), &format!("{target} from {}, {cut:?}, {duration:?}", others.join(" ")))?;
        let mut links = vec![];
        for other in others {
            links.push((target, other.as_str()));
            if fault != Fault::CutOneWay {
                links.push((other.as_str(), target));
            }
        }
        for (from, to) in &links {
            self.cluster.borrow().network.cut(from, to, cut);
        }
        self.let_fault_last(duration).await;
        for (from, to) in &links {
            self.cluster.borrow().network.heal(from, to, cut);
        }
        Ok(self.log.event(&format!("{target} from {}: healed", others.join(" ")))?)
    }

    /// Delays the requests and responses between this node and the others, for `duration`.
    pub async fn slow_link(&self, index: usize, delays: Delays, duration: Duration) -> Result<()> {
        self.log.fault(
            Fault::SlowNetwork.name(),
            &format!("{}, delayed by {:?}, {duration:?}", self.name(index), delays.min),
        )?;
        self.cluster.borrow().network.set_delays(&self.name(index), Some(delays));
        self.let_fault_last(duration).await;
        self.cluster.borrow().network.set_delays(&self.name(index), None);
        Ok(())
    }

    async fn delay_links(&self, nodes: &[usize], delays: Delays, duration: Duration) {
        let normal = self.cluster.borrow().config.link_delays.unwrap_or(Delays::NONE);
        self.set_delays(nodes, delays);
        self.let_fault_last(duration).await;
        self.set_delays(nodes, normal);
    }

    fn set_delays(&self, nodes: &[usize], delays: Delays) {
        for &index in nodes {
            if let Some(proxy) = &self.cluster.borrow().nodes[index].proxy {
                proxy.set_delays(delays);
            }
        }
    }

    /// Adds `delay` to each WAL write of a node, for `duration`.
    pub async fn slow_disk(&self, index: usize, delay: Duration, duration: Duration) -> Result<()> {
        self.log.fault(Fault::SlowDisk.name(), &format!("{}, {delay:?} per write, {duration:?}", self.name(index)))?;
        self.cluster.borrow().nodes[index].set_disk_delay(delay)?;
        self.let_fault_last(duration).await;
        Ok(self.cluster.borrow().nodes[index].set_disk_delay(Duration::ZERO)?)
    }

    /// Prevents new transient faults, and waits until those in progress have ended.
    pub(crate) async fn pause_faults(&self) {
        self.are_faults_paused.set(true);
        while self.active_faults.get() > 0 {
            sleep(Duration::from_millis(20)).await;
        }
    }
}
