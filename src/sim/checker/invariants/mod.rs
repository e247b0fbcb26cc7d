//! The invariants. The checker passes every observation to each of them. docs/SIMULATION.md and docs/PROMISES.md
//! explain what they guarantee.

mod durability;
mod write_quorum;
mod hints;
mod restart;
mod superseded;
mod guard;
mod expiry;
mod replaced;
mod overwritten;
mod resurrection;
mod one_dot;
mod nothing_written;
mod reading;
mod listing;
mod staleness;
mod first_reads;
mod repairs;
mod retry;
mod convergence;
mod trees;
mod deadline;
mod hedges;
mod availability;
mod placement;
mod bounds;
#[cfg(test)]
mod fixture;

use sloop_wire::types::Instant;

use crate::checker::model::{Call, Found, KeyModel, Known, Model, NodeModel};
use crate::checker::observation::{Checked, Observation, Problem, Rest, about, problem};
use crate::event::NodeIndex;
use crate::run_config::RunConfig;

/// A guarantee that the checker verifies: a function, or a type if it needs state.
pub(super) trait Invariant {
    /// Verifies an observation.
    ///
    /// # Errors
    /// If the observation violates the guarantee.
    fn observe(&mut self, model: &Model, now: Instant, seen: &Observation<'_>) -> Checked;
}

impl<F: FnMut(&Model, Instant, &Observation<'_>) -> Checked> Invariant for F {
    fn observe(&mut self, model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
        self(model, now, seen)
    }
}

/// Invariants with the names that docs/PROMISES.md uses for them.
pub(super) type Invariants = Vec<(&'static str, Box<dyn Invariant>)>;

/// All invariants.
pub(super) fn all() -> Invariants {
    vec![
        ("durability", Box::new(durability::observe)),
        ("write_quorum", Box::new(write_quorum::observe)),
        ("hints", Box::new(hints::Hints::default())),
        ("restart", Box::new(restart::Restart::default())),
        ("readable", Box::new(restart::readable)),
        ("damage", Box::new(restart::damage)),
        ("superseded", Box::new(superseded::observe)),
        ("guard", Box::new(guard::Guards::default())),
        ("deleted", Box::new(guard::deleted)),
        ("expiry", Box::new(expiry::Expiry::default())),
        ("replaced", Box::new(replaced::observe)),
        ("overwritten", Box::new(overwritten::Overwritten::default())),
        ("one_version", Box::new(retry::one_version)),
        ("resurrection", Box::new(resurrection::observe)),
        ("one_dot", Box::new(one_dot::OneDot::default())),
        ("nothing_written", Box::new(nothing_written::NothingWritten::default())),
        ("reading", Box::new(reading::observe)),
        ("listing", Box::new(listing::observe)),
        ("staleness", Box::new(staleness::observe)),
        ("session", Box::new(reading::session)),
        ("first_reads", Box::new(first_reads::FirstReads::default())),
        ("turns", Box::new(repairs::Turns::default())),
        ("apart", Box::new(repairs::Apart::default())),
        ("age", Box::new(repairs::Age::default())),
        ("budget", Box::new(repairs::budget)),
        ("answered", Box::new(availability::answered)),
        ("retry", Box::new(retry::Retry::default())),
        ("convergence", Box::new(convergence::observe)),
        ("trees", Box::new(trees::Trees::default())),
        ("deadline", Box::new(deadline::observe)),
        ("too_late", Box::new(deadline::TooLate::default())),
        ("hedges", Box::new(hedges::Hedges::default())),
        ("one_slow", Box::new(hedges::OneSlow::default())),
        ("availability", Box::new(availability::observe)),
        ("placement", Box::new(placement::Placement::default())),
        ("bounds", Box::new(bounds::Bounds::default())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_promises_name_every_invariant() {
        let promises = include_str!("../../../../docs/PROMISES.md");
        let unnamed = all().iter().map(|(name, _)| *name).find(|name| {
            let name = format!("`{name}`");
            !promises.contains(&name)
        });
        assert_eq!(unnamed, None);
    }
}
