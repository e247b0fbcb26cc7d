//! Hedged requests: the hedge budget grows only with successful requests, hedges keep reads fast while one node is
//! slow, and a shard that resumes from a pause does not hedge requests whose responses are already in its sockets.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::{DEFAULT_HEDGE_DELAY, MIN_HEDGE_DELAY};
use sloop_protocol::Stats;
use sloop_protocol::limits::DEFAULT_HEDGE_PERCENT;
use sloop_protocol::shard::Shard;
use sloop_wire::message::{Reply, Request};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Key};

use super::{Call, Checked, Instant, Invariant, Model, NodeIndex, Observation, RunConfig, about, problem};

/// After a pause this long, all responses from healthy peers have arrived.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// Delayed requests can be in flight for this long after the end of a fault.
const QUIET: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Hedges {
    /// Shards that resume from a pause during which all peers were healthy, with the time and their hedge count.
    resumed: BTreeMap<(NodeIndex, CoreId), (Instant, u64)>,
}

impl Hedges {
    fn resumes(&mut self, model: &Model, now: Instant, node: NodeIndex, core: CoreId, stats: Stats) {
        let paused_at = model.nodes[node].disturbed_at;
        let mut others = model.nodes.iter().enumerate().filter(|(index, other)| *index != node && !other.is_removed);
        let is_quiet = others.all(|(_, other)| other.is_well_since(paused_at, QUIET));
        if now.since(paused_at) > PAUSE_MIN && is_quiet && !model.is_changing() {
            self.resumed.insert((node, core), (now, stats.hedges));
        }
    }

    fn check(&mut self, now: Instant, node: NodeIndex, core: CoreId, stats: &Stats) -> Checked {
        let ended = stats.reads_by_replicas + stats.writes_by_replicas + stats.writes_with_fallbacks + stats.forwarded;
        if ended * u64::from(DEFAULT_HEDGE_PERCENT) < stats.hedges_for_slow * 100 {
            let sent = stats.hedges_for_slow;
            return problem(format!("n{node}/{core} has sent {sent} hedges to slow owners for {ended} requests"));
        }
        let Some((at, hedges)) = self.resumed.get(&(node, core)) else { return Ok(()) };
        if *at != now {
            self.resumed.remove(&(node, core));
        } else if *hedges < stats.hedges {
            let sent = stats.hedges - hedges;
            return problem(format!(
                "n{node}/{core} sends {sent} hedges after a pause, although all peers have responded"
            ));
        }
        Ok(())
    }
}

impl Invariant for Hedges {
    fn observe(&mut self, model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Resumes { node, core, shard } => self.resumes(model, now, *node, *core, shard.stats()),
            Observation::Core { node, core, stats, .. } => return self.check(now, *node, *core, stats),
            _ => {}
        }
        Ok(())
    }
}

/// Time by which all coordinators have noticed that a node is slow.
const NOTICED: Duration = Duration::from_millis(200);

/// While exactly one node is slow, reads coordinated by other replicas do not wait for it.
#[derive(Default)]
pub(super) struct OneSlow {
    /// Per shard: the number of hedges that its budget has denied, and the time of the last one.
    denied: BTreeMap<(NodeIndex, CoreId), (u64, Instant)>,
    /// A read that took too long. It is confirmed at the next observation of its shard, unless the budget denied its
    /// hedge.
    suspect: Option<Suspect>,
}

struct Suspect {
    place: (NodeIndex, CoreId),
    begun: Instant,
    key: Key,
    what: String,
}

/// Returns the maximum latency of a read from healthy replicas, including one hedge.
fn longest_read(config: &RunConfig) -> Duration {
    // The client's round trip, a local read, a peer request, the hedge delay and a second peer request.
    let healthy = 10 * config.hop + 3 * config.read;
    2 * DEFAULT_HEDGE_DELAY + 2 * healthy
}

impl OneSlow {
    fn answered(&mut self, model: &Model, now: Instant, call: &Call) {
        let Some((slow, since)) = model.slow.filter(|(slow, _)| *slow != call.node) else { return };
        let (Request::Get(get), Some(view)) = (&call.request, &model.nodes[call.node].view) else { return };
        let partition = model.ring.partition(&get.key);
        let is_owner = view.layout.is_replica(view.me, partition);
        // A read from all owners needs the slow one.
        let needs_all = usize::from(get.options.quorum.max(view.layout.replication().r)) == view.layout.replica_count();
        let took = now.since(call.begun);
        let is_fast = took <= longest_read(&model.config);
        if !is_owner || needs_all || get.after.is_some() || call.begun < since + NOTICED || is_fast {
            return;
        }
        self.suspect = Some(Suspect {
            place: (call.node, model.nodes[call.node].cores.core_of(partition)),
            begun: call.begun,
            key: get.key.clone(),
            what: format!("a read at n{} takes {took:?} while only n{slow} is slow", call.node),
        });
    }

    /// Updates a shard's count of denied hedges, and confirms or clears the suspect read.
    fn check(&mut self, now: Instant, place: (NodeIndex, CoreId), denied: u64) -> Checked {
        let known = self.denied.entry(place).or_insert((denied, now));
        if known.0 != denied {
            *known = (denied, now);
        }
        match self.suspect.take_if(|suspect| suspect.place == place) {
            Some(suspect) if known.1 < suspect.begun => about(&suspect.key, suspect.what),
            _ => Ok(()),
        }
    }
}

/// Checks that a slow replica does not raise the hedge delay. One partition per shard is enough.
fn pace(model: &Model, (node, core): (NodeIndex, CoreId), shard: &Shard) -> Checked {
    let mut partitions = (0..model.ring.partitions()).map(Partition);
    let partition = partitions.find(|partition| model.nodes[node].cores.core_of(*partition) == core);
    match partition.and_then(|partition| shard.read_hedge_delay(partition)) {
        Some((late, fastest)) if fastest.max(MIN_HEDGE_DELAY) < late => {
            problem(format!("n{node} waits for {late:?}, though an owner answers 99 of 100 reads in {fastest:?}"))
        }
        _ => Ok(()),
    }
}

impl Invariant for OneSlow {
    fn observe(&mut self, model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Answered { call, outcome: Ok(Reply::Read(_)) } => self.answered(model, now, call),
            Observation::Core { node, core, shard, stats, .. } => {
                pace(model, (*node, *core), shard)?;
                return self.check(now, (*node, *core), stats.hedges_denied_empty);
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
    fn five_of_a_hundred_requests_may_be_hedged() {
        let of = |reads_by_owners, hedges_of_slow| Stats {
            reads_by_replicas: reads_by_owners,
            hedges_for_slow: hedges_of_slow,
            ..Stats::default()
        };
        let mut hedges = Hedges::default();
        assert!(hedges.check(Instant(1), 0, CORE, &of(100, 5)).is_ok());
        assert!(hedges.check(Instant(1), 0, CORE, &of(100, 6)).is_err());
    }

    #[test]
    fn a_core_that_was_paused_sends_no_hedges_for_healthy_peers() {
        let sends = |disturbed: bool| {
            let mut fixture = Fixture::new(3);
            let (paused_at, now) = (Instant(60_000_000), Instant(61_000_000));
            fixture.model.disturb(paused_at, 0);
            if disturbed {
                fixture.model.disturb(paused_at, 1);
            }
            let mut hedges = Hedges::default();
            hedges.resumes(&fixture.model, now, 0, CORE, Stats::default());
            assert!(hedges.check(now, 0, CORE, &Stats::default()).is_ok(), "the hedge may come with a later event");
            hedges.check(now, 0, CORE, &Stats { hedges: 1, ..Stats::default() }).is_ok()
        };
        assert!(!sends(false) && sends(true));
    }

    #[test]
    fn only_reads_at_the_slow_node_may_be_slow() {
        let mut fixture = Fixture::new(3);
        fixture.model.slow = Some((2, Instant(0)));
        let most = longest_read(&fixture.model.config);
        let begun = Instant(1_000_000);
        let takes = |node, time, denied| {
            let mut one_slow = OneSlow::default();
            let call = Call { node, begun, ..fixture.call(get()) };
            let place = (node, fixture.model.nodes[node].cores.core_of(fixture.model.ring.partition(&key())));
            assert_eq!(one_slow.check(Instant(1), place, 0), Ok(()));
            one_slow.answered(&fixture.model, begun + time, &call);
            one_slow.check(begun + time, place, denied).is_ok()
        };
        assert!(takes(0, most, 0) && !takes(0, most * 2, 0) && takes(2, most * 2, 0));
        assert!(takes(0, most * 2, 1), "the budget has denied the hedge");
    }
}
