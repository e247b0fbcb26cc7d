//! Bounded staleness for reads whose responses may lack acknowledged writes (R + W ≤ N). The bound is either proven or
//! unknown, never estimated.
//!
//! A write is acknowledged by W of N replicas, so any N - W + 1 replicas together have every acknowledged write. If the
//! local replica was read, a replica that did not respond counts too, as of the time when it was last proven in sync
//! with the local one ([`SyncProofs`](crate::repair::sync_proofs::SyncProofs)).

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

/// Returns the staleness bound: the read includes every write that `w` replicas acknowledged longer ago than this.
/// Returns `None` if no bound is proven.
pub(super) fn bound(owners: &[ReplicaFreshness], w: u8) -> Option<Duration> {
    let needed = (owners.len() + 1).saturating_sub(usize::from(w));
    let read = owners.iter().filter(|owner| owner.has_responded).count();
    let missing = needed.saturating_sub(read);
    if missing == 0 {
        return Some(Duration::ZERO);
    }
    if owners.iter().any(|owner| owner.is_local && owner.has_responded) {
        let mut others: Vec<Duration> =
            owners.iter().filter(|owner| !owner.has_responded).filter_map(|owner| owner.proof_age).collect();
        others.sort_unstable();
        return others.get(missing - 1).copied();
    }
    // A remote replica has what the local one held at the time of its proof. It does not have what the local replica
    // received from others later, so it can stand in for the local replica only.
    let through_own = owners.iter().filter(|owner| owner.has_responded).filter_map(|owner| owner.proof_age).min();
    through_own.filter(|_| missing == 1 && owners.iter().any(|owner| owner.is_local))
}

/// Returns the staleness bound for a read of the local replica alone, or `None` if there is no proof or the local
/// replica is not readable.
pub(crate) fn local_bound(state: &ShardState, partition: Partition) -> Option<Duration> {
    let me = state.view.me;
    let owner = |owner| ReplicaFreshness {
        has_responded: owner == me,
        is_local: owner == me,
        proof_age: state.sync_proofs.get(partition, owner).map(|proof| age(proof, state.now)),
    };
    let owners: SmallVec<[ReplicaFreshness; 3]> = state.view.layout.replicas(partition).map(owner).collect();
    bound(&owners, state.quorums.w).filter(|_| state.has_readable_copy(partition))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(text: &str) -> Vec<ReplicaFreshness> {
        let owner = |word: &str| ReplicaFreshness {
            has_responded: word.starts_with('+'),
            is_local: word.contains("me"),
            proof_age: word.split('@').nth(1).map(|age| Duration::from_secs(age.parse().unwrap())),
        };
        text.split(' ').map(owner).collect()
    }

    fn seconds(text: &str, w: u8) -> Option<u64> {
        bound(&owners(text), w).map(|bound| bound.as_secs())
    }

    #[test]
    fn quorum_reads_are_not_stale() {
        assert_eq!(
            (seconds("+me +a -b", 2), seconds("-me +a +b", 2), seconds("+me -a -b", 3)),
            (Some(0), Some(0), Some(0))
        );
    }

    #[test]
    fn local_read_is_bounded_by_newest_proofs() {
        assert_eq!(seconds("+me -a@3 -b@1", 2), Some(1), "one other owner is enough");
        assert_eq!(seconds("+me -a@3 -b@1", 1), Some(3), "with W 1 any owner alone may have a write");
        assert_eq!(seconds("+me -a@3 -b -c@1 -d", 3), Some(3));
        assert_eq!(seconds("+me -a -b", 2), None);
    }

    #[test]
    fn remote_read_is_bounded_through_local_replica() {
        assert_eq!(seconds("-me +a@3 -b@1", 2), Some(3), "what this core held 3 s ago");
        assert_eq!(seconds("-me +a@3 -b@1 -c@1 -d@1", 3), None, "that this core met b later says nothing about a");
        assert_eq!(seconds("+a@3 -b@1 -c", 2), None, "this core owns nothing");
    }
}
