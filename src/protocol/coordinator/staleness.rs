//! How stale a read can be, if the owners that have answered may lack acknowledged writes. The bound is proven or
//! unknown, never estimated.
//!
//! A write is acknowledged by W of N owners. So N - W + 1 owners have every acknowledged write among them. An owner
//! that did not respond counts too, as of the time when its copy was last proven equal to this core's copy
//! ([`SyncProofs`](crate::repair::sync_proofs::SyncProofs)), if this core's own copy was read.

use std::time::Duration;

use sloop_wire::ring::Partition;
use smallvec::SmallVec;

use crate::repair::sync_proofs::age;
use crate::state::ShardState;

/// How fresh the copy of one owner is, as far as a read knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaFreshness {
    /// The owner has responded.
    pub(super) has_responded: bool,
    /// The owner is this core itself.
    pub(super) is_local: bool,
    /// How long ago this core held everything that the owner held then, and the other way round.
    pub(super) proof_age: Option<Duration>,
}

/// A read from these owners shows every write that `w` owners had acknowledged longer ago than this. `None` if nothing
/// is proven.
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
    // An owner that was equal to this core's copy has what this core held then. It does not have what further owners
    // held that this core was equal to later.
    let through_own = owners.iter().filter(|owner| owner.has_responded).filter_map(|owner| owner.proof_age).min();
    through_own.filter(|_| missing == 1 && owners.iter().any(|owner| owner.is_local))
}

/// How stale a read of this core's copy alone would be. `None` if nothing is proven, or if the copy is not read.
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
