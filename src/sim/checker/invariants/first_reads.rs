//! If a node's copy of a partition may be missing acknowledged writes, the first read of each key waits for R + 1
//! replicas. The key then counts as verified for a few seconds only.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_protocol::VERIFICATION_TTL;
use sloop_protocol::limits::MAX_EXTRA_REPLICA_WAIT;
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{CoreId, Key};

use super::{Call, Checked, Instant, Invariant, Model, NodeIndex, Observation, about};

/// Time after a fault by which a replica responds again.
const QUIET: Duration = Duration::from_secs(5);

/// Tolerance for a shard that reads its clock once per tick, and for clock drift.
const SLACK: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct FirstReads {
    /// Per shard: the keys whose next read needs an extra response, and since when.
    keys: BTreeMap<(NodeIndex, CoreId), BTreeMap<Key, Instant>>,
    /// Per shard: the keys that count as verified, and since when.
    marks: BTreeMap<(NodeIndex, CoreId), BTreeMap<Key, (u32, Instant)>>,
    /// A read with too few responses, to be confirmed at the next observation of its shard.
    suspect: Option<((NodeIndex, CoreId), Key, u8)>,
}

impl Invariant for FirstReads {
    fn observe(&mut self, model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Core { node, core, shard, .. } => {
                self.check(model, now, (*node, *core), |key| shard.needs_extra_replica(key))?;
                return self.check_marks(model, now, (*node, *core), |key| shard.verification_of(key));
            }
            Observation::Answered { call, outcome: Ok(Reply::Read(found)) } => {
                self.answered(model, now, call, found);
            }
            Observation::Restarted { node, .. } => {
                self.keys.retain(|(index, _), _| index != node);
                self.marks.retain(|(index, _), _| index != node);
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
        place: (NodeIndex, CoreId),
        needs_more: impl Fn(&Key) -> bool,
    ) -> Checked {
        let cores = model.nodes[place.0].cores;
        let here = model.keys.keys().filter(|key| cores.core_of(model.ring.partition(key)) == place.1);
        let before = self.keys.remove(&place).unwrap_or_default();
        let since = |key: &Key| (key.clone(), before.get(key).copied().unwrap_or(now));
        let keys: BTreeMap<Key, Instant> = here.filter(|key| needs_more(key)).map(since).collect();
        let suspect = self.suspect.take_if(|(at, ..)| *at == place);
        let confirmed = suspect.filter(|(_, key, _)| keys.contains_key(key));
        self.keys.insert(place, keys);
        match confirmed {
            Some(((node, _), key, owners)) => {
                about(&key, format!("n{node} may lack writes of it, and only {owners} owners answer a first read"))
            }
            None => Ok(()),
        }
    }

    /// Checks that no key stays verified for longer than a few seconds, because it may fall behind again.
    fn check_marks(
        &mut self,
        model: &Model,
        now: Instant,
        place: (NodeIndex, CoreId),
        mark_of: impl Fn(&Key) -> Option<u32>,
    ) -> Checked {
        let before = self.marks.remove(&place).unwrap_or_default();
        let mut marks = BTreeMap::new();
        for (key, mark) in model.keys.keys().filter_map(|key| Some((key, mark_of(key)?))) {
            let since = before.get(key).filter(|(old, _)| *old == mark).map_or(now, |(_, since)| *since);
            if now.since(since) > MARK_MAX_AGE + SLACK {
                return about(key, format!("n{} has treated its copy as up to date for too long", place.0));
            }
            marks.insert(key.clone(), (mark, since));
        }
        self.marks.insert(place, marks);
        Ok(())
    }

    /// Flags a read with too few responses, provided that all other replicas are healthy.
    fn answered(&mut self, model: &Model, now: Instant, call: &Call, found: &ReadResult) {
        let (key, level, wanted) = (call.key(), found.quorum, model.config.wanted);
        let is_below = level.n == wanted.n && level.required + wanted.w <= wanted.n && level.replicas <= level.required;
        let longest = MAX_EXTRA_REPLICA_WAIT.min(call.request.timeout());
        let is_soon = now.since(call.begun) < longest * 3 / 4;
        let node = &model.nodes[call.node];
        let partition = model.ring.partition(key);
        let place = (call.node, node.cores.core_of(partition));
        let is_due = self.keys.get(&place).and_then(|keys| keys.get(key)).is_some_and(|since| *since <= call.begun);
        if !is_below || !is_soon || !is_due || call.request.options().max_staleness_ms.is_some() {
            return;
        }
        let Some(view) = &node.view else { return };
        let is_well = |index: usize| model.nodes[index].is_well_since(call.begun, QUIET);
        let mut others = view.layout.replicas(partition).filter(|owner| *owner != node.id);
        if model.changed_at + QUIET < call.begun && others.all(|owner| model.at(owner).is_some_and(is_well)) {
            self.suspect = Some((place, key.clone(), level.replicas));
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::QuorumReport;

    use super::super::fixture::{Fixture, dot, found, get, key};
    use super::*;

    const BEGUN: Instant = Instant(20_000_000);

    /// Whether a read with R = 1 may be answered by `replicas` nodes, given the shard's state before and after it.
    fn may_answer(owners: u8, took: Duration, needs_more: [bool; 2]) -> bool {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        let place = (0, fixture.model.nodes[0].cores.core_of(fixture.model.ring.partition(&key())));
        let mut reply = found(fixture.context_key, &[], 1);
        reply.quorum = QuorumReport { n: 3, required: 1, replicas: owners, ..reply.quorum };
        let call = Call { begun: BEGUN, ..fixture.call(get()) };
        let mut reads = FirstReads::default();
        reads.check(&fixture.model, BEGUN, place, |_| needs_more[0]).unwrap();
        reads.answered(&fixture.model, BEGUN + took, &call, &reply);
        reads.check(&fixture.model, BEGUN + took, place, |_| needs_more[1]).is_ok()
    }

    #[test]
    fn a_key_counts_as_up_to_date_for_some_seconds() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        let may_stay = |marks: [u32; 2]| {
            let mut reads = FirstReads::default();
            let mut check = |at, mark| reads.check_marks(&fixture.model, at, (0, CoreId(0)), |_| Some(mark)).is_ok();
            check(BEGUN, marks[0]) && check(BEGUN + 2 * VERIFICATION_TTL, marks[1])
        };
        assert!(may_stay([1, 3]) && !may_stay([1, 1]));
    }

    #[test]
    fn a_copy_that_may_be_behind_answers_alone_only_if_the_others_are_late() {
        let soon = Duration::from_millis(2);
        assert!(!may_answer(1, soon, [true, true]));
        assert!(may_answer(2, soon, [true, true]) && may_answer(1, MAX_EXTRA_REPLICA_WAIT, [true, true]));
        assert!(may_answer(1, soon, [false, true]) && may_answer(1, soon, [true, false]));
    }
}
