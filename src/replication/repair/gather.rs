//! Gathers the writes that other nodes hold of this shard's partitions, while a consumer catches up
//! (`coordinator/catch_up.rs`).
//!
//! A request names a *barrier*. The shard numbers the barriers as it first hears of them, and a source is *gathered*
//! for a barrier once a root comparison or a session that started after that has succeeded. This relies on data rather
//! than on hints: a node deletes its copy of a write only when all replicas have it, wherever its hints have gone.
//!
//! A source behind a cut link is gathered through a [relay](crate::state::rpc::relay). A layout change adds sources and
//! a removal needs them all, so the link would otherwise hold them up.
//!
//! A shard whose node has [abandoned](Abandonment) the gather step of a layout change makes up for it with a barrier of
//! its own.
//!
//! The work stops when the requests do, and is forgotten when the layouts or the members change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{CHANGE_POLL_INTERVAL, PEER_REQUEST_TIMEOUT};
use sloop_wire::types::{Instant, NodeId};

use super::PeerReplica;
use super::comparison::{compare_request, local_digests, peer_digests};
use crate::io::Effect;
use crate::limits::STEP_REPORT_INTERVAL;
use crate::merkle::MerkleTrees;
use crate::peer::{Gather, Gathered, PeerResponse, PeerResult, Rejection, TreeLevel};
use crate::ring::{Abandonment, View};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};
use crate::state::pending_responses::PendingResponse;
use crate::state::verdict::Verdict;

/// Number of barriers that a shard remembers. One that it has forgotten starts again.
const MAX_BARRIERS: usize = 256;

/// How long a response waits for the work. The next request retries the sources that have failed.
const WAIT: Duration = CHANGE_POLL_INTERVAL.saturating_mul(2);

/// The gathering of one shard.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    /// The ids of the barriers that were last asked for, each with its number.
    barriers: VecDeque<(u64, u64)>,
    /// Numbers the barriers and the comparisons.
    clock: u64,
    sources: BTreeMap<PeerReplica, Source>,
    /// The sources that need a session, in the order of their arrival, so that new barriers starve none.
    queue: VecDeque<PeerReplica>,
    /// The root comparisons in flight, with the local roots.
    comparisons: BTreeMap<u64, (Arc<[Partition]>, Vec<u64>)>,
    /// The newest barrier for which the fallbacks are wanted, and the newest for the replicas.
    wanted: [u64; 2],
    /// When the work ends, unless there is another request.
    active_until: Instant,
    waiters: Vec<Waiter>,
    /// When to continue making up for an abandonment.
    next_make_up: Instant,
}

/// Another node's copy of a partition.
#[derive(Clone, Copy, Debug, Default)]
struct Source {
    is_replica: bool,
    /// It is gathered for the barriers up to this number.
    gathered: u64,
    /// Its root in the last comparison.
    root: u64,
    /// Its root in the comparison that it was last gathered after. This shard has every write under that root.
    gathered_root: u64,
    /// Whether it is being compared, is queued or is in a session.
    is_busy: bool,
}

#[derive(Debug)]
struct Waiter {
    requester: Requester,
    barrier: u64,
    includes_replicas: bool,
    until: Instant,
}

impl Gathering {
    /// Starts or continues the work for a barrier. The response follows when it is done, or after a short time.
    pub(crate) fn on_request(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        request: Gather,
        trees: &MerkleTrees,
    ) {
        if request.topology != state.view.topology_digest(state.view.me) || !can_gather(state) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
        }
        let Gather { barrier, includes_replicas, .. } = request;
        let barrier = self.work_on(state, barrier, includes_replicas, trees);
        state.pending_responses.insert(reply_to, PendingResponse::Gather);
        let until = state.now.instant + WAIT;
        self.waiters.push(Waiter { requester: reply_to.requester, barrier, includes_replicas, until });
        self.poll(state);
    }

    /// Gathers from all holders if this node has abandoned a gather step and has space again, and reports the end.
    pub(super) fn make_up(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        let Some(Abandonment { layout, is_made_up: false }) = state.view.abandonment(state.view.me) else { return };
        // A replacement inherits the abandonment, and waits for its transfers.
        let is_able = !state.throttle.is_disk_full && !state.has_lost_data();
        if state.now.instant < self.next_make_up || !is_able || !can_gather(state) {
            return;
        }
        self.next_make_up = state.now.instant + STEP_REPORT_INTERVAL;
        // The ids of other barriers are hashes.
        let barrier = self.work_on(state, layout, true, trees);
        if self.sources.values().all(|source| source.gathered >= barrier) {
            state.effects.push(Effect::Abandonment(Abandonment { layout, is_made_up: true }));
        }
    }

    /// Starts or continues the work for the barrier with this id, and returns its number.
    fn work_on(&mut self, state: &mut ShardState, barrier: u64, includes_replicas: bool, trees: &MerkleTrees) -> u64 {
        if self.sources.is_empty() {
            self.sources = find_sources(state);
        }
        let barrier = self.number_of(barrier);
        for wanted in &mut self.wanted[..=usize::from(includes_replicas)] {
            *wanted = barrier.max(*wanted);
        }
        self.active_until = state.now.instant + PEER_REQUEST_TIMEOUT;
        self.compare(state, trees);
        barrier
    }

    fn number_of(&mut self, barrier: u64) -> u64 {
        let index = self.barriers.iter().position(|(id, _)| *id == barrier);
        let (_, number) = index.and_then(|index| self.barriers.remove(index)).unwrap_or_else(|| {
            self.clock += 1;
            (barrier, self.clock)
        });
        self.barriers.truncate(MAX_BARRIERS - 1);
        self.barriers.push_front((barrier, number));
        number
    }

    /// Responds to the requests that are done or have waited for long enough.
    pub(crate) fn poll(&mut self, state: &mut ShardState) {
        let now = state.now.instant;
        if now >= self.active_until {
            self.wanted = [0; 2];
            while let Some(source) = self.queue.pop_front() {
                self.finish(source, None);
            }
        }
        for waiter in std::mem::take(&mut self.waiters) {
            let is_awaited = |source: &Source| {
                source.is_busy && source.gathered < waiter.barrier && (waiter.includes_replicas || !source.is_replica)
            };
            if now < waiter.until && self.sources.values().any(is_awaited) {
                self.waiters.push(waiter);
            } else {
                let report = self.report(&state.view, waiter.barrier);
                state.respond_if_pending(waiter.requester, PeerResponse::Gathered(Box::new(report)));
            }
        }
    }

    /// Compares the roots of the wanted sources, in one request for each peer core.
    fn compare(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        let mut due: BTreeMap<PeerCore, Vec<Partition>> = BTreeMap::new();
        for (&(partition, node), source) in &mut self.sources {
            if !source.is_busy
                && source.gathered < self.wanted[usize::from(source.is_replica)]
                && is_responsive(state, (partition, node))
                && let Some(peer) = state.peer_core((partition, node))
            {
                source.is_busy = true;
                due.entry(peer).or_default().push(partition);
            }
        }
        // The partial copies of new replicas would take as long to compare as a whole store.
        let level = if state.view.defers_pending_layout() { TreeLevel::CountedRoot } else { TreeLevel::Root };
        for ((node, _), partitions) in due {
            let partitions: Arc<[Partition]> = partitions.into();
            let roots = local_digests(trees, &partitions, level);
            self.clock += 1;
            let request = compare_request(&partitions, level, &roots, None);
            state.send(node, partitions[0], request, RpcPurpose::Gather(self.clock));
            self.comparisons.insert(self.clock, (partitions, roots));
        }
    }

    /// Queues a session for each partition of a comparison in which `node` may have data that this shard lacks.
    pub(crate) fn on_compared(&mut self, started: u64, node: NodeId, response: PeerResult) {
        let Some((partitions, local)) = self.comparisons.remove(&started) else { return };
        let remote = peer_digests(node, response, &local).unwrap_or_default();
        for (i, &partition) in partitions.iter().enumerate() {
            let source = (partition, node);
            let (Some(&root), Some(copy)) = (remote.get(i), self.sources.get_mut(&source)) else {
                self.finish(source, None);
                continue;
            };
            copy.root = root;
            if [0, local[i], copy.gathered_root].contains(&root) {
                self.finish(source, Some(started));
            } else {
                self.queue.push_back(source);
            }
        }
    }

    /// Returns the sources that need a session, most urgent first.
    pub(super) fn queued(&self) -> impl Iterator<Item = PeerReplica> {
        self.queue.iter().copied()
    }

    /// Takes a source from the queue, and returns the number up to which its session serves the barriers.
    pub(super) fn on_session_started(&mut self, source: PeerReplica) -> u64 {
        self.queue.retain(|other| *other != source);
        self.clock
    }

    pub(super) fn needs_session(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Ends the work on a source, which is now `gathered` for the barriers up to this number, or has failed.
    pub(super) fn finish(&mut self, source: PeerReplica, gathered: Option<u64>) {
        if let Some(source) = self.sources.get_mut(&source) {
            source.is_busy = false;
            if let Some(gathered) = gathered {
                source.gathered = gathered;
                source.gathered_root = source.root;
            }
        }
    }

    /// Forgets what has been gathered, because the sources have changed or this shard may lose data.
    pub(super) fn reset(&mut self, state: &mut ShardState) {
        for waiter in &self.waiters {
            state.respond_if_pending(waiter.requester, PeerResponse::Rejected(Rejection::NoData));
        }
        *self = Gathering { clock: self.clock, ..Gathering::default() };
    }

    fn report(&self, view: &View, barrier: u64) -> Gathered {
        let members = view.members.iter().filter(|member| !member.is_removed);
        let members: BTreeSet<NodeId> = members.map(|member| member.node).collect();
        let mut gathered = [members.clone(), members];
        let mut copies = 0;
        for ((_, node), source) in &self.sources {
            if source.gathered < barrier {
                gathered[usize::from(source.is_replica)].remove(node);
            } else {
                copies += 1;
            }
        }
        let [fallbacks, replicas] = gathered.map(Vec::from_iter);
        Gathered { fallbacks, replicas, copies }
    }
}

/// Returns whether a source is likely to respond, directly or through a relay. A paused node would tie up the sessions.
pub(super) fn is_responsive(state: &ShardState, (partition, node): PeerReplica) -> bool {
    state.verdict(partition, node) < Verdict::Silent || state.relay_for(node).is_some()
}

fn can_gather(state: &ShardState) -> bool {
    // A fallback that is missing a partition tells that to the replicas that gather from it.
    let lacks = |partition| state.is_missing(partition) && gathers(state, partition);
    state.view.epoch > 0 && !state.partitions().any(lacks)
}

/// Returns whether this shard gathers a partition: it is a replica, and does not leave that to its transfers.
fn gathers(state: &ShardState, partition: Partition) -> bool {
    let view = &*state.view;
    if view.defers_pending_layout() {
        state.is_replica(partition) && !state.has_lost_data()
    } else {
        view.is_write_replica(view.me, partition)
    }
}

/// Returns the other copies of the partitions that this shard gathers.
fn find_sources(state: &ShardState) -> BTreeMap<PeerReplica, Source> {
    let view = &*state.view;
    let mut sources = BTreeMap::new();
    for partition in state.partitions().filter(|partition| gathers(state, *partition)) {
        for node in view.gc_participants(partition).filter(|member| !member.is_removed).map(|member| member.node) {
            if node != view.me {
                let is_replica = view.is_lasting_replica(node, partition);
                sources.insert((partition, node), Source { is_replica, ..Source::default() });
            }
        }
    }
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    /// Completes a comparison in which the source has this root, and the local replica has another.
    fn compare(gathering: &mut Gathering, partition: u16, root: u64) {
        gathering.sources.entry((Partition(partition), NODE)).or_default().is_busy = true;
        gathering.clock += 1;
        gathering.comparisons.insert(gathering.clock, ([Partition(partition)].into(), vec![u64::MAX]));
        gathering.on_compared(gathering.clock, NODE, Ok(PeerResponse::Digests(vec![root])));
    }

    /// Runs the next session, and returns its partition.
    fn run_session(gathering: &mut Gathering, succeeds: bool) -> Option<u16> {
        let source @ (partition, _) = gathering.queued().next()?;
        let barrier = gathering.on_session_started(source);
        gathering.finish(source, succeeds.then_some(barrier));
        Some(partition.0)
    }

    #[test]
    fn source_that_changes_again_waits_for_the_others() {
        let mut gathering = Gathering::default();
        compare(&mut gathering, 0, 7);
        compare(&mut gathering, 1, 7);
        assert_eq!(run_session(&mut gathering, true), Some(0));
        compare(&mut gathering, 0, 8);
        assert_eq!(run_session(&mut gathering, true), Some(1));
    }

    #[test]
    fn unchanged_source_needs_no_session_once_one_has_succeeded() {
        let mut gathering = Gathering::default();
        for (succeeds, session) in [(false, Some(0)), (true, Some(0)), (true, None)] {
            compare(&mut gathering, 0, 7);
            assert_eq!(run_session(&mut gathering, succeeds), session);
        }
        assert_eq!(gathering.sources[&(Partition(0), NODE)].gathered, gathering.clock);
    }

    #[test]
    fn barrier_that_is_polled_outlasts_newer_ones() {
        let mut gathering = Gathering::default();
        let number = gathering.number_of(0);
        for other in 1..=2 * MAX_BARRIERS as u64 {
            gathering.number_of(other);
            assert_eq!(gathering.number_of(0), number);
        }
    }
}
