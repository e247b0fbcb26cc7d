//! The state that all components of a shard share: the time, the cluster view, the keys in use, and the WAL appends,
//! disk reads and RPCs in flight.
//!
//! This module does not depend on the logic of those components (coordinator, replica, hints, repair and garbage
//! collection). It refers to them only through [`continuations`].

pub(crate) mod actor;
pub(crate) mod rpc;
pub(crate) mod verdict;
mod lag;
mod wal_delay;
mod recent_changes;
mod hint_wait;
mod hint_polls;
pub(crate) mod key_queues;
pub(crate) mod pending_responses;
pub(crate) mod config;
mod store_reads;
mod watches;
pub(crate) mod continuations;
pub(crate) mod request_table;
pub(crate) mod fences;
pub(crate) mod sweeps;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::budget::HedgeBudget;
use sloop_hedging::peers::{PeerCore, PeerTracker};
use sloop_wire::message::{Outcome, Refusal, Reply, Request, ServerError};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{ActorId, CoreId, Key, NodeId, Now, WallTime};

use self::actor::Actor;
use self::config::ShardConfig;
use self::continuations::{KeyTask, ReplyTo, Requester, SubrequestId};
use self::fences::Fences;
use self::hint_wait::HintWait;
use self::key_queues::KeyQueues;
use self::lag::LagMeter;
use self::pending_responses::PendingResponse;
use self::recent_changes::RecentChanges;
use self::request_table::RequestTable;
use self::rpc::Rpcs;
use self::rpc::gateway::PassedWrites;
use self::rpc::network_time::NetworkWaits;
use self::rpc::offers::Offers;
use self::rpc::pings::Pings;
use self::rpc::relay::RelayFailures;
use self::store_reads::StoreReads;
use self::sweeps::Sweeps;
use self::wal_delay::WalDelay;
use self::watches::Watches;
use crate::ballots::Ballots;
use crate::ballots::acceptor_status::AcceptorStatuses;
use crate::causality::dedup::DedupTable;
use crate::causality::{AcceptorRecord, ContextKey, Register, VersionSet};
use crate::collections::table::Table;
use crate::hints::HintTable;
use crate::ids::{ClusterVersion, Lsn};
use crate::io::event::Event;
use crate::io::stats::Stats;
use crate::io::{Effect, Effects, Hint, Mutation};
use crate::limits::MAX_PENDING_REQUESTS;
use crate::pause::Pauses;
use crate::peer::PeerResponse;
use crate::quorum::Quorums;
use crate::ring::{ChangeStep, Liveness, View};
use crate::staleness::divergent_keys::{DivergentKeys, DivergentLeaves};
use crate::staleness::missing_partitions::MissingPartitions;
use crate::staleness::sloppy_writes::SloppyWrites;
use crate::staleness::sync_proofs::SyncProofs;
use crate::throttle::Throttle;
use crate::throttle::pacing::PeerPacing;

/// The state that all components of a shard share.
#[derive(Debug)]
pub(crate) struct ShardState {
    /// The time of the current input.
    pub(crate) now: Now,
    pub(crate) pauses: Pauses,
    /// The effects of the current input, in order.
    pub(crate) effects: Effects,
    pub(crate) context_key: ContextKey,
    pub(crate) core: CoreId,
    pub(crate) actor: Actor,
    pub(crate) view: Arc<View>,
    /// Whether this node has its data in the layout that reads use.
    has_data: bool,
    /// Whether the round-trip time to any member is above 0.
    pub(crate) has_distant_members: bool,
    pub(crate) ring: Ring,
    /// N, and the default R and W.
    pub(crate) quorums: Quorums,
    /// Minimum lifetime of a tombstone, and of a removed counter.
    pub(crate) tombstone_grace: Duration,
    pub(crate) min_spliced_bytes: usize,
    /// Whether a WAL write has failed, after which this shard rejects writes.
    pub(crate) wal_failed: bool,
    /// Whether this node is known to have been rolled back. It no longer votes, and is about to exit.
    pub(crate) is_rolled_back: bool,
    /// Whether this core's CPU is saturated. The shard then stops hedging slow replicas, and flags its replies as
    /// saturated.
    pub(crate) is_saturated: bool,
    pub(crate) keys: KeyQueues,
    /// The newest acceptor record of each partition that has one, and the LSN that makes it durable.
    pub(crate) acceptor_records: Table<Partition, (AcceptorRecord, Lsn)>,
    pub(crate) watches: Watches,
    pub(crate) hints: HintTable,
    pub(crate) hint_wait: HintWait,
    /// The peer cores whose vote was missing from a failed round since they last connected.
    pub(crate) needed_voters: BTreeSet<PeerCore>,
    pub(crate) peers: PeerTracker,
    pub(crate) lag: LagMeter,
    pub(crate) wal_delay: WalDelay,
    pub(crate) sync_proofs: SyncProofs,
    pub(crate) sloppy_writes: SloppyWrites,
    pub(crate) recent_changes: RecentChanges,
    pub(crate) missing: MissingPartitions,
    /// The Merkle roots that partitions had earlier, if this node has since been neither their replica in the layout
    /// that reads use nor a fallback. Nothing that it has stored since has counted towards a quorum of that layout, so
    /// barriers need not gather it.
    pub(crate) counted_roots: BTreeMap<Partition, u64>,
    pub(crate) acceptor_statuses: AcceptorStatuses,
    pub(crate) ballots: Ballots,
    /// Partitions whose replicas have diverged, so that reads ask all replicas and repair them.
    pub(crate) divergence: DivergentKeys,
    pub(crate) hedge_budget: HedgeBudget,
    /// The rate limit for background work.
    pub(crate) throttle: Throttle,
    /// The limits that peers impose on repair sessions.
    pub(crate) pacing: PeerPacing,
    pub(crate) rpcs: Rpcs,
    pub(crate) network_waits: NetworkWaits,
    pub(crate) offers: Offers,
    pings: Pings,
    passed_writes: PassedWrites,
    relay_failures: RelayFailures,
    pub(crate) store_reads: StoreReads,
    pub(crate) pending_responses: RequestTable<PendingResponse>,
    /// Admitted writes that the shard has yet to put into its write stall.
    pub(crate) stalled_writes: VecDeque<ReplyTo>,
    /// The keys that repair sessions and copies have pulled. The shard merges them as far as the store has room.
    pub(crate) pulled_keys: VecDeque<(Key, KeyTask)>,
    /// The store's room in bytes, less what the current input has appended, which the store has yet to see.
    pub(crate) store_room: u64,
    /// Number of requests in the tables of the coordinator and of Paxos.
    pub(crate) coordinated_requests: usize,
    /// Total size of the ordinary writes among them whose version has not been created yet.
    pub(crate) pending_write_bytes: usize,
    /// Total size of the linearizable writes among them.
    pub(crate) pending_proposal_bytes: usize,
    /// Number of those that are listings. Each may hold a page from several replicas.
    pub(crate) listings: usize,
    /// Forwarded writes that another coordinator may have applied.
    maybe_written: BTreeMap<Requester, MaybeWritten>,
    /// The outcomes of the gets of listings, until the coordinator takes them.
    pub(crate) finished_subrequests: Vec<(SubrequestId, Outcome)>,
    /// Number of barriers that this shard has started.
    barriers: u64,
    pub(crate) fences: Fences,
    pub(crate) sweeps: Sweeps,
    pub(crate) stats: Stats,
}

/// A forwarded write that more than one coordinator may have received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MaybeWritten {
    /// The write's W.
    pub(crate) needed: u8,
    /// Whether the client marked the write as a retry.
    pub(crate) is_retry: bool,
    /// Whether the write may be applied twice.
    pub(crate) is_incomplete: bool,
}

impl ShardState {
    pub(crate) fn new(now: Now, config: ShardConfig) -> ShardState {
        let proposer = ActorId::new(config.view.me, config.random_id());
        let ShardConfig { view, dedup_entries, missing, seed, .. } = config;
        let hints =
            HintTable::new(config.hinted_handoff, config.max_hint_bytes, config.hints, &dedup_entries, missing.clone());
        let mut acceptor_records = Table::new(seed);
        for (partition, record) in config.acceptors {
            acceptor_records.insert(partition, (record, Lsn(0)));
        }
        let mut state = ShardState {
            now,
            pauses: Pauses::default(),
            effects: Effects::new(),
            context_key: config.context_key,
            core: config.core,
            actor: Actor::new(view.me, config.actor, config.counter, config.spare_actor),
            ring: Ring::new(view.layout.partitions()),
            quorums: Quorums::of(&view.layout),
            has_data: view.has_data(&view.layout, view.me),
            has_distant_members: !view.max_rtt().is_zero(),
            view,
            tombstone_grace: config.tombstone_grace,
            min_spliced_bytes: config.min_spliced_bytes,
            wal_failed: false,
            is_rolled_back: false,
            is_saturated: false,
            keys: KeyQueues::new(seed, DedupTable::new(now.instant, config.dedup_capacity, seed, &dedup_entries)),
            acceptor_records,
            watches: Watches::default(),
            hints,
            hint_wait: if config.is_first_boot { HintWait::Over } else { HintWait::AwaitingView },
            needed_voters: BTreeSet::new(),
            peers: if config.avoids_slow_nodes { PeerTracker::default() } else { PeerTracker::ignoring_delays() },
            lag: LagMeter::default(),
            wal_delay: WalDelay::default(),
            sync_proofs: SyncProofs::default(),
            sloppy_writes: SloppyWrites::default(),
            recent_changes: RecentChanges::default(),
            ballots: Ballots::new(seed, proposer),
            acceptor_statuses: AcceptorStatuses::new(config.is_first_boot, &missing),
            missing: MissingPartitions::new(missing),
            counted_roots: BTreeMap::new(),
            divergence: DivergentKeys::default(),
            hedge_budget: HedgeBudget::new(if config.avoids_slow_nodes { config.hedge_percent } else { 0 }),
            throttle: Throttle::new(now.instant, config.background_rate),
            pacing: PeerPacing::default(),
            rpcs: Rpcs::new(seed),
            network_waits: NetworkWaits::default(),
            offers: Offers::default(),
            pings: Pings::default(),
            passed_writes: PassedWrites::default(),
            relay_failures: RelayFailures::default(),
            store_reads: StoreReads::new(seed),
            pending_responses: RequestTable::new(seed),
            stalled_writes: VecDeque::new(),
            pulled_keys: VecDeque::new(),
            store_room: u64::MAX,
            coordinated_requests: 0,
            pending_write_bytes: 0,
            pending_proposal_bytes: 0,
            listings: 0,
            maybe_written: BTreeMap::new(),
            finished_subrequests: Vec::new(),
            barriers: 0,
            fences: Fences::new(seed),
            sweeps: Sweeps::new(config.min_swept_floors),
            stats: Stats::default(),
        };
        state.find_fallbacks();
        state
    }

    /// Returns the sum of all table sizes and byte counts, which is 0 for an idle shard.
    pub(crate) fn in_flight(&self) -> usize {
        let requests = self.rpcs.in_flight() + self.pending_responses.len() + self.maybe_written.len();
        let reads = self.store_reads.loads_in_flight() + self.store_reads.scans_in_flight();
        self.keys.len()
            + requests
            + self.passed_writes.len()
            + self.pulled_keys.len()
            + reads
            + self.fences.hidden_count()
            + self.pending_write_bytes
            + self.pending_proposal_bytes
    }

    /// Returns the cluster time, on which all nodes agree to within about a second. Timestamps and TTLs use it.
    pub(crate) fn cluster_time(&self) -> WallTime {
        self.view.clock.time_at(self.now)
    }

    /// Returns an upper bound on the current time, for a proposer to check its own against.
    pub(crate) fn time_upper_bound(&self) -> WallTime {
        let behind_ms = self.view.clock.uncertainty_at(self.now).behind_ms;
        WallTime(self.cluster_time().0.saturating_add(behind_ms))
    }

    /// Replaces the cluster view, and returns the previous one.
    pub(crate) fn set_view(&mut self, view: Arc<View>) -> Arc<View> {
        self.ring = Ring::new(view.layout.partitions());
        self.quorums = Quorums::of(&view.layout);
        self.has_data = view.has_data(&view.layout, view.me);
        self.has_distant_members = !view.max_rtt().is_zero();
        self.peers.set_members(&view.members.iter().map(|member| (member.node, member.rtt)).collect());
        if view.layout.id() != self.view.layout.id() {
            self.sync_proofs.clear(self.now.instant);
            self.counted_roots.retain(|partition, _| !view.layout.is_replica(view.me, *partition));
        }
        if view.member(view.me).is_some_and(|own| own.is_rolled_back) {
            self.on_rollback();
        }
        let previous = std::mem::replace(&mut self.view, view);
        for member in previous.members.iter().filter(|member| member.liveness != Liveness::Down) {
            self.ping_if_down(member.node);
        }
        if !self.view.has_same_topology(&previous) || self.view.cleaned_up != previous.cleaned_up {
            self.find_fallbacks();
        }
        if !self.rewinds_trees() {
            self.recent_changes.clear();
        }
        previous
    }

    /// Returns whether this node is a replica of the partition in the layout that reads use.
    pub(crate) fn is_replica(&self, partition: Partition) -> bool {
        self.view.layout.is_replica(self.view.me, partition)
    }

    /// Returns the R or W of a request with the quorum `requested`, in the layout that reads use.
    pub(crate) fn required_responses(&self, partition: Partition, requested: u8, is_write: bool) -> u8 {
        let quorums = self.quorums;
        let (is_local, quorum) = quorums.resolve(requested, is_write);
        if !is_local {
            return quorum.needed();
        }
        let outside = self.view.outside_local_quorum(&self.view.layout, partition).len();
        quorums.majority_of(usize::from(quorums.n) - outside).needed()
    }

    /// Returns whether this node is a replica of the partition and has its data, so that it may serve reads.
    pub(crate) fn is_readable_replica(&self, partition: Partition) -> bool {
        self.is_replica(partition) && self.has_data && !self.is_missing(partition)
    }

    /// Returns whether a partition is moving to this node, and no read can have used its copy yet.
    pub(crate) fn is_gaining(&self, partition: Partition) -> bool {
        let is_past_transfer = self.view.change.as_ref().is_some_and(|change| change.has_transferred);
        !((self.is_replica(partition) && self.has_data) || (is_past_transfer && self.view.serves_reads(partition)))
    }

    /// Returns whether the local replica of a partition was lost to corruption, so that reads skip it.
    pub(crate) fn is_missing(&self, partition: Partition) -> bool {
        self.missing.contains(partition)
    }

    /// Returns whether a layout change is in its transfer step, and this node must copy the partition from the old
    /// replicas.
    pub(crate) fn must_transfer(&self, partition: Partition) -> bool {
        self.must_copy_in(ChangeStep::Transfer, partition)
    }

    /// Returns whether a layout change is in this step, and this node needs the partition from the old replicas.
    ///
    /// If the change affects N, R, W or a local quorum, the remaining replicas copy too. Otherwise a new read quorum
    /// might lack a write that W of the old replicas acknowledged.
    pub(crate) fn must_copy_in(&self, step: ChangeStep, partition: Partition) -> bool {
        let view = &self.view;
        let Some(change) = view.change.as_ref().filter(|change| change.step == step) else { return false };
        let has_data = self.is_readable_replica(partition);
        change.pending.is_replica(view.me, partition)
            && (!has_data || change.pending.needs_full_transfer(&change.current, partition))
    }

    /// Returns the divergence that may affect a key, unless a read has recently verified the key.
    pub(crate) fn divergence_of(&self, key: &Key) -> Option<DivergentLeaves> {
        self.divergence.get(self.ring, key, self.now.instant)
    }

    /// Records that a read of all replicas has found the local one up to date for a key.
    pub(crate) fn mark_verified(&mut self, key: &Key) {
        self.divergence.mark_verified(key, self.now.instant);
    }

    /// Returns whether this node is in the layout but has lost its data.
    pub(crate) fn has_lost_data(&self) -> bool {
        self.view.layout.contains(self.view.me) && !self.has_data
    }

    /// Decides whether to send a hedged request to `to` because another replica is slow, and charges the hedge budget
    /// if so. Neither this core nor the receiving one may be saturated.
    pub(crate) fn may_hedge(&mut self, partition: Partition, to: NodeId) -> bool {
        let peer = self.peer_core((partition, to));
        let is_busy = self.is_saturated || peer.is_some_and(|peer| self.peers.is_saturated(peer, self.now.instant));
        let is_allowed = !is_busy && self.hedge_budget.try_acquire();
        self.stats.hedges_denied_saturated += u64::from(is_busy);
        self.stats.hedges_denied_budget += u64::from(!is_busy && !is_allowed);
        is_allowed
    }

    /// Returns the partitions that map to this shard.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = Partition> {
        let cores = self.view.member(self.view.me).map(|member| member.cores);
        let all = (0..self.ring.partitions()).map(Partition);
        all.filter(move |partition| cores.is_some_and(|cores| cores.core_of(*partition) == self.core))
    }

    /// Returns whether a partition maps to another shard of this node. A peer groups its comparisons by the wrong
    /// shards until it learns that this node has restarted with another number of cores.
    pub(crate) fn is_on_other_shard(&self, partition: Partition) -> bool {
        self.peer_core((partition, self.view.me)).is_some_and(|(_, core)| core != self.core)
    }

    /// Returns the core that serves a partition on another node, or `None` if the node is not a member.
    pub(crate) fn peer_core(&self, (partition, node): (Partition, NodeId)) -> Option<PeerCore> {
        self.view.member(node).map(|member| (node, member.cores.core_of(partition)))
    }

    /// Returns whether there is room for another pending request.
    pub(crate) fn has_capacity(&self) -> bool {
        (self.coordinated_requests + self.pending_responses.len()).max(self.store_reads.loads_in_flight())
            < MAX_PENDING_REQUESTS
    }

    /// Appends a hint to the WAL, and returns its LSN. A hint that counts towards W is stored regardless of the memory
    /// limit, which the caller has checked. Any other hint is dropped at three quarters of the limit.
    pub(crate) fn store_hint(&mut self, target: NodeId, key: Key, counted: bool) -> Option<Lsn> {
        if !counted && !self.hints.stores_all {
            return None;
        }
        if self.wal_failed || (!counted && !self.hints.has_capacity_for_uncounted()) {
            self.stats.hints_dropped += 1;
            self.hints.on_dropped(target);
            self.hints.incomplete_partitions.insert(self.ring.partition(&key));
            return None;
        }
        if counted {
            self.counted_roots.remove(&self.ring.partition(&key));
        }
        let counted = counted || self.hints.is_counted(target, &key);
        let lsn = self.append_metadata(key.clone(), Mutation::Hint(Hint { target, counted }));
        self.hints.insert(target, key, counted, lsn);
        self.stats.hints_stored += 1;
        Some(lsn)
    }

    /// Returns the id of a barrier of which no shard has heard yet.
    pub(crate) fn new_barrier_id(&mut self) -> u64 {
        self.barriers += 1;
        let boot = self.view.member(self.view.me).map_or(0, |me| me.boot_id);
        let parts = [boot, self.core.0.into(), self.now.instant.0, self.barriers];
        seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
    }

    /// Returns the send time for a forwarded request.
    pub(crate) fn sent_at_ms(&self) -> u32 {
        self.pauses.send_time_ms(self.now.instant)
    }

    /// Checks versions from another node for dots that this shard has created and forgotten.
    pub(crate) fn detect_rollback(&mut self, versions: &VersionSet) {
        let is_forgotten_proposal = versions.rank().is_some_and(|(_, dot)| self.ballots.has_forgotten(dot));
        if self.actor.renew_if_rolled_back(versions) || is_forgotten_proposal {
            self.on_rollback();
        }
    }

    /// Returns whether `incoming` is a [fork](VersionSet::is_fork_of) of the `local` register, and checks both for
    /// evidence that this node was rolled back.
    pub(crate) fn detect_fork(&mut self, local: Option<&VersionSet>, incoming: &VersionSet) -> bool {
        self.detect_rollback(incoming);
        let Some(local) = local.filter(|local| local.is_fork_of(incoming)) else { return false };
        // A replacement has the id of its predecessor, and may copy its votes. These are from an earlier layout.
        let is_own =
            |register: &Register| register.voter == Some(self.view.me) && register.ballot.epoch == self.epoch();
        if !local.is_seconded() && local.register().is_some_and(is_own) {
            self.on_rollback();
        }
        true
    }

    /// Stops voting and proposing for good, and asks for the node to be stopped.
    pub(crate) fn on_rollback(&mut self) {
        if !std::mem::replace(&mut self.is_rolled_back, true) {
            self.stats.rollbacks += 1;
            self.ballots.end_all(self.now.instant);
            self.effects.push(Effect::RolledBack);
        }
    }

    /// Records that another coordinator may have applied this write, so that the reply can account for it.
    pub(crate) fn record_maybe_written(&mut self, requester: Requester, write: MaybeWritten) {
        self.maybe_written.insert(requester, write);
    }

    /// Returns whether another coordinator may have applied this write.
    pub(crate) fn is_maybe_written(&self, requester: Requester) -> bool {
        self.maybe_written.contains_key(&requester)
    }

    /// Reports that this shard refuses a request, for the metrics and the log.
    pub(crate) fn record_refusal(&mut self, cause: Refusal) {
        self.effects.push(Effect::Event(Event::Refused(cause)));
    }

    /// Refuses a client's request, which a peer may have forwarded.
    pub(crate) fn refuse(&mut self, requester: Requester, cause: Refusal) {
        self.record_refusal(cause);
        self.reply(requester, Err(ServerError::overloaded(cause)));
    }

    /// Returns a write that has waited through a stall to its sender.
    pub(crate) fn return_stalled(&mut self, ReplyTo { requester, arrival }: ReplyTo) {
        match requester {
            Requester::Peer(_) => {
                self.reply(requester, Err(ServerError::TooLate { waited_ms: arrival.sent.age_ms(self.now.instant) }))
            }
            _ => self.refuse(requester, Refusal::CoreStalled),
        }
    }

    /// Keeps a client's request from reaching a node that cannot decode it. A patch that only asks for counts goes
    /// ahead without them.
    #[inline]
    pub(crate) fn fit_to_version(&self, request: &mut Request) -> Result<(), ServerError> {
        if self.view.version < ClusterVersion::SIXTH {
            if request.needs_queries() {
                return Err(ServerError::NotFinalized { needed: ClusterVersion::SIXTH.0, active: self.view.version.0 });
            }
            request.omit_counts();
        }
        Ok(())
    }

    /// Replies to a client, or to the peer that forwarded the client's request.
    pub(crate) fn reply(&mut self, requester: Requester, mut outcome: Outcome) {
        if let Some(MaybeWritten { needed, is_retry, is_incomplete }) = self.maybe_written.remove(&requester) {
            match &mut outcome {
                Ok(Reply::Write(result)) => {
                    // The earlier attempt may be this node's own forwarding rather than the client's.
                    result.deduplicated &= is_retry;
                    result.incomplete |= is_incomplete;
                }
                Err(error) if error.is_node_local() => *error = ServerError::QuorumNotMet { needed, got: 0 },
                // The lookup was this node's own.
                Err(ServerError::PatchNotFound { .. }) => outcome = outcome.map_err(ServerError::without_not_found),
                _ => {}
            }
        }
        if matches!(requester, Requester::Peer(_)) && self.view.version < ClusterVersion::SIXTH {
            outcome = outcome.map_err(ServerError::without_not_found);
        }
        if let Some(report) = outcome.as_mut().ok().and_then(Reply::quorum_mut) {
            report.saturated = self.is_saturated;
        }
        match requester {
            Requester::Client(id) => self.effects.push(Effect::Reply { id, outcome }),
            Requester::Parent(id) => self.finished_subrequests.push((id, outcome)),
            Requester::Peer(_) | Requester::OwnCopy(_) => {
                self.respond(requester, PeerResponse::Outcome(Box::new(outcome)))
            }
        }
    }

    /// Responds to a peer's request, which must already have been removed from all tables.
    pub(crate) fn respond(&mut self, requester: Requester, response: PeerResponse) {
        match requester {
            Requester::Peer(ticket) => {
                self.effects.push(Effect::PeerResponse { ticket, response, is_saturated: false })
            }
            Requester::OwnCopy(ticket) => self.on_passed_on(ticket, self.view.me, Ok(response)),
            Requester::Client(_) | Requester::Parent(_) => unreachable!("{requester:?} is not a peer"),
        }
    }
}
