//! Decides the health of the cluster. `sloop cluster status`, `sloop wait`, the dashboard, the metrics and the alerts
//! only present the result.
//!
//! Each node reports what only it can know (`report.rs`). The node that is asked collects the reports, works out which
//! requests can reach a quorum in each partition (`availability.rs`), and explains the result (`rules.rs`).
//! The readiness check compares the same result with that of the other nodes (`assessment.rs`).

mod availability;
mod connections;
mod finding;
mod model;
pub mod monitor;
pub mod readiness;
mod report;
mod rules;
mod assessment;
#[cfg(test)]
mod tests;

pub use self::assessment::AssessmentCache;
pub(crate) use self::model::{NodeReport, Reports};
pub(crate) use self::rules::assess;
