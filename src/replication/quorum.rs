//! Quorum sizes (Dynamo, §4.5), which Cassandra calls consistency levels, and the counting of responses against them,
//! modeled on Riak's `riak_kv_put_core`.

use sloop_wire::message::{QuorumReport, ServerError};
use sloop_wire::quorum::LOCAL_QUORUM;

use crate::ring::{Layout, ReplicationConfig};

/// The quorum of a forwarded local request from a region without a replica: a majority of N. A read has the staleness
/// bound of a local one, and a blind delete reads no more than that majority.
pub(crate) const FORWARDED_LOCAL_QUORUM: u8 = LOCAL_QUORUM + 1;

/// N, and the default R and W. Where a number is needed, a local quorum counts as a majority of N, which is its size in
/// a region that has all replicas of a key or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// N, the replication factor.
    pub n: u8,
    /// R, the number of replicas that a read waits for.
    pub r: u8,
    /// W, the number of nodes that a write waits for.
    pub w: u8,
    /// Whether reads use a local quorum by default.
    pub has_local_reads: bool,
    /// Whether writes use a local quorum by default.
    pub has_local_writes: bool,
    /// The fewest replicas that may acknowledge a write with the default W. A local quorum can be a single replica.
    pub min_w: u8,
}

impl Quorums {
    /// Returns the N, R and W of a layout. With fewer than N nodes, every node is a replica, and R and W are
    /// majorities.
    pub fn of(layout: &Layout) -> Quorums {
        let ReplicationConfig { n, r, w } = layout.replication();
        let replicas = u8::try_from(layout.replica_count()).unwrap_or(n);
        let size = |quorum| if replicas < n || quorum == LOCAL_QUORUM { replicas / 2 + 1 } else { quorum };
        let has_local_writes = w == LOCAL_QUORUM;
        let min_w = if has_local_writes && layout.has_several_regions() { 1 } else { size(w) };
        Quorums { n: replicas, r: size(r), w: size(w), has_local_reads: r == LOCAL_QUORUM, has_local_writes, min_w }
    }

    /// Returns whether a read that has requested this quorum uses a local one.
    pub fn is_local_read(self, requested: u8) -> bool {
        requested == LOCAL_QUORUM || (requested == 0 && self.has_local_reads)
    }

    /// Returns whether a write that has requested this quorum uses a local one.
    pub fn is_local_write(self, requested: u8) -> bool {
        requested == LOCAL_QUORUM || (requested == 0 && self.has_local_writes)
    }

    /// Returns the quorum that is a majority of `replicas` of the N replicas.
    pub fn majority_of(self, replicas: usize) -> Quorum {
        Quorum::new(self.n, u8::try_from(replicas).unwrap_or(self.n) / 2 + 1)
    }

    /// Checks the R or W that a client has requested.
    ///
    /// # Errors
    /// [`ServerError::QuorumImpossible`] if `requested` is larger than N.
    pub fn validate(self, requested: u8) -> Result<(), ServerError> {
        if requested > self.n && !matches!(requested, LOCAL_QUORUM | FORWARDED_LOCAL_QUORUM) {
            return Err(ServerError::QuorumImpossible { requested, replication_factor: self.n });
        }
        Ok(())
    }

    /// Returns a write quorum of `quorum` nodes, capped at N. A `quorum` of 0 selects the default W.
    pub fn write_capped(self, quorum: u8) -> Quorum {
        self.capped(quorum, self.w)
    }

    /// Returns a read quorum of `quorum` replicas, capped at N. A `quorum` of 0 selects the default R.
    pub fn read_capped(self, quorum: u8) -> Quorum {
        self.capped(quorum, self.r)
    }

    /// Returns whether a request uses the local quorum, and the quorum that it needs across all regions.
    pub fn resolve(self, requested: u8, is_write: bool) -> (bool, Quorum) {
        if is_write {
            (self.is_local_write(requested), self.write_capped(requested))
        } else {
            (self.is_local_read(requested), self.read_capped(requested))
        }
    }

    fn capped(self, quorum: u8, default: u8) -> Quorum {
        match quorum {
            0 => Quorum::new(self.n, default),
            LOCAL_QUORUM | FORWARDED_LOCAL_QUORUM => self.majority_of(self.n.into()),
            _ => Quorum::new(self.n, quorum.min(self.n)),
        }
    }

    /// Returns whether a read of this many replicas overlaps every write quorum, and thus sees every acknowledged
    /// write: R + W > N (Dynamo, §4.5).
    pub fn intersects_writes(self, replicas: usize) -> bool {
        replicas + usize::from(self.min_w) > usize::from(self.n)
    }
}

/// The responses to one request so far, and the number required. The caller must count each node only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Quorum {
    n: u8,
    needed: u8,
    replicas: u8,
    fallbacks: u8,
    failed: u8,
}

/// The state of a [`Quorum`]. The variants are ordered from best to worst, so the status of a joint quorum is the
/// maximum of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuorumStatus {
    /// Enough nodes have responded.
    Reached,
    /// More responses are needed, and may still arrive.
    Pending,
    /// Too many replicas have failed.
    Impossible,
}

impl Quorum {
    fn new(n: u8, needed: u8) -> Quorum {
        Quorum { n, needed, replicas: 0, fallbacks: 0, failed: 0 }
    }

    /// Returns how many nodes have to respond.
    pub fn needed(self) -> u8 {
        self.needed
    }

    /// Returns the smallest number of replicas that is guaranteed to intersect this quorum: N - W + 1 for a write.
    pub fn min_intersecting(self) -> u8 {
        self.n + 1 - self.needed
    }

    /// Returns N.
    pub fn replication_factor(self) -> u8 {
        self.n
    }

    /// Counts a replica's response.
    pub fn on_replica(&mut self) {
        self.replicas += 1;
    }

    /// Counts a fallback that has stored a write in place of a replica.
    pub fn on_fallback(&mut self) {
        self.fallbacks += 1;
    }

    /// Counts a replica that has failed and that no fallback can replace.
    pub fn on_failed(&mut self) {
        self.failed += 1;
    }

    /// Returns whether the quorum is reached, pending or impossible.
    pub fn status(self) -> QuorumStatus {
        if self.response_count() >= self.needed {
            QuorumStatus::Reached
        } else if self.n.saturating_sub(self.failed) < self.needed {
            QuorumStatus::Impossible
        } else {
            QuorumStatus::Pending
        }
    }

    /// Returns the response counts to include in the reply.
    pub fn report(self) -> QuorumReport {
        let Quorum { n, needed: required, replicas, fallbacks, .. } = self;
        QuorumReport { n, required, replicas, fallbacks, ..QuorumReport::default() }
    }

    /// Returns the error for a request that did not reach this quorum.
    pub fn unmet_error(self) -> ServerError {
        ServerError::QuorumNotMet { needed: self.needed, got: self.available() }
    }

    /// Returns the number of nodes that an error reports as available. An impossible quorum fails without waiting for
    /// the healthy replicas, so those count although they have not responded yet.
    pub fn available(self) -> u8 {
        match self.status() {
            QuorumStatus::Impossible => self.n.saturating_sub(self.failed).max(self.response_count()),
            QuorumStatus::Pending | QuorumStatus::Reached => self.response_count(),
        }
    }

    fn response_count(self) -> u8 {
        self.replicas + self.fallbacks
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::NodeId;

    use super::*;
    use crate::ring::LayoutNode;

    fn layout(nodes: u64) -> Layout {
        let config = ReplicationConfig { n: 3, r: 2, w: 2 };
        let layout_node = |node| LayoutNode { id: NodeId(node), data_dir_id: 1, zone: "".into(), weight: 1 };
        let replicas = usize::try_from(nodes.min(3)).unwrap();
        Layout::new(1, config, (0..nodes).map(layout_node).collect(), (0..replicas as u16).collect())
    }

    #[test]
    fn small_clusters_use_majority_quorums() {
        let quorums = [1, 2, 500].map(|nodes| Quorums::of(&layout(nodes)));
        assert_eq!(quorums.map(|Quorums { n, r, w, .. }| (n, r, w)), [(1, 1, 1), (2, 2, 2), (3, 2, 2)]);
    }

    #[test]
    fn status_depends_only_on_the_counts() {
        for needed in 1..=3 {
            for got in 0..=3_u8 {
                for failed in 0..=3 - got {
                    let quorum = Quorum { n: 3, needed, replicas: got, fallbacks: 0, failed };
                    let expected = match (got >= needed, 3 - failed >= needed) {
                        (true, _) => QuorumStatus::Reached,
                        (false, false) => QuorumStatus::Impossible,
                        (false, true) => QuorumStatus::Pending,
                    };
                    assert_eq!(quorum.status(), expected, "{quorum:?}");
                }
            }
        }
    }

    #[test]
    fn early_failure_counts_the_replicas_that_are_left() {
        let mut quorum = Quorum::new(3, 3);
        quorum.on_replica();
        assert_eq!(quorum.unmet_error(), ServerError::QuorumNotMet { needed: 3, got: 1 }, "at the deadline");
        quorum.on_failed();
        assert_eq!(quorum.unmet_error(), ServerError::QuorumNotMet { needed: 3, got: 2 });
    }

    #[test]
    fn quorum_larger_than_n_is_rejected() {
        let result = Quorums::of(&layout(1)).validate(2);
        assert_eq!(result, Err(ServerError::QuorumImpossible { requested: 2, replication_factor: 1 }));
    }
}
