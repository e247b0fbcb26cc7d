//! What all phases of a write need to know about it.

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

/// The key of a write and its consistency options.
#[derive(Clone, Debug)]
pub(super) struct WriteSpec {
    pub(super) key: Key,
    pub(super) partition: Partition,
    /// The requested W, or 0 for the layout's default.
    pub(super) requested_quorum: u8,
    /// Whether the client has ruled out a sloppy quorum.
    pub(super) strict: bool,
    /// For a blind write, the number of replicas whose versions it replaces. With fewer than W, it is degraded.
    pub(super) replicas_read: Option<u8>,
}
