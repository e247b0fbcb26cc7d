//! Injects transient faults: restarted or paused processes, cut or slow links, and slow disks.

use std::time::Duration;

use rustix::process::Signal;
use sloop_loadgen::workload::Rng;
use tokio::time::sleep;

use super::event_log::ShuffleBag;
use super::faults::{FAULTS, Fault};
use super::local::{LocalNode, Membership};
use super::network::Cut;
use super::proxy::Delays;
use super::{POLL_INTERVAL, Result, TestRun, millis};

impl TestRun<'_> {
    /// Injects random faults, one after the other, until the run is over.
    pub async fn inject_faults(&self, mut random: Rng) -> Result<()> {
        let mut bag = ShuffleBag::new(FAULTS.map(|(fault, _)| fault));
        while !self.is_over() {
            sleep(millis(&mut random, 100, 2_000)).await;
            if self.are_faults_paused.get() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            self.faults_in_progress.set(self.faults_in_progress.get() + 1);
            let ended = self.inject(bag.draw(&mut random), &mut random).await;
            self.faults_in_progress.set(self.faults_in_progress.get() - 1);
            ended?;
        }
        Ok(())
    }

    /// Injects a fault with random nodes and durations.
    async fn inject(&self, fault: Fault, random: &mut Rng) -> Result<()> {
        match fault {
            Fault::Kill | Fault::Restart | Fault::Stall | Fault::Pause | Fault::SlowDisk => {
                let available = self.nodes_where(LocalNode::is_available);
                if available.is_empty() {
                    return Ok(());
                }
                let at = available[random.index(available.len())];
                let time = match fault {
                    Fault::SlowDisk => {
                        let (delay, time) = (millis(random, 5, 300), millis(random, 1_000, 5_000));
                        return self.slow_disk(at, delay, time).await;
                    }
                    // The failure detector must tolerate a stall, and notice a pause.
                    Fault::Stall => millis(random, 200, 1_000),
                    Fault::Pause => millis(random, 1_500, 6_000),
                    _ => millis(random, 0, 3_000),
                };
                self.disrupt(at, fault, time).await
            }
            Fault::CutOneWay | Fault::CutBothWays | Fault::Isolate => {
                let mut nodes = self.names();
                let one = nodes.swap_remove(random.index(nodes.len()));
                if fault != Fault::Isolate {
                    nodes = vec![nodes.swap_remove(random.index(nodes.len()))];
                }
                let cut = if random.below(2) == 0 { Cut::Stall } else { Cut::Reset };
                self.cut(&one, &nodes, fault, cut, millis(random, 500, 6_000)).await
            }
            Fault::Slow => {
                self.log.fault(fault.name(), "every twentieth message is delayed")?;
                self.delay(|_| true, Delays::SOME, millis(random, 1_000, 4_000)).await;
                Ok(())
            }
        }
    }

    /// Kills, stops or pauses a node for `time`. The node is locked meanwhile.
    pub async fn disrupt(&self, at: usize, fault: Fault, time: Duration) -> Result<()> {
        self.lock(at).await;
        let ended = self.disrupt_locked(at, fault, time).await;
        self.fleet.borrow_mut().slots[at].is_locked = false;
        ended
    }

    async fn disrupt_locked(&self, at: usize, fault: Fault, time: Duration) -> Result<()> {
        let name = self.name(at);
        self.log.fault(fault.name(), &format!("{name}, {time:?}"))?;
        if matches!(fault, Fault::Stall | Fault::Pause) {
            self.fleet.borrow().signal(at, Signal::STOP);
            sleep(time).await;
            self.fleet.borrow().signal(at, Signal::CONT);
            return Ok(());
        }
        self.begin_link_fault();
        if fault == Fault::Kill {
            self.kill(at).await?
        } else {
            self.stop(at).await?
        }
        self.end_link_fault();
        sleep(time).await;
        // A node that has left its cluster meanwhile does not start again.
        if self.fleet.borrow().slots[at].membership != Membership::Gone {
            self.fleet.borrow_mut().start(at)?;
            self.log.line(&format!("{name} starts again"))?;
        }
        Ok(())
    }

    /// Cuts the links between one node and others for `time`.
    pub async fn cut(&self, one: &str, others: &[String], fault: Fault, cut: Cut, time: Duration) -> Result<()> {
        self.log.fault(fault.name(), &format!("{one} from {}, {cut:?}, {time:?}", others.join(" ")))?;
        self.begin_link_fault();
        let directions = if fault == Fault::CutOneWay { 1 } else { 2 };
        let links = others.iter().flat_map(|other| [(one, &other[..]), (&other[..], one)].into_iter().take(directions));
        links.clone().for_each(|(from, to)| self.fleet.borrow().network.cut(from, to, cut));
        sleep(time).await;
        links.for_each(|(from, to)| self.fleet.borrow().network.heal(from, to, cut));
        self.end_link_fault();
        Ok(self.log.line(&format!("{one} from {}: healed", others.join(" ")))?)
    }

    /// Delays messages of other nodes to this one for `time`.
    pub async fn slow_link(&self, at: usize, delays: Delays, time: Duration) -> Result<()> {
        self.log.fault(Fault::Slow.name(), &format!("{}, {:?} late, {time:?}", self.name(at), delays.min))?;
        self.delay(|node| node == at, delays, time).await;
        Ok(())
    }

    async fn delay(&self, is_slow: impl Fn(usize) -> bool, delays: Delays, time: Duration) {
        self.fleet.borrow().delay(&is_slow, Some(delays));
        sleep(time).await;
        self.fleet.borrow().delay(&is_slow, None);
    }

    /// Makes each write to the log of a node slower for `time`.
    pub async fn slow_disk(&self, at: usize, delay: Duration, time: Duration) -> Result<()> {
        self.log.fault(Fault::SlowDisk.name(), &format!("{}, {delay:?} a write, {time:?}", self.name(at)))?;
        self.fleet.borrow().slow_disk(at, delay)?;
        sleep(time).await;
        Ok(self.fleet.borrow().slow_disk(at, Duration::ZERO)?)
    }

    /// Prevents new transient faults, and waits until those in progress have ended.
    pub(super) async fn pause_faults(&self) {
        self.are_faults_paused.set(true);
        while 0 < self.faults_in_progress.get() {
            sleep(Duration::from_millis(20)).await;
        }
    }
}
