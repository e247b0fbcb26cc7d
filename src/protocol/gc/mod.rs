//! Garbage collection of tombstones, partition by partition, in rounds. No timer alone ever removes a tombstone. If all
//! values of a key have expired, the key is removed like a tombstone. Each owner first checks the expiry by itself.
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

mod candidates;
mod expired;
mod member;
mod leader;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use candidates::LedPartition;
use expired::ExpiredValues;
use leader::Round;
use member::KnownRound;
use sloop_wire::ring::Partition;
use sloop_wire::types::Instant;

use super::core::Core;
use super::peer::Collect;

/// What a core knows of rounds: those that it leads, and what it has promised in the rounds of other leaders.
/// [`core::fences`](super::core::fences) holds what other parts of the core must know of them.
#[derive(Debug, Default)]
pub(super) struct GarbageCollection {
    /// Tombstones stay for at least this long.
    grace: Duration,
    /// The latest round of each partition in which this core has taken part since its start.
    known_rounds: BTreeMap<Partition, KnownRound>,
    /// Partitions that this core leads, and in which it has found tombstones.
    led: BTreeMap<Partition, LedPartition>,
    /// Partitions of the last survey that hold tombstones, and were not handled since.
    candidates: BTreeSet<Partition>,
    rounds: BTreeMap<Partition, Round>,
    /// Steps that this core has to take in rounds that it leads.
    pub(super) own_steps: VecDeque<Collect>,
    next_survey: Instant,
    /// Whether there is no room to track the age of more tombstones.
    is_crowded: bool,
    expired: ExpiredValues,
}

impl GarbageCollection {
    /// No round is known yet. Tombstones stay for at least `grace`.
    pub(super) fn new(grace: Duration) -> GarbageCollection {
        GarbageCollection { grace, ..GarbageCollection::default() }
    }

    /// Number of rounds and scans in flight, and of keys that this core has made a promise about.
    pub(super) fn in_flight(&self) -> usize {
        self.active() + self.known_rounds.values().map(|known| known.keys.len()).sum::<usize>()
    }

    /// Number of rounds and scans in flight.
    fn active(&self) -> usize {
        self.rounds.len() + self.led.values().filter(|led| led.found_at.is_none()).count()
    }

    /// The latest round of a partition that this core knows of, from a leader, or from a peer that refused an older
    /// one. No new round may have a lower number, whatever the clock of its leader says.
    fn latest_round(&self, core: &Core, partition: Partition) -> u32 {
        self.known_rounds.get(&partition).map_or(0, |known| known.number).max(core.fences.drained(partition))
    }
}
