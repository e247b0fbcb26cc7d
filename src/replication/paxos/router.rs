//! Finds a proposer for each request: the first replica that responds and has recovered, with demoted ones last. Safety
//! does not depend on this choice, but two proposers in one partition keep ending each other's ballots.
//!
//! The node that a client has asked tries the replicas in order, without hedges, and starts over for up to 5 s.
//! If it reaches no majority, it gives up early, unless the client cannot try another node. A node that gets a
//! forwarded request proposes it, or else returns it.
//!
//! Nodes may disagree about who responds. A replica that an earlier one has outbid therefore *yields* for a while: it
//! forwards all requests to the earlier replicas, and those of its own clients also to the later ones, which may reach
//! the winner. There are no cycles, because only the first hop can lead to a later replica. While nodes disagree about
//! who is demoted, they have different orders, so a request is returned rather than forwarded a third time.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sloop_hedging::distance::SAMPLE_INTERVAL;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{OperationNumber, Outcome, Refusal, Reply, Request, SendTime, ServerError};
use sloop_wire::request::{MAX_BATCH_BYTES, request_bytes};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{BYPASS_DELAY, PING_INTERVAL, ROUTE_RETRY_DELAY, YIELD_TIME};
use sloop_wire::types::{ActorId, Instant, Key, NodeId, WallTime};

use super::minority;
use super::writers::{Writers, check_client_id};
use crate::collections::timers::Timers;
use crate::ids::RequestId;
use crate::io::SenderState;
use crate::io::store::{AdmissionError, LocalStore};
use crate::limits::{FULL_ACCEPTOR_MEMORY, MAX_FORWARD_DELAY, MIN_BULK_VALUE_BYTES, MIN_LARGE_SET_BYTES, WAIT_MARGIN};
use crate::paxos::rules::Nodes;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection, RpcError};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};
use crate::state::request_table::RequestTable;
use crate::state::verdict::Verdict;

/// The requests without a reply.
#[derive(Debug)]
pub(crate) struct Router {
    requests: RequestTable<Pending>,
    /// The requests whose next proposer has to be chosen.
    pub(super) unrouted: VecDeque<Requester>,
    /// The requests that wait for a majority to return, with the sizes of their values. They must not keep others from
    /// being admitted meanwhile.
    pub(crate) parked: Vec<(RequestId, usize)>,
    /// Each timer belongs to one attempt of a request.
    timers: Timers<(Requester, u32)>,
    writers: Writers,
    /// When each node last refused an accept because its disk was full.
    pub(super) full_acceptors: BTreeMap<NodeId, Instant>,
}

/// A request without a reply.
#[derive(Debug)]
pub(super) struct Pending {
    /// The request as the next proposer gets it.
    pub(super) request: Request,
    key: Key,
    partition: Partition,
    arrived_at: Instant,
    /// Until when a waiting put-if-absent may stay in the queue. The rest of its time is for the round that refuses it.
    pub(super) waits_until: Instant,
    /// The upper bound on the time that came with the request, if it was forwarded.
    pub(super) forwarder_time: Option<WallTime>,
    /// Whether the request has been forwarded twice.
    is_second_hop: bool,
    /// Whether its programs have run here. They run again if the round then turns out to need a prepare.
    pub(super) is_admitted: Cell<bool>,
    /// From this time on, the request gets no further attempt. A longer deadline is for the attempt in progress.
    retries_until: Instant,
    /// Whether the request or its key is known to have a bulk value.
    is_bulk: bool,
    /// The writer, if this shard has chosen the operation id.
    writer: Option<u64>,
    /// Whether the request was a retry when it arrived.
    is_retry: bool,
    /// Counts the changes of proposer. Outcomes of earlier attempts are ignored, because a refusal of the first attempt
    /// is not recorded, and so does not bind a retry.
    attempt: u32,
    proposer: Option<NodeId>,
    /// Whether the current attempt may take effect.
    may_apply: bool,
    /// Whether an earlier attempt may take effect.
    may_have_written: bool,
    /// The replicas that were tried since the request last started over.
    tried: Nodes,
    /// Whether one of them has failed for a reason that may soon pass.
    may_start_over: bool,
    /// The last other reason for which one has failed.
    error: Option<ServerError>,
    /// For a claim, the last node that has said that it is in a minority.
    witness: Option<NodeId>,
}

impl Router {
    pub(super) fn new(seed: u64, first_writer: u64) -> Router {
        Router {
            requests: RequestTable::new(seed),
            unrouted: VecDeque::new(),
            parked: Vec::new(),
            timers: Timers::default(),
            writers: Writers::new(seed, first_writer),
            full_acceptors: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn get(&self, requester: Requester) -> Option<&Pending> {
        self.requests.get(requester)
    }

    /// Starts a request for a linearizable key, from a client or forwarded by a peer.
    pub(crate) fn on_request(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        key: Key,
        mut request: Request,
        forwarder: Option<SenderState>,
    ) {
        let bytes = proposal_bytes(&request);
        if let Err(error) = request.validate().and_then(|()| check_group_size(&request)) {
            return state.reply(reply_to.requester, Err(error));
        }
        if let Requester::Client(_) = reply_to.requester
            && let Err(error) = state.fit_to_version(&mut request).and_then(|()| accept_client_id(state, &mut request))
        {
            return state.reply(reply_to.requester, Err(error));
        }
        if forwarder.is_some()
            && minority::is_sloppy_claim(&request)
            && minority::lacks_majority(state, state.ring.partition(&key))
        {
            return state.reply(reply_to.requester, Ok(minority::degraded(false)));
        }
        let writer = (request.is_write() && request.operation().is_none()).then(|| self.writers.acquire(&key));
        if let Some(writer) = writer {
            set_id(&mut request, self.writers.next_id(writer, state.cluster_time()));
        }
        let now = state.now.instant;
        let wait = || reply_to.arrival.deadline.since(now).saturating_sub(WAIT_MARGIN + 3 * state.view.max_rtt());
        let waits_until = if request.may_wait() { now + wait() } else { now };
        let is_bulk = bytes >= MIN_BULK_VALUE_BYTES;
        let pending = Pending {
            partition: state.ring.partition(&key),
            key,
            arrived_at: now,
            waits_until,
            forwarder_time: forwarder.and_then(|forwarder| forwarder.time_upper_bound),
            is_second_hop: forwarder.is_some_and(|forwarder| forwarder.is_second_hop),
            is_admitted: Cell::new(false),
            retries_until: if is_bulk { reply_to.arrival.deadline } else { waits_until + DEFAULT_TIMEOUT },
            is_bulk,
            writer,
            is_retry: request.options().retry,
            request,
            attempt: 0,
            proposer: None,
            may_apply: false,
            may_have_written: false,
            tried: Nodes::new(),
            may_start_over: false,
            error: None,
            witness: None,
        };
        self.requests.insert(reply_to, pending);
        self.unrouted.push_back(reply_to.requester);
        state.pending_proposal_bytes += bytes;
        state.coordinated_requests += 1;
    }

    /// Sends a request to its next proposer. Returns its key if that is this shard.
    pub(super) fn route(
        &mut self,
        state: &mut ShardState,
        store: &impl LocalStore,
        requester: Requester,
    ) -> Option<Key> {
        let now = state.now.instant;
        let (reply_to, pending) = self.requests.get_mut(requester)?;
        if now >= pending.retries_until || (pending.attempt > 0 && !reply_to.has_time_to_fail_over(now)) {
            self.fail(state, requester);
            return None;
        }
        let partition = pending.partition;
        // Any other proposer would end the current ballot only to refuse the request too.
        let is_futile = pending.error == Some(ServerError::ClocksDisagree) && state.view.clock.is_split;
        let witnesses = if minority::is_sloppy_claim(&pending.request) && requester.is_origin() {
            minority::witnesses(state, partition, pending.witness)
        } else {
            Nodes::new()
        };
        let proposers = if is_futile { Nodes::new() } else { candidates(state, pending, requester) };
        for node in proposers.into_iter().chain(witnesses.iter().copied()) {
            if pending.tried.contains(&node)
                || state.verdict(partition, node).unless_bulk(pending.is_bulk) >= Verdict::Silent
            {
                continue;
            }
            pending.tried.push(node);
            if node != state.view.me {
                pending.forward(state, reply_to, node);
                self.timers.set(now, now + PING_INTERVAL + state.network_time(node), (requester, pending.attempt));
                return None;
            }
            match admit(state, store, lacks_acceptors(state, &self.full_acceptors, partition), pending) {
                Ok(()) => {
                    pending.proposer = Some(node);
                    if now < pending.waits_until {
                        self.timers.set(now, pending.waits_until, (requester, pending.attempt));
                    }
                    return Some(pending.key.clone());
                }
                // This proposer is still making progress, so no other one may take over.
                Err(Some(error @ ServerError::Overloaded { .. })) => {
                    state.record_refusal(Refusal::DiskBacklog);
                    self.reply(state, requester, Err(error));
                    return None;
                }
                Err(error) => pending.on_failed(error),
            }
        }
        let is_cut_off = pending.is_cut_off(state);
        let cannot_fail_over = !reply_to.arrival.can_fail_over
            && !pending.may_have_written
            && reply_to.arrival.first_sent.age(now) < DEFAULT_TIMEOUT;
        // A witness may not have noticed the partition yet.
        let must_wait = cannot_fail_over || !witnesses.is_empty();
        if requester.is_origin() && pending.start_over(state, !is_cut_off || must_wait) {
            if is_cut_off && let Requester::Client(id) = requester {
                self.parked.push((id, pending.request.value_bytes()));
            }
            self.timers.set(now, now + ROUTE_RETRY_DELAY, (requester, pending.attempt));
        } else {
            self.fail(state, requester);
        }
        None
    }

    /// Handles the outcome of a forwarded request, or the failure of the RPC.
    pub(crate) fn on_response(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        attempt: u32,
        response: PeerResult,
    ) {
        let Some((_, pending)) = self.requests.get_mut(requester) else { return };
        if pending.attempt != attempt {
            return;
        }
        let (error, may_apply) = match response {
            Ok(PeerResponse::Outcome(outcome)) if minority::is_degraded(&outcome) => {
                let before = std::mem::replace(&mut pending.witness, pending.proposer);
                if pending.proposer.is_some_and(|node| minority::is_confirmed(state, pending.partition, before, node))
                    && requester.is_origin()
                {
                    let reply = minority::degraded(pending.may_have_written);
                    return self.reply(state, requester, Ok(reply));
                }
                (None, false)
            }
            Ok(PeerResponse::Outcome(outcome)) => match *outcome {
                Err(ServerError::QuorumNotMet { .. }) => (None, true),
                Err(ServerError::NoMajority { .. } | ServerError::ShuttingDown) => (None, false),
                Err(ServerError::DiskFull) => return self.on_disk_full(state, requester),
                // If this node's disk keeps up, the proposer's is slow rather than the cluster overloaded.
                Err(ServerError::Overloaded { cause: Some(Refusal::DiskBacklog), .. })
                    if !state.is_wal_slow() && !state.throttle.is_store_full =>
                {
                    (None, false)
                }
                Err(
                    error @ (ServerError::WalFailed { .. }
                    | ServerError::Unreadable { .. }
                    | ServerError::ClocksDisagree),
                ) => (Some(error), false),
                outcome => return self.reply(state, requester, outcome),
            },
            Ok(PeerResponse::Rejected(Rejection::Overloaded)) => {
                return self.reply(state, requester, Err(ServerError::overloaded(None)));
            }
            Ok(PeerResponse::Rejected(Rejection::DiskFull)) => (Some(ServerError::DiskFull), false),
            Ok(PeerResponse::Rejected(Rejection::Timeout)) | Err(RpcError::Lost) => (None, true),
            _ => (None, false),
        };
        pending.may_apply = may_apply;
        self.try_next(requester, error);
    }

    /// Handles a proposer's refusal of a request for lack of space.
    pub(super) fn on_disk_full(&mut self, state: &mut ShardState, requester: Requester) {
        let Some((_, pending)) = self.requests.get_mut(requester) else { return };
        pending.may_apply = false;
        // No replica had space, so this one has run the request to see whether it needs any. If the others did the
        // same, they would keep ending the ballot in which reads and deletes run.
        let was_last_resort = pending.request.options().retry && !pending.may_have_written && !pending.may_start_over;
        if was_last_resort && pending.request.may_shrink() {
            self.reply(state, requester, Err(ServerError::DiskFull));
        } else {
            self.try_next(requester, Some(ServerError::DiskFull));
        }
    }

    /// Returns whether too few acceptors of a partition have disk space for a new value.
    pub(super) fn lacks_acceptors(&self, state: &ShardState, partition: Partition) -> bool {
        lacks_acceptors(state, &self.full_acceptors, partition)
    }

    /// Records that a request has changed a register that this shard proposes.
    pub(super) fn on_proposed(&mut self, requester: Requester) {
        if let Some((_, pending)) = self.requests.get_mut(requester) {
            pending.may_apply = true;
        }
    }

    /// Passes a request to the next replica, because its proposer has failed. `error` is `None` if that may soon pass.
    pub(super) fn try_next(&mut self, requester: Requester, error: Option<ServerError>) {
        if let Some((_, pending)) = self.requests.get_mut(requester) {
            pending.on_failed(error);
            self.unrouted.push_back(requester);
        }
    }

    /// Chooses the proposer of a request anew, because the ballot in which it was to run has ended.
    pub(super) fn reroute(&mut self, requester: Requester) {
        if let Some((_, pending)) = self.requests.get_mut(requester) {
            pending.tried.clear();
        }
        self.try_next(requester, None);
    }

    /// Replies with the outcome of a request's current attempt, unless the request has timed out.
    pub(super) fn reply(&mut self, state: &mut ShardState, requester: Requester, mut outcome: Outcome) {
        // The client has not chosen this id, and could do nothing about the error.
        if let Err(error) = &outcome
            && let Some((_, pending)) = self.requests.get_mut(requester)
            && pending.writer.is_some()
            && let Some(id) = self.writers.replacement_id(error)
        {
            set_id(&mut pending.request, id);
            pending.may_apply = false;
            return self.reroute(requester);
        }
        let Some((_, pending)) = self.requests.remove(requester) else { return };
        state.pending_proposal_bytes -= proposal_bytes(&pending.request);
        state.coordinated_requests -= 1;
        if let Some(writer) = pending.writer {
            self.writers.release(&pending.key, writer);
        }
        match &mut outcome {
            Ok(reply) if !pending.is_retry => clear_deduplicated(reply),
            // The refusal of a retry is recorded, so that no earlier attempt can apply any more.
            Ok(_) | Err(ServerError::EditRejected(_)) => {}
            Err(error) if error.is_unmet_condition() => {}
            Err(error) if pending.may_have_written && !error.may_have_written() => *error = pending.no_majority(state),
            Err(_) => {}
        }
        if let Requester::Client(id) = requester {
            let is_unknown = pending.request.is_write() && outcome.as_ref().is_err_and(ServerError::may_have_written);
            state.stats.paxos_unknown_outcomes += u64::from(is_unknown);
            if state.has_distant_members {
                let proposer = pending.proposer.unwrap_or(state.view.me);
                let due_at =
                    pending.arrived_at + state.forward_network_time(proposer, pending.partition, &pending.request);
                state.network_waits.record(id, pending.arrived_at, due_at.min(state.now.instant));
            }
        }
        state.reply(requester, outcome);
    }

    /// Replies to a request that has run out of time or of replicas.
    fn fail(&mut self, state: &mut ShardState, requester: Requester) {
        let Some((_, pending)) = self.requests.get_mut(requester) else { return };
        pending.on_failed(None);
        let error = pending.error.take().filter(|_| !pending.may_have_written);
        let error = error.unwrap_or_else(|| pending.no_majority(state));
        state.stats.quorum_failures += u64::from(matches!(requester, Requester::Client(_)));
        self.reply(state, requester, Err(error));
    }

    /// Fails the waiting puts because the node is shutting down, so that their senders try another node.
    pub(super) fn fail_waiters(&mut self, state: &mut ShardState) {
        let now = state.now.instant;
        for requester in self.requests.matching(|pending| now < pending.waits_until) {
            if let Some((_, pending)) = self.requests.get_mut(requester) {
                pending.on_failed(None);
            }
            self.reply(state, requester, Err(ServerError::ShuttingDown));
        }
    }

    /// Stops a write whose client has given up. It gets no further attempt, and a waiting put fails at once, also at
    /// the node that it was forwarded to.
    pub(super) fn withdraw(&mut self, state: &mut ShardState, requester: Requester) {
        let Some((_, pending)) = self.requests.get_mut(requester) else { return };
        pending.retries_until = state.now.instant;
        if !pending.request.may_wait() {
            return;
        }
        if let Some(proposer) = pending.proposer
            && proposer != state.view.me
            && let Some(operation) = pending.operation()
        {
            let request = PeerRequest::Withdraw { key: pending.key.clone(), operation };
            state.send(proposer, pending.partition, request, RpcPurpose::Withdrawal);
        }
        pending.on_failed(None);
        // If the client has already retried through another node, this error makes that node send the put again.
        let error = pending.no_majority(state);
        self.reply(state, requester, Err(error));
    }

    /// Returns the attempts of a waiting put that other nodes have forwarded.
    pub(crate) fn forwarded_waiters(&self, key: &Key, operation: OperationNumber) -> Vec<Requester> {
        let mut waiters =
            self.requests.matching(|pending| pending.key == *key && pending.operation() == Some(operation));
        waiters.retain(|waiter| matches!(waiter, Requester::Peer(_)));
        waiters
    }

    pub(super) fn next_timer(&mut self) -> Option<Instant> {
        let is_current =
            |(requester, attempt): &_| self.requests.get(*requester).is_some_and(|p| p.attempt == *attempt);
        self.timers.next_wakeup(is_current)
    }

    /// Fires expired timers until it finds a request that has waited long enough for its key, which it returns.
    pub(super) fn fire_timers(&mut self, state: &mut ShardState) -> Option<(Key, Requester)> {
        let now = state.now.instant;
        while let Some((requester, attempt)) = self.timers.pop_expired(now) {
            let Some((_, pending)) = self.requests.get_mut(requester).filter(|(_, pending)| pending.attempt == attempt)
            else {
                continue;
            };
            // The proposer announces a large accept.
            pending.is_bulk |= state.offers.is_expected(&pending.key);
            match pending.proposer {
                None => self.unrouted.push_back(requester),
                Some(node) if node == state.view.me => return Some((pending.key.clone(), requester)),
                Some(node) if state.verdict(pending.partition, node).unless_bulk(pending.is_bulk) < Verdict::Silent => {
                    state.ping(pending.partition, node);
                    self.timers.set(now, now + PING_INTERVAL, (requester, attempt));
                }
                Some(_) => self.try_next(requester, None),
            }
        }
        None
    }

    /// Fails the requests whose deadline has passed. Returns whether there were any.
    pub(super) fn time_out(&mut self, state: &mut ShardState) -> bool {
        let Some(expired) = self.requests.expired(state.now.instant) else { return false };
        for &requester in &expired {
            self.fail(state, requester);
        }
        self.requests.finish_expiry(state.now.instant);
        self.timers.retain(|(requester, _)| self.requests.contains(requester));
        !expired.is_empty()
    }
}

impl Pending {
    fn operation(&self) -> Option<OperationNumber> {
        self.request.operation().map(OperationNumber::of)
    }

    fn forward(&mut self, state: &mut ShardState, reply_to: ReplyTo, to: NodeId) {
        let now = state.now.instant;
        let mut request = Box::new(self.request.clone());
        // A write that the network has held up must not start after this node has moved on. 0 means no limit.
        let bytes = request_bytes(&request);
        let max_delay = MAX_FORWARD_DELAY * (1 + bytes / MIN_LARGE_SET_BYTES) as u32 + state.network_time(to);
        let max_bytes = if request.is_pipeline() { MIN_BULK_VALUE_BYTES } else { MIN_LARGE_SET_BYTES };
        let is_limited = request.is_write() && bytes < max_bytes;
        let max_delay_ms = if is_limited { u16::try_from(max_delay.as_millis()).unwrap_or(u16::MAX) } else { 0 };
        if let Some(options) = request.options_mut() {
            options.timeout_ms =
                u32::try_from(reply_to.arrival.deadline.since(now).as_millis()).unwrap_or(u32::MAX).max(1);
            options.send_time = Some(SendTime { sent_at_ms: state.sent_at_ms(), max_delay_ms });
        }
        (self.proposer, self.may_apply) = (Some(to), true);
        state.stats.forwarded += 1;
        let purpose = RpcPurpose::Propose(reply_to.requester, self.attempt);
        state.send(to, self.partition, PeerRequest::Forward(request), purpose);
    }

    /// Ends the current attempt. If it may take effect, the request continues as a retry.
    fn on_failed(&mut self, error: Option<ServerError>) {
        if std::mem::take(&mut self.may_apply) && self.request.is_write() {
            self.may_have_written = true;
            self.mark_as_retry();
        }
        self.attempt += 1;
        self.proposer = None;
        self.may_start_over |= error.is_none();
        self.error = error.or(self.error.take());
    }

    /// Returns whether no majority of the replicas is reachable, [`BYPASS_DELAY`] after the request arrived.
    fn is_cut_off(&self, state: &ShardState) -> bool {
        state.now.instant.since(self.arrived_at) >= BYPASS_DELAY && minority::lacks_majority(state, self.partition)
    }

    /// Prepares to try all replicas again. Returns false if that is pointless, so that the client can try another node.
    fn start_over(&mut self, state: &ShardState, may_succeed: bool) -> bool {
        self.tried.clear();
        if self.error == Some(ServerError::DiskFull) && !needs_space(&self.request) && !self.request.options().retry {
            self.mark_as_retry();
            return true;
        }
        let age = state.now.instant.since(self.arrived_at);
        // Uncertainty about the time that outlasts new measurements of the clocks needs an operator.
        self.may_start_over |= self.error == Some(ServerError::ClocksDisagree) && age < 2 * SAMPLE_INTERVAL;
        may_succeed && (std::mem::take(&mut self.may_start_over) || self.error.is_none())
    }

    fn mark_as_retry(&mut self) {
        if let Some(options) = self.request.options_mut() {
            options.retry = true;
        }
    }

    /// Returns the error that says whether anything may have been written.
    fn no_majority(&self, state: &ShardState) -> ServerError {
        let needed = state.quorums.n / 2 + 1;
        let got = u8::from(needed > 1 && state.is_voting_replica(self.partition));
        if self.request.is_write() && !self.may_have_written {
            ServerError::NoMajority { needed, got }
        } else {
            ServerError::QuorumNotMet { needed, got }
        }
    }
}

/// Returns the replicas that may propose a request, in the order in which to try them.
fn candidates(state: &ShardState, pending: &Pending, requester: Requester) -> Nodes {
    let view = &*state.view;
    let Pending { partition, is_second_hop, .. } = *pending;
    let mut replicas: Nodes =
        view.layout.replicas(partition).filter(|node| view.has_data(&view.layout, *node)).collect();
    replicas.sort_by_key(|node| view.is_demoted(*node));
    let is_from_client = requester.is_origin();
    let Some(position) = replicas.iter().position(|node| *node == view.me) else {
        let is_witness = !is_second_hop && minority::is_sloppy_claim(&pending.request);
        return if is_from_client || is_witness { replicas } else { Nodes::new() };
    };
    let winner = recent_winner(state, partition);
    let yields = winner.is_some_and(|winner| replicas[..position].iter().any(|node| winner.belongs_to(*node)));
    match (is_from_client, yields) {
        (true, false) => {}
        (true, true) => replicas[position..].rotate_left(1),
        (false, true) if is_second_hop => replicas.clear(),
        (false, true) => replicas.truncate(position + 1),
        (false, false) => replicas = Nodes::inline([view.me]),
    }
    replicas
}

/// Checks whether this shard can propose a request. The error is `None` if the reason may soon pass.
fn admit(
    state: &ShardState,
    store: &impl LocalStore,
    lacks_acceptors: bool,
    Pending { request, partition, is_bulk, .. }: &Pending,
) -> Result<(), Option<ServerError>> {
    let partition = *partition;
    if state.wal_failed {
        return Err(Some(AdmissionError::WalFailed.to_server_error(state.core)));
    }
    // With a full disk, this node leaves reads and deletes to the replica that gets the puts. It takes them as retries,
    // so that they still work when all disks are full.
    if (state.throttle.is_disk_full && (needs_space(request) || !request.options().retry))
        || (lacks_acceptors && needs_space(request))
    {
        return Err(Some(ServerError::DiskFull));
    }
    // A ballot that cannot win would only disturb the one that can.
    let responds = |node| state.verdict(partition, node).unless_bulk(*is_bulk) < Verdict::Silent;
    let is_too_slow = state.is_wal_hung() || state.gives_way_in(partition);
    if is_too_slow || !state.may_propose(partition) || !state.is_majority_where(partition, responds) {
        return Err(None);
    }
    // Nor should a ballot begin only to refuse a TTL that another replica can grant.
    let (now, uncertainty) = state.view.clock.lease_time_at(state.now);
    let mut expiries = request.parts().iter().filter_map(|part| part.options().expiry?.resolve(now).ok());
    if expiries.any(|expires_at| uncertainty.lease_end(expires_at, now).is_none()) {
        return Err(Some(ServerError::ClocksDisagree));
    }
    if request.is_write() {
        return store
            .admit_to(|| partition, || request.may_shrink())
            .map_err(|error| Some(error.to_server_error(state.core)));
    }
    // Another replica has taken over the writes that this one cannot store, and reads must not keep ending its ballots.
    let has_given_way = recent_winner(state, partition).is_some() && store.is_backlogged();
    if has_given_way { Err(None) } else { Ok(()) }
}

fn lacks_acceptors(state: &ShardState, full_acceptors: &BTreeMap<NodeId, Instant>, partition: Partition) -> bool {
    let age = |node| full_acceptors.get(&node).map_or(Duration::MAX, |at| state.now.instant.since(*at));
    !full_acceptors.is_empty() && !state.is_majority_where(partition, |node| age(node) > FULL_ACCEPTOR_MEMORY)
}

/// Returns the proposer that has ended this shard's last ballot within the [`YIELD_TIME`].
fn recent_winner(state: &ShardState, partition: Partition) -> Option<ActorId> {
    state.ballots.ended(partition).filter(|ended| state.now.instant.since(ended.at) < YIELD_TIME)?.outbid_by
}

/// Checks the operation id that a client has sent, if any. A write with an opaque one always counts as a retry, because
/// its sender may repeat it unchanged.
fn accept_client_id(state: &ShardState, request: &mut Request) -> Result<(), ServerError> {
    let Some(id) = request.operation().map(OperationNumber::of) else { return Ok(()) };
    if !id.is_opaque() {
        return check_client_id(id, request.options().retry, state.cluster_time());
    }
    if let Some(options) = request.options_mut() {
        options.retry = true;
    }
    Ok(())
}

/// Rejects a group that could not be forwarded in one frame. Other requests are limited by the size of a value.
fn check_group_size(request: &Request) -> Result<(), ServerError> {
    let Request::Group(group) = request else { return Ok(()) };
    let bytes: usize = group.requests.iter().map(request_bytes).sum();
    if bytes > MAX_BATCH_BYTES {
        let reason = format!(
            "the operations on one key take {bytes} bytes, but the limit is {MAX_BATCH_BYTES}: send fewer at once"
        );
        return Err(ServerError::Malformed { reason });
    }
    Ok(())
}

/// Returns what a request counts against the memory for proposals. Waiters are small, and limited by their number.
fn proposal_bytes(request: &Request) -> usize {
    if request.may_wait() { 0 } else { request.value_bytes() }
}

/// Hides from a client that this node has retried its write.
fn clear_deduplicated(reply: &mut Reply) {
    match reply {
        Reply::Write(result) => result.deduplicated = false,
        Reply::Edit(result) => result.deduplicated = false,
        Reply::Group(outcomes) => {
            for reply in outcomes.iter_mut().flatten() {
                clear_deduplicated(reply);
            }
        }
        _ => {}
    }
}

fn set_id(request: &mut Request, id: OperationNumber) {
    if let Some(operation) = request.operation_mut() {
        *operation = Some(id.pack());
    }
}

fn needs_space(request: &Request) -> bool {
    request.is_write() && !request.may_shrink()
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Change, Edit, Group};

    use super::*;

    #[test]
    fn group_must_fit_in_a_frame() {
        let key = Key::new(vec![b'='; 1_000]).unwrap();
        let delete = Request::Edit(Edit::new(key.clone(), Change::Delete));
        let max_count = MAX_BATCH_BYTES / request_bytes(&delete);
        for (count, fits) in [(max_count, true), (max_count + 1, false)] {
            let group = Group::new(key.clone(), vec![delete.clone(); count], None);
            assert_eq!(check_group_size(&Request::Group(group)).is_ok(), fits, "{count} requests");
        }
    }
}
