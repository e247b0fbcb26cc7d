//! Blind writes: a put without a context replaces every value that was acknowledged before the put started, if the two
//! write quorums overlap. No read from R replicas returns such a value afterwards, and no replica holds it when the
//! cluster is quiescent.

use std::collections::BTreeMap;

use sloop_protocol::causality::Version;
use sloop_wire::message::{Put, ReadResult, Reply, Request, WriteMode, WriteResult};
use sloop_wire::types::{Dot, Key, Value};

use super::{Call, CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

#[derive(Default)]
pub(super) struct Overwritten {
    /// For each put without a context, identified by its value, the number of writes that had been acknowledged before
    /// its first attempt.
    started: BTreeMap<Value, u64>,
    overwrites: BTreeMap<(Key, Dot), Overwrite>,
}

/// The acknowledged put that must have replaced a value.
struct Overwrite {
    dot: Dot,
    w: u8,
    /// The region of the put's local quorum, if it had one.
    region: Option<String>,
    /// The put's position among all acknowledged writes, starting at 1.
    number: u64,
}

impl Invariant for Overwritten {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Received { call, outcome } => {
                if let Some(put) = blind_put(call) {
                    let attempts = model
                        .calls
                        .values()
                        .filter(|other| blind_put(other).is_some_and(|other| other.value == put.value));
                    let earliest = attempts.map(|other| other.acknowledged).fold(call.acknowledged, u64::min);
                    let started = *self.started.entry(put.value.clone()).or_insert(earliest);
                    if let Some(Ok(Reply::Write(written))) = outcome {
                        self.on_acknowledged(model, call, started, written);
                    }
                }
                Ok(())
            }
            Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => self.check_read(model, call, result),
            Observation::Quiescent(quiescent) => {
                quiescent.stored_versions(model).try_for_each(|(key, replica, versions)| {
                    for (version, _) in versions.with_values() {
                        if let Some(overwrite) = self.overwrites.get(&(key.clone(), version.dot)) {
                            return fail_on_key(
                                key,
                                format!("n{replica} stores {}, which the put {} missed", version.dot, overwrite.dot),
                            );
                        }
                    }
                    Ok(())
                })
            }
            _ => Ok(()),
        }
    }
}

impl Overwritten {
    fn on_acknowledged(&mut self, model: &Model, call: &Call, started: u64, written: &WriteResult) {
        let (key, key_model) = model.key_of(call);
        let (history, quorum) = (&key_model.history, written.quorum);
        let duplicates: Vec<Dot> = history.duplicates(written.dot).chain([written.dot]).collect();
        let mut others = history.versions().iter().filter(|(dot, _)| !duplicates.contains(dot));
        let is_replaced =
            others.any(|(_, other)| duplicates.iter().any(|duplicate| other.author.saw.contains(duplicate)));
        if !model.is_replica_acknowledged(call, written)
            || model.losses > 0
            || is_replaced
            || model.overlaps_resize(call)
        {
            return;
        }
        // A retried put only has to replace values whose timestamps are older than its first attempt.
        let versions =
            || duplicates.iter().filter_map(|duplicate| history.get(*duplicate)).map(|created| &created.version);
        let is_retried = written.deduplicated
            || versions().any(Version::is_retry)
            || (written.incomplete && written.superseded.is_empty());
        let cutoff = if is_retried { versions().map(|version| version.written_at).min() } else { None };
        let w = if call.is_local() { 1 } else { quorum.required };
        for (_, acked) in model.visible_to(call, key_model, (w, quorum.n)) {
            for (dot, _) in
                acked.dots.iter().filter(|(dot, (_, number))| *number <= started && !duplicates.contains(dot))
            {
                if history.get(*dot).is_some_and(|old| cutoff.is_none_or(|cutoff| old.version.written_at < cutoff)) {
                    let region = model.region_of(call).map(str::to_owned);
                    let overwrite = Overwrite { dot: written.dot, w, region, number: model.acknowledged + 1 };
                    self.overwrites.entry((key.clone(), *dot)).or_insert(overwrite);
                }
            }
        }
    }

    fn check_read(&self, model: &Model, call: &Call, result: &ReadResult) -> CheckResult {
        let region = if result.quorum.degraded { None } else { model.region_of(call) };
        let r = result.quorum.required.min(result.quorum.replicas);
        for sibling in &result.siblings {
            if let Some(overwrite) = self.overwrites.get(&(call.key().clone(), sibling.dot))
                && overwrite.number <= call.acknowledged
                && (r + overwrite.w > result.quorum.n || (region.is_some() && region == overwrite.region.as_deref()))
            {
                let message =
                    format!("a read returns {}, which was acknowledged before the put {}", sibling.dot, overwrite.dot);
                return fail_on_key(call.key(), message);
            }
        }
        Ok(())
    }
}

fn blind_put(call: &Call) -> Option<&Put> {
    match &call.request {
        Request::Put(put) if put.mode == WriteMode::Blind => Some(put),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::QuorumReport;

    use super::super::fixture::{Fixture, dot, found, get, put, written};
    use super::*;

    /// Whether the invariant lets a read return an acknowledged value after `w` replicas have acknowledged a later put.
    fn may_return_old_value(w: u8) -> bool {
        let (mut fixture, mut invariant) = (Fixture::new(3), Overwritten::default());
        fixture.create(dot(1, 1), &[], Some("old"));
        fixture.acknowledge(dot(1, 1), 2);
        let call = fixture.call(put("new", WriteMode::Blind, None));
        fixture.create(dot(2, 1), &[], Some("new"));
        let quorum = QuorumReport { n: 3, required: w, replicas: w, ..QuorumReport::default() };
        let reply = Ok(Reply::Write(WriteResult { quorum, ..written(dot(2, 1), &[], false) }));
        let received = Observation::Received { call: &call, outcome: Some(&reply) };
        assert_eq!(invariant.observe(&fixture.model, Instant(12), &received), Ok(()));
        fixture.acknowledge(dot(2, 1), w);

        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(dot(1, 1), "old"), (dot(2, 1), "new")], 3)));
        let read = Observation::Replied { call: &fixture.call(get()), outcome: &outcome };
        invariant.observe(&fixture.model, Instant(13), &read).is_ok()
    }

    #[test]
    fn put_supersedes_acknowledged_values_if_quorums_overlap() {
        assert!(!may_return_old_value(2));
        assert!(may_return_old_value(1));
    }
}
