//! A read in flight: what it has heard, and whether that is enough and fresh enough for the client.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::{RequestOptions, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, NodeId, Now};
use smallvec::SmallVec;

use super::pending::PendingWrite;
use super::staleness::{self, OwnerFreshness};
use crate::causality::{CausalHistory, Operation, VersionSet};
use crate::io::Unreadable;
use crate::peer::{PeerResponse, RpcError};
use crate::quorum::{Quorum, QuorumStatus};
use crate::repair::divergent_keys::DivergentLeaves;
use crate::repair::sync_proofs::age;
use crate::state::ShardState;
use crate::state::key_queues::{KeyVersions, are_in_sync};

/// A read in flight.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) key: Key,
    pub(super) partition: Partition,
    pub(super) purpose: ReadPurpose,
    /// The R that the client asks for, 0 for the layout's R.
    pub(super) asked: u8,
    pub(super) quorum: Quorum,
    /// How often the read was restarted. Responses to earlier attempts are ignored.
    pub(super) attempt: u32,
    /// The responses, each with its node.
    pub(super) responses: SmallVec<[(NodeId, KeyVersions); 3]>,
    /// Owners that were not asked yet, the best first.
    pub(super) not_asked: SmallVec<[NodeId; 3]>,
    /// The time after which responses are late.
    pub(super) hedge_after: Duration,
    /// Half of the time until the deadline is over then. Owners that have not responded count as silent from then on.
    pub(super) half_over_at: Instant,
    /// Nodes that were asked and have not responded.
    pub(super) in_flight: SmallVec<[NodeId; 3]>,
    /// This node's own copy. Peers with an equal set do not send theirs.
    pub(super) own: KeyVersions,
    /// Why this node could not read its own copy.
    pub(super) unreadable: Option<Unreadable>,
    /// The worst staleness that the client accepts, in milliseconds.
    pub(super) stale_ms: Option<u32>,
    /// Whether the reply names the owners that have responded.
    pub(super) names: bool,
    /// What the reply has to include: everything that the client's context has seen.
    pub(super) after: Option<Box<CausalHistory>>,
    /// When the copies that were read were last proven equal to the copy of this owner. A newer proof says nothing of
    /// what was read before.
    pub(super) in_sync: SmallVec<[(NodeId, Now); 2]>,
    /// When a read that accepts staleness replies with what it has.
    pub(super) reduce_at: Option<Instant>,
    /// Until then the read waits for one replica more than R, because this core's copy may be behind.
    pub(super) wait_for_more_until: Option<Instant>,
    /// Whether the read waits for every replica, because one with an undecodable copy has counted as a response.
    pub(super) waits_for_all: bool,
    /// For a retry: whether a replica remembers that the operation was replaced.
    pub(super) is_known_replaced: bool,
    /// The last owner that got a hedge.
    pub(super) hedged: Option<NodeId>,
    /// How many hedges were sent in place of silent owners.
    pub(super) replaced: usize,
    /// How many owners had responded when the client got the reply.
    pub(super) answered: usize,
}

/// What happens when enough owners have responded.
#[derive(Debug)]
pub(super) enum ReadPurpose {
    /// Reply with the live siblings.
    Get,
    /// Reply with all versions of this node's own copy, tombstones too.
    Siblings,
    /// Create the version of a write that depends on what was read.
    Write(Box<PendingWrite>),
    /// Create the version of a retry, unless an owner knows the first try.
    Retry(Box<PendingWrite>),
}

impl Read {
    /// The failure of a read to which too few owners have responded. If a write with a guard waits for the read,
    /// nothing was written.
    pub(super) fn not_met(&self) -> ServerError {
        match (&self.purpose, self.quorum.not_met()) {
            (ReadPurpose::Write(pending) | ReadPurpose::Retry(pending), ServerError::QuorumNotMet { needed, got })
                if pending.guard.is_some() =>
            {
                ServerError::PreconditionUnchecked { needed, got }
            }
            (_, failure) => failure,
        }
    }

    pub(super) fn partition(&self) -> Partition {
        self.partition
    }

    pub(super) fn new(key: Key, partition: Partition, purpose: ReadPurpose) -> Read {
        Read {
            key,
            partition,
            purpose,
            asked: 0,
            quorum: Quorum::default(),
            attempt: 0,
            responses: SmallVec::new(),
            not_asked: SmallVec::new(),
            hedge_after: Duration::ZERO,
            half_over_at: Instant::default(),
            in_flight: SmallVec::new(),
            own: None,
            unreadable: None,
            stale_ms: None,
            names: false,
            after: None,
            in_sync: SmallVec::new(),
            reduce_at: None,
            wait_for_more_until: None,
            waits_for_all: false,
            is_known_replaced: false,
            hedged: None,
            replaced: 0,
            answered: 0,
        }
    }

    /// Bytes of the write that waits for this read.
    pub(super) fn write_bytes(&self) -> usize {
        match &self.purpose {
            ReadPurpose::Write(pending) | ReadPurpose::Retry(pending) => pending.bytes(),
            ReadPurpose::Get | ReadPurpose::Siblings => 0,
        }
    }

    /// Whether a replica whose copy cannot be decoded counts as holding nothing. It does for a delete without a
    /// context; otherwise such a key could never be deleted.
    pub(super) fn ignores_undecodable(&self) -> bool {
        let (ReadPurpose::Write(pending) | ReadPurpose::Retry(pending)) = &self.purpose else { return false };
        pending.value.is_none() && pending.is_blind()
    }

    pub(super) fn add_response(&mut self, state: &ShardState, node: NodeId, set: KeyVersions) {
        self.quorum.on_replica();
        self.responses.push((node, set));
        if usize::from(state.quorums.n) < self.responses.len() + usize::from(state.quorums.w) {
            // The responses include every acknowledged write.
            return;
        }
        if self.stale_ms.is_none() && !self.is_below_quorum(state) {
            // The reply will include every acknowledged write, and needs no sync proof.
            return;
        }
        let proof = |owner| Some((owner, state.sync_proofs.get(self.partition, owner)?));
        if node == state.view.me {
            self.in_sync = state.view.layout.replicas(self.partition).filter_map(proof).collect();
        } else if !self.has_response_from(state.view.me) {
            self.in_sync.extend(proof(node));
        }
    }

    /// All responses, merged into one set.
    pub(super) fn joined(&self) -> KeyVersions {
        joined(&self.responses)
    }

    /// Whether the reply lacked something that the other owners held, as far as is known. `None` if not all owners have
    /// responded since.
    pub(super) fn was_stale(&self) -> Option<bool> {
        let is_known = 0 < self.answered && usize::from(self.quorum.replication_factor()) == self.responses.len();
        is_known.then(|| !are_in_sync(&joined(&self.responses[..self.answered]), &self.joined()))
    }

    /// Whether R is so small that the read can miss acknowledged writes.
    pub(super) fn is_below_quorum(&self, state: &ShardState) -> bool {
        self.quorum.needed() + state.quorums.w <= state.quorums.n
    }

    pub(super) fn has_response_from(&self, owner: NodeId) -> bool {
        self.responses.iter().any(|(node, _)| *node == owner)
    }

    /// Whether the responses lack something that the client's context has seen.
    pub(super) fn is_behind_context(&self) -> bool {
        let Some(after) = &self.after else { return false };
        let joined = self.joined();
        !joined.as_ref().map_or(&CausalHistory::default(), |set| set.history()).covers_all(after)
    }

    /// The failure of a read that has timed out.
    pub(super) fn timeout_failure(&self, state: &ShardState) -> ServerError {
        let is_quorum = self.quorum.status() == QuorumStatus::Reached;
        is_quorum.then(|| self.shortfall(state)).flatten().unwrap_or_else(|| self.not_met())
    }

    /// Counts an owner's response. Returns false if there is nothing to count.
    pub(super) fn take_in(
        &mut self,
        state: &mut ShardState,
        from: NodeId,
        response: Result<PeerResponse, RpcError>,
    ) -> bool {
        self.in_flight.retain(|node| *node != from);
        match response {
            Ok(PeerResponse::Versions(set)) => self.add_response(state, from, set),
            Ok(PeerResponse::Replaced { set, replaced }) => {
                state.learn_replaced(&self.key, &set, &replaced);
                self.is_known_replaced = true;
                self.add_response(state, from, Some(set));
            }
            Ok(PeerResponse::DigestMatch) => {
                let same = self.own.clone();
                self.add_response(state, from, same);
            }
            _ => return false,
        }
        true
    }

    /// Whether R owners have responded, and the read waits for more.
    pub(super) fn waits_for_more(&self, state: &ShardState) -> bool {
        let has_more = usize::from(self.quorum.needed()) < self.responses.len();
        let wants_more = self.waits_for_all || (self.wait_for_more_until.is_some() && !has_more);
        wants_more && (!self.in_flight.is_empty() || self.is_loading(state))
    }

    /// Whether the store still reads this owner's own copy.
    pub(super) fn is_loading(&self, state: &ShardState) -> bool {
        !self.has_response_from(state.view.me) && self.unreadable.is_none() && state.has_readable_copy(self.partition)
    }

    /// Whether two owners hold different sets.
    pub(super) fn is_out_of_sync(&self) -> bool {
        self.responses.windows(2).any(|pair| !are_in_sync(&pair[0].1, &pair[1].1))
    }

    /// Whether a replica has reported an earlier attempt of the operation.
    pub(super) fn has_seen_operation(&self, operation: &Operation) -> bool {
        let mut sets = self.responses.iter().filter_map(|(_, set)| set.as_ref());
        self.is_known_replaced || sets.any(|set| knows_operation(set, operation))
    }

    pub(super) fn verdict(&self) -> QuorumStatus {
        match &self.purpose {
            // One owner knows the first try, so the read needs no other response.
            ReadPurpose::Retry(pending) if self.has_seen_operation(pending.operation()) => QuorumStatus::Reached,
            _ => self.quorum.status(),
        }
    }

    /// Whether the first read of a key has to hear one replica more than R: this core's copy may be behind, R owners
    /// need not have every acknowledged write, and the client accepts no staleness.
    pub(super) fn needs_more(&self, state: &ShardState, doubt: DivergentLeaves) -> bool {
        doubt.may_be_stale && self.is_below_quorum(state) && self.stale_ms.is_none()
    }

    /// The time for which writes may be missing from the read. `None` if nothing is proven.
    pub(super) fn staleness(&self, state: &ShardState) -> Option<Duration> {
        if usize::from(state.quorums.n) < self.responses.len() + usize::from(state.quorums.w) {
            return Some(Duration::ZERO);
        }
        let owner = |owner| OwnerFreshness {
            is_read: self.has_response_from(owner),
            is_own: owner == state.view.me && state.has_readable_copy(self.partition),
            in_sync: self.in_sync.iter().find(|(node, _)| *node == owner).map(|(_, proof)| age(*proof, state.now)),
        };
        let owners: SmallVec<[OwnerFreshness; 3]> = state.view.layout.replicas(self.partition).map(owner).collect();
        staleness::bound(&owners, state.quorums.w)
    }

    /// Why the responses are not as fresh as the client asks for; `None` if they are.
    pub(super) fn shortfall(&self, state: &ShardState) -> Option<ServerError> {
        let copies = self.quorum.replication_factor();
        let responded = u8::try_from(self.responses.len()).unwrap_or(u8::MAX);
        // If no owner has a write that the context has seen, the key was garbage-collected, or only a fallback has the
        // write. The reply then says `unseen`.
        if responded < copies && self.is_behind_context() {
            return Some(ServerError::BehindContext { responded, replicas: copies });
        }
        self.too_stale(state)
    }

    /// Whether the responses are staler than the client accepts. R owners of the cluster are always fresh enough.
    fn too_stale(&self, state: &ShardState) -> Option<ServerError> {
        let accepted_ms = self.stale_ms.filter(|_| self.responses.len() < usize::from(state.quorums.r))?;
        let proven_ms = self.staleness(state).map(in_millis);
        let is_accepted = match accepted_ms {
            RequestOptions::ANY_STALENESS => !self.responses.is_empty(),
            accepted_ms => proven_ms.is_some_and(|proven_ms| proven_ms <= accepted_ms),
        };
        (!is_accepted).then_some(ServerError::TooStale { max_staleness_ms: accepted_ms, staleness_ms: proven_ms })
    }

    /// Whether the read may reply although it did not get all that the client asks for. A client that accepts any
    /// staleness also gets data that is behind its context, and is told so.
    pub(super) fn may_be_reduced(&self, state: &ShardState) -> bool {
        let accepts_any = self.stale_ms == Some(RequestOptions::ANY_STALENESS) && !self.responses.is_empty();
        accepts_any || (self.stale_ms.is_some() && self.shortfall(state).is_none())
    }
}

/// Responses, merged into one set.
fn joined(responses: &[(NodeId, KeyVersions)]) -> KeyVersions {
    let mut sets = responses.iter().filter_map(|(_, set)| set.as_ref());
    let first = Arc::clone(sets.next()?);
    Some(sets.fold(first, |joined, set| if joined.is_in_sync(set) { joined } else { Arc::new(joined.join(set)) }))
}

/// A bound in whole milliseconds, rounded up.
pub(super) fn in_millis(bound: Duration) -> u32 {
    u32::try_from(bound.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX - 1)
}

/// Whether a set holds the version of an operation, or says that the operation was replaced.
pub(super) fn knows_operation(set: &VersionSet, operation: &Operation) -> bool {
    let is_there = set.version_of(operation).is_some_and(|version| version.operation() == Some(operation));
    is_there || set.history().replaced_at(operation.hash()) != 0
}
