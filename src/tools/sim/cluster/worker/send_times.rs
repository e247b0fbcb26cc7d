//! What the connections of a real worker do with send times: they estimate the delay of requests, and exchange the
//! probes that show whether a clock has stood still.

use std::time::Duration;

use sloop_replication::admission::queueing_delay::QueueingDelay;
use sloop_wire::message::Request;
use sloop_wire::timeouts::CLOCK_PROBE_INTERVAL;
use sloop_wire::types::CoreId;

use super::{RequestSource, SimWorker};
use crate::cluster::env::Env;
use crate::event::{CoreAddr, CoreEvent, Event};

impl SimWorker {
    /// Estimates how long a request has been queued on its way here. Returns zero if it carries no send time.
    pub(super) fn queueing_delay(&mut self, sender: RequestSource, request: &Request, env: &Env) -> Duration {
        let Some(sent) = request.options().send_time else { return Duration::ZERO };
        let now = self.instant(env);
        self.estimator(sender, env).measure(now, sent.sent_at_ms)
    }

    /// Probes the workers of all peers, if that is due. To save events, a run with correct clocks has no probes.
    pub(super) fn probe_clock(&mut self, env: &mut Env) {
        let now = self.instant(env);
        // Scripts suspend nodes whatever their configuration says.
        let was_suspended = env.checker.model.nodes[self.addr.node].clock_stopped_until.is_some();
        let is_correct = env.config.has_correct_clocks() && !was_suspended;
        if is_correct || now.since(self.clock_probed_at) < CLOCK_PROBE_INTERVAL {
            return;
        }
        self.clock_probed_at = now;
        let sent_at_ms = self.driver.shard.pauses().send_time_ms(now);
        for node in (0..env.endpoints.len()).filter(|node| *node != self.addr.node) {
            let (Some(pid), Some(delay)) = (env.endpoints[node].pid, env.tcp_latency(self.addr.node, node)) else {
                continue;
            };
            for core in (0..env.endpoints[node].cores.count).map(CoreId) {
                env.schedule(delay, Event::Core(CoreAddr { node, pid, core }, CoreEvent::Probe(self.addr, sent_at_ms)));
            }
        }
    }

    pub(super) fn on_probe(&mut self, from: CoreAddr, sent_at_ms: u32, env: &mut Env) {
        let now = self.instant(env);
        let read_at_ms = self.estimator(RequestSource::Peer(from), env).measure_probe(now, sent_at_ms);
        if let Some(delay) = env.tcp_latency(self.addr.node, from.node) {
            env.schedule(delay, Event::Core(from, CoreEvent::ProbeEchoed(read_at_ms)));
        }
    }

    fn estimator(&mut self, sender: RequestSource, env: &Env) -> &mut QueueingDelay {
        let now = self.instant(env);
        let estimator = self.delays.entry(sender).or_default();
        if env.config.has_correct_clocks() {
            // This stands in for the probes from which a real connection knows its latency without any fault.
            let rtt = match sender {
                RequestSource::Client(_) => Duration::ZERO,
                RequestSource::Peer(peer) => env.rtt(peer.node, self.addr.node),
            };
            estimator.measure(now, (now.saturating_sub(rtt / 2 + env.config.network_latency).0 / 1_000) as u32);
        }
        estimator
    }
}
