//! Catching up. A consumer that has been told that it has caught up, and a dump that has passed a barrier, reflect
//! every write that was acknowledged with the default W or more before they asked. That includes sloppy writes.
//!
//! The fault injector destroys one copy at a time, which only matters if the quorum was 1. The guarantees have one
//! exception: a copy that counted towards the quorum although corruption had already destroyed it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::causality::Context;
use sloop_replication::io::Mutation;
use sloop_replication::quorum::Quorums;
use sloop_replication::ring::Layout;
use sloop_wire::message::{Outcome, ReadResult, Reply};
use sloop_wire::types::{Dot, Key};

use super::staleness::is_hidden;
use super::{
    Call, CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, NodeModel, Observation, fail_on_key,
};
use crate::checker::observation::FeedEvent;

#[derive(Default)]
pub(super) struct CatchUp {
    acked: BTreeMap<Key, BTreeMap<Dot, AckedWrite>>,
    created_at: BTreeMap<Dot, Instant>,
    /// The values that neither expire nor have been replaced, whose keys a listing must therefore have.
    lasting: BTreeMap<Key, BTreeSet<Dot>>,
    /// The consumer's last get of each key and when it started. The result is `None` if the key was unreadable.
    copy: BTreeMap<Key, (Instant, Option<ReadResult>)>,
    /// The writes that the last get of each key could lack, because garbage collection was hiding the key.
    hidden: BTreeMap<Key, BTreeSet<Dot>>,
    /// When the consumer last started without a cursor.
    started_at: Instant,
    checked_sloppy_writes: usize,
}

#[derive(Clone, Copy)]
struct AckedWrite {
    started_at: Instant,
    acked_at: Instant,
    required: u8,
    is_full: bool,
    /// Whether its quorum was at least the default of the layout that was in use when it was acknowledged.
    meets_default: bool,
}

impl Invariant for CatchUp {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        if model.config.change_retention.is_none() {
            return Ok(());
        }
        match observation {
            Observation::Appended { append, .. } if !append.key.is_linearizable() => {
                let Mutation::Merge { incoming, merged, .. } = &append.mutation else { return Ok(()) };
                let lasting = self.lasting.entry(append.key.clone()).or_default();
                for version in incoming.as_slice() {
                    if let Entry::Vacant(created_at) = self.created_at.entry(version.dot) {
                        created_at.insert(now);
                        if version.value.is_some() && version.expires_at().is_none() && !version.is_of_fields() {
                            lasting.insert(version.dot);
                        }
                    }
                }
                let is_kept = |dot: Dot| merged.as_slice().iter().any(|version| version.dot == dot);
                lasting.retain(|dot| !merged.history().covers(*dot) || is_kept(*dot));
            }
            Observation::Received { call, outcome: Some(outcome) } => self.on_received(model, now, call, outcome),
            Observation::Feed(event) => return self.on_event(model, now, event),
            _ => {}
        }
        Ok(())
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        coverage.add_hits(CoveragePoint::CheckedSloppyCatchUp, self.checked_sloppy_writes);
    }
}

impl CatchUp {
    fn on_received(&mut self, model: &Model, now: Instant, call: &Call, outcome: &Outcome) {
        if let Ok(Reply::Write(written)) = outcome
            && !call.is_linearizable()
            && model.copies_lost_in_flight(call, written.dot) == 0
        {
            let (required, is_full) = (written.quorum.required, model.is_replica_acknowledged(call, written));
            let quorums = model.nodes[call.node].view.as_ref().map(|view| Quorums::of(&view.layout));
            let is_local = |quorums: Quorums| quorums.is_local_write(call.request.options().quorum);
            let meets_default =
                quorums.is_some_and(|it| if is_local(it) { it.has_local_writes } else { required >= it.w });
            if call.is_local() && !meets_default {
                return;
            }
            let write = AckedWrite { started_at: call.started_at, acked_at: now, required, is_full, meets_default };
            self.acked.entry(call.key().clone()).or_default().entry(written.dot).or_insert(write);
        }
    }

    fn on_event(&mut self, model: &Model, now: Instant, event: &FeedEvent<'_>) -> CheckResult {
        match *event {
            FeedEvent::Page { from: "", .. } => {
                self.copy.clear();
                self.started_at = now;
            }
            FeedEvent::Read { key, started_at, found } => {
                let dots = self.acked.get(key).into_iter().flat_map(BTreeMap::keys).copied();
                let hidden = dots.filter(|dot| found.is_some_and(|found| hides(model, key, found, *dot))).collect();
                self.hidden.insert(key.clone(), hidden);
                self.copy.insert(key.clone(), (started_at, found.cloned()));
            }
            FeedEvent::Proven { asked_at } => {
                for (key, _) in model.client_keys() {
                    self.check_copy(model, key, asked_at)?;
                }
            }
            // During a layout change, only the gets tell which replicas matter.
            FeedEvent::Passed { node, asked_at } if model.changed_at < asked_at && !model.is_changing() => {
                let Some(view) = &model.nodes[node].view else { return Ok(()) };
                for key in model.keys.keys() {
                    for dot in self.required_writes(model, key, asked_at) {
                        if !has_half(model, &view.layout, key, dot) {
                            return fail_on_key(key, format!("after a barrier, most replicas lack {dot}"));
                        }
                    }
                }
            }
            FeedEvent::Dumped { key, asked_at, found } => {
                for dot in self.required_writes(model, key, asked_at) {
                    if !covers(model, key, found, dot) && !hides(model, key, found, dot) {
                        return fail_on_key(key, format!("a get after a barrier misses {dot}"));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_copy(&mut self, model: &Model, key: &Key, asked_at: Instant) -> CheckResult {
        let required = self.required_writes(model, key, asked_at);
        let copied = self.copy.get(key);
        if copied.is_some_and(|(_, found)| found.is_none()) {
            return Ok(());
        }
        let found = copied.and_then(|(_, found)| found.as_ref());
        for chosen in model.keys[key].register.chosen().filter(|chosen| chosen.proposed_at > self.started_at) {
            let (chosen_at, revision) = (chosen.chosen_at.expect("it was chosen"), chosen.register().revision);
            let is_reflected = copied.is_some_and(|(read_at, _)| *read_at >= chosen_at)
                || found
                    .is_some_and(|it| it.revision() >= revision || (it.siblings.is_empty() && !chosen.is_permanent()));
            if chosen_at < asked_at && !is_reflected {
                return fail_on_key(key, format!("a consumer that has caught up misses revision {revision}"));
            }
        }
        for dot in required {
            let is_reflected = match found {
                Some(found) => covers(model, key, found, dot) || self.hidden[key].contains(&dot),
                // The listing has omitted the key, which is right if it had no value.
                None => {
                    self.created_at.get(&dot) <= Some(&self.started_at)
                        && !self.lasting.get(key).is_some_and(|lasting| lasting.contains(&dot))
                }
            };
            if !is_reflected {
                return fail_on_key(key, format!("a consumer that has caught up misses {dot}"));
            }
        }
        Ok(())
    }

    /// Returns the writes to an ordinary key that a reader must reflect if it has asked at this time.
    fn required_writes(&mut self, model: &Model, key: &Key, asked_at: Instant) -> Vec<Dot> {
        let default_w = model.replication_factors.iter().map(|n| model.config.replication_with(*n).w).max();
        let mut required = Vec::new();
        for (&dot, write) in self.acked.get(key).into_iter().flatten() {
            let has_lost_copy = |node: &NodeModel| {
                (node.is_removed || node.lost_data_at >= write.started_at) && node.has_seen(key, dot)
            };
            let is_durable = write.required > 1 || !model.nodes.iter().any(has_lost_copy);
            let has_same_layout = model.changed_at < write.started_at && !model.is_changing();
            if write.acked_at < asked_at
                && (Some(write.required) >= default_w || (write.meets_default && has_same_layout))
                && is_durable
                && !model.keys[key].purged.contains(&dot)
            {
                self.checked_sloppy_writes += usize::from(!write.is_full);
                required.push(dot);
            }
        }
        required
    }
}

/// Returns whether half of a key's replicas have stored a version.
fn has_half(model: &Model, layout: &Layout, key: &Key, dot: Dot) -> bool {
    let replicas = layout.replicas(model.ring.partition(key)).filter_map(|id| model.index_of(id));
    let copies = replicas.filter(|index| model.nodes[*index].has_seen(key, dot));
    copies.count() >= layout.replica_count().div_ceil(2)
}

fn hides(model: &Model, key: &Key, found: &ReadResult, dot: Dot) -> bool {
    let returned = || Context::decode(&found.context, model.config.context_key, key).expect("a node has issued it");
    found.siblings.is_empty() && is_hidden(model, key, &returned(), dot, found.quorum.n)
}

fn covers(model: &Model, key: &Key, found: &ReadResult, dot: Dot) -> bool {
    Context::decode(&found.context, model.config.context_key, key).expect("a node has issued it").history().covers(dot)
}
