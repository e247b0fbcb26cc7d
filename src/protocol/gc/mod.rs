//! Garbage collection of tombstones, in rounds that each cover one partition. Unlike with Cassandra's
//! `gc_grace_seconds`, a timer alone never removes a tombstone: all members of the cluster have to take part.
//!
//! A key whose values have all expired is removed like a tombstone, after each replica has checked the expiry itself.
//! The leader takes the keys of a round from a queue in its store ([`sweep`]), once their grace period is over
//! ([`clock`]).
//!
//! ```text
//!   leader: the partition's primary            every member                   every replica
//!   Agree ───── which of these keys? ─────▶ learns of the round        which does it durably hold with this digest?
//!   Drain ───── until all have ───────────▶ finishes earlier work; its requests now carry the round number
//!   Fence ────────────────────────────────▶ rejects versions that arrive without the round number
//!   Hide ────────────────────────────────────────────────────────────▶ hides the keys from reads and repair
//!   Purge, the leader last ──────────────────────────────────────────▶ deletes the keys that have not changed, and
//!                                                                      hides them until no read can still find them
//! ```
//! # Why no deleted version is resurrected
//! Only a *stale copy* could resurrect one: a version set that contains the version and has not seen the tombstone's
//! version set. All N replicas hold the tombstone's version set once they have agreed. State only grows, so from then
//! on:
//!
//! - A replica that is draining starts nothing from a stale copy. Everything that it reads, locally or from other
//!   replicas, is at least the agreed state. Once all earlier work has finished, its stale copies exist only in
//!   messages in flight.
//! - A member that is not a replica holds stale copies on behalf of others, for example for a hint. It has drained once
//!   it holds no key of the partition and has nothing of the partition in flight. From then on it watches for new
//!   writes to the partition, and the round fails if one arrives before the fence. So when the last member has
//!   drained, no member holds a stale copy, and no member can receive one from another.
//! - What remains are messages that were sent before their sender had drained. They do not carry the round number, so
//!   a fenced receiver rejects them. Before the fence, a replica merges them with what it holds, and any other member
//!   fails the round. So no node has to wait for these messages or count them.
//!
//! A rejected sender that still has something to send raises its round number and retries. It has drained for that
//! round, since all members drain before the first is fenced. If the sender has restarted since, its number is gone,
//! and so is everything that it held in memory. Its disk held no stale copy when it drained. A member that has joined
//! since held nothing.
//!
//! The members of a round do not change: none is down or unreachable, and no layout change is in progress. All members
//! must confirm each step. A member that restarts in between has forgotten the number, and rejects the step. Messages
//! that the leader sent before its own restart do no harm, because round numbers increase and a member only joins a
//! round that is later than all that it knows of.
//!
//! All of this state is in memory. If a round is aborted, its tombstones may come back from a replica that still has
//! them, and a later round collects them. A write to a hidden key works as usual, and makes the key visible again. A
//! new version may be created where the key was purged, and meet the tombstone elsewhere. The two become siblings, and
//! readers see no difference. Actors stay valid too: everything that they claim to have seen of the key was seen, and
//! is gone.

mod clock;
mod expired;
pub(crate) mod fences;
mod participant;
mod leader;
mod sweep;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use clock::{GcClock, millis};
use leader::Round;
use participant::Participant;
pub(crate) use participant::StepInput;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, WallTime};
use sweep::Backlog;

use super::io::Effect;
use super::limits::{MAX_ROUND_KEYS, MIN_CLOCK_FLUSH_INTERVAL};
use super::peer::GcRequest;
use super::state::ShardState;

/// How often a shard expires the state of abandoned rounds and passes its clock to the store.
const HOUSEKEEPING_PERIOD: Duration = Duration::from_secs(1);

/// A shard's state as the leader of some rounds and a participant in others. The state that other components must
/// consult is in [`fences`].
#[derive(Debug, Default)]
pub(super) struct GarbageCollector {
    /// Minimum lifetime of a tombstone.
    grace: Duration,
    clock: GcClock,
    started_at: Instant,
    /// This shard's part in the latest round of each partition.
    participants: BTreeMap<Partition, Participant>,
    /// Number of loads in flight for all participants.
    loads: usize,
    backlogs: BTreeMap<Partition, Backlog>,
    /// Partitions that have yet to be visited in this period.
    unvisited: Vec<Partition>,
    next_visit: Instant,
    visit_interval: Duration,
    /// The earliest deletion time in the partitions that this shard leads, as of the last housekeeping.
    earliest_deletion: Option<WallTime>,
    /// Partitions that have a page to read, in round-robin order.
    waiting: VecDeque<Partition>,
    /// Number of pages in progress. Each is being read, or is in `rounds` or in `dropping`.
    pages: usize,
    /// Number of keys on these pages.
    page_keys: usize,
    rounds: BTreeMap<Partition, Round>,
    /// Number of keys in each partition whose expired values are being dropped.
    dropping: BTreeMap<Partition, usize>,
    /// Maximum number of keys in the next round. It shrinks when rounds fail, since a replica with a slow disk or large
    /// values may not be able to read a large round within the RPC timeout.
    round_size: usize,
    /// Requests from this shard to itself, in the rounds that it leads.
    pub(super) own_steps: VecDeque<GcRequest>,
    next_housekeeping: Instant,
    /// When the clock next needs a flush, if tombstones are waiting. `None` while the store has no saved clock.
    next_clock_flush: Option<Instant>,
}

impl GarbageCollector {
    /// Creates a collector. `saved_clock` is the time of the last [`Effect::SaveClock`] that the store has persisted.
    pub(super) fn new(now: Instant, grace: Duration, saved_clock: Option<WallTime>) -> GarbageCollector {
        GarbageCollector {
            grace,
            clock: GcClock::new(grace, saved_clock),
            round_size: MAX_ROUND_KEYS,
            started_at: now,
            next_clock_flush: saved_clock.and(Some(now + MIN_CLOCK_FLUSH_INTERVAL.max(grace / 16))),
            ..GarbageCollector::default()
        }
    }

    /// Runs the timers of the rounds that this shard leads, and starts the sweeps that are due.
    pub(super) fn on_tick(&mut self, state: &mut ShardState) {
        self.record_new_entries(state);
        if state.view.epoch > 0 && state.view.clock.is_reliable {
            self.clock.observe(state.now.instant, state.cluster_time());
        }
        self.advance_rounds(state);
        self.visit_partitions(state);
        self.read_pages(state);
        if state.now.instant >= self.next_housekeeping {
            self.next_housekeeping = state.now.instant + HOUSEKEEPING_PERIOD;
            state.fences.unhide_expired(state.now.instant);
            for participant in self.participants.values_mut() {
                participant.expire_keys(state.now.instant);
            }
            self.earliest_deletion = self.find_earliest_deletion(state);
            self.save_clock(state);
        }
    }

    /// Returns the number of pages in progress plus the number of keys in the rounds of all participants.
    pub(super) fn in_flight(&self) -> usize {
        self.pages + self.participants.values().map(|participant| participant.keys.len()).sum::<usize>()
    }

    /// Returns how long the oldest tombstone in the partitions that this shard leads has been collectable.
    pub(super) fn lag(&self, state: &ShardState) -> Duration {
        let Some(earliest) = self.earliest_deletion else { return Duration::ZERO };
        Duration::from_millis(state.cluster_time().0.saturating_sub(earliest.0)).saturating_sub(self.grace)
    }

    /// Returns the latest deletion time whose grace period is over. A node that is partitioned from the cluster cannot
    /// tell, since its own clock may be wrong.
    fn horizon(&self, state: &ShardState) -> Option<WallTime> {
        if !state.view.clock.is_reliable {
            return None;
        }
        Some(self.clock.time(state.now.instant)?.offset_by(-millis(self.grace)))
    }

    /// Passes the clock to the store. While tombstones are waiting, it must be flushed even if nothing else is written,
    /// or else they would never age on a node that keeps crashing.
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

    /// Whether all members are reachable, all replicas have their data, and no layout change is in progress.
    fn is_cluster_stable(&self, state: &ShardState) -> bool {
        let view = &state.view;
        view.epoch > 0
            && view.change.is_none()
            && !state.wal_failed
            && view
                .members
                .iter()
                .all(|member| member.is_removed || member.node == view.me || state.is_reachable(member.node))
            && view.layout.nodes().iter().all(|node| {
                view.member(node.id).is_some_and(|member| !member.is_removed) && view.has_data(&view.layout, node.id)
            })
    }

    /// Returns the latest round of a partition that this shard has learned of, from a leader or from a peer's
    /// rejection. A new round must have a higher number, whatever its leader's clock says.
    fn latest_round(&self, state: &ShardState, partition: Partition) -> u32 {
        self.participants
            .get(&partition)
            .map_or(0, |participant| participant.round)
            .max(state.fences.drained_round(partition))
    }
}
