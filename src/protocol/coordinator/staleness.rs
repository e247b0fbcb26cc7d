//! Bounded staleness for reads whose responses may lack acknowledged writes (R + W ≤ N). The bound is either proven or
//! unknown, never estimated.
//!
//! A write is acknowledged by W of N replicas, so any N - W + 1 replicas together have every acknowledged write. If the
//! local replica was read, it can stand in for a replica that did not respond, as of the time when the two were last
//! proven in sync ([`SyncProofs`](crate::repair::sync_proofs::SyncProofs)).

use std::time::Duration;

use sloop_wire::ring::Partition;
use smallvec::SmallVec;

use crate::repair::sync_proofs::age;
use crate::state::ShardState;

/// What a read knows about the freshness of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaFreshness {
    pub(super) has_responded: bool,
    pub(super) is_local: bool,
    /// Time since this replica and the local one were last proven to hold the same data.
    pub(super) proof_age: Option<Duration>,
}

/// Returns the staleness bound, or `None` if none can be proven. The read includes every write that is older than the
/// bound and was acknowledged by `w` replicas.
pub(super) fn bound(replicas: &[ReplicaFreshness], w: u8) -> Option<Duration> {
    let needed = (replicas.len() + 1).saturating_sub(usize::from(w));
    let responded = replicas.iter().filter(|replica| replica.has_responded).count();
    let missing = needed.saturating_sub(responded);
    if missing == 0 {
        return Some(Duration::ZERO);
    }
    if replicas.iter().any(|replica| replica.is_local && replica.has_responded) {
        let mut others: Vec<Duration> =
            replicas.iter().filter(|replica| !replica.has_responded).filter_map(|replica| replica.proof_age).collect();
        others.sort_unstable();
        return others.get(missing - 1).copied();
    }
    // A remote replica has what the local one held at the time of its proof. It does not have what the local replica
    // received from others later, so it can stand in for the local replica only.
    if missing > 1 || !replicas.iter().any(|replica| replica.is_local) {
        return None;
    }
    replicas.iter().filter(|replica| replica.has_responded).filter_map(|replica| replica.proof_age).min()
}

/// Returns the staleness bound for a read of the local replica alone, or `None` if there is no proof or the local
/// replica is not readable.
pub(crate) fn local_bound(state: &ShardState, partition: Partition) -> Option<Duration> {
    if !state.is_readable_replica(partition) {
        return None;
    }
    let mut replicas = SmallVec::<[ReplicaFreshness; 3]>::new();
    for replica in state.view.layout.replicas(partition) {
        let is_local = replica == state.view.me;
        let proof_age = state.sync_proofs.get(partition, replica).map(|proof| age(proof, state.now));
        replicas.push(ReplicaFreshness { has_responded: is_local, is_local, proof_age });
    }
    bound(&replicas, state.quorums.w)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses replicas such as `-b@3`, which has not responded and was proven in sync 3 seconds ago.
    fn replicas(text: &str) -> Vec<ReplicaFreshness> {
        let replica = |word: &str| ReplicaFreshness {
            has_responded: word.starts_with('+'),
            is_local: word.contains("me"),
            proof_age: word.split('@').nth(1).map(|age| Duration::from_secs(age.parse().unwrap())),
        };
        text.split(' ').map(replica).collect()
    }

    fn seconds(text: &str, w: u8) -> Option<u64> {
        bound(&replicas(text), w).map(|bound| bound.as_secs())
    }

    #[test]
    fn quorum_reads_are_not_stale() {
        assert_eq!(seconds("+me +a -b", 2), Some(0));
        assert_eq!(seconds("-me +a +b", 2), Some(0));
        assert_eq!(seconds("+me -a -b", 3), Some(0));
    }

    #[test]
    fn local_read_is_bounded_by_newest_proofs() {
        assert_eq!(seconds("+me -a@3 -b@1", 2), Some(1), "one other replica is enough");
        assert_eq!(seconds("+me -a@3 -b@1", 1), Some(3), "with W = 1, any single replica may have a write");
        assert_eq!(seconds("+me -a@3 -b -c@1 -d", 3), Some(3));
        assert_eq!(seconds("+me -a -b", 2), None);
    }

    #[test]
    fn remote_read_is_bounded_through_local_replica() {
        assert_eq!(seconds("-me +a@3 -b@1", 2), Some(3), "a has what the local replica held 3 s ago");
        assert_eq!(seconds("-me +a@3 -b@1 -c@1 -d@1", 3), None, "the later proof for b says nothing about a");
        assert_eq!(seconds("+a@3 -b@1 -c", 2), None, "this node is not a replica");
    }
}
