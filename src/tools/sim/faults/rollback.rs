//! The fault that starts a node from an image of its current run while clients are busy. The image is too recent for
//! the cluster to reject it, so the node has forgotten promises and votes without knowing.
//!
//! Linearizable keys survive this if the node can copy from all other replicas, and if the image is not older than a
//! garbage collection (docs/internals/paxos.md). The fault stays within those conditions.

use std::time::Duration;

use sloop_replication::ring::Liveness;

use super::Faults;
use crate::assumptions;
use crate::cluster::{DiskImage, SimNode};
use crate::coverage::CoveragePoint;
use crate::event::{Event, FaultEnd, NodeIndex, WorldEvent};

/// Bounds on the age of the image when its node is killed.
const IMAGE_AGE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(400));

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A rollback in progress.
pub(crate) enum Rollback {
    /// The node still runs. `collections` is the number of requests to agree on a collection before the image.
    Imaged { index: NodeIndex, image: Box<DiskImage>, collections: u64 },
    /// The node is down until all other members are healthy.
    Killed { index: NodeIndex, image: Box<DiskImage> },
    /// The node has started from the image, and copies from the other replicas.
    Recovering { index: NodeIndex },
}

impl Faults<'_> {
    /// Whether a rollback forbids faults that would make a node unreachable.
    pub(super) fn needs_healthy_peers(&self) -> bool {
        matches!(self.rollback, Some(Rollback::Killed { .. } | Rollback::Recovering { .. }))
    }

    pub(super) fn start_rollback(&mut self) {
        if !assumptions::may_roll_back(&self.cluster.env.config) || !self.may_lose_data() {
            return;
        }
        let members = self.cluster.members();
        let Some(index) = self.random_node().filter(|index| members.contains(index)) else { return };
        let env = &mut self.cluster.env;
        env.log(|_| format!("-- n{index}: image taken"));
        let image = Box::new(self.cluster.nodes[index].take_image(env));
        *self.rollback =
            Some(Rollback::Imaged { index, image, collections: env.coverage.hits(CoveragePoint::RoundAgree) });
        let age = env.rng.duration(IMAGE_AGE.0, IMAGE_AGE.1);
        env.schedule(age, Event::World(WorldEvent::RollBack));
    }

    /// Takes the next step of the rollback, or abandons it if another fault has interfered.
    pub(crate) fn continue_rollback(&mut self) {
        *self.rollback = match self.rollback.take().expect("only a rollback schedules its next step") {
            Rollback::Imaged { index, image, collections } => {
                let is_possible = self.cluster.is_injecting_faults
                    && self.cluster.nodes[index].is_running()
                    && self.cluster.env.coverage.hits(CoveragePoint::RoundAgree) == collections;
                is_possible.then(|| {
                    self.cluster.start_fault(index, CoveragePoint::Crash);
                    self.cluster.kill(index, false);
                    self.end_all_but(Some(index));
                    Rollback::Killed { index, image }
                })
            }
            Rollback::Killed { index, image } => self.restore(index, image),
            Rollback::Recovering { index } => {
                let node = &self.cluster.nodes[index];
                let is_recovering =
                    !self.cluster.env.is_serving(index) || node.stats().any(|stats| stats.partitions_recovering > 0);
                (node.is_running() && is_recovering).then_some(Rollback::Recovering { index })
            }
        };
        if self.rollback.is_some() {
            self.cluster.env.schedule(POLL_INTERVAL, Event::World(WorldEvent::RollBack));
        }
    }

    fn restore(&mut self, index: NodeIndex, image: Box<DiskImage>) -> Option<Rollback> {
        // Ending the other faults may have revealed a corrupt disk.
        if !self.cluster.nodes[index].may_start_from(&image) || self.operator.is_replacing() {
            self.start(index);
            return None;
        }
        if !self.are_others_healthy(index) {
            return Some(Rollback::Killed { index, image });
        }
        self.cluster.start_fault(index, CoveragePoint::RecentImage);
        self.cluster.nodes[index].restore(*image, &mut self.cluster.env);
        self.end_fault(FaultEnd::FreeDisk(index));
        self.end_fault(FaultEnd::SpeedUp(index));
        self.count_loss();
        self.start(index);
        Some(Rollback::Recovering { index })
    }

    /// Whether all other nodes run, have no WAL write in flight that could fail, and know of no node that is down.
    fn are_others_healthy(&self, index: NodeIndex) -> bool {
        let nodes = &self.cluster.nodes;
        let others =
            nodes.iter().filter(|node| node.id() != nodes[index].id() && node.has_joined() && !node.is_removed);
        let is_up = |observer: &SimNode, node: &SimNode| {
            observer
                .view()
                .and_then(|view| view.member(node.id()))
                .is_some_and(|member| member.liveness == Liveness::Up)
        };
        others.clone().all(|node| {
            node.is_healthy()
                && !node.wal_failed()
                && node.unsynced() == 0
                && others.clone().all(|other| is_up(other, node))
        })
    }
}
