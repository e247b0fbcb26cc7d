//! The faults of the liveness phase, which spare a core of nodes and do not end.

use super::Faults;
use crate::cluster::PauseScope;
use crate::coverage::CoveragePoint;
use crate::event::{FaultEnd, NodeIndex};

impl Faults<'_> {
    /// Heals a random core of members, and returns it. Every other node keeps its faults or gets a new one, and the
    /// operator does nothing, until [`Faults::end_all`].
    pub(crate) fn make_permanent(&mut self) -> Vec<NodeIndex> {
        self.cluster.is_injecting_faults = false;
        self.cluster.are_faults_permanent = true;
        let mut core = self.cluster.members();
        let env = &mut self.cluster.env;
        let region = env.config.regions.map(|regions| (regions, env.rng.index(2 * regions.count)));
        match region {
            Some((regions, region)) if region < regions.count => core.retain(|node| regions.region_of(*node) == region),
            _ => core.retain(|_| env.rng.per_mille(700)),
        }
        core.retain(|index| !self.operator.must_stay_down(*index));
        env.log(|_| format!("-- faults become permanent outside {core:?}"));
        self.end_fault(FaultEnd::HealNetwork);
        self.move_outside(&core);
        core
    }

    /// Heals the nodes of `core`, and gives most other nodes that are running a new fault.
    pub(crate) fn move_outside(&mut self, core: &[NodeIndex]) {
        self.heal(core);
        for index in self.cluster.env.running() {
            if !core.contains(&index) && self.cluster.nodes[index].paused.is_none() {
                self.inject_permanent_fault(index, core);
            }
        }
    }

    /// Ends the faults of these nodes, and of the links between them.
    pub(crate) fn heal(&mut self, core: &[NodeIndex]) {
        for &index in core {
            self.heal_node(index);
        }
        for &from in core {
            for &to in core.iter().filter(|to| **to != from) {
                self.reconnect(from, to);
            }
        }
    }

    /// Cuts all links between two sets of nodes.
    pub(crate) fn split(&mut self, one: &[NodeIndex], other: &[NodeIndex]) {
        for &index in one {
            let links = other.iter().flat_map(|&peer| [(peer, index), (index, peer)]);
            self.cut(links.collect(), index, CoveragePoint::CutTwoWays);
        }
    }

    fn inject_permanent_fault(&mut self, index: NodeIndex, core: &[NodeIndex]) {
        let inbound = core.iter().map(|other| (*other, index));
        let outbound = core.iter().map(|other| (index, *other));
        match self.cluster.env.rng.below(8) {
            0 => {
                self.cluster.start_fault(index, CoveragePoint::Crash);
                self.cluster.kill(index, false);
            }
            1 => self.cluster.pause(index, PauseScope::All),
            2 => self.cut(inbound.collect(), index, CoveragePoint::CutOneWay),
            3 => self.cut(outbound.collect(), index, CoveragePoint::CutOneWay),
            4 => self.cut(inbound.chain(outbound).collect(), index, CoveragePoint::Isolated),
            5 => self.cut(inbound.take(1).chain(outbound.take(1)).collect(), index, CoveragePoint::CutTwoWays),
            6 => {
                let mut peers = core.to_vec();
                peers.retain(|_| self.cluster.env.rng.per_mille(500));
                let links = peers.into_iter().flat_map(|peer| [(peer, index), (index, peer)]);
                self.cut(links.collect(), index, CoveragePoint::CutTwoWays);
            }
            _ => {}
        }
    }
}
