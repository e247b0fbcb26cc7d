//! First reads: if a node's copy of a partition may be missing acknowledged writes, the first read of each key waits
//! for R + 1 replicas. The key is then *verified*, so reads need only R replicas, but only for a few seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_replication::VERIFICATION_TTL;
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::timeouts::EXTRA_REPLICA_WAIT;
use sloop_wire::types::{CoreId, Key};

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// Time after a fault by which a replica responds again.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Tolerance for a shard that reads its clock once per tick, and for clock drift.
const TOLERANCE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct FirstReads {
    /// For each shard, the keys whose next read needs an extra response, with the time when that was first observed.
    keys: BTreeMap<(NodeIndex, CoreId), BTreeMap<Key, Instant>>,
    /// For each shard, the verified keys, with the id of the verification and the time when it was first observed.
    verifications: BTreeMap<(NodeIndex, CoreId), BTreeMap<Key, (u32, Instant)>>,
    /// A read that had too few responses. It is a violation if its key still needs an extra response at the shard's
    /// next tick.
    suspect: Option<((NodeIndex, CoreId), Key, u8)>,
}

impl Invariant for FirstReads {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Tick { node, core, shard, .. } => {
                self.check(model, now, (*node, *core), |key| shard.needs_extra_replica(key))?;
                return self.check_verification_expiry(model, now, (*node, *core), |key| shard.verification_tag(key));
            }
            Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => {
                self.on_reply(model, now, call, result);
            }
            Observation::Restarted { node, .. } => {
                self.keys.retain(|(index, _), _| index != node);
                self.verifications.retain(|(index, _), _| index != node);
                self.suspect.take_if(|((index, _), ..)| index == node);
            }
            _ => {}
        }
        Ok(())
    }
}

impl FirstReads {
    fn check(
        &mut self,
        model: &Model,
        now: Instant,
        shard_id: (NodeIndex, CoreId),
        needs_extra_replica: impl Fn(&Key) -> bool,
    ) -> CheckResult {
        let cores = model.nodes[shard_id.0].cores;
        let shard_keys = model.keys.keys().filter(|key| cores.core_of(model.ring.partition(key)) == shard_id.1);
        let before = self.keys.remove(&shard_id).unwrap_or_default();
        let since = |key: &Key| (key.clone(), before.get(key).copied().unwrap_or(now));
        let keys: BTreeMap<Key, Instant> = shard_keys.filter(|key| needs_extra_replica(key)).map(since).collect();
        let suspect = self.suspect.take_if(|(id, ..)| *id == shard_id);
        let confirmed = suspect.filter(|(_, key, _)| keys.contains_key(key));
        self.keys.insert(shard_id, keys);
        match confirmed {
            Some(((node, _), key, replicas)) => fail_on_key(
                &key,
                format!("n{node} may be missing writes, but a first read used only {replicas} replicas"),
            ),
            None => Ok(()),
        }
    }

    /// Checks that no key stays verified for longer than a few seconds, because the local copy may become stale again.
    fn check_verification_expiry(
        &mut self,
        model: &Model,
        now: Instant,
        shard_id: (NodeIndex, CoreId),
        tag_of: impl Fn(&Key) -> Option<u32>,
    ) -> CheckResult {
        let before = self.verifications.remove(&shard_id).unwrap_or_default();
        let mut verifications = BTreeMap::new();
        for (key, tag) in model.keys.keys().filter_map(|key| Some((key, tag_of(key)?))) {
            let since = before.get(key).filter(|(old, _)| *old == tag).map_or(now, |(_, since)| *since);
            if now.since(since) > VERIFICATION_TTL + TOLERANCE && model.nodes[shard_id.0].has_clock_run_since(since) {
                return fail_on_key(key, format!("n{} has treated the key as verified for too long", shard_id.0));
            }
            verifications.insert(key.clone(), (tag, since));
        }
        self.verifications.insert(shard_id, verifications);
        Ok(())
    }

    /// Marks a read with too few responses as suspect, provided that all other replicas are healthy.
    fn on_reply(&mut self, model: &Model, now: Instant, call: &Call, result: &ReadResult) {
        let (key, quorum, replication) = (call.key(), result.quorum, model.config.replication);
        // A local quorum never waits for an extra replica, which may be in another region.
        let lacks_extra_response = !call.is_local()
            && quorum.n == replication.n
            && quorum.required + replication.w <= replication.n
            && quorum.replicas <= quorum.required;
        let max_wait = EXTRA_REPLICA_WAIT.min(call.request.timeout());
        let is_early = now.since(call.started_at) < max_wait * 3 / 4;
        let node = &model.nodes[call.node];
        let partition = model.ring.partition(key);
        let shard_id = (call.node, node.cores.core_of(partition));
        let is_due =
            self.keys.get(&shard_id).and_then(|keys| keys.get(key)).is_some_and(|since| *since <= call.started_at);
        if !lacks_extra_response || !is_early || !is_due || call.request.options().max_staleness_ms.is_some() {
            return;
        }
        let Some(view) = &node.view else { return };
        let is_healthy = |index: usize| model.nodes[index].is_healthy_since(call.started_at, QUIET_PERIOD);
        let mut others = view.layout.replicas(partition).filter(|replica| *replica != node.id);
        let readable_replicas = quorum.n - u8::from(node.has_failing_store);
        if model.changed_at + QUIET_PERIOD < call.started_at
            && quorum.replicas < readable_replicas
            && others.all(|replica| model.index_of(replica).is_some_and(is_healthy))
        {
            self.suspect = Some((shard_id, key.clone(), quorum.replicas));
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::QuorumReport;

    use super::super::fixture::{Fixture, found, get, key};
    use super::*;

    const STARTED_AT: Instant = Instant(20_000_000);

    /// Whether the invariant accepts a read with R = 1 and `replicas` responses. `needs_extra_replica` says whether
    /// the key needed an extra response before and after the read.
    fn may_reply(replicas: u8, latency: Duration, needs_extra_replica: [bool; 2]) -> bool {
        let fixture = Fixture::new(3);
        let shard_id = (0, fixture.model.nodes[0].cores.core_of(fixture.model.ring.partition(&key())));
        let mut reply = found(fixture.context_key, &[], 1);
        reply.quorum = QuorumReport { n: 3, required: 1, replicas, ..reply.quorum };
        let call = Call { started_at: STARTED_AT, ..fixture.call(get()) };
        let mut reads = FirstReads::default();
        reads.check(&fixture.model, STARTED_AT, shard_id, |_| needs_extra_replica[0]).unwrap();
        reads.on_reply(&fixture.model, STARTED_AT + latency, &call, &reply);
        reads.check(&fixture.model, STARTED_AT + latency, shard_id, |_| needs_extra_replica[1]).is_ok()
    }

    #[test]
    fn key_stays_verified_only_briefly() {
        let fixture = Fixture::new(3);
        let may_stay = |verifications: [u32; 2]| {
            let mut reads = FirstReads::default();
            let mut check =
                |now, tag| reads.check_verification_expiry(&fixture.model, now, (0, CoreId(0)), |_| Some(tag)).is_ok();
            check(STARTED_AT, verifications[0]) && check(STARTED_AT + 2 * VERIFICATION_TTL, verifications[1])
        };
        assert!(may_stay([1, 3]) && !may_stay([1, 1]));
    }

    #[test]
    fn divergent_replica_replies_alone_only_after_waiting() {
        let soon = Duration::from_millis(2);
        assert!(!may_reply(1, soon, [true, true]));
        assert!(may_reply(2, soon, [true, true]) && may_reply(1, EXTRA_REPLICA_WAIT, [true, true]));
        assert!(may_reply(1, soon, [false, true]) && may_reply(1, soon, [true, false]));
    }
}
