//! Quorum reads, which serve a key at rest without its proposer (docs/internals/paxos.md; compare Charapko, Ailijiang
//! and Demirbas, "Linearizable Quorum Reads in Paxos", 2019).
//!
//! A replica reads its own copy, and asks the best other replicas to confirm that it is also their newest register and
//! that they have voted for it. With a majority, the register is chosen, and no later one was when the read began.
//!
//! The reader must hold the register throughout, because a voter that loses it then recovers it from the reader. Any
//! other node therefore delegates the read to a replica. A read that cannot be confirmed goes to the proposer.

use std::cmp::Reverse;
use std::time::Duration;

use sloop_wire::message::{Get, QuorumReport, ReadResult, Reply, Request};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::PING_INTERVAL;
use sloop_wire::types::{Instant, Key, NodeId, Value};
use smallvec::SmallVec;

use super::register::Batch;
use super::router::Router;
use crate::causality::{Floor, VersionSet};
use crate::collections::table::Table;
use crate::collections::timers::Timers;
use crate::ids::ClusterVersion;
use crate::io::store::LocalStore;
use crate::io::{Cached, LoadMode, LoadResult};
use crate::paxos::rules::Nodes;
use crate::peer::{Confirm, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, ReplyTo, Requester, RpcPurpose};
use crate::state::key_queues::KeyVersions;
use crate::state::verdict::Verdict;

/// The quorum reads in progress.
#[derive(Debug)]
pub(crate) struct Reader {
    reads: Table<Requester, Read>,
    /// Each timer is valid while its time is the read's `wake_at`.
    timers: Timers<(Requester, Instant)>,
}

#[derive(Debug)]
struct Read {
    reply_to: ReplyTo,
    key: Key,
    /// Whether the result needs the value.
    mode: LoadMode,
    partition: Partition,
    phase: Phase,
    /// The replicas that have been asked, and have not responded.
    awaited: Nodes,
    /// The replicas that have not been asked, best last.
    unasked: Nodes,
    /// Number of replicas that have confirmed the register, which may include this one.
    confirmed: u8,
    /// Whether a replica cannot confirm it, because of a concurrent write or because its copy is not a vote.
    has_abstention: bool,
    hedged_to: Option<NodeId>,
    wake_at: Instant,
    /// The rest of the time is for the proposer.
    halfway_to_deadline: Instant,
    /// How often this shard had lost registers when the read began.
    losses: u64,
    epoch: u64,
}

#[derive(Debug)]
enum Phase {
    Loading,
    Confirming(KeyVersions),
    Delegating,
}

enum Progress {
    /// The read waits for at most this long before it considers a hedge.
    Waiting(Duration),
    Done(ReadResult),
    Unconfirmed,
}

impl Reader {
    pub(super) fn new(seed: u64) -> Reader {
        Reader { reads: Table::new(seed), timers: Timers::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Starts to read a key for a client, or for a node that has delegated the read.
    pub(crate) fn start(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        router: &mut Router,
        reply_to: ReplyTo,
        key: Key,
        mode: LoadMode,
    ) {
        let now = state.now.instant;
        let mut read = Read {
            reply_to,
            partition: state.ring.partition(&key),
            key,
            mode,
            phase: Phase::Loading,
            awaited: Nodes::new(),
            unasked: Nodes::new(),
            confirmed: 0,
            has_abstention: false,
            hedged_to: None,
            wake_at: now,
            halfway_to_deadline: now + reply_to.arrival.deadline.since(now) / 2,
            losses: state.acceptor_statuses.losses(),
            epoch: state.epoch(),
        };
        let progress = match store.get(&read.key) {
            _ if !state.view.reads_use_newest() => Progress::Unconfirmed,
            _ if !state.is_voting_replica(read.partition) => read.delegate(state),
            Cached::Hit(register) => read.confirm(state, register),
            Cached::Miss => {
                state.load(LoadPurpose::QuorumRead(reply_to.requester), read.key.clone(), mode);
                Progress::Waiting(PING_INTERVAL)
            }
        };
        state.coordinated_requests += 1;
        self.advance(state, router, read, progress);
    }

    /// Continues a read whose local copy the store has loaded.
    pub(crate) fn on_loaded(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        requester: Requester,
        result: LoadResult,
    ) {
        if let Some(mut read) = self.reads.remove_if(&requester, |read| matches!(read.phase, Phase::Loading)) {
            let progress = result.map_or(Progress::Unconfirmed, |register| read.confirm(state, register));
            self.advance(state, router, read, progress);
        }
    }

    /// Handles a replica's response, or the failure of the RPC.
    pub(crate) fn on_response(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        requester: Requester,
        from: NodeId,
        response: PeerResult,
    ) {
        if let Some(mut read) = self.reads.remove(&requester) {
            let progress = read.on_response(state, from, response);
            state.stats.hedges_won += u64::from(read.hedged_to == Some(from) && matches!(progress, Progress::Done(_)));
            self.advance(state, router, read, progress);
        }
    }

    pub(super) fn next_timer(&mut self) -> Option<Instant> {
        self.timers.next_wakeup(|(requester, at)| self.reads.get(requester).is_some_and(|read| read.wake_at == *at))
    }

    pub(super) fn fire_timers(&mut self, state: &mut ShardState, router: &mut Router) {
        while let Some((requester, at)) = self.timers.pop_expired(state.now.instant) {
            if let Some(mut read) = self.reads.remove_if(&requester, |read| read.wake_at == at) {
                let progress = read.on_timer(state);
                self.advance(state, router, read, progress);
            }
        }
    }

    fn advance(&mut self, state: &mut ShardState, router: &mut Router, mut read: Read, progress: Progress) {
        let ReplyTo { requester, arrival } = read.reply_to;
        if let Progress::Waiting(delay) = progress {
            read.wake_at = arrival.deadline.min(state.now.instant + delay);
            self.timers.set(state.now.instant, read.wake_at, (requester, read.wake_at));
            self.reads.insert(requester, read);
            return;
        }
        state.coordinated_requests -= 1;
        if let Progress::Done(mut result) = progress {
            state.hedge_budget.on_success();
            result.quorum.hedged |= read.hedged_to.is_some();
            state.reply(requester, Ok(Reply::Read(result)));
        } else if read.is_from_client() {
            let mut get = Get::new(read.key.clone());
            get.options.may_omit_values = read.mode != LoadMode::Complete;
            router.on_request(state, read.reply_to, read.key, Request::Get(get), None);
        } else {
            let rejection =
                if matches!(read.phase, Phase::Loading) { Rejection::NoData } else { Rejection::Unconfirmed };
            state.respond(requester, PeerResponse::Rejected(rejection));
        }
    }
}

impl Read {
    fn is_from_client(&self) -> bool {
        self.reply_to.requester.is_origin()
    }

    fn confirm(&mut self, state: &mut ShardState, register: KeyVersions) -> Progress {
        self.confirmed = state.may_confirm(self.partition, self.epoch, register.as_deref()).into();
        self.has_abstention = self.confirmed == 0;
        // The votes of another epoch were counted in other layouts.
        let ballot = register.as_ref().and_then(|register| register.rank()).map(|(ballot, _)| ballot);
        self.phase = Phase::Confirming(register);
        if ballot.is_some_and(|ballot| ballot.epoch != self.epoch) {
            return Progress::Unconfirmed;
        }
        self.select_replicas(state);
        self.ask_for_quorum(state)
    }

    fn delegate(&mut self, state: &mut ShardState) -> Progress {
        if !self.is_from_client() {
            return Progress::Unconfirmed;
        }
        self.phase = Phase::Delegating;
        state.stats.forwarded += 1;
        self.select_replicas(state);
        self.ask_for_quorum(state)
    }

    fn select_replicas(&mut self, state: &ShardState) {
        let others = state.view.layout.replicas(self.partition).filter(|node| *node != state.view.me);
        let mut ranked: SmallVec<_, 3> = others.map(|node| (state.rank(self.partition, node), node)).collect();
        ranked.retain(|(_, node)| state.verdict(self.partition, *node) < Verdict::Silent);
        ranked.sort_unstable_by_key(|ranked| Reverse(*ranked));
        self.unasked = ranked.iter().map(|(_, node)| *node).collect();
    }

    /// Returns how many more responses the read needs.
    fn missing(&self, state: &ShardState) -> usize {
        match self.phase {
            Phase::Confirming(_) => (state.quorums.n / 2 + 1).saturating_sub(self.confirmed).into(),
            Phase::Loading | Phase::Delegating => 1,
        }
    }

    /// Finishes the read if it has its majority, and otherwise asks as many replicas as that takes.
    fn ask_for_quorum(&mut self, state: &mut ShardState) -> Progress {
        let missing = self.missing(state);
        if missing == 0 {
            return self.result(state).map_or(Progress::Unconfirmed, Progress::Done);
        }
        // The proposer also counts a replica that has abstained, and so need not wait for a demoted one.
        let is_useful = |node: &&NodeId| !(self.has_abstention && state.view.is_demoted(**node));
        if self.awaited.iter().chain(&self.unasked).filter(is_useful).count() < missing {
            return Progress::Unconfirmed;
        }
        while self.awaited.len() < missing {
            self.ask_next(state);
        }
        let network_time = self.awaited.iter().map(|node| state.network_time(*node)).max().unwrap_or_default();
        let is_urgent = self.has_abstention || !self.unasked.is_empty();
        Progress::Waiting(network_time + if is_urgent { state.peers.hedge_delay() } else { PING_INTERVAL })
    }

    fn ask_next(&mut self, state: &mut ShardState) {
        let Some(node) = self.unasked.pop() else { return };
        let key = self.key.clone();
        let request = match &self.phase {
            Phase::Confirming(register) => {
                let digest = register.as_ref().map(|register| register.digest());
                PeerRequest::Confirm(Confirm { key, epoch: self.epoch, digest })
            }
            _ if state.view.version < ClusterVersion::SIXTH => PeerRequest::QuorumRead(key, LoadMode::Complete),
            Phase::Loading | Phase::Delegating => PeerRequest::QuorumRead(key, self.mode),
        };
        self.awaited.push(node);
        state.send(node, self.partition, request, RpcPurpose::QuorumRead(self.reply_to.requester));
    }

    fn on_response(&mut self, state: &mut ShardState, from: NodeId, response: PeerResult) -> Progress {
        self.awaited.retain(|node| *node != from);
        match (response, &self.phase) {
            (Ok(PeerResponse::DigestMatch), Phase::Confirming(_)) => self.confirmed += 1,
            (Ok(PeerResponse::Rejected(Rejection::Unconfirmed)), Phase::Confirming(_)) => self.has_abstention = true,
            (Ok(PeerResponse::Rejected(Rejection::Unconfirmed)), _) => return Progress::Unconfirmed,
            (Ok(PeerResponse::Outcome(outcome)), Phase::Delegating) => {
                if let Ok(Reply::Read(result)) = *outcome {
                    return Progress::Done(result);
                }
            }
            _ => {}
        }
        self.ask_for_quorum(state)
    }

    fn on_timer(&mut self, state: &mut ShardState) -> Progress {
        // A delegate may be sending a large value, which the proposer could not deliver any sooner.
        let is_delegating = matches!(self.phase, Phase::Delegating);
        let give_up_at = if is_delegating { self.reply_to.arrival.deadline } else { self.halfway_to_deadline };
        // The proposer can do without a slow replica, because it also counts one that has abstained.
        if state.now.instant >= give_up_at || (self.has_abstention && self.unasked.is_empty()) {
            return Progress::Unconfirmed;
        }
        if matches!(self.phase, Phase::Loading) {
            return self.delegate(state);
        }
        for &node in &self.awaited {
            if is_delegating || self.unasked.is_empty() {
                state.ping(self.partition, node);
            } else if let Some(peer) = state.peer_core((self.partition, node)) {
                state.peers.on_late(peer);
            }
        }
        self.hedge(state, is_delegating);
        self.awaited.retain(|node| state.verdict(self.partition, *node) < Verdict::Silent);
        self.ask_for_quorum(state)
    }

    /// Asks one more replica in place of an unresponsive one, or of a slow one if the budget allows. A delegate hedges
    /// for itself, so it is replaced only if it is unresponsive.
    fn hedge(&mut self, state: &mut ShardState, is_delegating: bool) {
        let Some(&next) = self.unasked.last() else { return };
        let responsive =
            self.awaited.iter().filter(|node| state.verdict(self.partition, **node) < Verdict::Late).count();
        let is_free = responsive < self.missing(state);
        if is_free || (!is_delegating && state.may_hedge(self.partition, next)) {
            state.stats.hedges += 1;
            state.stats.hedges_for_slow += u64::from(!is_free);
            self.hedged_to = Some(next);
            self.ask_next(state);
        }
    }

    /// Returns the result of a read that has its majority, unless this replica may have lost the register meanwhile.
    fn result(&self, state: &mut ShardState) -> Option<ReadResult> {
        let Phase::Confirming(register) = &self.phase else { return None };
        if state.epoch() != self.epoch || state.acceptor_statuses.losses() != self.losses {
            return None;
        }
        let mut result = read_confirmed(state, &self.key, register.as_deref(), self.confirmed)?;
        if self.mode != LoadMode::Complete
            && let Some(sibling) = result.siblings.first_mut()
        {
            sibling.value = Value::default();
        }
        state.stats.paxos_quorum_reads += 1;
        Some(result)
    }
}

/// Reads a register that a majority of this many `replicas` has confirmed. Returns `None` if its value has expired,
/// since only a proposer can make that final.
#[inline(always)]
pub(crate) fn read_confirmed(
    state: &ShardState,
    key: &Key,
    register: Option<&VersionSet>,
    replicas: u8,
) -> Option<ReadResult> {
    let batch = Batch::new(register, Floor::default(), state.cluster_time());
    if batch.is_changed() {
        return None;
    }
    let n = state.quorums.n;
    let quorum = QuorumReport { n, required: n / 2 + 1, replicas, staleness_ms: Some(0), ..QuorumReport::default() };
    Some(ReadResult { quorum, ..batch.read(key) })
}
