//! Bounded staleness for reads whose responses may lack acknowledged writes, and replication lag. A bound is either
//! proven or unknown, never estimated.
//!
//! A write is acknowledged by W of N replicas, so any N - W + 1 replicas together have every acknowledged write. The
//! same holds for a local write, with the replicas of one region for N and their majority for W. If the local replica
//! was read, it can stand in for a replica that did not respond, as of the time when the two were last proven in sync
//! ([`SyncProofs`](crate::staleness::sync_proofs::SyncProofs)).

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use crate::quorum::{FORWARDED_LOCAL_QUORUM, Quorum};
use crate::ring::LayoutNode;
use crate::staleness::sync_proofs::{Proofs, age};
use crate::state::ShardState;

/// How far a shard is behind one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionLag {
    /// The name of the region.
    pub region: String,
    /// The shard has every write to its partitions that a majority of the region's replicas held this long ago. `None`
    /// if some partition has no proof.
    pub lag: Option<Duration>,
}

/// What a read knows about the freshness of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaFreshness<'a> {
    /// Empty if the cluster has only one region.
    region: &'a str,
    has_responded: bool,
    is_local: bool,
    /// Time since this replica and the local one were last proven to hold the same data.
    proof_age: Option<Duration>,
}

/// The responses to a read include everything that a replica in `region` held `age` ago.
#[derive(Clone, Copy, Debug)]
struct Coverage<'a> {
    region: &'a str,
    age: Option<Duration>,
}

type PerReplica<T> = SmallVec<T, 6>;

/// Returns whether a read that has requested this quorum uses a local one, in a cluster with several regions.
pub(super) fn asks_for_local_quorum(state: &ShardState, requested: u8) -> bool {
    (state.quorums.is_local_read(requested) || requested == FORWARDED_LOCAL_QUORUM)
        && state.view.layout.has_several_regions()
}

/// Returns whether the bound of a read covers the local writes of all regions, and therefore depends on every region.
/// To spare clusters that use no local quorums, it does not for a read with R + W > N, nor for any numeric R in the
/// availability zones of one site, where a local write is the same as one with W = 1.
pub(super) fn counts_local_writes(state: &ShardState, requested: u8, quorum: Quorum) -> bool {
    let layout = &state.view.layout;
    if !layout.has_several_regions() {
        return false;
    }
    let expects_local_writes =
        state.quorums.has_local_writes || state.has_distant_members || !layout.has_only_plain_zones();
    asks_for_local_quorum(state, requested)
        || (expects_local_writes && !state.quorums.intersects_writes(quorum.needed().into()))
}

/// Returns the staleness bound of a read, or `None` if none can be proven. The read includes every write that was
/// acknowledged longer ago than that by W replicas, or by a local quorum if it `counts_local_writes`. The `proofs` must
/// date from before the read.
pub(super) fn bound(
    state: &ShardState,
    partition: Partition,
    proofs: &Proofs,
    counts_local_writes: bool,
    has_responded: impl Fn(NodeId) -> bool,
) -> Option<Duration> {
    let replicas = coverage(&freshness(state, partition, proofs, has_responded));
    let w = state.quorums.w.into();
    if counts_local_writes { bound_across_regions(&replicas, w) } else { quorum_bound(replicas.iter(), w) }
}

/// Returns the staleness bound for a read of the local replica alone, including local writes, or `None` if there is no
/// proof or the local replica is not readable.
pub(crate) fn own_replica_bound(state: &ShardState, partition: Partition) -> Option<Duration> {
    if !state.is_readable_replica(partition) {
        return None;
    }
    let has_regions = state.view.layout.has_several_regions();
    bound(state, partition, &state.sync_proofs.of(partition), has_regions, |replica| replica == state.view.me)
}

/// Returns the lag behind each region, in the order of their names, or nothing if there is only one.
pub(crate) fn replication_lag(state: &ShardState) -> Vec<RegionLag> {
    if !state.view.layout.has_several_regions() {
        return Vec::new();
    }
    let regions: BTreeSet<&str> = state.view.layout.nodes().iter().map(LayoutNode::region).collect();
    let mut lags: Vec<_> =
        regions.into_iter().map(|name| RegionLag { region: name.into(), lag: Some(Duration::ZERO) }).collect();
    for partition in state.partitions().filter(|partition| state.is_replica(*partition)) {
        let is_read = |replica| replica == state.view.me && state.is_readable_replica(partition);
        let replicas = coverage(&freshness(state, partition, &state.sync_proofs.of(partition), is_read));
        for RegionLag { region, lag } in &mut lags {
            *lag = lag.zip(region_bound(&replicas, region)).map(|(a, b)| a.max(b));
        }
    }
    lags
}

fn freshness<'a>(
    state: &'a ShardState,
    partition: Partition,
    proofs: &Proofs,
    has_responded: impl Fn(NodeId) -> bool,
) -> PerReplica<ReplicaFreshness<'a>> {
    let layout = &state.view.layout;
    let mut replicas = PerReplica::new();
    for replica in layout.replicas(partition) {
        let node = if state.view.layout.has_several_regions() { layout.node(replica) } else { None };
        replicas.push(ReplicaFreshness {
            region: node.map_or("", LayoutNode::region),
            has_responded: has_responded(replica),
            is_local: replica == state.view.me && state.is_readable_replica(partition),
            proof_age: proofs.iter().find(|(node, _)| *node == replica).map(|(_, proof)| age(*proof, state.now)),
        });
    }
    replicas
}

/// Works out how recent a state of each replica the responses include.
fn coverage<'a>(replicas: &[ReplicaFreshness<'a>]) -> PerReplica<Coverage<'a>> {
    let responded = || replicas.iter().filter(|replica| replica.has_responded);
    let has_local_response = responded().any(|replica| replica.is_local);
    let age = |replica: &ReplicaFreshness| {
        if replica.has_responded {
            Some(Duration::ZERO)
        } else if has_local_response {
            replica.proof_age
        } else if replica.is_local {
            // A remote replica has what the local one held at the time of its proof. It does not have what the local
            // replica received from others later, so it can stand in for the local replica only.
            responded().filter_map(|replica| replica.proof_age).min()
        } else {
            None
        }
    };
    replicas.iter().map(|replica| Coverage { region: replica.region, age: age(replica) }).collect()
}

/// Returns the bound for the writes that any `w` of these replicas have stored.
fn quorum_bound<'a>(replicas: impl Iterator<Item = &'a Coverage<'a>> + Clone, w: usize) -> Option<Duration> {
    let Some(last_needed) = replicas.clone().count().checked_sub(w) else { return Some(Duration::ZERO) };
    let mut ages: PerReplica<Duration> = replicas.filter_map(|replica| replica.age).collect();
    ages.sort_unstable();
    ages.get(last_needed).copied()
}

/// Returns the bound for the local writes of one region.
fn region_bound(replicas: &[Coverage], region: &str) -> Option<Duration> {
    let replicas = replicas.iter().filter(|replica| replica.region == region);
    quorum_bound(replicas.clone(), replicas.count() / 2 + 1)
}

/// Returns the bound for the writes that `w` replicas have stored, and for the local writes of every region. In a
/// region without a replica, a local write needs a majority of all.
fn bound_across_regions(replicas: &[Coverage], w: usize) -> Option<Duration> {
    let overall = quorum_bound(replicas.iter(), w.min(replicas.len() / 2 + 1))?;
    replicas.iter().try_fold(overall, |bound, replica| Some(bound.max(region_bound(replicas, replica.region)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses replicas such as `-b@3`, which has not responded and was proven in sync 3 seconds ago. The first
    /// letter of a name is its region.
    fn replicas<'a>(text: &'a str) -> PerReplica<Coverage<'a>> {
        let replica = |word: &'a str| ReplicaFreshness {
            region: &word[1..2],
            has_responded: word.starts_with('+'),
            is_local: word.contains("me"),
            proof_age: word.split('@').nth(1).map(|age| Duration::from_secs(age.parse().unwrap())),
        };
        coverage(&text.split(' ').map(replica).collect::<Vec<_>>())
    }

    fn seconds(text: &str, w: usize) -> Option<u64> {
        quorum_bound(replicas(text).iter(), w).map(|bound| bound.as_secs())
    }

    #[test]
    fn bound_covers_local_writes_of_every_region() {
        let across = |text, w| bound_across_regions(&replicas(text), w).map(|bound| bound.as_secs());
        assert_eq!(seconds("+me +m -m@1 -b@2 -b@5 -b@9", 4), Some(1), "the own region intersects every W");
        assert_eq!(across("+me +m -m@1 -b@2 -b@5 -b@9", 4), Some(5), "but two of b may have a local write");
        assert_eq!(across("+me +m +m +b -b -b", 4), None);
        assert_eq!(across("+me -m@7 -m@8 -b@1 -b@1 -b", 4), Some(7), "so may the other two of the own region");
        assert_eq!(across("+me -m -b@3 -b@4", 3), Some(3), "a majority of two is both");
        assert_eq!(across("+me -b@1 -c@6", 2), Some(6));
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
