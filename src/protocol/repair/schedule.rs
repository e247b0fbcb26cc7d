//! The scheduler of syncs. All rules about their order and pace are here.

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::cleanup::may_clean_up;
use super::priority::Choice;
use super::session::Session;
use super::{Purpose, Repair};
use crate::io::Effect;
use crate::limits::{MAX_CONCURRENT_CLEANUPS, MAX_CONCURRENT_SESSIONS, MIN_SESSION_BACKOFF};
use crate::merkle::MerkleTrees;
use crate::state::ShardState;

/// Which peer cores have room for one more sync.
struct Room<'a> {
    state: &'a ShardState,
    repair: &'a Repair,
    /// The peer cores of all syncs in flight.
    in_progress: Vec<(Purpose, PeerCore)>,
}

impl<'a> Room<'a> {
    fn of(state: &'a ShardState, repair: &'a Repair) -> Room<'a> {
        let peers = |job: &Session| {
            let (purpose, partition) = (job.purpose, job.partition);
            let peers = job.peers.iter().filter_map(move |node| state.peer_core((partition, *node)));
            peers.map(move |peer| (purpose, peer)).collect::<Vec<_>>()
        };
        Room { state, repair, in_progress: repair.sessions.values().flat_map(peers).collect() }
    }

    /// Whether one more sync for this purpose may start: there is room, and the budget allows the sync. The budget
    /// of a repair depends on its partition, so `Comparisons::choose` checks that budget.
    fn has_slot(&self, purpose: Purpose) -> bool {
        let max = match purpose {
            Purpose::Cleanup => MAX_CONCURRENT_CLEANUPS,
            Purpose::Transfer | Purpose::Repair => MAX_CONCURRENT_SESSIONS,
        };
        let is_allowed = || self.state.throttle.allows(self.state.now.instant, purpose.work(self.state));
        self.repair.sessions.values().filter(|job| job.purpose == purpose).count() < max
            && (purpose == Purpose::Repair || is_allowed())
    }

    /// Whether a partition may be synced with a node. A partition is in one sync at a time, since two would send the
    /// same sets. A peer core takes part in one repair at a time. If the peer core is known to be busy, it takes part
    /// in one sync of any kind.
    fn can_sync(&self, purpose: Purpose, pair: (Partition, NodeId)) -> bool {
        let Room { state, repair, in_progress } = self;
        if !state.is_reachable(pair.1) || repair.sessions.values().any(|job| job.partition == pair.0) {
            return false;
        }
        let Some(peer) = state.peer_core(pair) else { return false };
        let mut others = in_progress.iter().filter(|(_, other)| *other == peer);
        match repair.busy_peers.not_before(peer) {
            Some(not_before) => not_before <= state.now.instant && others.next().is_none(),
            None => purpose != Purpose::Repair || others.all(|(other, _)| *other != Purpose::Repair),
        }
    }

    /// All owners of a partition; `None` during a layout change, or if an owner has lost its data or has no room for a
    /// sync.
    fn all_owners(&self, partition: Partition) -> Option<Vec<NodeId>> {
        let view = &self.state.view;
        let layout = may_clean_up(self.state).then_some(&view.layout)?;
        let is_ready = |node| view.has_data(layout, node) && self.can_sync(Purpose::Cleanup, (partition, node));
        layout.replicas(partition).all(is_ready).then(|| layout.replicas(partition).collect())
    }
}

impl Repair {
    /// Starts syncs that are due, as far as there is room.
    pub(crate) fn start_jobs(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        while !state.wal_failed && state.has_capacity() {
            let Some((job, choice)) = self.next_job(state) else { break };
            let mut leaves = None;
            if let Some(choice) = choice {
                leaves = self.comparisons.known_leaves(state, choice.pair);
                self.comparisons.on_begun(state, self.repair_order, &choice);
            }
            self.start_job(state, job, leaves, trees);
        }
        self.has_free_slot = false;
    }

    /// A sync that may start now, and how it was chosen, if it is a repair. Transfers for a layout change come first,
    /// then repairs of partitions that are out of sync, then cleanup.
    fn next_job(&self, state: &ShardState) -> Option<(Session, Option<Choice>)> {
        let Repair { transfers, comparisons, cleanup, .. } = self;
        let room = Room::of(state, self);
        let with = |purpose, (partition, peer)| Session::new(purpose, partition, vec![peer]);
        let fetched = || {
            let mut due = transfers.as_ref().filter(|_| room.has_slot(Purpose::Transfer))?.due(state.now.instant);
            due.find(|pair| room.can_sync(Purpose::Transfer, *pair)).map(|pair| (with(Purpose::Transfer, pair), None))
        };
        let repaired = || {
            let order = Some(self.repair_order).filter(|_| room.has_slot(Purpose::Repair))?;
            let choice = comparisons.choose(state, order, |pair| room.can_sync(Purpose::Repair, pair))?;
            let mut job = with(Purpose::Repair, choice.pair);
            job.has_few_copies = choice.has_few_copies;
            Some((job, Some(choice)))
        };
        let cleaned_up = || {
            let unsynced = Some(&cleanup.unsynced).filter(|_| room.has_slot(Purpose::Cleanup))?;
            let owners = |partition: &Partition| Some((*partition, room.all_owners(*partition)?));
            let (partition, owners) = unsynced.iter().find_map(owners)?;
            Some((Session::new(Purpose::Cleanup, partition, owners), None))
        };
        fetched().or_else(repaired).or_else(cleaned_up)
    }

    /// The view has changed: ends syncs that no longer serve a purpose. What is still out of sync gets a new sync.
    pub(super) fn end_outdated_jobs(&mut self, state: &mut ShardState) {
        let may_clean_up = may_clean_up(state);
        let (view, transfers) = (&state.view, &self.transfers);
        self.sessions.retain(|_, job| {
            let partition = job.partition;
            match job.purpose {
                Purpose::Transfer => {
                    transfers.as_ref().is_some_and(|transfers| transfers.left.contains_key(&(partition, job.peer())))
                }
                Purpose::Repair => {
                    view.layout.is_replica(view.me, partition) && view.layout.is_replica(job.peer(), partition)
                }
                Purpose::Cleanup => may_clean_up && view.layout.replicas(partition).eq(job.peers.iter().copied()),
            }
        });
    }

    /// A sync has ended: records the result. The shard runs the scheduler once it has handled the current input.
    pub(super) fn on_job_ended(&mut self, state: &mut ShardState, job: &Session, is_done: bool) {
        let (partition, again) = (job.partition, state.now.instant + MIN_SESSION_BACKOFF);
        match (job.purpose, &job.peers[..]) {
            (Purpose::Transfer, [from]) => {
                if let Some(transfers) = &mut self.transfers {
                    transfers.on_ended((partition, *from), is_done, again);
                }
                if is_done {
                    state.missing.on_copied(partition, *from);
                }
            }
            (Purpose::Repair, [with]) => {
                if self.comparisons.on_ended((partition, *with), is_done, job.has_copied, state.now.instant) {
                    state.effects.push(Effect::CheckTree { partition });
                }
                if is_done {
                    state.missing.on_copied(partition, *with);
                }
            }
            _ => {
                // The next check finds what is still there.
                self.cleanup.unsynced.retain(|other| *other != partition);
                if is_done && !job.kept_any {
                    state.hints.incomplete_partitions.remove(&partition);
                }
            }
        }
        self.has_free_slot = true;
    }
}
