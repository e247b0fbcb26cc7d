//! Moves data in a layout change: a node streams the partitions that it gains, and cleans up those that it loses.

pub(super) mod transfer;
pub(super) mod cleanup;
