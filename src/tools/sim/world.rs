//! The event loop of the simulation, which drives the cluster, its clients, the operator and the faults.

use std::time::Duration;

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::event::{Event, FaultEnd, NodeIndex, WorldEvent};
use crate::faults::{Faults, Rollback};
use crate::http_adds::{FIRST_ATTEMPT, HttpAdds};
use crate::operator::Operator;
use crate::rng::SimRng;
use crate::run_config::RunConfig;
use crate::trace::Trace;

/// Polling interval of [`World::wait`], in virtual time.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Everything that takes part in a run.
pub(super) struct World {
    pub cluster: Cluster,
    pub clients: Clients,
    pub http_adds: HttpAdds,
    pub operator: Operator,
    rollback: Option<Rollback>,
}

impl World {
    pub(super) fn new(rng: SimRng, config: RunConfig, trace: Trace) -> World {
        let clients = Clients::new(&config, &rng);
        World {
            cluster: Cluster::new(rng, config, trace),
            clients,
            http_adds: HttpAdds::default(),
            operator: Operator::default(),
            rollback: None,
        }
    }

    /// Starts a stopped node.
    pub(super) fn start(&mut self, index: NodeIndex) {
        self.faults().start(index);
    }

    pub(super) fn faults(&mut self) -> Faults<'_> {
        Faults { cluster: &mut self.cluster, operator: &mut self.operator, rollback: &mut self.rollback }
    }

    /// Advances virtual time. Returns false at the first violation.
    pub(super) fn run(&mut self, time: Duration) -> bool {
        let until = self.cluster.env.now + time;
        while self.cluster.env.checker.violation.is_none() {
            let Some(event) = self.cluster.env.pop_event(until) else {
                self.cluster.env.now = until;
                return true;
            };
            self.on_event(event);
        }
        false
    }

    /// Runs the cluster until the condition holds, and returns the elapsed virtual time. Returns `None` if `limit` is
    /// exceeded or an invariant is violated.
    pub(super) fn wait(&mut self, limit: Duration, is_met: impl Fn(&World) -> bool) -> Option<Duration> {
        let started_at = self.cluster.env.now;
        while !is_met(self) {
            if self.cluster.env.now.since(started_at) > limit || !self.run(POLL_INTERVAL) {
                return None;
            }
        }
        Some(self.cluster.env.now.since(started_at))
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Core(addr, _) => self.cluster.on_event(addr.node, event),
            Event::Members(index, ..) => self.cluster.on_event(index, event),
            Event::Client(client @ FIRST_ATTEMPT.., event) => {
                self.http_adds.on_event(client, event, &mut self.cluster.env)
            }
            Event::Client(client, event) => self.clients.on_event(client, event, &mut self.cluster.env),
            Event::World(WorldEvent::NextFault) => self.faults().inject_next(),
            Event::World(WorldEvent::EndFault(end)) => {
                self.cluster.active_faults -= 1;
                // A fault of all nodes must end, or the liveness phase would have no healthy core.
                if self.cluster.are_faults_permanent && !matches!(end, FaultEnd::Readable(_)) {
                    return;
                }
                if let FaultEnd::Reconnect(links) = &end
                    && let Some((node, _)) = links.first()
                {
                    self.clients.read_at(*node, &mut self.cluster.env);
                }
                self.faults().end_fault(end);
            }
            Event::World(WorldEvent::Forwarded(from, to)) => self.faults().interrupt_forward(from, to),
            Event::World(WorldEvent::Collecting(index, keys)) => {
                for key in keys {
                    self.clients.race(index, key, &mut self.cluster.env);
                }
                self.faults().interrupt_collection();
            }
            Event::World(WorldEvent::Reconnect(from, to)) => self.cluster.env.connect(from, to),
            Event::World(WorldEvent::CheckLinks(index)) => self.cluster.check_links(index),
            Event::World(WorldEvent::RollBack) => self.faults().continue_rollback(),
            Event::World(WorldEvent::Operate) => self.operator.poll(&mut self.cluster),
        }
    }
}
