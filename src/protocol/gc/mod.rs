//! Garbage collection of tombstones, partition by partition, in rounds. No timer alone ever removes a tombstone. If all
//! values of a key have expired, the key is removed like a tombstone. Each owner first checks the expiry by itself.
//! The keys of a round come from a queue in the leader's store ([`sweep`]), once they have been dead for the grace
//! period ([`clock`]).
//!
//! ```text
//!   leader: the partition's first owner        every member                   every owner
//!   Agree ───── which of these keys? ─────▶ learns of the round        which does it hold just so, durably?
//!   Drain ───── until all have ───────────▶ ends what began before; its requests now name the round
//!   Fence ────────────────────────────────▶ refuses every set that does not name the round
//!   Retire ──────────────────────────────────────────────────────────▶ hides the keys from reads and repair
//!   Forget, the leader last ─────────────────────────────────────────▶ drops the keys that have not changed, and
//!                                                                      hides them until no read can still find them
//! ```
//! Why no deleted version comes back: only an *old copy* could bring one back. An old copy is a set that holds the
//! version, and has not seen the tombstone's set. All N owners hold the tombstone's set once they have agreed. States
//! only grow, so from then on:
//!
//! - An owner that drains starts nothing from an old copy. All that it reads, here or from other owners, is at least
//!   the agreed state. Once everything that began before has ended, its old copies exist only in frames in flight.
//! - A member that is no owner holds old copies as sets that it keeps for others, such as the set of a hint. It has
//!   drained once it holds no key of the partition, and has nothing of the partition in flight. From then on it watches
//!   for new sets of the partition. If one arrives before the fence, the round ends. So when the last member has
//!   drained, no member holds an old copy, and no member can receive one from another.
//! - What remains are frames that were sent before their sender had drained. They do not name the round, so a fenced
//!   receiver refuses them. Before the fence, an owner merges them with what it holds, and any other member ends the
//!   round. So nobody has to wait for these frames, or to count them.
//!
//! A refused sender that still has something to send raises its round number, and sends again. It has drained for that
//! round, since all members drain before the first is fenced. If the sender has restarted since, its number is gone,
//! and so is all that it held in memory. Its disk held no old copy when it drained. A member that joined since held
//! nothing.
//!
//! The members of a round do not change. None is down or unreachable, and no layout change is in flight. All members
//! must confirm each step. A member that restarts in between has forgotten the number, and refuses. Messages that the
//! leader sent before its own restart do no harm. Round numbers ascend, and a member takes part only in a round later
//! than all that it knows of.
//!
//! All of this state is in memory. If a round breaks off, its tombstones may come back from an owner that still has
//! them, and a later round collects them. A write to a retired key works as ever, and makes the key visible again. A
//! new version may be created where the set was dropped, and meet the tombstone elsewhere. The two become siblings, and
//! readers see no difference. Actors stay valid too: all that they claim to have seen of the key was seen, and is gone.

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

/// How often a core forgets what has timed out, and hands its clock to the store.
const HOUSEKEEPING_PERIOD: Duration = Duration::from_secs(1);

/// What a core knows of rounds: those that it leads, and what it has promised in the rounds of other leaders.
/// [`core::fences`](super::gc::fences) holds what other parts of the core must know of them.
#[derive(Debug, Default)]
pub(super) struct GarbageCollector {
    /// Tombstones stay for at least this long.
    grace: Duration,
    clock: GcClock,
    started_at: Instant,
    /// The latest round of each partition in which this core has taken part since its start.
    participants: BTreeMap<Partition, Participant>,
    /// Number of keys that this core is loading for these rounds.
    loads: usize,
    backlogs: BTreeMap<Partition, Backlog>,
    /// Partitions that the core has yet to visit in this period, and when it visits the next one.
    unvisited: Vec<Partition>,
    next_visit: Instant,
    visit_interval: Duration,
    /// The earliest deletion time in the partitions that this core leads, as of the last housekeeping.
    earliest_deletion: Option<WallTime>,
    /// Partitions that have a page to read, in the order of their turns.
    waiting: VecDeque<Partition>,
    /// Number of pages in progress. Each is being read, or is in `rounds` or in `dropping`.
    pages: usize,
    /// Number of keys on these pages.
    page_keys: usize,
    rounds: BTreeMap<Partition, Round>,
    /// Number of keys in each partition whose expired values are being dropped.
    dropping: BTreeMap<Partition, usize>,
    /// Maximum number of keys in the next round. It shrinks when rounds fail, since an owner with a slow disk or large
    /// values may need more time for a large round than a request has.
    round_size: usize,
    /// Steps that this core has to take in rounds that it leads.
    pub(super) own_steps: VecDeque<GcRequest>,
    next_housekeeping: Instant,
    /// When the clock next needs a flush, if dead keys wait. `None` while the store has no clock at all.
    next_clock_flush: Option<Instant>,
}

impl GarbageCollector {
    /// No round is known yet. Tombstones stay for at least `grace`. `saved_clock` is the last time of
    /// [`Effect::SaveClock`] that the store has.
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

    /// Advances the rounds that this core leads, and starts the work that has become due.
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

    /// Number of pages in progress, and of keys that this core has made a promise about.
    pub(super) fn in_flight(&self) -> usize {
        self.pages + self.participants.values().map(|participant| participant.keys.len()).sum::<usize>()
    }

    /// Returns for how long the oldest dead key of the partitions that this core leads has been due.
    pub(super) fn lag(&self, state: &ShardState) -> Duration {
        let Some(earliest) = self.earliest_deletion else { return Duration::ZERO };
        Duration::from_millis(state.cluster_time().0.saturating_sub(earliest.0)).saturating_sub(self.grace)
    }

    /// Returns the latest deletion time whose grace period is over. A node that is cut off cannot tell, since its own
    /// clock may be wrong.
    fn horizon(&self, state: &ShardState) -> Option<WallTime> {
        if !state.view.clock.is_reliable {
            return None;
        }
        Some(self.clock.time(state.now.instant)?.offset_by(-millis(self.grace)))
    }

    /// Hands the clock to the store. While dead keys wait, it must reach the disk even if nothing is written: otherwise
    /// they would never age on a node that keeps crashing.
    fn save_clock(&mut self, state: &mut ShardState) {
        let now = state.now.instant;
        let Some(time) = self.clock.time(now).or_else(|| self.clock.time_ignoring_restart(now)) else { return };
        let flush = match (self.earliest_deletion, self.next_clock_flush) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(deletion), Some(next)) => deletion <= state.cluster_time() && next <= state.now.instant,
        };
        if flush {
            self.next_clock_flush = Some(state.now.instant + MIN_CLOCK_FLUSH_INTERVAL.max(self.grace / 4));
        }
        state.effects.push(Effect::SaveClock { time, flush });
    }

    /// Whether all members respond, all owners have their data, and no layout change is in flight.
    fn is_cluster_stable(&self, state: &ShardState) -> bool {
        let view = &state.view;
        let responds = |node| node == view.me || state.is_reachable(node);
        let is_placed = |node| view.member(node).is_some_and(|member| !member.is_removed);
        0 < view.epoch
            && view.change.is_none()
            && !state.wal_failed
            && view.members.iter().all(|member| member.is_removed || responds(member.node))
            && view.layout.nodes().iter().all(|row| is_placed(row.id) && view.has_data(&view.layout, row.id))
    }

    /// The latest round of a partition that this core knows of, from a leader, or from a peer that refused an older
    /// one. No new round may have a lower number, whatever the clock of its leader says.
    fn latest_round(&self, state: &ShardState, partition: Partition) -> u32 {
        self.participants
            .get(&partition)
            .map_or(0, |participant| participant.round)
            .max(state.fences.drained_round(partition))
    }
}
