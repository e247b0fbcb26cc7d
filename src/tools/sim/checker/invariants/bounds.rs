//! Resource bounds: a shard's tables and queues stay within their size limits, and a request is forwarded at most once.

use std::time::Duration;

use sloop_replication::limits::MAX_RESUMED_BYTES;
use sloop_replication::peer::PeerRequest;
use sloop_replication::shard::Shard;
use sloop_store::EngineStats;
use sloop_wire::message::Request;
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;
use sloop_wire::types::Key;

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail, fail_on_key};
use crate::regions::LARGE_VALUE_BYTES;

/// Upper bound on a shard's in-flight entries (peer requests, writes and store reads) per client, key and partition.
const IN_FLIGHT_LIMIT_FACTOR: usize = 64;

/// Upper bound on the bytes of one client's queued write, unless it has a large value.
const WRITE_BYTES: usize = 4 * 1_024;

/// Tolerance for the memory limits, in bytes. It covers writes that were just admitted and data from peers.
const TOLERANCE: u64 = 256 * 1_024;

/// Tolerance for the timeout after which a shard stops waiting for the remaining replicas of an acknowledged write.
const MAX_LATENESS: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Bounds {
    /// Requests that have timed out at the client. The node may still be processing them.
    timed_out: Vec<(NodeIndex, Request)>,
    /// For those whose deadline has not passed, that deadline and the size of the value.
    abandoned: Vec<(Instant, usize)>,
}

impl Invariant for Bounds {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Tick { node, shard, engine, .. } => {
                self.abandoned.retain(|(deadline, _)| now <= *deadline + MAX_LATENESS);
                check(model, *node, shard, self.abandoned.iter().map(|(_, bytes)| bytes).sum())?;
                check_memory(model, *node, engine.stats())
            }
            // A node forwards only requests that came directly from a client.
            // A replica that has been outbid also passes on those for linearizable keys.
            Observation::PeerRequest { node, request: PeerRequest::Forward(request), .. }
                if !request.key().is_some_and(Key::is_linearizable) =>
            {
                let in_flight = model.calls.values().map(|call| (call.node, &call.request));
                let timed_out = self.timed_out.iter().map(|(node, request)| (*node, request));
                if in_flight.chain(timed_out).any(|(sender, other)| sender == *node && is_same_request(request, other))
                {
                    return Ok(());
                }
                fail_on_key(request.key(), format!("n{node} forwards a request that no client has sent to it"))
            }
            Observation::Received { call, outcome: None } => {
                self.timed_out.push((call.node, call.request.clone()));
                self.abandoned.push((now + call.request.timeout(), call.request.value_bytes()));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

fn check(model: &Model, node: NodeIndex, shard: &Shard, abandoned_bytes: usize) -> CheckResult {
    if shard.has_stragglers_older_than(STRAGGLER_TIMEOUT + MAX_LATENESS) {
        return fail(format!("n{node} is still waiting for unresponsive replicas of an acknowledged write"));
    }
    let (config, in_flight) = (&model.config, shard.table_entries());
    let keys = usize::try_from(config.keys).expect("a few keys");
    let sources = config.clients + keys + usize::from(config.partitions);
    let write_bytes = WRITE_BYTES + if config.large_values() > 0 { LARGE_VALUE_BYTES as usize } else { 0 };
    let values: usize = model.calls.values().map(|call| call.request.value_bytes()).sum();
    if in_flight > IN_FLIGHT_LIMIT_FACTOR * sources + values + abandoned_bytes + write_bytes * config.clients {
        return fail(format!("n{node} has {in_flight} entries in flight"));
    }
    Ok(())
}

fn check_memory(model: &Model, node: NodeIndex, stats: EngineStats) -> CheckResult {
    let EngineStats { queue_bytes, memtable_bytes, frozen_bytes, .. } = stats;
    let limits = model.config.store;
    let total_bytes = queue_bytes + memtable_bytes + frozen_bytes;
    // A patch logs all fields of its key, so a few of them reach what a shard may start before the store has seen any.
    let tolerance = TOLERANCE + if model.config.patches > 0 { 2 * MAX_RESUMED_BYTES as u64 } else { 0 };
    if queue_bytes > limits.max_queue_bytes + tolerance || total_bytes > limits.max_memtable_bytes + tolerance {
        return fail(format!("n{node} uses {total_bytes} bytes of memory, {queue_bytes} of them for its write queue"));
    }
    Ok(())
}

/// Whether two requests are equal, ignoring the operation id and the options that a forwarding node adds.
fn is_same_request(left: &Request, right: &Request) -> bool {
    match (left, right) {
        (Request::Get(left), Request::Get(right)) => left.key == right.key,
        (Request::Put(left), Request::Put(right)) => left.key == right.key && left.value == right.value,
        (Request::Patch(left), Request::Patch(right)) => left.key == right.key && left.changes == right.changes,
        (Request::Delete(left), Request::Delete(right)) => left.key == right.key,
        (Request::ListKeys(left), Request::ListKeys(right)) => {
            (left.partition, &left.after) == (right.partition, &right.after)
        }
        (Request::ListKeys(_), Request::Changes(_)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, put};
    use super::*;
    use crate::event::CallId;

    #[test]
    fn node_forwards_only_client_requests() {
        let mut fixture = Fixture::new(2);
        let mut bounds = Bounds::default();
        let call = fixture.call(put("a", WriteMode::Blind, None));
        fixture.model.calls.insert(CallId { client: 0, number: 1 }, call.clone());
        let may_forward = |fixture: &Fixture, bounds: &mut Bounds, node, value| {
            let request = PeerRequest::Forward(Box::new(put(value, WriteMode::Blind, None)));
            bounds
                .observe(
                    &fixture.model,
                    Instant(1),
                    &Observation::PeerRequest { node, to: fixture.model.nodes[0].id, request: &request },
                )
                .is_ok()
        };
        assert!(may_forward(&fixture, &mut bounds, 0, "a"));
        assert!(!may_forward(&fixture, &mut bounds, 1, "a") && !may_forward(&fixture, &mut bounds, 0, "b"));
        fixture.model.calls.clear();
        assert!(!may_forward(&fixture, &mut bounds, 0, "a"), "the request has ended");
        bounds.observe(&fixture.model, Instant(1), &Observation::Received { call: &call, outcome: None }).unwrap();
        assert!(may_forward(&fixture, &mut bounds, 0, "a"), "the client gave up, which the node does not know");
    }

    #[test]
    fn store_memory_is_bounded() {
        let fixture = Fixture::new(1);
        let sizes = fixture.model.config.store;
        let max_bytes = sizes.max_queue_bytes + TOLERANCE;
        let stats = |queue_bytes| EngineStats { queue_bytes, ..EngineStats::default() };
        let is_within_limit = |queue_bytes| check_memory(&fixture.model, 0, stats(queue_bytes)).is_ok();
        assert!(is_within_limit(max_bytes.min(sizes.max_memtable_bytes)) && !is_within_limit(max_bytes + 1));
    }
}
