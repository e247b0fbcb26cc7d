//! Anti-entropy finds replicas that are out of sync, and repairs them. Replicas in sync prove that in a few bytes.
//!
//! ```text
//!   compare.rs    every few seconds: one digest of all shared partitions ──▶ those out of sync, twice ──┐
//!   handoff.rs    a layout change: every partition gained, from every old owner ────────────────────────┤
//!   cleanup.rs    keys of partitions that other nodes own ──────────────────────────────────────────────┤
//!   schedule.rs   which sync starts next; order.rs: which repair ◀──────────────────────────────────────┘
//!        │
//!        ▼
//!   sync.rs       leaves that differ ─▶ names of keys, in windows ─▶ pages ─▶ durable, done
//!   exchange.rs                      what each side lacks of a window: sets received, sets sent
//! ```
//! A sync that fails starts again from the beginning. A digest of 8 bytes stands for each set that has arrived, so no
//! set is sent twice.

mod serve;
mod schedule;
mod backoff;
mod session;
mod divergence;
mod priority;
mod status;
mod exchange;
mod anti_entropy;
mod transfer;
mod cleanup;
pub(crate) mod divergent_keys;
pub(crate) mod sync_proofs;
pub(crate) mod restore;

use std::collections::BTreeMap;
use std::time::Duration;

use anti_entropy::Comparisons;
use backoff::BusyPeers;
use cleanup::Cleanup;
pub use priority::OLDEST_ONE_IN;
use session::Session;
use sloop_hedging::peers::PeerCore;
use sloop_wire::types::Instant;
pub use status::{OutOfSync, RepairState};
use transfer::{Gains, Transfers};

use super::background_work::BackgroundWork;
use super::merkle::MerkleTrees;
use super::peer::Traffic;
use super::state::ShardState;
pub use super::state::config::RepairOrder;
use super::state::config::ShardConfig;
use super::state::continuations::{ComparisonId, SessionId};
use super::stats::Stats;

/// What a sync is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// This node gains the partition: an old owner sends its data here.
    Transfer,
    /// Both nodes own the partition, and are out of sync.
    Repair,
    /// Other nodes own the partition: they receive what is left here, and then this node drops it.
    Cleanup,
}

impl Purpose {
    fn traffic(self) -> Traffic {
        match self {
            Purpose::Transfer => Traffic::Transfer,
            Purpose::Repair | Purpose::Cleanup => Traffic::Repair,
        }
    }

    /// The kind of background work that pays for the sync. While this core restores missing partitions, all its repairs
    /// are urgent: a slow repair would keep the owners busy that have the missing data.
    fn work(self, state: &ShardState) -> BackgroundWork {
        match self {
            Purpose::Transfer if state.has_lost_data() => BackgroundWork::Restore,
            Purpose::Transfer => BackgroundWork::Transfer,
            Purpose::Repair if 0 < state.missing.len() => BackgroundWork::Restore,
            Purpose::Repair => BackgroundWork::Repair,
            Purpose::Cleanup => BackgroundWork::Cleanup,
        }
    }
}

/// Everything that one core does to keep replicas in sync.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    seed: u64,
    anti_entropy_interval: Duration,
    repair_order: RepairOrder,
    pub(crate) sessions: BTreeMap<SessionId, Session>,
    /// Whether a sync has ended since the scheduler last ran.
    pub(crate) has_free_slot: bool,
    begun: u64,
    busy_peers: BusyPeers,
    /// When this core may ask each peer core for the next page, by kind of work. Most syncs need only one page, so the
    /// pause applies to all syncs with the peer core.
    resume_at: BTreeMap<(PeerCore, BackgroundWork), Instant>,
    comparisons_started: u64,
    pub(crate) comparisons: Comparisons,
    transfers: Option<Transfers>,
    /// Comparisons with sources that are in flight.
    gains: BTreeMap<ComparisonId, Gains>,
    cleanup: Cleanup,
}

impl Repair {
    pub(crate) fn new(config: &ShardConfig) -> Repair {
        let ShardConfig { seed, anti_entropy_interval, repair_order, .. } = *config;
        Repair { seed, anti_entropy_interval, repair_order, ..Repair::default() }
    }

    /// Adds what is known of partitions out of sync, transfers and cleanup to `stats`.
    pub(crate) fn add_stats(&self, stats: Stats) -> Stats {
        let stats = self.comparisons.count(stats);
        let (transfers, transfers_left) = self.transfers.as_ref().map_or((0, 0), Transfers::count);
        Stats { unowned_partitions: self.cleanup.found, transfers, transfers_left, ..stats }
    }

    /// The view has changed: plans comparisons, transfers and cleanup anew.
    pub(crate) fn on_view(&mut self, state: &mut ShardState) {
        self.plan_comparisons(state);
        self.plan_transfers(state);
        self.plan_cleanup(state);
        self.end_outdated_jobs(state);
    }

    /// Starts everything that is due.
    pub(crate) fn on_tick(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        if state.wal_failed {
            self.sessions.clear();
            return;
        }
        self.start_due_comparisons(state, trees);
        self.find_unowned_data(state, trees);
        self.compare_with_sources(state, trees);
        self.resume_exchanges(state);
        self.start_jobs(state, trees);
    }
}
