//! Hedged requests (speculative retry): the hedge budget grows only with successful requests, hedges keep reads fast
//! while one node is slow, and a shard that resumes from a pause does not hedge requests whose responses are already
//! waiting in its sockets.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::MIN_HEDGE_DELAY;
use sloop_replication::Stats;
use sloop_replication::limits::DEFAULT_HEDGE_PERCENT;
use sloop_replication::shard::Shard;
use sloop_wire::message::{Reply, Request};
use sloop_wire::timeouts::DEFAULT_HEDGE_DELAY;
use sloop_wire::types::{CoreId, Key};

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, RunConfig, fail, fail_on_key};

/// After a pause this long, all responses from healthy peers have arrived.
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// Round trips between regions that a forwarded request may take: one to its coordinator, a read and two writes.
const FORWARD_RTTS: u32 = 4;

/// Delayed requests can be in flight for this long after the end of a fault.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Hedges {
    /// Shards that have just resumed from a pause during which all peers were healthy, with the time of the resumption
    /// and the number of hedges sent before it.
    resumed: BTreeMap<(NodeIndex, CoreId), (Instant, u64)>,
}

impl Hedges {
    fn on_resume(&mut self, model: &Model, now: Instant, node: NodeIndex, core: CoreId, stats: Stats) {
        let paused_at = model.nodes[node].last_fault_at;
        // A node that is about to be removed still gets requests.
        let is_in_layout = |id| model.nodes[node].view.as_ref().is_some_and(|view| view.layout.contains(id));
        let others = model.nodes.iter().enumerate().filter(|(index, _)| *index != node);
        let mut others = others.filter(|(_, other)| !other.is_removed || is_in_layout(other.id));
        // A listing also waits for the node's own store, and rightly hedges if that hangs.
        let is_quiet = !model.nodes[node].has_failing_store
            && others.all(|(_, other)| other.is_healthy_since(paused_at, QUIET_PERIOD));
        if now.since(paused_at) > MIN_PAUSE + FORWARD_RTTS * model.config.max_rtt() && is_quiet && !model.is_changing()
        {
            self.resumed.insert((node, core), (now, stats.hedges));
        }
    }

    fn check(&mut self, now: Instant, node: NodeIndex, core: CoreId, stats: &Stats) -> CheckResult {
        let finished = stats.reads_by_replicas
            + stats.writes_by_replicas
            + stats.writes_with_fallbacks
            + stats.forwarded
            + stats.paxos_quorum_reads
            + stats.paxos_prepares;
        if stats.hedges_for_slow * 100 > finished * u64::from(DEFAULT_HEDGE_PERCENT) {
            let sent = stats.hedges_for_slow;
            return fail(format!("n{node}/{core} has sent {sent} hedges to slow replicas for {finished} requests"));
        }
        let Some((resumed_at, hedges)) = self.resumed.get(&(node, core)) else { return Ok(()) };
        if *resumed_at != now {
            self.resumed.remove(&(node, core));
        } else if stats.hedges > *hedges {
            let sent = stats.hedges - hedges;
            return fail(format!(
                "n{node}/{core} sends {sent} hedges after a pause, although all peers have responded"
            ));
        }
        Ok(())
    }
}

impl Invariant for Hedges {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Resuming { node, core, shard } => self.on_resume(model, now, *node, *core, shard.stats()),
            Observation::Tick { node, core, stats, .. } => return self.check(now, *node, *core, stats),
            _ => {}
        }
        Ok(())
    }
}

/// Time by which all coordinators have noticed that a node is slow.
const DETECTION_TIME: Duration = Duration::from_millis(200);

/// Checks that while exactly one node is slow, reads coordinated by other replicas do not wait for it.
#[derive(Default)]
pub(super) struct SlowNodeIsolation {
    /// For each shard, the number of hedges that the hedge budget has denied, and the time of the last denial.
    denied: BTreeMap<(NodeIndex, CoreId), (u64, Instant)>,
    /// A read that took too long. It becomes a violation at the next observation of its shard, unless the budget denied
    /// its hedge.
    suspect: Option<Suspect>,
}

struct Suspect {
    shard_id: (NodeIndex, CoreId),
    started_at: Instant,
    key: Key,
    message: String,
}

/// Returns the maximum latency of a read from healthy replicas, including one hedge.
fn max_read_latency(config: &RunConfig) -> Duration {
    // The client's round trip, a local read, a peer request, the hedge delay and a second peer request.
    let healthy = 10 * config.network_latency + 3 * config.read_latency + 3 * config.max_rtt() / 2;
    2 * DEFAULT_HEDGE_DELAY + 2 * healthy
}

impl SlowNodeIsolation {
    fn on_reply(&mut self, model: &Model, now: Instant, call: &Call) {
        let Some((slow, since)) = model.slow.filter(|(slow, _)| *slow != call.node) else { return };
        let (Request::Get(get), Some(view)) = (&call.request, &model.nodes[call.node].view) else { return };
        let partition = model.ring.partition(&get.key);
        let is_replica = view.layout.is_replica(view.me, partition);
        // A read from all replicas needs the slow one. So may a staleness bound that covers all regions.
        let may_need_all_regions = model.config.regions.is_some() && get.options.max_staleness_ms.is_some();
        let needs_all = if call.is_local() {
            model.local_replicas(call).len() <= 2 || get.options.max_staleness_ms.is_some()
        } else {
            may_need_all_regions
                || usize::from(get.options.quorum.max(view.layout.replication().r)) == view.layout.replica_count()
        };
        let latency = now.since(call.started_at);
        let detected_at = since + DETECTION_TIME + 2 * model.config.max_rtt();
        let is_fast = latency <= max_read_latency(&model.config);
        if !is_replica || needs_all || get.after.is_some() || call.started_at < detected_at || is_fast {
            return;
        }
        self.suspect = Some(Suspect {
            shard_id: (call.node, model.nodes[call.node].cores.core_of(partition)),
            started_at: call.started_at,
            key: get.key.clone(),
            message: format!("a read at n{} takes {latency:?} while only n{slow} is slow", call.node),
        });
    }

    /// Updates a shard's count of denied hedges, and confirms or clears the suspect read.
    fn check(&mut self, now: Instant, shard_id: (NodeIndex, CoreId), denied: u64) -> CheckResult {
        let (count, denied_at) = self.denied.entry(shard_id).or_insert((denied, now));
        if *count != denied {
            *count = denied;
            *denied_at = now;
        }
        match self.suspect.take_if(|suspect| suspect.shard_id == shard_id) {
            Some(suspect) if *denied_at < suspect.started_at => fail_on_key(&suspect.key, suspect.message),
            _ => Ok(()),
        }
    }
}

/// Checks that slow replicas do not raise the hedge delay unless they are most of the peers.
fn check_hedge_delay(node: NodeIndex, shard: &Shard) -> CheckResult {
    let (delay, p99s) = shard.read_hedge_delay();
    let faster = p99s.iter().filter(|p99| delay > MIN_HEDGE_DELAY.max(**p99)).count();
    if faster > 0 && 3 * faster >= p99s.len() {
        return fail(format!("n{node} has a hedge delay of {delay:?}, but the p99s of its peers are {p99s:?}"));
    }
    Ok(())
}

impl Invariant for SlowNodeIsolation {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Replied { call, outcome: Ok(Reply::Read(_)) } => self.on_reply(model, now, call),
            Observation::Tick { node, core, shard, stats, .. } => {
                check_hedge_delay(*node, shard)?;
                return self.check(now, (*node, *core), stats.hedges_denied_budget);
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{Fixture, get, key};
    use super::*;

    const CORE: CoreId = CoreId(0);

    #[test]
    fn hedges_are_limited_to_five_percent() {
        let stats =
            |reads_by_replicas, hedges_for_slow| Stats { reads_by_replicas, hedges_for_slow, ..Stats::default() };
        let mut hedges = Hedges::default();
        assert!(hedges.check(Instant(1), 0, CORE, &stats(100, 5)).is_ok());
        assert!(hedges.check(Instant(1), 0, CORE, &stats(100, 6)).is_err());
    }

    #[test]
    fn resumed_shard_does_not_hedge_healthy_peers() {
        let may_hedge = |has_peer_fault: bool, is_peer_removed: bool| {
            let mut fixture = Fixture::new(3);
            fixture.model.nodes[1].is_removed = is_peer_removed;
            let (paused_at, now) = (Instant(60_000_000), Instant(61_000_000));
            fixture.model.record_fault(paused_at, 0);
            if has_peer_fault {
                fixture.model.record_fault(paused_at, 1);
            }
            let mut hedges = Hedges::default();
            hedges.on_resume(&fixture.model, now, 0, CORE, Stats::default());
            assert!(hedges.check(now, 0, CORE, &Stats::default()).is_ok(), "the hedge may come with a later event");
            hedges.check(now, 0, CORE, &Stats { hedges: 1, ..Stats::default() }).is_ok()
        };
        assert!(!may_hedge(false, false) && may_hedge(true, false));
        assert!(!may_hedge(false, true) && may_hedge(true, true), "a removed peer in the layout still gets requests");
    }

    #[test]
    fn only_the_slow_node_has_slow_reads() {
        let mut fixture = Fixture::new(3);
        fixture.model.slow = Some((2, Instant(0)));
        let max_latency = max_read_latency(&fixture.model.config);
        let started_at = Instant(1_000_000);
        let is_allowed = |node, latency, denied| {
            let mut isolation = SlowNodeIsolation::default();
            let call = Call { node, started_at, ..fixture.call(get()) };
            let shard_id = (node, fixture.model.nodes[node].cores.core_of(fixture.model.ring.partition(&key())));
            assert_eq!(isolation.check(Instant(1), shard_id, 0), Ok(()));
            isolation.on_reply(&fixture.model, started_at + latency, &call);
            isolation.check(started_at + latency, shard_id, denied).is_ok()
        };
        assert!(
            is_allowed(0, max_latency, 0) && !is_allowed(0, max_latency * 2, 0) && is_allowed(2, max_latency * 2, 0)
        );
        assert!(is_allowed(0, max_latency * 2, 1), "the budget has denied the hedge");
    }
}
