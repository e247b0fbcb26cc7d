//! Replica placement: which nodes store each partition of the [ring](sloop_wire::ring), and how that changes.

mod holders;
mod layout;
mod placement;
mod validate;
mod clock;
mod slowness;
mod view;
#[cfg(test)]
mod tests;

pub use clock::{ClusterClock, Uncertainty};
pub use layout::{ChangeStep, Layout, LayoutChange, LayoutNode, ReplicationConfig};
pub use sloop_hedging::distance::{Distance, Proximity};
pub use slowness::{CoreLags, LagReport, Lags, Resource, Slowness};
pub(crate) use slowness::{LAG_PERIOD, TOLERATED_LAG_MS};
pub use view::{Abandonment, Liveness, Member, NodeRecord, Standing, View};
