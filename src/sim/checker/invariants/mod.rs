//! The invariants. The checker passes every observation to each of them. docs/internals/simulation.md and
//! docs/concepts/guarantees.md explain what they guarantee.

mod durability;
mod write_quorum;
mod local_quorum;
mod zones;
mod hints;
mod restart;
mod superseded;
mod deleted;
mod expiry;
mod replaced;
mod overwritten;
mod resurrection;
mod holders;
mod unique_dot;
mod nothing_written;
mod quorum_read;
mod listing;
mod staleness;
mod first_reads;
mod repairs;
mod retry;
mod convergence;
mod merkle_trees;
mod deadline;
mod hedges;
mod availability;
mod placement;
mod transfer;
mod bounds;
mod chosen;
mod once;
mod linearizable;
mod promise;
mod failover;
mod round_trips;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod register_fixture;

use sloop_wire::types::Instant;

use crate::checker::model::{AckedWrites, Call, KeyModel, Model, NodeModel, Proposal, RecoveredState, RegisterModel};
use crate::checker::observation::{CheckResult, Failure, Observation, QuiescentState, fail, fail_on_key};
use crate::coverage::{Coverage, CoveragePoint};
use crate::event::NodeIndex;
use crate::run_config::RunConfig;

/// A guarantee that the checker verifies. Stateless invariants are plain functions.
pub(super) trait Invariant {
    /// Verifies an observation.
    ///
    /// # Errors
    /// If the observation violates the guarantee.
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult;

    /// Counts how often the invariant has applied, if its conditions could make it vacuous.
    fn record_coverage(&self, _: &Model, _: &mut Coverage) {}
}

impl<F: FnMut(&Model, Instant, &Observation<'_>) -> CheckResult> Invariant for F {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        self(model, now, observation)
    }
}

/// The keys whose events an invariant observes. Every invariant observes the events that have no key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    All,
    Ordinary,
    Linearizable,
}

/// Invariants with the names that docs/concepts/guarantees.md uses for them.
pub(super) type Invariants = Vec<(&'static str, Keys, Box<dyn Invariant>)>;

/// All invariants.
pub(super) fn all() -> Invariants {
    use Keys::{All, Linearizable, Ordinary};
    vec![
        ("durability", Ordinary, Box::new(durability::observe)),
        ("write_quorum", Ordinary, Box::new(write_quorum::observe)),
        ("local_quorum", Ordinary, Box::new(local_quorum::observe)),
        ("zones", Ordinary, Box::new(zones::observe)),
        ("hints", Ordinary, Box::new(hints::Hints::default())),
        ("restart", All, Box::new(restart::Restart::default())),
        ("readable", All, Box::new(restart::readable)),
        ("corruption", All, Box::new(restart::corruption)),
        ("superseded", Ordinary, Box::new(superseded::observe)),
        ("deleted", Ordinary, Box::new(deleted::observe)),
        ("expiry", All, Box::new(expiry::Expiry::default())),
        ("replaced", Ordinary, Box::new(replaced::observe)),
        ("overwritten", Ordinary, Box::new(overwritten::Overwritten::default())),
        ("one_version", Ordinary, Box::new(retry::one_version_per_operation)),
        ("resurrection", Ordinary, Box::new(resurrection::observe)),
        ("holders", All, Box::new(holders::observe)),
        ("unique_dot", Ordinary, Box::new(unique_dot::UniqueDot::default())),
        ("nothing_written", Ordinary, Box::new(nothing_written::NothingWritten::default())),
        ("quorum_read", Ordinary, Box::new(quorum_read::observe)),
        ("listing", All, Box::new(listing::observe)),
        ("staleness", Ordinary, Box::new(staleness::observe)),
        ("session", Ordinary, Box::new(quorum_read::session)),
        ("first_reads", Ordinary, Box::new(first_reads::FirstReads::default())),
        ("repair_fairness", All, Box::new(repairs::RepairFairness::default())),
        ("repair_isolation", All, Box::new(repairs::RepairIsolation::default())),
        ("divergence_age", All, Box::new(repairs::DivergenceAge::default())),
        ("throttle", All, Box::new(repairs::throttle)),
        ("quorum_reached", Ordinary, Box::new(availability::on_reply)),
        ("retry", Ordinary, Box::new(retry::Retry::default())),
        ("convergence", All, Box::new(convergence::observe)),
        ("merkle_trees", All, Box::new(merkle_trees::Trees::default())),
        ("deadline", All, Box::new(deadline::observe)),
        ("expired_request", All, Box::new(deadline::ExpiredRequests::default())),
        ("hedges", All, Box::new(hedges::Hedges::default())),
        ("slow_node_isolation", Ordinary, Box::new(hedges::SlowNodeIsolation::default())),
        ("availability", Ordinary, Box::new(availability::observe)),
        ("placement", All, Box::new(placement::Placement::default())),
        ("transfer", All, Box::new(transfer::Transfers::default())),
        ("bounds", All, Box::new(bounds::Bounds::default())),
        ("chosen", Linearizable, Box::new(chosen::observe)),
        ("once", Linearizable, Box::new(once::Once::default())),
        ("linearizable", Linearizable, Box::new(linearizable::Histories)),
        ("promise", Linearizable, Box::new(promise::Promises::default())),
        ("failover", Linearizable, Box::new(failover::Failover::default())),
        ("round_trips", Linearizable, Box::new(round_trips::RoundTrips::default())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_list_every_invariant() {
        let guarantees = include_str!("../../../../docs/concepts/guarantees.md");
        let undocumented = all().iter().map(|(name, ..)| *name).find(|name| {
            let name = format!("`{name}`");
            !guarantees.contains(&name)
        });
        assert_eq!(undocumented, None);
    }
}
