//! The invariant of Paxos (P2b in Lamport, "Paxos Made Simple", 2001): once a quorum has accepted a register, every
//! proposal of a higher rank descends from it. This finds a bug even if no client happens to observe it.
//!
//! Descent is judged by content, not by what the proposer has read: a descendant accounts for every operation of its
//! ancestor, and has either a higher revision or the same value.
//!
//! A node that was reverted to a snapshot of its memory cannot know what it has forgotten. It may propose anything, but
//! only a descendant may be chosen.

use sloop_replication::causality::OperationResult;
use sloop_replication::io::{Append, Mutation};
use sloop_wire::types::Key;

use super::{CheckResult, Instant, Model, Observation, Proposal, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Appended {
            append: Append { key, mutation: Mutation::Merge { incoming, .. }, .. },
            is_new,
            ..
        } => {
            let proposals = &model.keys[key].register.proposals;
            let Some(rank) = incoming.rank() else { return Ok(()) };
            let proposal = &proposals[&rank];
            let voter = model.nodes[proposal.proposer].id;
            // The invariant `expiry` checks when a value is dropped.
            let is_dropped = proposal.version().expires_at().is_some() && incoming.with_values().next().is_none();
            let expected =
                if is_dropped { proposal.versions.without_values().into() } else { proposal.versions.clone() };
            if expected.with_voter(voter) != incoming.clone().with_voter(voter) {
                return fail_on_key(key, format!("{incoming:?} was proposed as {:?}", proposal.versions));
            }
            if *is_new { check_against_chosen(model, key, proposal) } else { Ok(()) }
        }
        Observation::Chosen { key, rank } => {
            let proposals = &model.keys[*key].register.proposals;
            check_against_chosen(model, key, &proposals[rank])?;
            proposals.range(rank..).try_for_each(|(_, higher)| check_descent(model, key, &proposals[rank], higher))
        }
        _ => Ok(()),
    }
}

/// Checks a proposal against the highest chosen register below it, which stands for all since descent is transitive.
fn check_against_chosen(model: &Model, key: &Key, proposal: &Proposal) -> CheckResult {
    let mut lower = model.keys[key].register.proposals.range(..proposal.rank()).map(|(_, lower)| lower);
    lower.rfind(|lower| lower.chosen_at.is_some()).map_or(Ok(()), |chosen| check_descent(model, key, chosen, proposal))
}

fn check_descent(model: &Model, key: &Key, chosen: &Proposal, proposal: &Proposal) -> CheckResult {
    let is_after_revert = model.nodes[proposal.proposer].reverted_at.is_some_and(|at| at <= proposal.proposed_at);
    if is_after_revert && proposal.chosen_at.is_none() {
        return Ok(());
    }
    let (old, new) = (chosen.register(), proposal.register());
    let is_accounted_for = |result: &OperationResult| match new.results.iter().find(|new| new.writer == result.writer) {
        Some(listed) if listed.number == result.number => {
            (listed.verdict, listed.revision) == (result.verdict, result.revision)
        }
        Some(listed) => listed.number > result.number,
        // No run lasts as long as the window of an opaque id.
        None => (1..=new.forgotten).contains(&result.number),
    };
    let content = |proposal: &Proposal| (proposal.version().value.clone(), proposal.version().expires_at());
    let is_newer =
        new.revision > old.revision || (new.revision == old.revision && content(proposal) == content(chosen));
    if is_newer && new.forgotten >= old.forgotten && old.results.iter().all(is_accounted_for) {
        return Ok(());
    }
    let (node, new, old) = (proposal.proposer, proposal.version(), chosen.version());
    fail_on_key(key, format!("n{node} proposes {new:?}, which does not descend from the chosen {old:?}"))
}

#[cfg(test)]
mod tests {
    use super::super::register_fixture::{RegisterFixture, key};
    use super::*;

    /// Checks two proposals in ascending ballots, of which `voters` then accept the first.
    fn check(second_results: &[u64], voters: &[usize]) -> CheckResult {
        let mut fixture = RegisterFixture::new();
        let rank = fixture.propose(1, "1", &[1]);
        fixture.propose(2, "2", second_results);
        for voter in voters {
            if fixture.model.on_accepted(fixture.now, *voter, &key(), rank) {
                observe(&fixture.model, fixture.now, &Observation::Chosen { key: &key(), rank })?;
            }
        }
        Ok(())
    }

    #[test]
    fn proposal_must_include_chosen_operations() {
        assert_eq!(check(&[1, 2], &[0, 1]), Ok(()));
        assert!(check(&[2], &[0, 1]).is_err());
    }

    #[test]
    fn quorum_is_a_majority_with_the_proposer() {
        assert_eq!(check(&[2], &[0]), Ok(()));
        assert_eq!(check(&[2], &[1, 2]), Ok(()));
    }
}
