//! Failover: while a majority of a linearizable key's replicas is healthy, a request succeeds within a second if the
//! others have crashed or are paused, and within four seconds whatever happens to them.

use std::time::Duration;

use sloop_wire::message::{Put, Request, ServerError, WriteMode};

use super::availability::{min_timeout, quiet_period};
use super::{
    Call, CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, NodeModel, Observation, fail_on_key,
};

/// The additional time for a request while an unhealthy replica is running. A proposer that is merely slow keeps its
/// role, and one whose disk hangs gives it up only after a second, and may be asked again by the next replica.
const SLOW_PROPOSER_DELAY: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Failover {
    /// Number of checked requests for which some replica was not healthy.
    checked: usize,
}

impl Invariant for Failover {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Received { call, outcome } = *observation else { return Ok(()) };
        let waits = matches!(call.request, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. }));
        if !call.is_linearizable() || waits {
            return Ok(());
        }
        let Some(failed) = failed_minority(model, call, quiet_period(model)) else { return Ok(()) };
        let delay_from = |node: &&NodeModel| {
            let is_running = node.is_alive && !node.is_paused;
            if is_running {
                SLOW_PROPOSER_DELAY
            } else {
                node.hung_until.since(call.started_at).min(SLOW_PROPOSER_DELAY)
            }
        };
        let limit =
            min_timeout(model, call) + copy_time(model, call) + failed.iter().map(delay_from).max().unwrap_or_default();
        if call.request.timeout() < limit {
            return Ok(());
        }
        self.checked += usize::from(!failed.is_empty());
        let is_unavailable =
            matches!(outcome, None | Some(Err(ServerError::QuorumNotMet { .. } | ServerError::NoMajority { .. })));
        let latency = now.since(call.started_at);
        if !is_unavailable && latency <= limit {
            return Ok(());
        }
        let message = format!("n{} replies {outcome:?} after {latency:?}, although a majority is healthy", call.node);
        fail_on_key(call.key(), message)
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        coverage.add_hits(CoveragePoint::CheckedFailover, self.checked);
    }
}

/// Returns the time to forward the key's largest register to the proposer, and to send it on to the acceptors.
fn copy_time(model: &Model, call: &Call) -> Duration {
    let proposals = model.key_of(call).1.register.proposals.values();
    let bytes = proposals.map(|proposal| proposal.versions.bytes() as u64).max().unwrap_or(0);
    model.config.regions.map_or(Duration::ZERO, |regions| regions.transmission_time(2 * bytes))
}

/// Returns the replicas that are not healthy, or `None` if the request need not succeed.
fn failed_minority<'a>(model: &'a Model, call: &Call, quiet: Duration) -> Option<Vec<&'a NodeModel>> {
    let partition = model.ring.partition(call.key());
    let is_healthy = |node: &NodeModel| {
        node.is_healthy_since(call.started_at, quiet) && !node.is_removed && !node.missing.contains(&partition)
    };
    let node = &model.nodes[call.node];
    if !is_healthy(node) || model.is_changing() || model.changed_at + quiet >= call.started_at {
        return None;
    }
    let view = node.view.as_ref()?;
    let is_voter =
        |id| view.has_data(&view.layout, id) && model.index_of(id).is_some_and(|i| is_healthy(&model.nodes[i]));
    let failed: Vec<_> = view.layout.replicas(partition).filter(|id| !is_voter(*id)).collect();
    let nodes = failed.iter().filter_map(|id| Some(&model.nodes[model.index_of(*id)?]));
    (2 * failed.len() < view.layout.replica_count()).then(|| nodes.collect())
}

#[cfg(test)]
mod tests {
    use super::super::register_fixture::{RegisterFixture, found, get};
    use super::*;

    fn check(dead: &[usize], latency_ms: u64, outcome: &sloop_wire::message::Outcome) -> bool {
        let mut fixture = RegisterFixture::new();
        for index in dead {
            fixture.model.nodes[*index].is_alive = false;
        }
        let call = fixture.exchange(get(), outcome);
        let now = call.started_at + Duration::from_millis(latency_ms);
        let received = Observation::Received { call: &call, outcome: Some(outcome) };
        Failover::default().observe(&fixture.model, now, &received).is_ok()
    }

    #[test]
    fn healthy_majority_must_answer_in_time() {
        let (found, failed) = (Ok(found("1", 1)), Err(ServerError::QuorumNotMet { needed: 2, got: 1 }));
        assert!(check(&[1], 900, &found));
        assert!(!check(&[1], 1_100, &found));
        assert!(!check(&[1], 10, &failed));
        assert!(check(&[1, 2], 10, &failed));
    }

    #[test]
    fn replica_that_hangs_before_it_crashes_may_delay_a_request() {
        for (hung_ms, is_valid) in [(0, false), (100, false), (2_900, true)] {
            let (mut fixture, outcome) = (RegisterFixture::new(), Ok(found("1", 1)));
            let call = fixture.exchange(get(), &outcome);
            let after = |ms| call.started_at + Duration::from_millis(ms);
            fixture.model.nodes[1].is_alive = false;
            fixture.model.nodes[1].hung_until = after(hung_ms);
            let received = Observation::Received { call: &call, outcome: Some(&outcome) };
            assert_eq!(Failover::default().observe(&fixture.model, after(3_000), &received).is_ok(), is_valid);
        }
    }
}
