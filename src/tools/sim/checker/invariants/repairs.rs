//! Anti-entropy: no divergent partition is starved, a slow replica does not delay repairs with other replicas, the
//! reported age of a divergence is correct, and all background work is charged to the throttle. A *divergence* is a
//! partition in which a shard's data differs from that of one other replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sloop_replication::Stats;
use sloop_replication::io::Mutation;
use sloop_replication::limits::RECENT_CHANGE_RETENTION;
use sloop_replication::repair::{OLDEST_ONE_IN, OutOfSync, RepairState};
use sloop_replication::throttle::{KEY_COST, ingest_cost};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, NodeId};

use super::merkle_trees::tree_of;
use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail};

/// A shard, identified by its node and core.
type ShardId = (NodeIndex, CoreId);

/// Number of extra repairs that a divergence may wait for, because it is skipped while its partition is being repaired
/// with another replica.
const SKIP_TOLERANCE: u64 = 2 * OLDEST_ONE_IN;

/// Checks that each divergence waits for a bounded number of more urgent ones. This holds because every fourth repair
/// with a peer shard picks the oldest divergence.
#[derive(Default)]
pub(super) struct RepairFairness(BTreeMap<ShardId, BTreeMap<(Partition, NodeId), Waiting>>);

/// A divergence that is ready to be repaired.
struct Waiting {
    since: Instant,
    /// Number of repairs that had been started with the peer shard at `since`.
    repairs: u64,
    /// Partitions that have had an older divergence than this one at some point after `since`.
    older: BTreeSet<Partition>,
}

impl Invariant for RepairFairness {
    fn observe(&mut self, _: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Tick { node, core, shard, divergences, .. } = observation else {
            return clear_on_restart(&mut self.0, observation);
        };
        let skipped = shard.max_repairs_skipped();
        if skipped >= OLDEST_ONE_IN {
            return fail(format!("n{node} skipped its oldest divergence in {skipped} consecutive repairs"));
        }
        let repairs = |partition, replica| shard.repairs_with(partition, replica);
        self.check((*node, *core), now, divergences, repairs)
    }
}

impl RepairFairness {
    /// Checks a shard's divergences, which are sorted oldest first. `repairs` returns the number of repairs that the
    /// shard has started with a replica.
    fn check(
        &mut self,
        shard_id: ShardId,
        now: Instant,
        divergences: &[OutOfSync],
        repairs: impl Fn(Partition, NodeId) -> u64,
    ) -> CheckResult {
        let mut before = self.0.remove(&shard_id).unwrap_or_default();
        let mut waiting = BTreeMap::new();
        for divergence in divergences.iter().filter(|divergence| divergence.state == RepairState::Waiting) {
            let pair = (divergence.partition, divergence.replica);
            let repairs = repairs(divergence.partition, divergence.replica);
            let is_same = |entry: &Waiting| entry.repairs <= repairs;
            let entry = before.remove(&pair).filter(is_same);
            let mut entry = entry.unwrap_or(Waiting { since: now, repairs, older: BTreeSet::new() });
            // Divergences of equal age may be repaired in any order.
            let is_older = |other: &&OutOfSync| {
                (other.replica, other.core) == (divergence.replica, divergence.core)
                    && divergence.age <= other.age
                    && other.partition != divergence.partition
            };
            entry.older.extend(divergences.iter().filter(is_older).map(|other| other.partition));
            // An older divergence can come up for repair again after a second.
            let older = entry.older.len() as u64 * (1 + now.since(entry.since).as_secs());
            let skipped = repairs - entry.repairs;
            if skipped > OLDEST_ONE_IN * (older + 1) + SKIP_TOLERANCE {
                let (node, partition) = (shard_id.0, divergence.partition.0);
                return fail(format!(
                    "n{node} ran {skipped} repairs while partition {partition} was waiting, but only {older} were older"
                ));
            }
            waiting.insert(pair, entry);
        }
        self.0.insert(shard_id, waiting);
        Ok(())
    }
}

/// Maximum delay before a repair starts. A shard starts repairs on each tick, at least every 100 ms.
const MAX_IDLE: Duration = Duration::from_secs(1);

/// A shard on another node.
type Peer = (NodeId, CoreId);

/// Checks that a slow replica does not delay repairs with other replicas. For each shard and peer, the map records how
/// long a repair has been ready to start without being started.
#[derive(Default)]
pub(super) struct RepairIsolation(BTreeMap<ShardId, BTreeMap<Peer, Instant>>);

impl Invariant for RepairIsolation {
    fn observe(&mut self, _: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        // A shard cannot start repairs while it is paused.
        if let Observation::Resuming { node, core, .. } = observation {
            self.0.remove(&(*node, *core));
        }
        let Observation::Tick { node, core, shard, divergences, .. } = observation else {
            return clear_on_restart(&mut self.0, observation);
        };
        // The shard schedules by its own view, which may not know yet that a peer restarted with more or fewer cores.
        let peers = |(partition, peers): (Partition, &[NodeId])| {
            let core_of = |peer| Some(shard.view().member(peer)?.cores.core_of(partition));
            (partition, peers.iter().filter_map(|&peer| Some((peer, core_of(peer)?))).collect())
        };
        let sessions = shard.sessions().map(|sessions| sessions.into_iter().map(peers).collect::<Vec<_>>());
        self.check((*node, *core), now, divergences, sessions.as_deref())
    }
}

impl RepairIsolation {
    /// Checks that no repair with an idle peer waits too long. `sessions` are the repair sessions in flight with their
    /// peers, or `None` if the shard may not start another session.
    fn check(
        &mut self,
        shard_id: ShardId,
        now: Instant,
        divergences: &[OutOfSync],
        sessions: Option<&[(Partition, Vec<Peer>)]>,
    ) -> CheckResult {
        let before = self.0.remove(&shard_id).unwrap_or_default();
        let Some(sessions) = sessions else { return Ok(()) };
        let busy: BTreeSet<Peer> = sessions.iter().flat_map(|(_, peers)| peers.iter().copied()).collect();
        let could_start = |divergence: &&OutOfSync| {
            divergence.state == RepairState::Waiting
                && !busy.contains(&(divergence.replica, divergence.core))
                && sessions.iter().all(|(partition, _)| *partition != divergence.partition)
        };
        let mut idle = BTreeMap::new();
        for divergence in divergences.iter().filter(could_start) {
            let peer = (divergence.replica, divergence.core);
            let since = before.get(&peer).copied().unwrap_or(now);
            if now.since(since) > MAX_IDLE {
                let (node, partition, replica) = (shard_id.0, divergence.partition.0, divergence.replica);
                return fail(format!("n{node} starts no repair of partition {partition} with idle peer {replica}"));
            }
            idle.insert(peer, since);
        }
        self.0.insert(shard_id, idle);
        Ok(())
    }
}

/// Interval between checks of a shard's divergence ages.
const INTERVAL: Duration = Duration::from_secs(1);

/// Tolerance for the age of a divergence, because a comparison does not read both replicas at the same instant.
const TOLERANCE: Duration = Duration::from_millis(500);

/// Reciprocal of the tolerated clock drift: a node's clock may run fast or slow by 1 / `DRIFT_ONE_IN`.
const DRIFT_ONE_IN: u32 = 50;

/// Checks that the reported age of a divergence grows until that divergence is repaired, and that other repairs do not
/// reset it.
#[derive(Default)]
pub(super) struct DivergenceAge(BTreeMap<ShardId, LastCheck>);

/// The Merkle leaves in which a shard differed from other replicas at the last check, and when it detected each
/// divergence.
struct LastCheck {
    checked_at: Instant,
    /// Whether the shard has used rewound Merkle trees since that check, as it does over a congested link too.
    may_have_rewound: bool,
    leaves: BTreeMap<(Partition, NodeId), BTreeMap<Leaf, Instant>>,
}

/// A mismatched leaf: its index in the Merkle tree and both digests.
type Leaf = (usize, u64, u64);

impl Invariant for DivergenceAge {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        if let Observation::Durable { append, .. } = observation
            && matches!(append.mutation, Mutation::Remove { .. })
        {
            self.forget(model.ring.partition(&append.key));
        }
        if let Observation::Restarted { node, .. } = observation
            && let Some(partition) = model.nodes[*node].corrupt_tree
        {
            self.forget(partition);
        }
        let Observation::Tick { node, core, shard, divergences, .. } = observation else {
            return clear_on_restart(&mut self.0, observation);
        };
        let shard_id = (*node, *core);
        if self.0.get(&shard_id).is_none_or(|last| now.since(last.checked_at) >= INTERVAL) {
            self.check(model, shard_id, now, divergences, |partition, replica| shard.has_compared(partition, replica))?;
        }
        self.0.entry(shard_id).and_modify(|last| last.may_have_rewound |= shard.rewinds_trees());
        Ok(())
    }
}

impl DivergenceAge {
    /// Forgets the leaves of a partition whose digests may change and change back between two checks: removing a key
    /// can undo a repair, and a scrub corrects a corrupt tree.
    fn forget(&mut self, partition: Partition) {
        for last in self.0.values_mut() {
            last.leaves.retain(|(other, _), _| *other != partition);
        }
    }

    fn check(
        &mut self,
        model: &Model,
        shard_id: ShardId,
        now: Instant,
        reported: &[OutOfSync],
        has_compared: impl Fn(Partition, NodeId) -> bool,
    ) -> CheckResult {
        let node = &model.nodes[shard_id.0];
        let is_comparable =
            |last: &LastCheck| node.view_changed_at < last.checked_at && node.has_clock_run_since(last.checked_at);
        let before = self.0.remove(&shard_id).filter(is_comparable);
        let may_have_rewound = before.as_ref().is_some_and(|last| last.may_have_rewound);
        let max_rewind = if may_have_rewound { RECENT_CHANGE_RETENTION } else { Duration::ZERO };
        let (checked_at, before) = before.map_or((now, BTreeMap::new()), |last| (last.checked_at, last.leaves));
        let reported: BTreeMap<_, _> =
            reported.iter().map(|divergence| ((divergence.partition, divergence.replica), divergence.age)).collect();
        let pairs: BTreeSet<_> = reported.keys().chain(before.keys()).copied().collect();
        let mut leaves = BTreeMap::new();
        for pair in pairs {
            let known = before.get(&pair);
            let is_known = reported.contains_key(&pair) && has_compared(pair.0, pair.1);
            // A comparison that is rewound to before a leaf differed can match, and rightly ends an older divergence.
            let was_compared = |since: &Instant| {
                checked_at.since(*since) >= max_rewind
                    || reported.get(&pair).is_some_and(|age| *age >= now.since(*since))
            };
            let since = |leaf: Leaf| {
                let since = known.and_then(|known| known.get(&leaf)).copied().filter(was_compared);
                Some((leaf, since.or(is_known.then_some(now))?))
            };
            let differing: BTreeMap<Leaf, Instant> =
                differing_leaves(model, shard_id.0, pair).into_iter().filter_map(since).collect();
            let age = differing.values().min().map_or(Duration::ZERO, |since| now.since(*since));
            if let Some(reported) = reported.get(&pair)
                && *reported + TOLERANCE + model.config.max_rtt() + age / DRIFT_ONE_IN < age
            {
                let ((partition, replica), node) = (pair, shard_id.0);
                return fail(format!(
                    "n{node} reports that {partition:?} diverged from {replica} {reported:?} ago, expected {age:?}"
                ));
            }
            if !differing.is_empty() {
                leaves.insert(pair, differing);
            }
        }
        self.0.insert(shard_id, LastCheck { checked_at: now, may_have_rewound: false, leaves });
        Ok(())
    }
}

/// Returns the leaves in which the durable data of two replicas differs.
fn differing_leaves(model: &Model, node: NodeIndex, (partition, replica): (Partition, NodeId)) -> Vec<Leaf> {
    let Some(replica) = model.index_of(replica) else { return Vec::new() };
    if [node, replica].iter().any(|index| model.nodes[*index].corrupt_tree == Some(partition)) {
        return Vec::new();
    }
    let leaves = |index: NodeIndex| tree_of(model.ring, &model.nodes[index], partition).leaves(&[partition]);
    let both = leaves(node).into_iter().zip(leaves(replica)).enumerate();
    both.filter(|(_, (local, remote))| local != remote).map(|(leaf, (local, remote))| (leaf, local, remote)).collect()
}

/// Clears the state of a restarted node's shards.
fn clear_on_restart<T>(cores: &mut BTreeMap<ShardId, T>, observation: &Observation<'_>) -> CheckResult {
    if let Observation::Restarted { node, .. } = observation {
        cores.retain(|(index, _), _| index != node);
    }
    Ok(())
}

/// Checks that a shard charges its throttle for every key that it copies from or to another node.
pub(super) fn throttle(_: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Tick { node, stats, .. } = observation else { return Ok(()) };
    check_charged(*node, stats)
}

fn check_charged(node: NodeIndex, stats: &Stats) -> CheckResult {
    let keys = stats.transferred_keys + stats.repair_keys_pulled + stats.repair_keys_pushed;
    let charged: u64 = stats.background_bytes.iter().sum();
    let cost = (keys - stats.ingested_keys) * KEY_COST + ingest_cost(stats.ingested_keys, stats.transferred_bytes);
    if charged < cost {
        return fail(format!("n{node} has copied {keys} keys that cost {cost} bytes, but was charged only {charged}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{Fixture, dot, key, version, version_set};
    use super::*;

    const CORE: CoreId = CoreId(0);

    /// Returns a divergence that is waiting to be repaired.
    fn waiting_divergence(partition: Partition, replica: NodeId, age: Duration) -> OutOfSync {
        let state = RepairState::Waiting;
        OutOfSync { partition, replica, core: CORE, age, leaves: 1, is_outlier: false, unsuccessful_repairs: 0, state }
    }

    /// Whether the invariant lets `partitions` divergent partitions keep waiting while `repairs` other repairs run.
    fn may_wait(partitions: u16, repairs: u64) -> bool {
        let divergence = |n| waiting_divergence(Partition(n), NodeId(1), Duration::from_secs(60 - u64::from(n)));
        let divergences: Vec<OutOfSync> = (0..partitions).map(divergence).collect();
        let mut fairness = RepairFairness::default();
        let mut check = |repairs| fairness.check((0, CORE), Instant(0), &divergences[..], |_, _| repairs).is_ok();
        check(7) && check(7 + repairs)
    }

    #[test]
    fn divergence_waits_a_bounded_number_of_repairs() {
        assert!(may_wait(1, OLDEST_ONE_IN + SKIP_TOLERANCE) && !may_wait(1, OLDEST_ONE_IN + SKIP_TOLERANCE + 1));
        assert!(!may_wait(3, 3 * OLDEST_ONE_IN + SKIP_TOLERANCE), "the first of three partitions is the oldest");
    }

    #[test]
    fn divergence_waits_only_for_its_peer() {
        let may_wait = |sessions: Option<&[(Partition, Vec<Peer>)]>| {
            let mut isolation = RepairIsolation::default();
            let divergences = [waiting_divergence(Partition(3), NodeId(1), Duration::ZERO)];
            isolation.check((0, CORE), Instant(0), &divergences, sessions).unwrap();
            isolation.check((0, CORE), Instant(0) + 2 * MAX_IDLE, &divergences, sessions).is_ok()
        };
        let session_with = |partition, peer| vec![(Partition(partition), vec![(NodeId(peer), CORE)])];
        assert!(may_wait(None) && may_wait(Some(&session_with(5, 1))) && may_wait(Some(&session_with(3, 2))));
        assert!(!may_wait(Some(&session_with(5, 2))) && !may_wait(Some(&[])));
    }

    #[test]
    fn divergence_age_never_decreases() {
        let mut fixture = Fixture::new(2);
        let version = version(dot(1, 1), Some("a"));
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        let (partition, replica) = (fixture.model.ring.partition(&key()), fixture.model.nodes[1].id);
        let started_at = Instant(10_000_000);
        let check = |fixture: &Fixture, ages: [u64; 2]| {
            let mut age = DivergenceAge::default();
            let [first, second] =
                ages.map(|seconds| [waiting_divergence(partition, replica, Duration::from_secs(seconds))]);
            age.check(&fixture.model, (0, CORE), started_at, &first, |_, _| true).unwrap();
            age.check(&fixture.model, (0, CORE), started_at + 5 * INTERVAL, &second, |_, _| true).is_ok()
        };
        assert!(check(&fixture, [0, 5]) && !check(&fixture, [0, 3]));
        fixture.store(1, &version_set(&[(1, 1)], &[&version]));
        assert!(check(&fixture, [0, 3]), "the replicas are in sync");
    }

    #[test]
    fn copied_keys_are_charged_to_the_throttle() {
        let stats = |charged| {
            let mut stats = Stats { transferred_keys: 2, repair_keys_pulled: 1, ..Stats::default() };
            stats.background_bytes[0] = charged;
            stats
        };
        assert!(check_charged(0, &stats(3 * KEY_COST)).is_ok() && check_charged(0, &stats(3 * KEY_COST - 1)).is_err());
    }
}
