//! The phase that checks that a slow minority is named and avoided, and that nobody else is.

use std::time::Duration;

use sloop_replication::ring::Resource;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::types::CoreId;

use crate::cluster::{Cluster, Env, Slowdown};
use crate::coverage::CoveragePoint;
use crate::event::NodeIndex;
use crate::liveness;
use crate::world::World;

/// Maximum latency of a request that does not need a slow node. Every fault adds at least twice as much.
const MAX_LATENCY: Duration = Duration::from_millis(20);

/// Time within which all nodes know of a slow one.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// The same for faults that only some samples show: packet loss, and slow loads or stalls on a quiet core.
const RANDOM_DETECTION_TIME: Duration = Duration::from_secs(20);

/// Time within which a node that has recovered gets its work back.
const RECOVERY_TIME: Duration = Duration::from_secs(35);

/// Time for which a flapping fault is on. It is then off for twice as long.
const FLAP_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Log,
    FlappingLog,
    /// The disk stalls once per second, and is fast otherwise.
    StallingLog,
    Reads,
    Network,
    /// The uplink of a rack is slow, but its nodes still reach each other at once.
    Rack,
    PacketLoss,
    Cpu,
    OneCore,
    Restart,
    /// Only the link between two nodes is slow, for which neither is to blame.
    OneLink,
}

impl Fault {
    fn resource(self) -> Option<Resource> {
        match self {
            Fault::Log | Fault::FlappingLog | Fault::StallingLog => Some(Resource::DiskWrites),
            Fault::Reads => Some(Resource::DiskReads),
            Fault::Network | Fault::Rack | Fault::PacketLoss | Fault::OneLink => Some(Resource::Network),
            Fault::Cpu | Fault::OneCore => Some(Resource::Cpu),
            Fault::Restart => None,
        }
    }
}

struct Phase<'a> {
    world: &'a mut World,
    fault: Fault,
    delay: Duration,
    faulty: Vec<NodeIndex>,
    /// The nodes that must be called slow. No other may be.
    blamed: Vec<NodeIndex>,
}

/// Slows down some nodes of a quiescent cluster under load, and lets them recover. Fails with what has gone wrong.
pub(super) fn serve_with_slow_nodes(world: &mut World) -> Result<(), String> {
    use Fault::{Cpu, FlappingLog, Log, Network, OneCore, OneLink, PacketLoss, Rack, Reads, Restart, StallingLog};
    let mut faulty = world.cluster.members();
    let nodes = faulty.len();
    let Env { rng, config, .. } = &mut world.cluster.env;
    let is_minority = config.has_racks || rng.per_mille(800);
    let fault = rng.pick(if config.has_racks {
        &[Rack, Rack, Network]
    } else if is_minority {
        &[Log, FlappingLog, StallingLog, Reads, Network, PacketLoss, Cpu, OneCore, Restart]
    } else {
        &[Log, StallingLog, Network, Cpu, OneLink]
    });
    if fault == Rack {
        let rack = config.zone_of(rng.index(nodes));
        faulty.retain(|node| config.zone_of(*node) == rack);
    }
    let count = match fault {
        Rack | OneLink => 2,
        _ if is_minority => 1 + rng.index((nodes - 1) / 2),
        _ => nodes - rng.index(nodes.div_ceil(2)),
    };
    while faulty.len() > count {
        faulty.swap_remove(rng.index(faulty.len()));
    }
    let delay = Duration::from_millis(rng.pick(&[40, 80]));
    let mut phase = Phase { world, fault, delay, faulty, blamed: Vec::new() };
    phase.run(is_minority).map_err(|message| format!("with the fault {fault:?} on {:?}, {message}", phase.faulty))
}

impl Phase<'_> {
    fn run(&mut self, is_minority: bool) -> Result<(), String> {
        self.serve(DETECTION_TIME, false)?;
        if is_minority {
            self.blamed.clone_from(&self.faulty);
        }
        self.set_fault(true);
        if self.fault == Fault::StallingLog {
            // The fault begins with its first stall.
            self.serve(Duration::from_micros(1_000_000 - self.world.cluster.env.now.0 % 1_000_000), false)?;
        }
        self.serve_with_flaps(DETECTION_TIME, false)?;
        let until = self.world.cluster.env.now + (RANDOM_DETECTION_TIME - DETECTION_TIME);
        while self.may_have_too_few_samples() && self.check_demotions().is_err() && self.world.cluster.env.now < until {
            self.serve(FLAP_TIME / 2, false)?;
        }
        self.check_demotions()?;
        self.serve(FLAP_TIME / 2, false)?;

        // Each partition may still have to move to its new proposer, which takes two ballots if the first is too low.
        let max_ballots = self.ballots() + 2 * u64::from(crate::registers::PARTITIONS);
        self.set_fault(self.fault != Fault::Restart);
        self.serve_with_flaps(DETECTION_TIME, is_minority)?;
        self.check_demotions()?;
        if self.ballots() > max_ballots {
            return Err("the proposers duel".to_owned());
        }

        self.set_fault(false);
        self.serve(FLAP_TIME, false)?;
        self.world.run(RECOVERY_TIME - FLAP_TIME);
        self.blamed.clear();
        self.serve(FLAP_TIME / 2, false)?;
        self.world.faults().end_all();
        Ok(())
    }

    /// Returns whether the fault may not have shown itself to a blamed node for all of [`DETECTION_TIME`]. A stall
    /// shows only if the node writes during it.
    fn may_have_too_few_samples(&self) -> bool {
        let Cluster { env, nodes, .. } = &self.world.cluster;
        let stalls = |node: NodeIndex| nodes[node].store.stalled_seconds.range(..env.now.0 / 1_000_000).count() as u64;
        match self.fault {
            Fault::PacketLoss | Fault::Reads => true,
            Fault::StallingLog => self.blamed.iter().any(|node| stalls(*node) < DETECTION_TIME.as_secs()),
            _ => false,
        }
    }

    fn set_fault(&mut self, is_on: bool) {
        let delay = if is_on { self.delay } else { Duration::ZERO };
        let quota = |core| is_on.then_some(Slowdown::CpuQuota { period: delay * 5 / 4, core });
        for &index in &self.faulty {
            self.world.cluster.start_fault(index, CoveragePoint::SlowNode);
            let Cluster { env, nodes, .. } = &mut self.world.cluster;
            let slowdown = &mut env.endpoints[index].slowdown;
            match self.fault {
                Fault::Log | Fault::FlappingLog => nodes[index].store.fsync_delay = 2 * delay,
                Fault::StallingLog => nodes[index].store.fsync_stall = 3 * delay,
                Fault::Rack => {
                    for other in (0..nodes.len()).filter(|other| !self.faulty.contains(other)) {
                        env.network.slow.extend([((index, other), delay / 2), ((other, index), delay / 2)]);
                    }
                }
                Fault::Reads => *slowdown = is_on.then_some(Slowdown::Reads(delay)),
                Fault::PacketLoss => *slowdown = is_on.then_some(Slowdown::PacketLoss),
                Fault::Cpu => *slowdown = quota(None),
                Fault::OneCore => *slowdown = quota(Some(CoreId(0))),
                Fault::Network => env.endpoints[index].extra_latency = delay,
                Fault::OneLink => _ = env.network.slow.insert((self.faulty[0], self.faulty[1]), delay),
                Fault::Restart if is_on => {
                    self.world.cluster.kill(index, false);
                    self.world.start(index);
                }
                Fault::Restart => {}
            }
        }
        self.world.cluster.record_permanent_faults();
    }

    fn serve_with_flaps(&mut self, time: Duration, must_be_fast: bool) -> Result<(), String> {
        self.serve(FLAP_TIME, must_be_fast)?;
        if self.fault == Fault::FlappingLog {
            self.set_fault(false);
        }
        self.serve(time - FLAP_TIME, must_be_fast)
    }

    /// Sends requests to the nodes that are not blamed. If they `must_be_fast`, only those are sent for which these
    /// nodes are a quorum.
    fn serve(&mut self, time: Duration, must_be_fast: bool) -> Result<(), String> {
        let world = &mut *self.world;
        let until = world.cluster.env.now + time;
        let mut healthy = world.cluster.members();
        healthy.retain(|node| !self.blamed.contains(node));
        while world.cluster.env.now < until {
            if must_be_fast {
                let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
            }
            world.cluster.env.checker.history.must_succeed = must_be_fast;
            for client in 0..world.cluster.env.config.clients {
                let node = world.cluster.env.rng.pick(&healthy);
                let request = liveness::random_request(world, client, DEFAULT_TIMEOUT);
                let view = world.cluster.nodes[node].view().ok_or("a healthy node has stopped")?;
                let replicas = view.layout.replicas(request.partition(world.cluster.env.ring()));
                let has_quorum = 2 * replicas.filter(|id| view.is_demoted(*id)).count() < view.layout.replica_count();
                if !world.clients.is_waiting(client) && (has_quorum || !must_be_fast) {
                    world.clients.send(client, node, request, &mut world.cluster.env);
                }
            }
            world.run(MAX_LATENCY);
            world.cluster.env.checker.history.must_succeed = false;
            if must_be_fast && !world.clients.are_done() {
                return Err(format!("a request takes over {MAX_LATENCY:?}"));
            }
            if !world.run(MAX_LATENCY) {
                return Err("another invariant is violated".to_owned());
            }
            for view in world.cluster.nodes.iter().filter_map(|node| node.view()) {
                for &node in &healthy {
                    if let Some(slowness) = view.member(world.cluster.nodes[node].id()).and_then(|it| it.slowness) {
                        return Err(format!("n{node} is wrongly called slow: {slowness:?}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks that the healthy nodes have demoted the blamed ones, and for the right cause.
    fn check_demotions(&self) -> Result<(), String> {
        let nodes = &self.world.cluster.nodes;
        for observer in (0..nodes.len()).filter(|node| !self.blamed.contains(node)) {
            for &node in &self.blamed {
                let member = nodes[observer].view().and_then(|view| view.member(nodes[node].id()));
                let slowness = member.filter(|member| member.is_demoted).and_then(|member| member.slowness);
                if slowness.is_none_or(|slowness| slowness.resource != self.fault.resource()) {
                    return Err(format!("n{observer} has not demoted n{node} for it: {slowness:?}"));
                }
                if self.fault == Fault::StallingLog && slowness.is_some_and(|slowness| slowness.lag() < 2 * self.delay)
                {
                    return Err(format!("n{node} understates its stalls: {slowness:?}"));
                }
            }
        }
        Ok(())
    }

    fn ballots(&self) -> u64 {
        self.world.cluster.nodes.iter().flat_map(|node| node.stats()).map(|stats| stats.paxos_ballots).sum()
    }
}
