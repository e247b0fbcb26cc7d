//! Records when the local replica of a partition was last proven equal to another one, which bounds read staleness.
//!
//! Anti-entropy provides the proof without an extra message. If this shard reads its Merkle root at time T and the peer
//! then reports the same root, this shard holds everything that the peer held at T. That remains true afterwards,
//! because merging never loses information. If either side has rewound its tree, the same holds for a time before T.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId, Now, WallTime};
use smallvec::SmallVec;

use crate::limits::FAST_COMPARE_WINDOW;

/// Returns the age of a proof.
///
/// This is the larger of the elapsed monotonic time and the elapsed wall clock time, because the monotonic clock stops
/// while a virtual machine is suspended.
pub(crate) fn age(proof: Now, now: Now) -> Duration {
    let by_wall = Duration::from_millis(now.wall.0.saturating_sub(proof.wall.0));
    now.instant.since(proof.instant).max(by_wall)
}

/// The latest proofs for the other replicas of one partition.
pub(crate) type Proofs = SmallVec<(NodeId, Now), 2>;

/// The latest proof for each partition and peer.
#[derive(Debug, Default)]
pub(crate) struct SyncProofs {
    proofs: BTreeMap<(Partition, NodeId), Now>,
    /// When reads switched to the current layout. Proofs of an earlier time are ignored.
    since: Instant,
    /// The time of the last read with R + W ≤ N.
    read_at: Option<Instant>,
}

impl SyncProofs {
    /// Records that each replica has everything that the other one held `rewound_by` before a comparison `started`.
    pub(crate) fn record(&mut self, partition: Partition, node: NodeId, started: Now, rewound_by: Duration) {
        if self.since + rewound_by > started.instant {
            return;
        }
        let proof = Now {
            instant: started.instant.saturating_sub(rewound_by),
            wall: WallTime(started.wall.0.saturating_sub(rewound_by.as_millis() as u64)),
        };
        let latest = self.proofs.entry((partition, node)).or_insert(proof);
        if latest.instant < proof.instant {
            *latest = proof;
        }
    }

    /// Discards all proofs, because reads have switched to another layout.
    pub(crate) fn clear(&mut self, now: Instant) {
        self.proofs.clear();
        self.since = now;
    }

    /// Returns the time of the latest proof for each other replica of a partition that has one.
    pub(crate) fn of(&self, partition: Partition) -> Proofs {
        let proofs = self.proofs.range((partition, NodeId(0))..=(partition, NodeId(u64::MAX)));
        proofs.map(|((_, node), proof)| (*node, *proof)).collect()
    }

    /// Records a read with R + W ≤ N, which makes anti-entropy compare more often for a while.
    pub(crate) fn on_read(&mut self, now: Instant) {
        self.read_at = Some(now);
    }

    /// Whether there has recently been a read with R + W ≤ N.
    pub(crate) fn has_recent_weak_read(&self, now: Instant) -> bool {
        self.read_at.is_some_and(|read_at| now.since(read_at) < FAST_COMPARE_WINDOW)
    }
}
