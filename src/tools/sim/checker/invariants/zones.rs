//! A write is in as many zones as its reply reports. With a W of 2 or more, a healthy cluster does not acknowledge it
//! from a single zone if it has a replica in another. For a local quorum, only the zones of its region count.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::message::{Reply, WriteResult};
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;
use sloop_wire::types::NodeId;

use super::{Call, CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

/// The zones in which each node has been. Nodes learn of a move at different times.
#[derive(Default)]
pub(super) struct Zones(BTreeMap<NodeId, BTreeSet<String>>);

impl Invariant for Zones {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::ViewChanged { view, .. } => {
                for node in view.write_layouts().flat_map(|layout| layout.nodes()) {
                    self.0.entry(node.id).or_default().insert(node.zone.to_string());
                }
                Ok(())
            }
            Observation::Replied { call, outcome: Ok(Reply::Write(written)) } => self.check(model, now, call, written),
            _ => Ok(()),
        }
    }
}

impl Zones {
    fn check(
        &self,
        model: &Model,
        now: Instant,
        call: &Call,
        WriteResult { dot, quorum, .. }: &WriteResult,
    ) -> CheckResult {
        let key = call.key();
        let holders = model.nodes.iter().filter(|node| node.has_seen(key, *dot));
        let zones: BTreeSet<&String> = holders.filter_map(|node| self.0.get(&node.id)).flatten().collect();
        if usize::from(quorum.zones) > zones.len() {
            return fail_on_key(key, format!("{dot} is in {zones:?}, but its reply reports {} zones", quorum.zones));
        }
        let Some(view) = &model.nodes[call.node].view else { return Ok(()) };
        let replicas = if call.is_local() {
            model.local_replicas(call)
        } else {
            view.layout.replicas(model.ring.partition(key)).collect()
        };
        let has_other_zone = replicas.windows(2).any(|pair| view.zone_of(pair[0]) != view.zone_of(pair[1]));
        let had_time = now.since(call.started_at) < STRAGGLER_TIMEOUT.min(call.request.timeout() / 4);
        if quorum.zones == 1
            && quorum.required > 1
            && has_other_zone
            && had_time
            && model.is_healthy_since(call.started_at)
        {
            return fail_on_key(key, format!("{dot} was acknowledged from one zone, although all nodes are healthy"));
        }
        Ok(())
    }
}
