//! An acceptor keeps its promises: once it has voted for a ballot, it votes for no lower one in that partition, even
//! after a crash. If it has lost data, it may forget only ballots whose proposer can no longer count on its vote.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;

use super::{CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::Vote;

#[derive(Default)]
pub(super) struct Promises {
    /// Each acceptor's first vote for each ballot that was its highest, with the time of the response.
    first_votes: BTreeMap<(NodeIndex, Partition), Vec<(Vote, Instant)>>,
    checked: usize,
}

impl Invariant for Promises {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Voted { node, vote } = *observation else { return Ok(()) };
        self.checked += 1;
        let votes = self.first_votes.entry((node, model.ring.partition(&vote.key))).or_default();
        votes.retain(|(earlier, voted_at)| {
            let has_ended = model.nodes[earlier.proposer].interrupted_at >= earlier.requested_at
                || model.nodes[earlier.proposer].is_removed;
            model.nodes[node].lost_data_at < *voted_at || !has_ended
        });
        // A response waits for the disk, so it may be overtaken by that to a later request.
        let promise = votes.iter().rfind(|(_, voted_at)| *voted_at < vote.requested_at);
        if let Some((promise, _)) = promise.filter(|(promise, _)| promise.ballot > vote.ballot) {
            return fail_on_key(&vote.key, format!("n{node} votes for {:?} after {:?}", vote.ballot, promise.ballot));
        }
        if votes.last().is_none_or(|(highest, _)| highest.ballot < vote.ballot) {
            votes.push((vote.clone(), now));
        }
        Ok(())
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        coverage.add_hits(CoveragePoint::CheckedVote, self.checked);
    }
}

#[cfg(test)]
mod tests {
    use super::super::register_fixture::{RegisterFixture, ballot, key};
    use super::*;

    /// Whether n1 may vote for ballot 1 of n2 after ballot 2 of n0, if `fault` happens in between.
    fn may_vote_lower(fault: impl Fn(&mut Model, Instant)) -> bool {
        let (mut promises, mut fixture) = (Promises::default(), RegisterFixture::new());
        let mut vote = |fixture: &mut RegisterFixture, count, proposer| {
            let vote = Vote { key: key(), ballot: ballot(count), dot: None, proposer, requested_at: fixture.tick() };
            promises.observe(&fixture.model, fixture.now, &Observation::Voted { node: 1, vote: &vote }).is_ok()
        };
        assert!(vote(&mut fixture, 2, 0));
        let now = fixture.tick();
        fault(&mut fixture.model, now);
        vote(&mut fixture, 1, 2)
    }

    #[test]
    fn only_ended_ballots_may_be_forgotten() {
        assert!(!may_vote_lower(|_, _| {}));
        assert!(!may_vote_lower(|model, now| model.lose_disk(now, 1)));
        assert!(!may_vote_lower(|model, now| model.nodes[0].interrupted_at = now));
        assert!(may_vote_lower(|model, now| {
            model.lose_disk(now, 1);
            model.nodes[0].interrupted_at = now;
        }));
    }
}
