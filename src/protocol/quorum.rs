//! Counts responses against a quorum. The result is enough, impossible or wait (after Riak's `put_core`).

use sloop_wire::message::{QuorumReport, ServerError};

use crate::ring::{Layout, ReplicationConfig};

/// N, and the default R and W.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// N: how many owners a key has.
    pub n: u8,
    /// R: how many owners a read waits for.
    pub r: u8,
    /// W: how many nodes a write waits for.
    pub w: u8,
}

impl Quorums {
    /// The N, R and W of a layout. If there are fewer nodes than N, every node keeps a copy, and R and W are
    /// majorities.
    pub fn of(layout: &Layout) -> Quorums {
        let ReplicationConfig { n, r, w } = layout.replication();
        match u8::try_from(layout.replica_count()) {
            Ok(copies) if copies < n => Quorums { n: copies, r: copies / 2 + 1, w: copies / 2 + 1 },
            _ => Quorums { n, r, w },
        }
    }

    /// The quorum of a read that needs `quorum` owners, 0 for the default R.
    ///
    /// # Errors
    /// [`Failure::QuorumImpossible`] if `quorum` is larger than N.
    pub fn read(self, quorum: u8) -> Result<Quorum, ServerError> {
        self.validated(quorum, self.r)
    }

    /// The quorum of a write that needs `quorum` copies, 0 for the default W.
    ///
    /// # Errors
    /// [`Failure::QuorumImpossible`] if `quorum` is larger than N.
    pub fn write(self, quorum: u8) -> Result<Quorum, ServerError> {
        self.validated(quorum, self.w)
    }

    /// The quorum of a write that needs `quorum` copies, but at most N; 0 for the default W.
    pub fn write_at_most(self, quorum: u8) -> Quorum {
        Quorum::new(self.n, if quorum == 0 { self.w } else { quorum.min(self.n) })
    }

    /// The quorum of a read that needs `quorum` owners, but at most N; 0 for the default R.
    pub fn read_at_most(self, quorum: u8) -> Quorum {
        Quorum::new(self.n, if quorum == 0 { self.r } else { quorum.min(self.n) })
    }

    /// The quorum of the read that checks a guard: R, or more if R owners may miss an acknowledged write.
    pub fn precondition_read(self) -> Quorum {
        Quorum::new(self.n, self.r.max(self.write_at_most(0).min_intersecting()))
    }

    /// Returns whether any `replicas` replicas include one that has every acknowledged write: the quorum intersection
    /// rule R + W > N (Dynamo, §4.5).
    pub fn intersects_writes(self, replicas: usize) -> bool {
        replicas >= usize::from(self.write_at_most(0).min_intersecting())
    }

    fn validated(self, asked: u8, default: u8) -> Result<Quorum, ServerError> {
        match asked {
            _ if asked > self.n => Err(ServerError::QuorumImpossible { requested: asked, replication_factor: self.n }),
            0 => Ok(Quorum::new(self.n, default)),
            _ => Ok(Quorum::new(self.n, asked)),
        }
    }
}

/// How many nodes have responded to one request, and how many have to. Each node counts once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Quorum {
    n: u8,
    needed: u8,
    replicas: u8,
    fallbacks: u8,
    failed: u8,
}

/// What a [`Quorum`] means for its request. The variants ascend from best to worst: with several quorums, the worst
/// verdict counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuorumStatus {
    /// Enough nodes have responded: reply now.
    Reached,
    /// Neither: wait for further responses.
    Pending,
    /// Too few nodes can still respond: fail now.
    Impossible,
}

impl Quorum {
    fn new(n: u8, needed: u8) -> Quorum {
        Quorum { n, needed, replicas: 0, fallbacks: 0, failed: 0 }
    }

    /// How many nodes have to respond.
    pub fn needed(self) -> u8 {
        self.needed
    }

    /// Returns the smallest number of replicas that is guaranteed to intersect this quorum: N - W + 1 for a write.
    pub fn min_intersecting(self) -> u8 {
        self.n + 1 - self.needed
    }

    /// N: how many copies there are.
    pub fn replication_factor(self) -> u8 {
        self.n
    }

    /// One more owner has responded.
    pub fn on_replica(&mut self) {
        self.replicas += 1;
    }

    /// One more fallback has stored a copy in place of an owner.
    pub fn on_fallback(&mut self) {
        self.fallbacks += 1;
    }

    /// One owner has failed, and no fallback can replace it.
    pub fn on_failed(&mut self) {
        self.failed += 1;
    }

    /// Whether the request has to reply, to fail or to wait.
    pub fn status(self) -> QuorumStatus {
        match () {
            () if self.got() >= self.needed => QuorumStatus::Reached,
            () if self.n.saturating_sub(self.failed) < self.needed => QuorumStatus::Impossible,
            () => QuorumStatus::Pending,
        }
    }

    /// The counts that the reply shows.
    pub fn report(self) -> QuorumReport {
        let Quorum { n, needed: quorum, replicas: owners, fallbacks, .. } = self;
        QuorumReport { n, required: quorum, replicas: owners, fallbacks, ..QuorumReport::default() }
    }

    /// The failure of a request that has timed out.
    pub fn not_met(self) -> ServerError {
        ServerError::QuorumNotMet { needed: self.needed, got: self.got() }
    }

    fn got(self) -> u8 {
        self.replicas + self.fallbacks
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::NodeId;

    use super::*;
    use crate::ring::LayoutNode;

    fn layout(nodes: u64) -> Layout {
        let wanted = ReplicationConfig { n: 3, r: 2, w: 2 };
        let row = |node| LayoutNode { id: NodeId(node), data_dir_id: 1, zone: "".into(), weight: 1 };
        let copies = usize::try_from(nodes.min(3)).unwrap();
        Layout::new(1, wanted, (0..nodes).map(row).collect(), (0..copies as u16).collect())
    }

    #[test]
    fn small_clusters_use_majority_quorums() {
        assert_eq!(Quorums::of(&layout(1)), Quorums { n: 1, r: 1, w: 1 });
        assert_eq!(Quorums::of(&layout(2)), Quorums { n: 2, r: 2, w: 2 });
        assert_eq!(Quorums::of(&layout(500)), Quorums { n: 3, r: 2, w: 2 });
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
    fn quorum_larger_than_n_is_rejected() {
        let refused = Quorums::of(&layout(1)).write(2);
        assert_eq!(refused, Err(ServerError::QuorumImpossible { requested: 2, replication_factor: 1 }));
    }
}
