//! The change feed. A consumer keeps a copy of all keys, for which three things must hold:
//!
//! 1. After a complete page, the copy reflects every earlier full write, unless a log was lost meanwhile.
//! 2. In a quiescent cluster, the copy equals the data, unless a majority of a key's replicas has left or lost its log.
//! 3. A cursor expires only if a majority of N logs was lost, and a key is reported again only if it has changed, was
//!    lost, or has reached a replica late.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::causality::{CausalHistory, Context};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Mutation};
use sloop_replication::quorum::Quorums;
use sloop_replication::ring::{Standing, View};
use sloop_wire::message::{ChangedKeys, ReadResult, Sibling};
use sloop_wire::types::{Dot, Key, NodeId};

use super::{
    CheckResult, Coverage, CoveragePoint, Instant, Invariant, KeyModel, Model, Observation, fail, fail_on_key,
};
use crate::checker::observation::FeedEvent;

#[derive(Default)]
pub(super) struct Changes {
    /// The consumer's last get of each key.
    copy: BTreeMap<Key, CopiedKey>,
    /// When each version was created.
    created_at: BTreeMap<Dot, Instant>,
    /// When a node last stored or removed each key.
    stored_at: BTreeMap<Key, Instant>,
    /// The last record of each node and key, if it is a change that is not durable yet.
    unsynced: BTreeMap<(usize, Key), Lsn>,
    /// When the consumer last started without a cursor.
    started_at: Instant,
    /// Only the writes that were created after this time are certain to be reflected after a complete page.
    reliable_since: Instant,
    /// Whether a log was lost since the last complete page.
    has_new_loss: bool,
    /// When the page was requested with which the consumer last caught up.
    caught_up_at: Instant,
    /// The keys that have changed since then, or `None` if any key may be reported.
    changed: Option<BTreeSet<Key>>,
    losses: Losses,
    /// The losses before the consumer last caught up, which the audit that follows has to allow for.
    earlier_losses: Losses,
    /// The newest generation of each node, and whether it was removed.
    records: BTreeMap<NodeId, (u32, bool)>,
    checked_pages: usize,
    checked_keys: usize,
}

struct CopiedKey {
    started_at: Instant,
    /// `None` if the key was unreadable.
    found: Option<ReadResult>,
}

/// What may have kept reports from the consumer since it last caught up.
#[derive(Default)]
struct Losses {
    /// The nodes that have left, or have lost a part of their log, and when that last happened.
    logs: BTreeMap<NodeId, Instant>,
    /// Number of logs that a new cursor has skipped.
    skipped: usize,
    /// The lowest number of replicas in any layout.
    replicas: Option<u8>,
}

impl Losses {
    /// Returns whether the logs that were lost after `since` can be a majority.
    fn has_majority(&self, since: Instant) -> bool {
        let lost = self.logs.values().filter(|time| **time >= since).count();
        lost + self.skipped > usize::from(self.replicas.unwrap_or(1) / 2)
    }
}

impl Invariant for Changes {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        if model.config.change_retention.is_none() {
            return Ok(());
        }
        match observation {
            Observation::Appended { node, append, is_new, .. } => self.on_append(model, now, *node, append, *is_new),
            Observation::Durable { node, append, .. } => {
                self.stored_at.insert(append.key.clone(), now);
                if let Entry::Occupied(unsynced) = self.unsynced.entry((*node, append.key.clone()))
                    && *unsynced.get() <= append.lsn
                {
                    unsynced.remove();
                }
            }
            Observation::ViewChanged { view, .. } => self.on_view(now, view),
            Observation::Feed(event) => return self.on_event(model, now, event),
            _ => {}
        }
        Ok(())
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        coverage.add_hits(CoveragePoint::CheckedChangePage, self.checked_pages);
        coverage.add_hits(CoveragePoint::CheckedCopiedKey, self.checked_keys);
    }
}

impl Changes {
    fn on_append(&mut self, model: &Model, now: Instant, node: usize, append: &Append, is_new: bool) {
        if let Mutation::Merge { incoming, .. } = &append.mutation {
            for version in incoming.as_slice() {
                self.created_at.entry(version.dot).or_insert(now);
            }
        }
        // Garbage collection drops expired values and fields without a new version.
        let may_expire = model.nodes[node].data.get(&append.key).is_some_and(|stored| {
            stored.has_expiring_fields() || stored.as_slice().iter().any(|version| version.expires_at().is_some())
        });
        let stored = &model.nodes[node];
        let is_restored = !stored.data.contains_key(&append.key)
            && (stored.missing.contains(&model.ring.partition(&append.key))
                || (stored.lost_data_at > Instant(0) && stored.dropped.contains_key(&append.key)));
        // Even in a quiescent cluster, a get proposes a register, which a replica with a higher promise gets later.
        let is_late_copy = append.key.is_linearizable()
            && !append.is_transfer()
            && matches!(&append.mutation, Mutation::Merge { incoming, .. }
                if stored.data.get(&append.key).is_some_and(|old| old.rank() < incoming.rank()));
        if is_new || may_expire || is_restored || is_late_copy {
            self.unsynced.insert((node, append.key.clone()), append.lsn);
            if let Some(changed) = &mut self.changed {
                changed.insert(append.key.clone());
            }
        }
    }

    fn on_view(&mut self, now: Instant, view: &View) {
        for record in view.records.iter() {
            let state = (record.generation, record.standing == Standing::Removed);
            let known = self.records.entry(record.node).or_default();
            if state > *known {
                *known = state;
                self.on_loss(now, record.node);
            }
        }
        let replicas = view.write_layouts().map(|layout| Quorums::of(layout).n);
        self.losses.replicas = replicas.chain(self.losses.replicas).min();
    }

    fn on_loss(&mut self, now: Instant, node: NodeId) {
        self.losses.logs.insert(node, now);
        self.has_new_loss = true;
    }

    fn on_event(&mut self, model: &Model, now: Instant, event: &FeedEvent<'_>) -> CheckResult {
        match *event {
            FeedEvent::Page { page, from } => return self.on_page(now, page, from.is_empty()),
            FeedEvent::Read { key, started_at, found } => {
                self.copy.insert(key.clone(), CopiedKey { started_at, found: found.cloned() });
            }
            FeedEvent::Complete { requested_at } => {
                if std::mem::take(&mut self.has_new_loss) {
                    self.reliable_since = now;
                }
                self.checked_pages += 1;
                for (key, key_model) in model.client_keys() {
                    self.check_writes(model, key, key_model, requested_at)?;
                }
            }
            FeedEvent::CaughtUp { requested_at } => {
                self.caught_up_at = requested_at;
                let is_recent = |(_, stored_at): &(&Key, &Instant)| **stored_at >= requested_at;
                let recent = self.stored_at.iter().filter(is_recent).map(|(key, _)| key);
                self.changed = Some(recent.chain(self.unsynced.keys().map(|(_, key)| key)).cloned().collect());
                self.earlier_losses = std::mem::take(&mut self.losses);
                for view in model.nodes.iter().filter(|node| node.is_alive).filter_map(|node| node.view.as_ref()) {
                    self.on_view(now, view);
                }
            }
            FeedEvent::Audited { key, found: Some(found) } => return self.check_copy(model, key, found),
            FeedEvent::Expired if !self.losses.has_majority(Instant(0)) => {
                return fail(format!("a cursor has expired, although only {:?} have lost logs", self.losses.logs));
            }
            FeedEvent::Audited { found: None, .. } | FeedEvent::Expired => {}
            FeedEvent::Proven { .. } | FeedEvent::Passed { .. } | FeedEvent::Dumped { .. } => {}
            FeedEvent::LogLost { node, has_fault: false } => return fail(format!("n{node} has lost its change log")),
            FeedEvent::LogLost { node, has_fault: true } => {
                self.on_loss(now, model.nodes[node].id);
                self.changed = None;
            }
        }
        Ok(())
    }

    fn on_page(&mut self, now: Instant, page: &ChangedKeys, is_first: bool) -> CheckResult {
        if is_first {
            self.copy.clear();
            self.changed = None;
            self.started_at = now;
            self.reliable_since = now;
            self.has_new_loss |= page.unresponsive > 0;
            self.losses.skipped = page.unresponsive.into();
        }
        match self.changed.as_ref().and_then(|changed| page.keys.iter().find(|key| !changed.contains(*key))) {
            Some(key) => fail_on_key(key, "the key is reported again, although it has not changed"),
            None => Ok(()),
        }
    }

    /// Checks that the copy of a key reflects the writes that were acknowledged before a complete page was requested.
    fn check_writes(&self, model: &Model, key: &Key, key_model: &KeyModel, requested_at: Instant) -> CheckResult {
        let copied = self.copy.get(key);
        let is_read_since = |time| copied.is_some_and(|copied| copied.started_at >= time || copied.found.is_none());
        let found = copied.and_then(|copied| copied.found.as_ref());
        for chosen in key_model.register.chosen().filter(|chosen| chosen.proposed_at > self.reliable_since) {
            let chosen_at = chosen.chosen_at.expect("it was chosen");
            let is_reflected = found.is_some_and(|found| {
                found.revision() >= chosen.register().revision || (found.siblings.is_empty() && !chosen.is_permanent())
            });
            if chosen_at < requested_at && !is_read_since(chosen_at) && !is_reflected {
                return fail_on_key(key, format!("a complete page misses revision {}", chosen.register().revision));
            }
        }
        let n = model.replication_factors.last().copied().unwrap_or(1);
        for (_, acked) in key_model.acked_in(&model.config, n).filter(|(w, _)| w + n / 2 + 1 > n) {
            for (dot, &acked_at) in acked {
                if acked_at < requested_at
                    && self.created_at.get(dot).is_some_and(|created_at| *created_at > self.reliable_since)
                    && !is_read_since(acked_at)
                    && !key_model.purged.contains(dot)
                    && !found.is_some_and(|found| history(model, key, found).covers(*dot))
                {
                    return fail_on_key(key, format!("a complete page misses {dot}"));
                }
            }
        }
        Ok(())
    }

    /// Compares the copy of a key with a get. Values that expire are reported only once they have been collected.
    fn check_copy(&mut self, model: &Model, key: &Key, found: &ReadResult) -> CheckResult {
        let copied = self.copy.get(key);
        if copied.is_some_and(|copied| copied.found.is_none())
            || self.stored_at.get(key) >= Some(&self.caught_up_at)
            || self.earlier_losses.has_majority(self.started_at)
        {
            return Ok(());
        }
        let ours = copied.and_then(|copied| copied.found.as_ref());
        if let Some((copied, ours)) = copied.zip(ours)
            && !key.is_linearizable()
            && model.nodes.iter().any(|node| node.lost_data_at > copied.started_at || node.is_removed)
        {
            let (ours, theirs) = (history(model, key, ours), history(model, key, found));
            let KeyModel { dots, purged, .. } = &model.keys[key];
            // The consumer has read a write whose only copies were then destroyed.
            if dots.difference(purged).any(|dot| ours.covers(*dot) && !theirs.covers(*dot)) {
                return Ok(());
            }
        }
        let is_collected = model.nodes.iter().all(|node| node.is_removed || !node.data.contains_key(key));
        let values = |siblings: &[Sibling]| -> BTreeSet<_> {
            let lasting = siblings.iter().filter(|sibling| is_collected || sibling.expires_at.is_none());
            lasting.map(|sibling| (sibling.field.clone(), sibling.value.clone())).collect()
        };
        let (ours, theirs) = (values(ours.map_or(&[], |ours| &ours.siblings)), values(&found.siblings));
        self.checked_keys += 1;
        if ours == theirs { Ok(()) } else { fail_on_key(key, format!("the copy has {ours:?}, but the key {theirs:?}")) }
    }
}

fn history(model: &Model, key: &Key, found: &ReadResult) -> CausalHistory {
    Context::decode(&found.context, model.config.context_key, key).expect("a node has issued it").history().clone()
}
