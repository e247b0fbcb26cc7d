//! The invariants. The checker passes every observation to each of them. docs/internals/simulation.md lists them.

mod write_quorum;
mod unstored;
mod zones;
mod hints;
mod restart;
mod expiry;
mod fields;
mod collection;
mod holders;
mod unique_dot;
mod quorum_overlap;
mod listing;
mod changes;
mod catch_up;
mod staleness;
mod first_reads;
mod repairs;
mod retry;
pub(super) mod claims;
mod convergence;
mod merkle_trees;
mod deadline;
mod hedges;
mod placement;
mod transfer;
mod bounds;
mod chosen;
mod forks;
mod promise;
mod round_trips;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod register_fixture;
#[cfg(test)]
mod tests;

use sloop_wire::types::Instant;

use crate::checker::model::{Call, KeyModel, Model, NodeModel, Proposal, RecoveredState};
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

/// Invariants with the names that docs/internals/simulation.md uses for them.
pub(super) type Invariants = Vec<(&'static str, Keys, Box<dyn Invariant>)>;

/// All invariants.
pub(super) fn all() -> Invariants {
    use Keys::{All, Linearizable, Ordinary};
    vec![
        ("write_quorum", Ordinary, Box::new(write_quorum::observe)),
        ("unstored", Ordinary, Box::new(unstored::Unstored::default())),
        ("zones", Ordinary, Box::new(zones::Zones::default())),
        ("hints", Ordinary, Box::new(hints::Hints::default())),
        ("restart", All, Box::new(restart::Restart::default())),
        ("readable", All, Box::new(restart::readable)),
        ("corruption", All, Box::new(restart::corruption)),
        ("expiry", All, Box::new(expiry::Expiry::default())),
        ("fields", Ordinary, Box::new(fields::Fields::default())),
        ("collection", Ordinary, Box::new(collection::observe)),
        ("garbage", All, Box::new(collection::Garbage::default())),
        ("holders", All, Box::new(holders::observe)),
        ("unique_dot", Ordinary, Box::new(unique_dot::UniqueDot::default())),
        ("quorum_overlap", Ordinary, Box::new(quorum_overlap::observe)),
        ("listing", All, Box::new(listing::observe)),
        ("change_feed", All, Box::new(changes::Changes::default())),
        ("catch_up", All, Box::new(catch_up::CatchUp::default())),
        ("staleness", Ordinary, Box::new(staleness::observe)),
        ("sloppy_staleness", Ordinary, Box::new(staleness::SloppyWrites::default())),
        ("session", Ordinary, Box::new(staleness::session)),
        ("first_reads", Ordinary, Box::new(first_reads::FirstReads::default())),
        ("repair_fairness", All, Box::new(repairs::RepairFairness::default())),
        ("repair_isolation", All, Box::new(repairs::RepairIsolation::default())),
        ("divergence_age", All, Box::new(repairs::DivergenceAge::default())),
        ("throttle", All, Box::new(repairs::throttle)),
        ("retry", Ordinary, Box::new(retry::Retry::default())),
        ("claims", All, Box::new(claims::Claims::default())),
        ("convergence", All, Box::new(convergence::observe)),
        ("merkle_trees", All, Box::new(merkle_trees::Trees::default())),
        ("deadline", All, Box::new(deadline::observe)),
        ("expired_request", All, Box::new(deadline::ExpiredRequests::default())),
        ("hedges", All, Box::new(hedges::Hedges::default())),
        ("slow_node_isolation", Ordinary, Box::new(hedges::SlowNodeIsolation::default())),
        ("placement", All, Box::new(placement::Placement::default())),
        ("transfer", All, Box::new(transfer::Transfers::default())),
        ("bounds", All, Box::new(bounds::Bounds::default())),
        ("chosen", Linearizable, Box::new(chosen::observe)),
        ("forks", Linearizable, Box::new(forks::observe)),
        ("promise", Linearizable, Box::new(promise::Promises::default())),
        ("round_trips", Linearizable, Box::new(round_trips::RoundTrips::default())),
    ]
}
