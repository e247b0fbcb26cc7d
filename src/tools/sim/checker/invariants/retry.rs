//! Deduplication: the attempts of a write meet if one has been acknowledged in full before the next is sent, and the
//! replicas still remember it. A retry that reaches enough replicas is then not applied again.

use std::collections::BTreeMap;

use sloop_replication::limits::DEDUP_WINDOW;
use sloop_replication::quorum::Quorums;
use sloop_wire::message::{Reply, Request};
use sloop_wire::types::{Dot, Value};

use super::{CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

/// The first full acknowledgement of each put, by its value.
#[derive(Default)]
pub(super) struct Retry(BTreeMap<Value, Attempt>);

struct Attempt {
    dot: Dot,
    started_at: Instant,
    replied_at: Instant,
}

impl Invariant for Retry {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
        let Request::Put(put) = &call.request else { return Ok(()) };
        let quorum = written.quorum;
        // During a layout change, the reply may show the new layout's quorum, but a retry reads the old replicas.
        let Some(view) = &model.nodes[call.node].view else { return Ok(()) };
        let asked = Quorums::of(&view.layout).write_capped(put.options.quorum);
        let is_majority = quorum.required > quorum.n / 2 && asked.needed() > asked.replication_factor() / 2;
        if quorum.replicas < quorum.required || !is_majority {
            return Ok(());
        }
        let attempt = Attempt { dot: written.dot, started_at: call.started_at, replied_at: now };
        let first = self.0.entry(put.value.clone()).or_insert(attempt);
        // Any other retry goes ahead even if too few replicas have answered its question.
        let has_asked = put.options.retry && put.options.strict && first.replied_at < call.started_at;
        let is_remembered = !model.config.evicts_operations()
            && now.since(first.started_at) < DEDUP_WINDOW
            && model.changed_at < first.started_at
            && model.nodes.iter().all(|node| node.lost_data_at < first.started_at)
            && !model.keys[&put.key].purged.contains(&first.dot);
        if has_asked && is_remembered && !written.deduplicated {
            return fail_on_key(&put.key, format!("{} repeats the acknowledged write {}", written.dot, first.dot));
        }
        Ok(())
    }
}
