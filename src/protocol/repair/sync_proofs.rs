//! When this core's copy of a partition was last proven equal to that of another owner.
//!
//! The comparisons of anti-entropy prove it without a further message. At time T this core looks at the root of a
//! partition's Merkle tree, and then asks the other owner, who has the same root. Copies only grow. So this core holds
//! everything that the other owner held at T, from then on.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId, Now};

use crate::limits::FAST_COMPARE_WINDOW;

/// The time since a proof.
///
/// The monotonic clock of a virtual machine stands still while the machine is suspended, and the wall clock does not.
/// So the clock that has advanced further counts.
pub(crate) fn age(proof: Now, now: Now) -> Duration {
    let by_wall = Duration::from_millis(now.wall.0.saturating_sub(proof.wall.0));
    now.instant.since(proof.instant).max(by_wall)
}

/// The newest proof for each partition and other owner.
#[derive(Debug, Default)]
pub(crate) struct SyncProofs {
    proofs: BTreeMap<(Partition, NodeId), Now>,
    /// Reads have used the present layout since then: older comparisons were with owners of another one.
    since: Instant,
    /// When a client last read below the quorum.
    read_at: Option<Instant>,
}

impl SyncProofs {
    /// The copies were equal after `began`, when the comparison began.
    pub(crate) fn record(&mut self, partition: Partition, owner: NodeId, began: Now) {
        if self.since <= began.instant {
            self.proofs.insert((partition, owner), began);
        }
    }

    /// Forgets all proofs: reads use another layout.
    pub(crate) fn clear(&mut self, now: Instant) {
        self.proofs.clear();
        self.since = now;
    }

    /// When this core held everything that the owner held, and the other way round. `None` if nothing is proven.
    pub(crate) fn get(&self, partition: Partition, owner: NodeId) -> Option<Now> {
        self.proofs.get(&(partition, owner)).copied()
    }

    /// A client reads below the quorum: fresh proofs are worth more comparisons for a while.
    pub(crate) fn on_read(&mut self, now: Instant) {
        self.read_at = Some(now);
    }

    /// Whether a client has read below the quorum lately.
    pub(crate) fn are_in_demand(&self, now: Instant) -> bool {
        self.read_at.is_some_and(|read_at| now.since(read_at) < FAST_COMPARE_WINDOW)
    }
}
