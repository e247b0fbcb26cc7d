//! The proposer. A key has one round at a time, and the requests that arrive meanwhile form the batch of the next one.
//!
//! ```text
//!   read the local register ─┬─▶ prepare ─▶ read it again ─┬─▶ reply, if nothing changes and the register is chosen
//!                            │                             ▼
//!                            └─ if it is up to date ────▶ accept ─▶ reply
//! ```
//! A local register of the current ballot is chosen whenever its key has no round, because a failed round ends the
//! ballot. Any other register may not be chosen, however many replicas have it, so even a read has to rewrite it.
//!
//! A node cannot tell that a suspend has stopped both of its clocks. A TTL therefore starts only after another node has
//! told the time since the request was sent: either by forwarding it, or by voting in a prepare.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::{Interpreter, Outcome, QuorumReport, Refusal, Reply, Request, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{HUNG_DISK_TIMEOUT, MAX_BALLOT_DELAY, MAX_WRITE_STALL, PING_INTERVAL};
use sloop_wire::types::{Instant, Key, NodeId, WallTime};
use smallvec::SmallVec;

use super::register::{Batch, ignores_value};
use super::router::{Pending, Router};
use super::tracker::QuorumTracker;
use crate::causality::{Ballot, Splice, VersionSet};
use crate::collections::table::Table;
use crate::collections::timers::Timers;
use crate::ids::Lsn;
use crate::io::Cached;
use crate::io::store::LocalStore;
use crate::limits::MIN_BALLOT_DELAY;
use crate::peer::{PeerResponse, PeerResult, Rejection, Vote, VoteKind};
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, Requester, RoundId};
use crate::state::key_queues::KeyVersions;

/// The keys for which this shard has requests to propose.
#[derive(Debug)]
pub(crate) struct Proposer {
    keys: Table<Key, ActiveKey>,
    /// The keys that may be able to start a round, or to read their register.
    pub(super) ready: VecDeque<Key>,
    shared: Shared,
}

/// What the rounds of all keys use.
#[derive(Debug)]
struct Shared {
    last_round: RoundId,
    interpreter: Option<&'static dyn Interpreter>,
    /// Each timer is valid while its time is the key's `wake_at`.
    timers: Timers<(Key, Instant)>,
    /// The rounds whose local vote is not durable yet, by LSN.
    unsynced_votes: VecDeque<(Lsn, Key, RoundId)>,
    /// The rounds that wait for room in the store, oldest first.
    stalled: VecDeque<(Key, RoundId)>,
}

#[derive(Debug)]
struct ActiveKey {
    key: Key,
    partition: Partition,
    /// The ballot of the current or last round.
    ballot: Option<Ballot>,
    round: Option<Round>,
    /// The batch of the next round.
    queue: SmallVec<Requester, 1>,
    /// Whether that round has to run even with an empty batch.
    needs_round: bool,
    /// The puts that wait until the key has no value, in order.
    waiters: VecDeque<Requester>,
    /// When that value expires.
    expires_at: Option<WallTime>,
    wake_at: Instant,
}

#[derive(Debug)]
struct Round {
    id: RoundId,
    ballot: Ballot,
    phase: Phase,
    /// The batch, until it has been applied.
    requests: SmallVec<Requester, 1>,
    /// The replies that are sent if the round succeeds.
    replies: Replies,
    /// The votes of the prepare, once it has succeeded.
    prepared: Option<QuorumReport>,
    /// The highest register that the prepare has found.
    highest: KeyVersions,
    /// The highest upper bound on the time that a voter of the prepare has sent.
    time_upper_bound: WallTime,
    /// Whether the batch has turned out to keep the value, so that the head of the register is not enough.
    keeps_value: bool,
}

type Replies = SmallVec<(Requester, Outcome), 1>;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "every round has a tracker, and a box would allocate")]
enum Phase {
    /// The local register has to be read.
    Ready,
    Loading,
    /// The store has had no room for the accept since this time.
    Stalled(Instant),
    Voting(QuorumTracker),
}

/// Everything that a key can use while it handles an input.
struct Context<'a> {
    state: &'a mut ShardState,
    router: &'a mut Router,
    shared: &'a mut Shared,
}

impl Proposer {
    pub(super) fn new(seed: u64, interpreter: Option<&'static dyn Interpreter>) -> Proposer {
        let (timers, unsynced_votes, stalled) = Default::default();
        let shared = Shared { last_round: RoundId(0), interpreter, timers, unsynced_votes, stalled };
        Proposer { keys: Table::new(seed), ready: VecDeque::new(), shared }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the rounds in flight in a partition.
    pub(crate) fn rounds_of(&self, partition: Partition) -> Vec<RoundId> {
        let keys = self.keys.keys_where(|active| active.partition == partition);
        keys.iter().filter_map(|key| Some(self.keys.get(key)?.round.as_ref()?.id)).collect()
    }

    /// Adds a request to the next batch of its key. Without a request, the key is read for its own sake.
    pub(super) fn submit(&mut self, state: &ShardState, key: Key, requester: Option<Requester>) {
        if !self.keys.contains(&key) {
            self.keys.insert(key.clone(), ActiveKey::new(key.clone(), state.ring.partition(&key)));
        }
        let Some(active) = self.keys.get_mut(&key) else { return };
        active.queue.extend(requester);
        active.needs_round |= requester.is_none();
        if active.round.is_none() {
            self.ready.push_back(key);
        }
    }

    /// Moves a waiter whose time is up into the next batch.
    pub(super) fn stop_waiting(&mut self, key: &Key, waiter: Requester) {
        let Some(active) = self.keys.get_mut(key) else { return };
        if let Some(index) = active.waiters.iter().position(|other| *other == waiter) {
            active.queue.extend(active.waiters.remove(index));
            self.ready.push_back(key.clone());
        }
    }

    /// Passes an input to a key, and then schedules or removes the key as necessary.
    fn with_key(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        key: &Key,
        handle: impl FnOnce(&mut ActiveKey, &mut Context),
    ) {
        let Some(active) = self.keys.get_mut(key) else { return };
        let had_round = active.round.is_some();
        handle(active, &mut Context { state, router, shared: &mut self.shared });
        match &active.round {
            Some(Round { phase: Phase::Ready, .. }) => self.ready.push_back(key.clone()),
            Some(_) => {}
            None if active.is_idle() => _ = self.keys.remove(key),
            None if had_round => self.ready.push_back(key.clone()),
            None => {}
        }
    }

    /// Returns whether the store has room for a round that has waited for it.
    #[inline]
    pub(super) fn can_resume(&self, state: &ShardState) -> bool {
        !self.shared.stalled.is_empty() && state.store_room > 0
    }

    /// Takes the next key to advance. Those that have waited for room in the store go first.
    pub(super) fn next_ready(&mut self, state: &ShardState) -> Option<Key> {
        while self.can_resume(state)
            && let Some((key, id)) = self.shared.stalled.pop_front()
        {
            if let Some(ActiveKey { round: Some(round), .. }) = self.keys.get_mut(&key)
                && round.id == id
            {
                round.phase = Phase::Ready;
                return Some(key);
            }
        }
        self.ready.pop_front()
    }

    /// Starts the next round of a key if it can, and reads the local register if the round needs it.
    pub(super) fn advance(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        store: &mut impl LocalStore,
        key: &Key,
    ) {
        self.with_key(state, router, key, |active, cx| {
            if active.round.is_none() {
                active.start_round(cx);
            }
            let Some(round @ Round { phase: Phase::Ready, .. }) = &mut active.round else { return };
            match cx.state.newest(key, store.get(key)) {
                Cached::Hit(newest) => _ = active.on_register(cx, newest),
                Cached::Miss => {
                    round.phase = Phase::Loading;
                    cx.state.enqueue(key, KeyTask::Propose(round.id));
                    active.set_timer(cx, HUNG_DISK_TIMEOUT);
                }
            }
        });
    }

    /// Returns whether a round needs more than the head of its key.
    pub(crate) fn needs_value(&self, router: &Router, key: &Key, id: RoundId, head: &VersionSet) -> bool {
        let Some(ActiveKey { round: Some(round), waiters, .. }) = self.keys.get(key) else { return false };
        let mut batch = round.requests.iter().chain(waiters).filter_map(|requester| router.get(*requester));
        round.id == id
            && (round.keeps_value || !batch.all(|pending| ignores_value(&pending.request, head.omitted_bytes())))
    }

    /// Continues a round whose key the store has loaded, and returns the key's register afterwards.
    pub(crate) fn on_key_loaded(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        (key, round): (&Key, RoundId),
        mut newest: KeyVersions,
    ) -> KeyVersions {
        self.with_key(state, router, key, |active, cx| {
            if active.is_in(round) {
                newest = active.on_register(cx, newest.take());
            }
        });
        newest
    }

    /// Passes the requests of a key that the store cannot read to the next replica.
    pub(crate) fn on_key_unreadable(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        (key, round): (&Key, RoundId),
        reason: &str,
    ) {
        self.with_key(state, router, key, |active, cx| {
            if active.is_in(round) {
                active.fail(cx, Some(&ServerError::Unreadable { reason: reason.to_owned() }));
            }
        });
    }

    /// Handles an acceptor's response to a prepare or an accept, or the failure of the RPC.
    pub(crate) fn on_response(
        &mut self,
        state: &mut ShardState,
        router: &mut Router,
        (key, round, is_accept): (&Key, RoundId, bool),
        from: NodeId,
        response: PeerResult,
    ) {
        if self.reveals_rollback(state, key, round, &response) {
            return state.on_rollback();
        }
        // The acceptor has got the key's next proposal first.
        let is_overtaken = matches!(response, Ok(PeerResponse::Outbid(ballot))
            if state.ballots.current(state.ring.partition(key)) == Some(ballot));
        if is_accept && response != Ok(PeerResponse::Stored) && !is_overtaken {
            state.store_hint(from, key.clone(), false);
        }
        let is_fenced = matches!(response, Ok(PeerResponse::Rejected(Rejection::StaleRound(_))));
        let mut voter_time = WallTime::default();
        let (is_vote, register) = match response {
            Ok(PeerResponse::Stored) => (is_accept, None),
            Ok(PeerResponse::Promise { register, time_upper_bound }) => {
                voter_time = time_upper_bound;
                (!is_accept, register)
            }
            // Promising the higher ballot ends this one, and puts the next one above it.
            Ok(PeerResponse::Outbid(ballot)) if !state.wal_failed => {
                _ = state.promise_to(state.ring.partition(key), ballot);
                (false, None)
            }
            Ok(PeerResponse::Rejected(Rejection::DiskFull)) => {
                router.full_acceptors.insert(from, state.now.instant);
                (false, None)
            }
            _ => (false, None),
        };
        self.with_key(state, router, key, |active, cx| {
            if let Some(Round { id, phase: Phase::Voting(tracker), highest, time_upper_bound, .. }) = &mut active.round
                && *id == round
                && tracker.request.is_accept() == is_accept
            {
                *highest = later(highest.take(), register);
                *time_upper_bound = voter_time.max(*time_upper_bound);
                tracker.on_response(cx.state, from, is_vote);
                if is_fenced {
                    // This shard now knows the GC round that it had forgotten in a restart, so it can try again itself.
                    // The remaining acceptors may be unresponsive, so it does not wait for them.
                    cx.state.end_ballot(active.partition);
                }
                active.count_votes(cx);
            }
        });
    }

    /// Whether an acceptor knows of a proposal or a ballot that this shard has forgotten.
    fn reveals_rollback(&self, state: &ShardState, key: &Key, round: RoundId, response: &PeerResult) -> bool {
        match response {
            Ok(PeerResponse::Rejected(Rejection::Unconfirmed)) => true,
            Ok(PeerResponse::Outbid(ballot)) if ballot.proposer == state.ballots.proposer => {
                // As long as a round lasts, its proposal is the key's newest.
                let is_in_round = |active: &ActiveKey| active.is_in(round) && active.ballot == Some(*ballot);
                *ballot > state.acceptor(state.ring.partition(key)).promise
                    || self.keys.get(key).is_some_and(is_in_round)
            }
            _ => false,
        }
    }

    /// Counts the local votes that have become durable.
    #[inline]
    pub(crate) fn on_durable(&mut self, state: &mut ShardState, router: &mut Router) {
        while let Some((_, key, round)) = self.shared.unsynced_votes.pop_front_if(|(lsn, ..)| state.is_durable(*lsn)) {
            self.with_key(state, router, &key, |active, cx| {
                if active.is_in(round) {
                    active.on_own_vote(cx);
                }
            });
        }
    }

    /// Reroutes the requests of all keys whose ballot has ended. That includes the waiters, since the next release of
    /// their key may go to another proposer.
    pub(super) fn abort_ended_rounds(&mut self, state: &mut ShardState, router: &mut Router) {
        for key in self.keys.keys_where(|active| active.has_lost_ballot(state)) {
            self.with_key(state, router, &key, |active, cx| {
                active.take_requests().into_iter().for_each(|requester| cx.router.reroute(requester));
            });
        }
        self.shared
            .unsynced_votes
            .retain(|(_, key, round)| self.keys.get(key).is_some_and(|active| active.is_in(*round)));
    }

    /// Drops the requests that the router has failed.
    pub(super) fn forget_finished(&mut self, router: &Router) {
        self.keys.retain(|active| {
            active.queue.retain(|requester| router.get(*requester).is_some());
            active.waiters.retain(|requester| router.get(*requester).is_some());
            !active.is_idle()
        });
    }

    pub(super) fn next_timer(&mut self) -> Option<Instant> {
        self.shared.timers.next_wakeup(|(key, at)| self.keys.get(key).is_some_and(|active| active.wake_at == *at))
    }

    pub(super) fn fire_timers(&mut self, state: &mut ShardState, router: &mut Router) {
        while let Some((key, at)) = self.shared.timers.pop_expired(state.now.instant) {
            let Some(active) = self.keys.get_mut(&key).filter(|active| active.wake_at == at) else { continue };
            if active.round.is_some() {
                self.with_key(state, router, &key, ActiveKey::on_round_timer);
            } else {
                active.needs_round = true;
                self.ready.push_back(key);
            }
        }
        let has_ended = |(key, id): &mut (Key, RoundId)| !self.keys.get(key).is_some_and(|active| active.is_in(*id));
        while self.shared.stalled.pop_front_if(has_ended).is_some() {}
    }
}

impl ActiveKey {
    fn new(key: Key, partition: Partition) -> ActiveKey {
        let (queue, waiters, wake_at) = Default::default();
        ActiveKey {
            key,
            partition,
            ballot: None,
            round: None,
            queue,
            needs_round: false,
            waiters,
            expires_at: None,
            wake_at,
        }
    }

    fn is_idle(&self) -> bool {
        self.round.is_none() && self.queue.is_empty() && !self.needs_round && self.waiters.is_empty()
    }

    fn is_in(&self, round: RoundId) -> bool {
        self.round.as_ref().is_some_and(|current| current.id == round)
    }

    fn has_lost_ballot(&self, state: &ShardState) -> bool {
        self.ballot.is_some() && self.ballot != state.ballots.current(self.partition)
    }

    fn set_timer(&mut self, cx: &mut Context, delay: Duration) {
        self.wake_at = cx.state.now.instant + delay;
        cx.shared.timers.set(cx.state.now.instant, self.wake_at, (self.key.clone(), self.wake_at));
    }

    /// Starts a round for the queued requests, in a new ballot if necessary.
    fn start_round(&mut self, cx: &mut Context) {
        if self.queue.is_empty() && !self.needs_round {
            // Only waiters are left, and the expiry of the value frees the key.
            self.wake_at = Instant::default();
            if let Some(expires_at) = self.expires_at {
                let (now, _) = cx.state.view.clock.lease_time_at(cx.state.now);
                self.set_timer(cx, Duration::from_millis(expires_at.0.saturating_sub(now.0)));
            }
            return;
        }
        if let Some(ended) = cx.state.ballots.ended(self.partition) {
            let random = seahash::hash(&(cx.state.ballots.proposer.0 ^ ended.at.0).to_le_bytes());
            let spread = MAX_BALLOT_DELAY.saturating_sub(MIN_BALLOT_DELAY);
            let delay =
                (ended.at + MIN_BALLOT_DELAY + spread * (random % 256) as u32 / 256).since(cx.state.now.instant);
            if !delay.is_zero() {
                return self.set_timer(cx, delay);
            }
        }
        if !cx.state.may_propose(self.partition) {
            return self.fail(cx, None);
        }
        let current = cx.state.ballots.current(self.partition);
        let Some(ballot) = current.or_else(|| cx.state.begin_ballot(self.partition)) else {
            return self.fail(cx, None);
        };
        cx.shared.last_round.0 += 1;
        cx.state.stats.paxos_rounds += 1;
        cx.state.stats.paxos_batched_requests += self.queue.len() as u64;
        (self.ballot, self.needs_round) = (Some(ballot), false);
        self.round = Some(Round {
            id: cx.shared.last_round,
            ballot,
            phase: Phase::Ready,
            requests: std::mem::take(&mut self.queue),
            replies: Replies::new(),
            prepared: None,
            highest: None,
            time_upper_bound: WallTime::default(),
            keeps_value: false,
        });
    }

    /// Decides how the round continues, given the newest local register. Returns that register afterwards.
    fn on_register(&mut self, cx: &mut Context, newest: KeyVersions) -> KeyVersions {
        let Some(round) = &mut self.round else { return newest };
        let (ballot, partition) = (round.ballot, self.partition);
        if let Some(found) = &round.highest {
            cx.state.detect_fork(newest.as_deref(), found);
        }
        let base = later(newest.clone(), round.highest.clone());
        let base_ballot = base.as_ref().and_then(|base| base.register()).map(|register| register.ballot);
        let record = cx.state.acceptor(partition);
        if !cx.state.may_propose(partition) {
            cx.state.end_ballot(partition);
        } else if let Some(highest) = base_ballot.max(Some(record.promise)).filter(|other| *other > ballot) {
            // Repair has brought a register that shows the ballot to be outbid.
            _ = cx.state.promise_to(partition, highest);
        }
        if cx.state.ballots.current(partition) != Some(ballot) {
            return newest;
        }
        let is_chosen = base.is_none() || base_ballot == Some(ballot);
        let is_up_to_date = base_ballot == Some(ballot) || cx.state.ballots.is_caught_up(partition);
        let is_write =
            |requester: &Requester| cx.router.get(*requester).is_some_and(|pending| pending.request.is_write());
        let may_log = !is_chosen || round.requests.iter().any(is_write);
        if round.prepared.is_none() && !(is_up_to_date && may_log) {
            self.prepare(cx, ballot, &newest);
            return newest;
        }
        // The store may have filled up since the requests were admitted, and even a small one rewrites its whole key.
        if may_log && cx.state.store_room == 0 {
            round.phase = Phase::Stalled(cx.state.now.instant);
            cx.shared.stalled.push_back((self.key.clone(), round.id));
            self.set_timer(cx, PING_INTERVAL);
            return newest;
        }
        round.highest = None;
        let (now, uncertainty) = cx.state.view.clock.lease_time_at(cx.state.now);
        let expires_at = base.as_ref().and_then(|base| base.with_values().next()?.0.expires_at());
        if expires_at.is_some_and(|expires_at| uncertainty.is_end_uncertain(expires_at, now)) {
            self.fail(cx, Some(&ServerError::ClocksDisagree));
            return newest;
        }
        let mut batch = Batch::new(base.as_deref(), record.floor, now);
        let is_time_confirmed = round.requests.iter().chain(&self.waiters).all(|requester| {
            let forwarder_time = cx.router.get(*requester).and_then(|pending| pending.forwarder_time);
            forwarder_time.is_some_and(|time| uncertainty.widened_to(time, now) == uncertainty)
        });
        batch.uncertainty =
            if is_time_confirmed { uncertainty } else { uncertainty.widened_to(round.time_upper_bound, now) };
        batch.steady_for = cx.state.now.instant.since(cx.state.view.clock.steady_since);
        batch.interpreter = cx.shared.interpreter;
        batch.version = cx.state.view.version;
        batch.is_disk_full = cx.state.throttle.is_disk_full || cx.router.lacks_acceptors(cx.state, partition);
        let mut waiters = self.waiters.clone();
        round.replies = apply(cx, &mut batch, &mut waiters, &round.requests);
        let needs_accept = batch.is_changed() || !is_chosen;
        let needs_time = batch.has_ttl_request && !is_time_confirmed;
        // Another proposer may have changed the key, so even a refusal needs a majority. A TTL needs a voter's time.
        if (!needs_accept || needs_time) && round.prepared.is_none() {
            round.replies.clear();
            self.prepare(cx, ballot, &newest);
            return newest;
        }
        if needs_accept && batch.keeps_value() && base.as_ref().is_some_and(|base| base.is_head()) {
            round.replies.clear();
            (round.phase, round.keeps_value) = (Phase::Ready, true);
            return newest;
        }
        round.requests.clear();
        (self.waiters, self.expires_at) = (waiters, batch.expires_at());
        if let Some(quorum) = round.prepared.filter(|_| !needs_accept) {
            self.finish(cx, quorum);
            return newest;
        }
        for (requester, _) in round.replies.iter().filter(|(_, outcome)| outcome.is_ok()) {
            cx.router.on_proposed(*requester);
        }
        let parent = cx.state.ballots.parent(ballot, base.as_ref().and_then(|base| base.rank()));
        self.accept(cx, ballot, parent, batch, newest)
    }

    fn prepare(&mut self, cx: &mut Context, ballot: Ballot, newest: &KeyVersions) {
        cx.state.stats.paxos_prepares += 1;
        let kind = VoteKind::Prepare { known: newest.as_ref().map(|newest| newest.digest()) };
        let lsn = cx.state.promise_to(self.partition, ballot).expect("the ballot is current");
        self.request_votes(cx, ballot, kind, lsn);
    }

    fn accept(
        &mut self,
        cx: &mut Context,
        ballot: Ballot,
        parent: u64,
        batch: Batch,
        newest: KeyVersions,
    ) -> KeyVersions {
        let fits_reserve = batch.fits_reserve();
        cx.state.stats.paxos_accepts += 1;
        cx.state.stats.paxos_rewrites += u64::from(!batch.is_changed());
        let counter = cx.state.ballots.next_counter(cx.state.now.instant);
        let register = batch.into_register(ballot, counter).with_parent(parent);
        let register = Arc::new(register).with_voter(cx.state.view.me);
        let base = newest.as_deref();
        let splice = base.and_then(|base| Splice::between(base, &register, cx.state.min_spliced_bytes)).map(Arc::new);
        let (newest, lsn) = cx.state.merge_spliced(&self.key, &register, splice.clone(), newest);
        self.request_votes(cx, ballot, VoteKind::Accept { register, splice, fits_reserve }, lsn);
        newest
    }

    /// Asks for votes. The local one counts once the WAL is durable up to `lsn`.
    fn request_votes(&mut self, cx: &mut Context, ballot: Ballot, kind: VoteKind, lsn: Lsn) {
        let Some(round) = &mut self.round else { return };
        let (id, request) = (round.id, Vote { key: self.key.clone(), ballot, kind });
        let tracker = QuorumTracker::start(cx.state, id, self.partition, request);
        let timer_delay = tracker.timer_delay(cx.state);
        round.phase = Phase::Voting(tracker);
        self.set_timer(cx, timer_delay);
        if cx.state.is_durable(lsn) {
            return self.on_own_vote(cx);
        }
        let votes = &mut cx.shared.unsynced_votes;
        votes.insert(votes.partition_point(|(other, ..)| *other <= lsn), (lsn, self.key.clone(), id));
        self.count_votes(cx);
    }

    fn on_own_vote(&mut self, cx: &mut Context) {
        if let Some(Round { phase: Phase::Voting(tracker), .. }) = &mut self.round {
            let me = cx.state.view.me;
            tracker.on_response(cx.state, me, true);
            self.count_votes(cx);
        }
    }

    fn on_round_timer(&mut self, cx: &mut Context) {
        match self.round.as_mut().map(|round| &mut round.phase) {
            Some(Phase::Voting(tracker)) => tracker.on_timer(cx.state),
            Some(Phase::Stalled(since))
                if cx.state.now.instant.since(*since) < MAX_WRITE_STALL && !cx.state.gives_way_in(self.partition) => {}
            Some(Phase::Loading | Phase::Stalled(_)) => return self.fail(cx, None),
            _ => return,
        }
        self.set_timer(cx, PING_INTERVAL);
        self.count_votes(cx);
    }

    /// Ends the phase if it has succeeded, or no longer can.
    fn count_votes(&mut self, cx: &mut Context) {
        if self.has_lost_ballot(cx.state) {
            return;
        }
        let Some(round) = &mut self.round else { return };
        let Phase::Voting(tracker) = &round.phase else { return };
        if tracker.has_quorum(cx.state) {
            let quorum = tracker.report(cx.state);
            if tracker.request.is_accept() {
                return self.finish(cx, quorum);
            }
            cx.state.ballots.on_prepared(self.partition);
            cx.state.hedge_budget.on_success();
            (round.phase, round.prepared) = (Phase::Ready, Some(quorum));
        } else if !tracker.may_reach_quorum(cx.state) {
            tracker.record_missing_votes(cx.state);
            cx.state.end_ballot(self.partition);
            self.fail(cx, None);
        }
    }

    /// Sends the replies of a round that has succeeded.
    fn finish(&mut self, cx: &mut Context, quorum: QuorumReport) {
        for (requester, mut outcome) in self.round.take().into_iter().flat_map(|round| round.replies) {
            match &mut outcome {
                Ok(reply) => set_quorum(reply, quorum),
                // Another replica may know the time.
                Err(error @ ServerError::ClocksDisagree) => {
                    cx.router.try_next(requester, Some(error.clone()));
                    continue;
                }
                Err(ServerError::DiskFull) => {
                    cx.router.on_disk_full(cx.state, requester);
                    continue;
                }
                Err(ServerError::Overloaded { cause: Some(cause), .. }) => cx.state.record_refusal(*cause),
                _ => {}
            }
            cx.router.reply(cx.state, requester, outcome);
        }
    }

    /// Passes all requests to the next replica. If the round has proposed a register, its ballot must have ended.
    fn fail(&mut self, cx: &mut Context, error: Option<&ServerError>) {
        for requester in self.take_requests() {
            cx.router.try_next(requester, error.cloned());
        }
    }

    /// Drops the round, and returns all requests in the order of their arrival.
    fn take_requests(&mut self) -> Vec<Requester> {
        let ActiveKey { round, waiters, queue, .. } =
            std::mem::replace(self, ActiveKey::new(self.key.clone(), self.partition));
        let (replies, requests) = round.map(|round| (round.replies, round.requests)).unwrap_or_default();
        replies.into_iter().map(|(requester, _)| requester).chain(waiters).chain(requests).chain(queue).collect()
    }
}

fn set_quorum(reply: &mut Reply, quorum: QuorumReport) {
    match reply {
        Reply::Read(read) => read.quorum = QuorumReport { zones: 0, staleness_ms: Some(0), ..quorum },
        Reply::Write(write) => write.quorum = quorum,
        Reply::Edit(edit) => edit.quorum = quorum,
        Reply::Group(outcomes) => {
            for reply in outcomes.iter_mut().flatten() {
                set_quorum(reply, quorum);
            }
        }
        _ => {}
    }
}

/// Applies requests in order. The first waiter goes ahead whenever the key has no value, so that a release and the next
/// acquisition share one round.
fn apply(cx: &Context, batch: &mut Batch, waiters: &mut VecDeque<Requester>, requests: &[Requester]) -> Replies {
    let must_wait = |batch: &Batch, requester: Requester| {
        let pending = cx.router.get(requester).filter(|pending| cx.state.now.instant < pending.waits_until);
        pending.is_some_and(|pending| batch.must_wait(&pending.request))
    };
    let (mut requests, mut replies) = (requests.iter().copied(), Replies::new());
    while let Some(requester) = waiters.pop_front_if(|waiter| !must_wait(batch, *waiter)).or_else(|| requests.next()) {
        if must_wait(batch, requester) {
            waiters.insert(queue_position(cx.router, waiters, requester), requester);
        } else if let Some(pending) = cx.router.get(requester) {
            replies.push((requester, admit_programs(cx, pending).and_then(|()| batch.apply(&pending.request))));
        }
    }
    replies
}

fn admit_programs(cx: &Context, pending: &Pending) -> Result<(), ServerError> {
    let mut programs = match &pending.request {
        // Its other requests are admitted when their turn comes.
        Request::Group(group) if group.is_pipeline => group.requests.first().unwrap_or(&pending.request).programs(),
        request => request.programs(),
    };
    let is_within_share =
        programs.all(|program| cx.shared.interpreter.is_some_and(|interpreter| interpreter.admit(program)));
    // A retry may already have been applied, so refusing it would leave its outcome unknown.
    if is_within_share || pending.request.options().retry {
        pending.is_admitted.set(true);
    }
    if pending.is_admitted.get() { Ok(()) } else { Err(ServerError::overloaded(Refusal::ScriptTime)) }
}

/// Returns where a new waiter goes. A retry follows its earlier attempt, so that it gets its reply in the round in
/// which that attempt takes the key, rather than after all other waiters.
fn queue_position(router: &Router, waiters: &VecDeque<Requester>, requester: Requester) -> usize {
    let request = |requester| router.get(requester).map(|pending| &pending.request);
    let Some(retry) = request(requester).filter(|request| request.options().retry) else { return waiters.len() };
    let is_same = |waiter: &Requester| request(*waiter).is_some_and(|other| other.operation() == retry.operation());
    waiters.iter().position(is_same).map_or(waiters.len(), |index| index + 1)
}

/// Returns the register to build on: the one with the higher ballot and dot, or the side of a fork that may be chosen.
fn later(a: KeyVersions, b: KeyVersions) -> KeyVersions {
    if let (Some(ours), Some(theirs)) = (&a, &b)
        && ours.is_fork_of(theirs)
    {
        // Rank says nothing about which side was chosen, but that takes a vote besides the proposer's.
        return if theirs.is_seconded() && !ours.is_seconded() { b } else { a };
    }
    std::cmp::max_by_key(b, a, |register| register.as_ref().and_then(|register| register.rank()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causality::Register;

    #[test]
    fn prepare_takes_the_side_of_a_fork_that_has_a_second_vote() {
        let proposal =
            |counter| Arc::new(Register::default().into_versions(counter, None, WallTime(1), None).with_parent(1));
        let (chosen, stale) = (Some(proposal(2).with_voter(NodeId(u64::MAX))), Some(proposal(3)));
        assert_eq!(later(chosen.clone(), stale.clone()), chosen);
        assert_eq!(later(stale, chosen.clone()), chosen);
    }
}
