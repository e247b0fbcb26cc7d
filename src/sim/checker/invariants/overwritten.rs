//! A put without a context replaces every value that was acknowledged before the put started, if the two write quorums
//! overlap. No read from R replicas shows such a value afterwards, and no replica holds it when the cluster is at rest.

use std::collections::BTreeMap;

use sloop_protocol::causality::Version;
use sloop_wire::message::{Put, ReadResult, Reply, Request, WriteMode, WriteResult};
use sloop_wire::types::{Dot, Key, Value};

use super::{Call, Checked, Instant, Invariant, Model, Observation, about};

#[derive(Default)]
pub(super) struct Overwritten {
    /// For each value of a put without a context, how many writes had been acknowledged before its first attempt.
    started: BTreeMap<Value, u64>,
    gone: BTreeMap<(Key, Dot), Overwrite>,
}

/// The acknowledged put that must have replaced a value.
struct Overwrite {
    dot: Dot,
    w: u8,
    /// The put's position among all acknowledged writes, from 1.
    number: u64,
}

impl Invariant for Overwritten {
    fn observe(&mut self, model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Received { call, outcome } => {
                if let Some(put) = blind_put(call) {
                    let attempts = model
                        .calls
                        .values()
                        .filter(|other| blind_put(other).is_some_and(|other| other.value == put.value));
                    let earliest = attempts.map(|other| other.acknowledged).fold(call.acknowledged, u64::min);
                    let started = *self.started.entry(put.value.clone()).or_insert(earliest);
                    if let Some(Ok(Reply::Write(written))) = outcome {
                        self.acknowledged(model, call, started, written);
                    }
                }
                Ok(())
            }
            Observation::Answered { call, outcome: Ok(Reply::Read(found)) } => self.read(call, found),
            Observation::AtRest(rest) => rest.held(model).try_for_each(|(key, owner, set)| {
                for (version, _) in set.with_values() {
                    if let Some(by) = self.gone.get(&(key.clone(), version.dot)) {
                        return about(key, format!("n{owner} holds {}, which the put {} missed", version.dot, by.dot));
                    }
                }
                Ok(())
            }),
            _ => Ok(()),
        }
    }
}

impl Overwritten {
    fn acknowledged(&mut self, model: &Model, call: &Call, started: u64, written: &WriteResult) {
        let (key, of_key) = model.key_of(call);
        let (history, level) = (&of_key.history, written.quorum);
        let copies: Vec<Dot> = history.copies(written.dot).chain([written.dot]).collect();
        let mut others = history.versions().iter().filter(|(dot, _)| !copies.contains(dot));
        let is_replaced = others.any(|(_, other)| copies.iter().any(|copy| other.author.saw.contains(copy)));
        if level.replicas < level.required || model.losses > 0 || is_replaced {
            return;
        }
        // Among several attempts, timestamps decide which values are older than the put.
        let versions = || copies.iter().filter_map(|copy| history.get(*copy)).map(|created| &created.version);
        let is_retried = written.deduplicated
            || versions().any(Version::is_retry)
            || (written.incomplete && written.superseded.is_empty());
        let cutoff = versions().map(|version| version.written_at).min().filter(|_| is_retried);
        for (_, known) in of_key.known.iter().filter(|(w, _)| **w + level.required > level.n) {
            for (dot, _) in known.dots.iter().filter(|(dot, (_, number))| *number <= started && !copies.contains(dot)) {
                if history.get(*dot).is_some_and(|old| cutoff.is_none_or(|cutoff| old.version.written_at < cutoff)) {
                    let by = Overwrite { dot: written.dot, w: level.required, number: model.acknowledged + 1 };
                    self.gone.entry((key.clone(), *dot)).or_insert(by);
                }
            }
        }
    }

    fn read(&self, call: &Call, found: &ReadResult) -> Checked {
        let r = found.quorum.required.min(found.quorum.replicas);
        for sibling in &found.siblings {
            if let Some(by) = self.gone.get(&(call.key().clone(), sibling.dot))
                && by.number <= call.acknowledged
                && r + by.w > found.quorum.n
            {
                let what = format!("a read shows {}, which was acknowledged before the put {}", sibling.dot, by.dot);
                return about(call.key(), what);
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

    /// Whether a read may show an acknowledged value after a later put that `w` replicas have acknowledged.
    fn may_show_old_value(w: u8) -> bool {
        let (mut fixture, mut invariant) = (Fixture::new(3), Overwritten::default());
        fixture.create(dot(1, 1), &[], Some("old"));
        fixture.acknowledge(dot(1, 1), 2);
        let call = fixture.call(put("new", WriteMode::Blind, None));
        fixture.create(dot(2, 1), &[], Some("new"));
        let level = QuorumReport { n: 3, required: w, replicas: w, ..QuorumReport::default() };
        let reply = Ok(Reply::Write(WriteResult { quorum: level, ..written(dot(2, 1), &[], false) }));
        let received = Observation::Received { call: &call, outcome: Some(&reply) };
        assert_eq!(invariant.observe(&fixture.model, Instant(12), &received), Ok(()));
        fixture.acknowledge(dot(2, 1), w);

        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(dot(1, 1), "old"), (dot(2, 1), "new")], 3)));
        let read = Observation::Answered { call: &fixture.call(get()), outcome: &outcome };
        invariant.observe(&fixture.model, Instant(13), &read).is_ok()
    }

    #[test]
    fn put_must_replace_acknowledged_values_if_the_quorums_overlap() {
        assert!(!may_show_old_value(2));
        assert!(may_show_old_value(1));
    }
}
