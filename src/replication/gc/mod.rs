//! Garbage collection (GC) of tombstones. Unlike with Cassandra's `gc_grace_seconds`, a timer alone never removes a
//! tombstone: every member that could store the key has to take part. These *participants* are the partition's
//! [holders](crate::ring::Layout::holders), which are its replicas and a few fallbacks, and all members that have not
//! announced their cleanup for the current layout ([`cleanup_report`]).
//!
//! A *round* is one run of the protocol below, which removes a batch of keys from one partition. Its *leader* is the
//! partition's primary replica. The leader takes the keys from a queue in its store ([`sweep`]) once their grace period
//! is over ([`clock`]). A key whose values have all expired is collected after a shorter delay, once each replica has
//! checked the expiry itself ([`expired`]). The leader also limits the rate of its rounds ([`pace`]). Rounds of
//! another kind let a live key forget its removed counters ([`floors`]).
//!
//! ```text
//!   leader: the partition's primary            every participant              every replica
//!   Agree ───── candidate keys ───────────▶ learns of the round        says which keys it holds with the same digest
//!   Drain ───── repeated until done ──────▶ finishes earlier work; its requests now carry the round number
//!   Fence ────────────────────────────────▶ rejects versions that arrive without the round number
//!                                                                      says which keys are still unchanged
//!   Hide ────────────────────────────────────────────────────────────▶ hides the keys from reads and repair, and
//!                                                                      durably drops fields that have markers
//!   Purge, the leader last ──────────────────────────────────────────▶ deletes the keys that have not changed, and
//!                                                                      hides them until no read can still find them
//! ```
//! # Why no deleted version is resurrected
//! A deleted version can only come back from a *stale copy*: a version set that still contains the version, because it
//! has not been merged with the tombstone. After `Agree`, all N replicas durably hold the tombstone, and merging never
//! loses information. From then on:
//!
//! - A replica creates no new stale copies, because everything that it reads, locally or from other replicas, includes
//!   the agreed state. It has *drained* once all earlier work has finished, and its only remaining stale copies are
//!   then in messages in flight.
//! - Any other participant may have stale copies on behalf of others, for example for a hint. It has drained once it
//!   stores no key of the partition and has no work in flight for it. It then watches for new writes to the partition,
//!   and fails the round if one arrives before the fence. So once the last participant has drained, none has a stale
//!   copy or can send a new one.
//! - That leaves messages that were sent before their sender had drained. They do not carry the round number, so a
//!   fenced receiver rejects them. If one arrives before the fence, a replica merges it with the tombstone, and any
//!   other participant fails the round. No node therefore has to wait for these messages or count them.
//! - A member that takes no part had neither keys nor work for the partition when it announced its cleanup, which was
//!   before the round. It has since rejected all writes to the partition, and has coordinated none of its requests, so
//!   it has not seen a stale copy. This also holds after a restart, because the announcement is durable. It goes on
//!   like this in the first step of the next layout change, even if it is a holder in the new layout. That step ends
//!   only when all holders have the new layout, and a holder with a newer layout confirms no more steps.
//! - Such a member does accept writes from a *holder* with a newer layout: either that holder was fenced before and has
//!   no stale copy to send, or the round fails. The same is not true of other senders, which may take no part either,
//!   or may be removed without a layout change. Their writes are [marked](crate::io::SenderState::is_restricted). If
//!   the holder loses the newer layout along with its disk, its replacement confirms no step until the next layout.
//!
//! A gateway that passes a write on in its region (`rpc/gateway.rs`) keeps the coordinator's round number instead of
//! using its own. Each copy is therefore one of these messages, however long the detour takes.
//!
//! A sender whose write is rejected by a fence adopts the round number and retries. This is safe because all
//! participants drain before any is fenced. A sender that has restarted since has forgotten the round number, but has
//! also lost everything in memory, and its disk held no stale copy when it drained. A member that has joined since
//! started out empty.
//!
//! The participants are fixed during a round: all are reachable, no layout change is in progress, and each step must be
//! confirmed before the next one starts. A participant that restarts mid-round has forgotten the round number, and
//! rejects the next step. Messages that a leader sent before restarting are harmless, because a member only joins a
//! round whose number is higher than any that it has seen. src/tools/models/tombstone_collection.py checks this
//! argument exhaustively for a small cluster.
//!
//! The state of a round is only kept in memory. If a round is aborted, a replica that has not purged the tombstones may
//! spread them again, and a later round collects them.
//!
//! A *hidden* key appears absent to reads and repair. A write to it works as usual, and makes it visible again. If a
//! replica that has purged the key creates a new version, that version may meet the tombstone on another replica. The
//! two become siblings, which readers do not notice. Actor ids stay valid too: any earlier dot that a new version
//! claims to have seen belongs to a version that was indeed seen and deleted.
//!
//! That is not enough for a key with [markers](crate::causality::Version::is_marker), whose other versions are dead
//! only because of them. The new version would replace just the markers of its own actor, and revive the rest. All
//! replicas therefore replace the fields of such a key in `Hide`, which is repeated until that is durable, before any
//! of them purges it.
//!
//! # Why a deleted or expired register need not be chosen
//! Repair also spreads proposals that have failed, so a register that all replicas hold may still have a *rival*: a
//! proposal of a higher rank that does not build on it. Reads would find the key absent after the purge, and the rival
//! could be chosen later. But a rival is a stale copy. If every replica still holds the register at its fence, no rival
//! is stored or can arrive, and every later proposal builds on the register or on the floor. A check before the fence
//! would not be enough (`CheckedBeforeFence` in src/tools/models/linearizable/scenarios.rs).

mod cleanup_report;
mod clock;
mod expired;
mod pace;
mod participant;
mod leader;
mod sweep;
mod floors;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cleanup_report::CleanupReport;
use clock::{GcClock, millis};
use expired::ValueDrops;
use leader::Round;
use pace::Pace;
use participant::Participant;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, WallTime};
use sweep::SweepState;

use super::io::Effect;
use super::limits::{MAX_ROUND_KEYS, MIN_CLOCK_FLUSH_INTERVAL};
use super::peer::GcRequest;
use super::ring::Member;
use super::state::ShardState;
use super::state::verdict::Verdict;

/// How often a shard discards the state of abandoned rounds and saves the GC clock.
const HOUSEKEEPING_PERIOD: Duration = Duration::from_secs(1);

/// The grace period for expired values while the disk is full, and the longest interval at which they are looked for.
const GRACE_WHEN_FULL: Duration = Duration::from_secs(10);

/// The garbage collector of one shard, which leads some rounds and participates in others. The state that other
/// components must consult is in [`fences`].
#[derive(Debug, Default)]
pub(super) struct GarbageCollector {
    /// Minimum lifetime of a tombstone.
    grace: Duration,
    clock: GcClock,
    started_at: Instant,
    /// This shard's participant state for the latest round of each partition.
    participants: BTreeMap<Partition, Participant>,
    /// Number of disk reads in flight, summed over `participants`.
    disk_reads_in_flight: usize,
    backlogs: BTreeMap<Partition, SweepState>,
    /// Partitions that have not been checked for collectable keys in the current period.
    unvisited_partitions: Vec<Partition>,
    next_visit: Instant,
    /// The length of the current period, and the number of partitions to visit in it.
    visit_period: Duration,
    visits_per_period: u32,
    /// The earliest deletion time in the partitions that this shard leads, as of the last housekeeping.
    earliest_deletion: Option<WallTime>,
    /// Partitions that are waiting to read the next page of a GC queue, in round-robin order.
    waiting_partitions: VecDeque<Partition>,
    /// Number of queue pages in progress: being read, being collected (`rounds`) or having values dropped
    /// (`value_drops`).
    pages_in_progress: usize,
    rounds: BTreeMap<Partition, Round>,
    value_drops: BTreeMap<Partition, ValueDrops>,
    /// Maximum number of keys in the next round. It shrinks when rounds fail, since a replica with a slow disk or large
    /// values may not be able to read a large round within the RPC timeout.
    round_size: usize,
    pub(super) pace: Pace,
    /// Requests from this shard to itself, in the rounds that it leads.
    pub(super) local_requests: VecDeque<GcRequest>,
    pub(super) cleanup_report: CleanupReport,
    next_housekeeping: Instant,
    /// When the GC clock must next be flushed, if there are uncollected tombstones. `None` until it is first saved.
    next_clock_flush: Option<Instant>,
}

impl GarbageCollector {
    /// Creates a collector. `saved_clock` is the time of the last [`Effect::SaveClock`] that the store has persisted.
    pub(super) fn new(now: Instant, grace: Duration, saved_clock: Option<WallTime>) -> GarbageCollector {
        GarbageCollector {
            grace,
            clock: GcClock::new(grace, saved_clock),
            round_size: MAX_ROUND_KEYS,
            pace: Pace::new(now),
            started_at: now,
            next_clock_flush: saved_clock.and(Some(now + MIN_CLOCK_FLUSH_INTERVAL.max(grace / 16))),
            ..GarbageCollector::default()
        }
    }

    /// Runs the timers of the rounds that this shard leads, and starts the sweeps that are due.
    pub(super) fn on_tick(&mut self, state: &mut ShardState) {
        self.record_new_entries(state);
        if state.view.epoch > 0 && state.view.clock.is_reliable() {
            self.clock.observe(state.now.instant, state.cluster_time());
        }
        let is_sweeping = self.pages_in_progress > 0 || !self.waiting_partitions.is_empty();
        self.pace.refill(state.now.instant, is_sweeping, &mut state.throttle);
        self.advance_rounds(state);
        self.visit_partitions(state);
        self.read_pages(state);
        if state.now.instant >= self.next_housekeeping {
            self.next_housekeeping = state.now.instant + HOUSEKEEPING_PERIOD;
            state.fences.unhide_expired(state.now.instant);
            for participant in self.participants.values_mut() {
                participant.discard_abandoned_keys(state);
            }
            self.earliest_deletion = self.find_earliest_deletion(state);
            self.save_clock(state);
            self.start_sweep(state);
        }
    }

    /// Returns the number of queue pages and participant keys in progress, which is 0 for an idle collector.
    pub(super) fn in_flight(&self) -> usize {
        self.pages_in_progress + self.participants.values().map(|participant| participant.keys.len()).sum::<usize>()
    }

    /// Returns how far past the grace period the oldest deleted or expired key is, in the partitions this shard leads.
    pub(super) fn lag(&self, state: &ShardState) -> Duration {
        let Some(earliest) = self.earliest_deletion else { return Duration::ZERO };
        Duration::from_millis(state.cluster_time().0.saturating_sub(earliest.0)).saturating_sub(self.grace)
    }

    /// Returns the latest deletion time whose grace period is over. Returns `None` if the time cannot be trusted, for
    /// example because this node is partitioned from the cluster.
    fn horizon(&self, state: &ShardState) -> Option<WallTime> {
        if !state.view.clock.is_reliable() {
            return None;
        }
        Some(self.clock.time(state.now.instant)?.offset_by(-millis(self.grace)))
    }

    /// Saves the GC clock in the store. While there are uncollected tombstones, this periodically forces a flush.
    /// Otherwise they would never age on an idle node that keeps crashing.
    fn save_clock(&mut self, state: &mut ShardState) {
        let now = state.now.instant;
        let Some(time) = self.clock.time(now).or_else(|| self.clock.time_ignoring_restart(now)) else { return };
        let flush = match (self.earliest_deletion, self.next_clock_flush) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(deletion), Some(next)) => deletion <= state.cluster_time() && now >= next,
        };
        if flush {
            self.next_clock_flush = Some(now + MIN_CLOCK_FLUSH_INTERVAL.max(self.grace / 4));
        }
        state.effects.push(Effect::SaveClock { time, flush });
    }

    /// Returns the highest round number that this shard has seen for a partition, from a leader or in a peer's
    /// rejection. A new round must have a higher number, even if its leader's wall clock is behind.
    fn latest_round(&self, state: &ShardState, partition: Partition) -> u32 {
        self.participants
            .get(&partition)
            .map_or(0, |participant| participant.round)
            .max(state.fences.drained_round(partition))
    }
}

/// Whether a round can run: all its participants are reachable and have their data, and no layout change is in
/// progress.
fn is_stable(state: &ShardState, partition: Partition) -> bool {
    let view = &*state.view;
    let is_ready = |member: &Member| {
        !member.is_removed
            && state.verdict(partition, member.node) < Verdict::Unreachable
            && (view.has_data(&view.layout, member.node) || !view.layout.contains(member.node))
    };
    view.epoch > 0
        && view.change.is_none()
        && !state.wal_failed
        && view.layout.nodes().iter().all(|node| view.member(node.id).is_some())
        // In a healthy cluster, there is no need to compute the holders.
        && (view.members.iter().all(is_ready) || view.gc_participants(partition).all(is_ready))
}
