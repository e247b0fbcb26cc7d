//! The invariants. The checker passes every observation to each of them. docs/internals/simulation.md and
//! docs/concepts/guarantees.md explain what they guarantee.

mod durability;
mod write_quorum;
mod local_quorum;
mod zones;
mod hints;
mod restart;
mod superseded;
mod precondition;
mod edits;
mod atomic;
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
#[cfg(test)]
mod fixture;

use sloop_wire::types::Instant;

use crate::checker::model::{AckedWrites, Call, KeyModel, Model, NodeModel, RecoveredState};
use crate::checker::observation::{CheckResult, Failure, Observation, QuiescentState, fail, fail_on_key};
use crate::event::NodeIndex;
use crate::run_config::RunConfig;

/// A guarantee that the checker verifies. Stateless invariants are plain functions.
pub(super) trait Invariant {
    /// Verifies an observation.
    ///
    /// # Errors
    /// If the observation violates the guarantee.
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult;
}

impl<F: FnMut(&Model, Instant, &Observation<'_>) -> CheckResult> Invariant for F {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        self(model, now, observation)
    }
}

/// Invariants with the names that docs/concepts/guarantees.md uses for them.
pub(super) type Invariants = Vec<(&'static str, Box<dyn Invariant>)>;

/// All invariants.
pub(super) fn all() -> Invariants {
    vec![
        ("durability", Box::new(durability::observe)),
        ("write_quorum", Box::new(write_quorum::observe)),
        ("local_quorum", Box::new(local_quorum::observe)),
        ("zones", Box::new(zones::observe)),
        ("hints", Box::new(hints::Hints::default())),
        ("restart", Box::new(restart::Restart::default())),
        ("readable", Box::new(restart::readable)),
        ("corruption", Box::new(restart::corruption)),
        ("superseded", Box::new(superseded::observe)),
        ("precondition", Box::new(precondition::Preconditions::default())),
        ("deleted", Box::new(precondition::deleted)),
        ("edit_durability", Box::new(edits::durability)),
        ("edit_order", Box::new(edits::order)),
        ("one_value", Box::new(edits::one_value)),
        ("no_revival", Box::new(edits::no_revival)),
        ("first_replica", Box::new(atomic::FirstReplica::default())),
        ("atomic_edit", Box::new(atomic::edit)),
        ("one_winner", Box::new(precondition::one_winner)),
        ("add_once", Box::new(atomic::AddOnce::default())),
        ("expiry", Box::new(expiry::Expiry::default())),
        ("replaced", Box::new(replaced::observe)),
        ("overwritten", Box::new(overwritten::Overwritten::default())),
        ("one_version", Box::new(retry::one_version_per_operation)),
        ("resurrection", Box::new(resurrection::observe)),
        ("holders", Box::new(holders::observe)),
        ("unique_dot", Box::new(unique_dot::UniqueDot::default())),
        ("nothing_written", Box::new(nothing_written::NothingWritten::default())),
        ("quorum_read", Box::new(quorum_read::observe)),
        ("listing", Box::new(listing::observe)),
        ("staleness", Box::new(staleness::observe)),
        ("session", Box::new(quorum_read::session)),
        ("first_reads", Box::new(first_reads::FirstReads::default())),
        ("repair_fairness", Box::new(repairs::RepairFairness::default())),
        ("repair_isolation", Box::new(repairs::RepairIsolation::default())),
        ("divergence_age", Box::new(repairs::DivergenceAge::default())),
        ("throttle", Box::new(repairs::throttle)),
        ("quorum_reached", Box::new(availability::on_reply)),
        ("retry", Box::new(retry::Retry::default())),
        ("convergence", Box::new(convergence::observe)),
        ("merkle_trees", Box::new(merkle_trees::Trees::default())),
        ("deadline", Box::new(deadline::observe)),
        ("expired_request", Box::new(deadline::ExpiredRequests::default())),
        ("hedges", Box::new(hedges::Hedges::default())),
        ("slow_node_isolation", Box::new(hedges::SlowNodeIsolation::default())),
        ("availability", Box::new(availability::observe)),
        ("placement", Box::new(placement::Placement::default())),
        ("transfer", Box::new(transfer::Transfers::default())),
        ("bounds", Box::new(bounds::Bounds::default())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_list_every_invariant() {
        let guarantees = include_str!("../../../../docs/concepts/guarantees.md");
        let undocumented = all().iter().map(|(name, _)| *name).find(|name| {
            let name = format!("`{name}`");
            !guarantees.contains(&name)
        });
        assert_eq!(undocumented, None);
    }
}
