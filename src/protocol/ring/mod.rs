//! Replica placement: which nodes store each partition of the [ring](sloop_wire::ring), and how that changes.

mod layout;
mod placement;
mod rules;
mod view;
#[cfg(test)]
mod tests;

pub use layout::{Change, Layout, LayoutRow, Step, Wanted};
pub use view::{ClusterClock, Liveness, Member, View};
