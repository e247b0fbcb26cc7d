//! The cost of linearizable keys in a healthy cluster. A request that has its key to itself takes one round of messages
//! if the key was last written in the current ballot, and at most two otherwise. A get in the current ballot writes
//! nothing. A write with a TTL may take two rounds unless it was forwarded.
//!
//! The ballot must not change without a fault, so any write since the cluster became healthy is in it. The exception is
//! a higher promise that an earlier fault has left on a minority, where it may go unnoticed for long.
//! The proposer also changes when a node that a fault has made slow gets its work back.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_replication::causality::Ballot;
use sloop_replication::peer::{PeerRequest, PeerResponse, Vote, VoteKind};
use sloop_wire::message::{Put, Request, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

use super::{Call, CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, Observation, fail_on_key};
use crate::checker::calls;

/// Time for which a round may outlive a request that has failed.
const LINGER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct RoundTrips {
    keys: BTreeMap<Key, Activity>,
    /// When each partition last chose a register.
    chosen_at: BTreeMap<Partition, Instant>,
    /// When each ballot was first sent to an acceptor.
    begun_at: BTreeMap<(Partition, Ballot), Instant>,
    /// When a proposer of each partition was last outbid by a ballot from the time of a fault.
    outbid_at: BTreeMap<Partition, Instant>,
    /// When a node last changed its mind about who is demoted.
    reordered_at: Option<Instant>,
    checked: usize,
}

#[derive(Default)]
struct Activity {
    /// Until when earlier requests for the key have, or may have, caused rounds.
    busy_until: Instant,
    /// The prepare requests to each acceptor since the last reply.
    prepares: BTreeMap<NodeId, usize>,
    /// Whether the partition had a ballot when the last request arrived.
    had_ballot: bool,
}

impl Invariant for RoundTrips {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match *observation {
            Observation::Arrived { call, .. } if call.is_linearizable() => {
                let chosen_at = self.chosen_at.get(&model.ring.partition(call.key()));
                let had_ballot = chosen_at.is_some_and(|at| self.is_steady_since(model, call.key(), *at));
                let activity = self.keys.entry(call.key().clone()).or_default();
                activity.prepares.clear();
                activity.had_ballot = had_ballot;
            }
            Observation::PeerRequest { to, request: PeerRequest::Vote(Vote { key, ballot, kind }), .. } => {
                self.begun_at.entry((model.ring.partition(key), *ballot)).or_insert(now);
                if matches!(kind, VoteKind::Prepare { .. }) {
                    *self.keys.entry(key.clone()).or_default().prepares.entry(to).or_default() += 1;
                }
            }
            Observation::PeerResponse { access, response: PeerResponse::Outbid(ballot), .. } => {
                let begun_at = self.begun_at.get(&(access.partition, *ballot));
                if !begun_at.is_some_and(|begun_at| model.is_healthy_since(*begun_at)) {
                    self.outbid_at.insert(access.partition, now);
                }
            }
            Observation::ViewChanged { node, view } => {
                let was_demoted = |id| model.nodes[node].view.as_ref().is_some_and(|before| before.is_demoted(id));
                if view.members.iter().any(|member| member.is_demoted != was_demoted(member.node)) {
                    self.reordered_at = Some(now);
                }
            }
            Observation::Chosen { key, .. } => {
                self.chosen_at.insert(model.ring.partition(key), now);
            }
            Observation::Received { call, outcome } if call.is_linearizable() => {
                let is_steady = self.is_steady_since(model, call.key(), call.started_at);
                let activity = self.keys.entry(call.key().clone()).or_default();
                let is_alone = activity.busy_until < call.started_at
                    && model.calls.values().all(|other| other.request.key() != Some(call.key()));
                let is_definite =
                    outcome.is_some_and(|outcome| outcome.as_ref().err().is_none_or(|e| e.revision().is_some()));
                activity.busy_until = activity.busy_until.max(if is_definite { now } else { now + LINGER });
                if is_alone && is_definite && activity.had_ballot && is_steady {
                    let prepares = activity.prepares.values().copied().max().unwrap_or(0);
                    return self.check(model, call, prepares);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        coverage.add_hits(CoveragePoint::CheckedRoundTrips, self.checked);
    }
}

impl RoundTrips {
    /// Whether the ballot of a key's partition has had no reason to change since `time`.
    fn is_steady_since(&self, model: &Model, key: &Key, time: Instant) -> bool {
        let changed_at = self.outbid_at.get(&model.ring.partition(key)).copied().max(self.reordered_at);
        model.is_healthy_since(time) && changed_at.is_none_or(|changed_at| changed_at + LINGER < time)
    }

    fn check(&mut self, model: &Model, call: &Call, prepares: usize) -> CheckResult {
        let (key, key_model) = model.key_of(call);
        let mut proposals = key_model.register.proposals.values().rev().peekable();
        let accepts = std::iter::from_fn(|| proposals.next_if(|last| last.proposed_at >= call.started_at)).count();
        let base = proposals.next();
        // An expiry takes a round of its own, and garbage collection may have removed a dead base.
        let waits = matches!(call.request, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. }));
        if waits || base.is_some_and(|base| !base.is_permanent()) {
            return Ok(());
        }
        self.checked += 1;
        let is_current = base.is_some_and(|base| self.is_steady_since(model, key, base.proposed_at));
        let is_cheap_read = !call.request.is_write() && (is_current || base.is_none());
        // The key may reject the operation number that the node has chosen, for example after a clock has jumped.
        let may_renumber = call.request.is_write() && call.request.operation().is_none();
        let is_forwarded = base.is_some_and(|base| base.proposer != call.node);
        let has_ttl = calls::operations(&call.request).iter().any(|request| calls::request(request).ttl_ms().is_some());
        let asks_for_time = has_ttl && !(is_forwarded && model.wrong_clocks.is_empty());
        let max_rounds = 1 + usize::from(!is_current || asks_for_time) + usize::from(may_renumber);
        if prepares + accepts <= max_rounds && !(is_cheap_read && accepts > 0) {
            return Ok(());
        }
        fail_on_key(key, format!("a request takes {prepares} rounds of prepares and {accepts} of accepts"))
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::CoreId;

    use super::super::register_fixture::{RegisterFixture, ballot, get, key, put, written};
    use super::*;
    use crate::event::CallId;

    /// Whether a request for a key of the current ballot may take these rounds.
    fn is_allowed(request: Request, prepares: usize, accepts: u64) -> bool {
        let (mut invariant, mut fixture) = (RoundTrips::default(), RegisterFixture::new());
        let mut observe = |fixture: &RegisterFixture, observation| {
            invariant.observe(&fixture.model, fixture.now, &observation).is_ok()
        };
        let (key, rank, outcome) = (key(), fixture.propose(1, "1", &[]), Ok(written(2)));
        observe(&fixture, Observation::Chosen { key: &key, rank });
        let now = fixture.tick();
        let (call, caller) = (fixture.model.start_call(now, 0, &request), CallId { client: 0, number: 1 });
        observe(&fixture, Observation::Arrived { caller, core: CoreId(0), call: &call, is_started: true });
        let prepare =
            PeerRequest::Vote(Vote { key: key.clone(), ballot: ballot(1), kind: VoteKind::Prepare { known: None } });
        for _ in 0..prepares {
            observe(&fixture, Observation::PeerRequest { node: 0, to: fixture.model.nodes[1].id, request: &prepare });
        }
        for count in 0..accepts {
            fixture.propose(2 + count, "2", &[]);
        }
        observe(&fixture, Observation::Received { call: &call, outcome: Some(&outcome) })
    }

    #[test]
    fn steady_state_takes_one_round() {
        assert!(is_allowed(put("2", 1), 0, 1));
        assert!(!is_allowed(put("2", 1), 1, 1));
        assert!(is_allowed(get(), 1, 0));
        assert!(!is_allowed(get(), 0, 1));
    }
}
