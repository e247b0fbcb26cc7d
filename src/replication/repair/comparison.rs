//! The digests that two replicas exchange when they compare Merkle trees, for anti-entropy, repairs and transfers.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId, WallTime};

use crate::io::event::FailureReason;
use crate::limits::{MAX_CUTOFF_MARGIN, MIN_CUTOFF_MARGIN};
use crate::merkle::{LeafIndex, MerkleTrees, combine_digests};
use crate::peer::{Compare, PeerRequest, PeerResponse, PeerResult, TreeLevel};
use crate::state::ShardState;

/// How much time a comparison allows a write to reach all replicas, beyond the network delay. Too little makes healthy
/// replicas differ, and too much makes the staleness bounds needlessly large.
#[derive(Clone, Copy, Debug)]
pub(super) struct CutoffMargin(Duration);

impl Default for CutoffMargin {
    fn default() -> CutoffMargin {
        CutoffMargin(MIN_CUTOFF_MARGIN)
    }
}

impl CutoffMargin {
    /// Returns the cutoff for a comparison that starts now, or `None` if the current trees are compared.
    pub(super) fn cutoff(self, state: &ShardState) -> Option<WallTime> {
        if !state.rewinds_trees() {
            return None;
        }
        // The timestamp of a blind write precedes its quorum read.
        let rtt = state.view.max_rtt();
        let read_time = if state.quorums.is_local_write(0) { Duration::ZERO } else { rtt };
        let delay = read_time + rtt / 2 + self.0;
        Some(WallTime(state.cluster_time().0.saturating_sub(delay.as_millis() as u64)))
    }

    /// Narrows the margin after a match, and widens it after a mismatch. If the widest margin does not help, some
    /// partition has really diverged, and the search starts over so that the others keep getting recent proofs.
    pub(super) fn adapt(&mut self, is_match: bool) {
        let next = match is_match {
            true => self.0 * 3 / 4,
            false if self.0 < MAX_CUTOFF_MARGIN => self.0 * 2,
            false => MIN_CUTOFF_MARGIN,
        };
        self.0 = next.clamp(MIN_CUTOFF_MARGIN, MAX_CUTOFF_MARGIN);
    }
}

/// Returns the root, or all leaves, of each partition's Merkle tree.
pub(super) fn local_digests(trees: &MerkleTrees, partitions: &[Partition], level: TreeLevel) -> Vec<u64> {
    match level {
        TreeLevel::Root | TreeLevel::CountedRoot => {
            partitions.iter().map(|partition| trees.summary(*partition).root).collect()
        }
        TreeLevel::Leaves => trees.leaves(partitions),
    }
}

/// Returns the [`local_digests`] without the writes whose timestamp is after `cutoff`. They cover everything that this
/// shard held the returned time ago, which is zero if no write was left out.
pub(super) fn rewound_digests(
    state: &ShardState,
    trees: &MerkleTrees,
    partitions: &[Partition],
    level: TreeLevel,
    cutoff: Option<WallTime>,
) -> (Vec<u64>, Duration) {
    let mut all = local_digests(trees, partitions, level);
    let mut rewound_by = Duration::ZERO;
    let Some(cutoff) = cutoff else { return (all, rewound_by) };
    for (partition, digests) in partitions.iter().zip(all.chunks_mut(level.digests())) {
        let flip = |key: &Key, xor| match level {
            TreeLevel::Root | TreeLevel::CountedRoot => digests[0] ^= xor,
            TreeLevel::Leaves => digests[usize::from(LeafIndex::of(state.ring, key).0)] ^= xor,
        };
        if let Some(oldest) = state.recent_changes.rewind(*partition, cutoff, state.keys.durable_lsn(), flip) {
            // The digests describe the moment just before that write.
            rewound_by = rewound_by.max(state.now.instant.since(oldest) + Duration::from_micros(1));
        }
    }
    (all, rewound_by)
}

/// Builds the request that asks a peer core whether it has the same digests for these partitions.
pub(super) fn compare_request(
    partitions: &Arc<[Partition]>,
    level: TreeLevel,
    digests: &[u64],
    cutoff: Option<WallTime>,
) -> PeerRequest {
    PeerRequest::Compare(Compare {
        partitions: Arc::clone(partitions),
        level,
        digest: combine_digests(digests),
        cutoff,
    })
}

/// Extracts a peer's digests from its response to a comparison with `local`.
pub(super) fn peer_digests(peer: NodeId, response: PeerResult, local: &[u64]) -> Result<Vec<u64>, FailureReason> {
    match response {
        Ok(PeerResponse::DigestMatch) => Ok(local.to_vec()),
        Ok(PeerResponse::Digests(digests)) if digests.len() == local.len() => Ok(digests),
        Ok(PeerResponse::Rewound { digests, .. }) if digests.is_empty() => Ok(local.to_vec()),
        Ok(PeerResponse::Rewound { digests, .. }) if digests.len() == local.len() => Ok(digests.into()),
        response => Err(FailureReason::unexpected(peer, &response)),
    }
}

/// Diffs two Merkle trees of a partition. Returns the leaves that differ, each with the XOR of its two digests.
pub(super) fn differing_leaves(local: &[u64], remote: &[u64]) -> impl Iterator<Item = (LeafIndex, u64)> {
    let xors = local.iter().zip(remote).map(|(local, remote)| local ^ remote);
    (0..).map(LeafIndex).zip(xors).filter(|(_, xor)| *xor != 0)
}
