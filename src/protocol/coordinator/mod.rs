//! The coordinator of puts, gets, deletes and listings (Dynamo 4.5).
//!
//! Any node accepts any request. An owner of the key coordinates the request; any other node forwards it, at most once.
//! If no owner can be reached, the first fallback coordinates writes. Each copy then comes with a hint, and counts
//! towards W.

mod forward;
pub(super) mod owners;
mod read;
mod read_state;
mod list;
mod pending;
mod write;
mod read_repair;
mod joint_quorum;
mod replicate;
mod local_write;
mod overwrite;
mod rewrite;
pub(super) mod staleness;

use std::collections::BTreeMap;
use std::time::Duration;

use forward::Forward;
use list::Listing;
use local_write::LocalWrite;
use overwrite::Reconciliation;
use pending::PendingWrite;
use read_state::Read;
use replicate::Replication;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{ActorId, Instant};

use super::io::Held;
use super::ring::View;
use super::state::ShardState;
use super::state::continuations::{ReplyTo, Requester};
use super::state::request_table::RequestTable;
use super::table::Table;
use super::timers::Timers;

/// Requests of clients, and requests that peers have forwarded.
#[derive(Debug)]
pub(super) struct Coordinator {
    /// Requests that have no reply yet, and writes that have a reply and still send copies to other owners.
    waiting: RequestTable<Coordinated>,
    /// One timer for each request in `waiting`: if the request still waits then, it may ask a further node.
    timers: Timers<Requester>,
    /// Requests that wait until this node knows this layout, or a newer one.
    awaiting_layout: BTreeMap<Requester, LayoutId>,
    /// Reads that have a reply, and still wait for responses, for read repair.
    late: Table<Requester, Read>,
    reads: u64,
    /// The number of forwarded requests since the start.
    forwards: u64,
    /// The first half of the operation ids that this core gives to writes. It differs from start to start.
    own_ids: ActorId,
    /// Bytes of the writes in `waiting` whose version is not created yet.
    write_bytes: usize,
    /// Pages of listings in `waiting`. Each can hold the sets of several owners.
    listings: usize,
}

/// What a request waits for.
#[derive(Debug)]
enum Coordinated {
    Read(Box<Read>),
    /// Boxed, because few writes wait for the store, and a waiting write is large.
    Create(Box<PendingWrite>),
    Write(Box<Replication>),
    /// A put without a context that waits for the store before its next round.
    Reconcile(Box<Reconciliation>),
    LocalWrite(Box<LocalWrite>),
    Forward(Box<Forward>),
    List(Box<Listing>),
}

impl Coordinated {
    /// Bytes of a write whose version is not created yet.
    fn write_bytes(&self) -> usize {
        match self {
            Coordinated::Create(pending) => pending.bytes(),
            Coordinated::Read(read) => read.write_bytes(),
            _ => 0,
        }
    }

    /// The partition whose sets the request holds, or will hold.
    fn partition(&self) -> Option<Partition> {
        match self {
            Coordinated::Read(read) => Some(read.partition()),
            Coordinated::Create(pending) => Some(pending.partition),
            Coordinated::Write(replication) => Some(replication.partition()),
            Coordinated::Reconcile(put) => Some(put.write.partition),
            Coordinated::LocalWrite(write) => Some(write.partition),
            Coordinated::List(listing) => Some(listing.partition()),
            // A forwarded request carries no set.
            Coordinated::Forward(_) => None,
        }
    }

    /// The failure of a request that has timed out.
    fn timeout_failure(&self, state: &ShardState) -> ServerError {
        match self {
            Coordinated::Read(read) => read.timeout_failure(state),
            Coordinated::Create(pending) => pending.not_met(),
            Coordinated::Write(replication) => replication.not_met(),
            Coordinated::Reconcile(put) => put.quorum_failure(),
            Coordinated::LocalWrite(_) => ServerError::QuorumNotMet { needed: 1, got: 0 },
            Coordinated::Forward(forward) => forward.not_met(),
            Coordinated::List(listing) => listing.not_met(),
        }
    }
}

impl Coordinator {
    /// A coordinator without requests. `seed` is the hash seed of its tables. Each core needs new `own_ids` at each
    /// start.
    pub(super) fn new(seed: u64, own_ids: ActorId) -> Coordinator {
        Coordinator {
            waiting: RequestTable::new(seed),
            timers: Timers::default(),
            awaiting_layout: BTreeMap::new(),
            late: Table::new(seed),
            reads: 0,
            forwards: 0,
            own_ids,
            write_bytes: 0,
            listings: 0,
        }
    }

    /// A client's request.
    pub(super) fn on_request(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: Request, held: Held) {
        if let Err(failure) = request.validate() {
            return state.reply(reply_to.requester, Err(failure));
        }
        match request {
            Request::Siblings(key) => self.on_siblings(state, reply_to, key, held),
            Request::ListKeys(keys) if !state.ring.contains(keys.partition) => {
                let (partition, all) = (keys.partition, state.ring.partitions());
                let reason = format!("there is no partition {partition}: the ring has {all} partitions, from 0 on");
                state.reply(reply_to.requester, Err(ServerError::Malformed { reason }));
            }
            request => self.route(state, reply_to, request, held),
        }
    }

    /// Coordinates a request on this node.
    fn coordinate(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: Request, held: Held) {
        match request {
            Request::Get(get) => self.on_get(state, reply_to, get, held),
            Request::Put(put) => self.on_put(state, reply_to, put, held),
            Request::Delete(delete) => self.on_delete(state, reply_to, delete, held),
            Request::ListKeys(keys) => self.on_keys(state, reply_to, keys),
            Request::Siblings(_) => unreachable!("a request about this node's own copy is never coordinated"),
        }
    }

    /// A new view of the cluster. Writes count their copies again for the new layouts, and reads and listings start
    /// again.
    pub(super) fn on_view(&mut self, state: &mut ShardState, before: &View) {
        if !stamps(&state.view).eq(stamps(before)) {
            self.replicate_local_writes(state);
            for requester in self.waiting.matching(|request| matches!(request, Coordinated::Write(_))) {
                self.rebase_write(state, requester);
            }
        }
        // Nodes that know the newer layout refuse requests that use the older one.
        let asked_by = |view: &View| (view.newest_layout_id(), view.layout.id());
        if asked_by(&state.view) != asked_by(before) {
            for requester in self.waiting.matching(|request| matches!(request, Coordinated::Read(_))) {
                self.restart_read(state, requester);
            }
            for requester in self.waiting.matching(|request| matches!(request, Coordinated::List(_))) {
                self.restart_list(state, requester);
            }
        }
        for (requester, newer) in std::mem::take(&mut self.awaiting_layout) {
            if newer.is_newer_than(state.view.newest_layout_id()) {
                self.awaiting_layout.insert(requester, newer);
            } else {
                self.resume(state, requester);
            }
        }
    }

    /// A peer has refused a request because it uses another layout. The request continues when this node knows that
    /// layout too, unless the request times out first.
    fn resume_once_known(&mut self, state: &mut ShardState, requester: Requester, newer: LayoutId) {
        let mine = state.view.newest_layout_id();
        if mine.number <= newer.number && mine != newer {
            self.awaiting_layout.insert(requester, newer);
        } else {
            self.resume(state, requester);
        }
    }

    fn resume(&mut self, state: &mut ShardState, requester: Requester) {
        match self.waiting.get(requester) {
            Some(Coordinated::Write(_)) => self.send_to_missing_owners(state, requester),
            Some(Coordinated::Read(_)) => self.restart_read(state, requester),
            Some(Coordinated::List(_)) => self.restart_list(state, requester),
            Some(Coordinated::Forward(_)) => self.restart_forward(state, requester),
            _ => {}
        }
    }

    /// Looks at a request again after `delay`, if the request still waits then.
    fn set_timer(&mut self, state: &ShardState, requester: Requester, delay: Duration) {
        self.timers.set(state.now.instant, state.now.instant + delay, requester);
    }

    /// When [`Coordinator::on_timers`] has something to do. `None` if no request waits for other nodes.
    pub(super) fn wakes_at(&mut self) -> Option<Instant> {
        let Coordinator { timers, waiting, .. } = self;
        timers.wakes_at(|requester| waiting.contains(requester))
    }

    /// Looks at the requests whose timer has run out. The nodes that were asked may be slow or silent.
    pub(super) fn on_timers(&mut self, state: &mut ShardState) {
        while let Some(requester) = self.timers.next(state.now.instant) {
            match self.waiting.get(requester) {
                Some(Coordinated::Read(_)) => self.hedge_read(state, requester),
                Some(Coordinated::List(_)) => self.hedge_list(state, requester),
                Some(Coordinated::Write(_)) => self.hedge_write(state, requester),
                Some(Coordinated::Forward(_)) => self.hedge_forward(state, requester),
                _ => {}
            }
        }
    }

    /// Whether the deadline of a request may have passed.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.waiting.is_due(now)
    }

    /// Requests whose deadline has passed, sorted.
    pub(super) fn expired(&self, now: Instant) -> Vec<Requester> {
        self.waiting.expired(now)
    }

    /// A request's deadline has passed. Copies of a write that are in flight may still arrive, so the write stays after
    /// its reply. Owners without a copy get a hint.
    pub(super) fn on_deadline(&mut self, state: &mut ShardState, requester: Requester) {
        match self.take(state, requester) {
            Some((_, Coordinated::Write(mut replication))) => {
                if !replication.is_answered() {
                    state.stats.quorum_failures += 1;
                    replication.set_answered(state.now.instant);
                    state.reply(requester, Err(replication.not_met()));
                }
                self.hint_missing_replicas(state, &mut replication);
                if replication.is_in_flight() {
                    let reply_to = ReplyTo { requester, deadline: Instant(u64::MAX) };
                    self.wait(state, reply_to, Coordinated::Write(replication));
                }
            }
            Some((_, request)) => {
                state.stats.quorum_failures += 1;
                state.reply(requester, Err(request.timeout_failure(state)));
            }
            None => {}
        }
    }

    /// Forgets what is kept for requests that have timed out.
    pub(super) fn forget_expired(&mut self) {
        let Coordinator { waiting, timers, awaiting_layout, .. } = self;
        waiting.update_earliest_deadline();
        awaiting_layout.retain(|requester, _| waiting.contains(requester));
        timers.retain(|requester| waiting.contains(requester));
    }

    /// Whether the request has no reply yet.
    pub(super) fn is_waiting(&self, requester: &Requester) -> bool {
        self.waiting.contains(requester)
    }

    /// Requests that hold sets of a partition, also reads that have a reply already.
    pub(super) fn requests_of(&self, partition: Partition) -> Vec<Requester> {
        let mut requests = self.waiting.matching(|request| request.partition() == Some(partition));
        requests.extend(self.late.keys_where(|read| read.partition() == partition));
        requests
    }

    /// Whether a write that has its reply has waited for silent owners for longer than this.
    pub(super) fn has_answered_write(&self, now: Instant, longer: Duration) -> bool {
        let is_old = |request: &Coordinated| match request {
            Coordinated::Write(replication) => longer < replication.answered_for(now),
            _ => false,
        };
        !self.waiting.matching(is_old).is_empty()
    }

    /// The number of entries in all tables.
    pub(super) fn in_flight(&self) -> usize {
        self.waiting.len() + self.late.len() + self.awaiting_layout.len() + self.write_bytes
    }

    /// Adds a request to the table. The caller has checked that there is room.
    fn wait(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: Coordinated) {
        state.coordinated_requests += 1;
        self.write_bytes += request.write_bytes();
        self.listings += usize::from(matches!(request, Coordinated::List(_)));
        self.waiting.insert(reply_to, request);
    }

    /// Removes a request from the table. The caller replies, or adds the request again.
    fn take(&mut self, state: &mut ShardState, requester: Requester) -> Option<(ReplyTo, Coordinated)> {
        let (reply_to, request) = self.waiting.remove(requester)?;
        state.coordinated_requests -= 1;
        self.write_bytes -= request.write_bytes();
        self.listings -= usize::from(matches!(request, Coordinated::List(_)));
        Some((reply_to, request))
    }

    /// Replies to a request, unless it has a reply already.
    fn answer(&mut self, state: &mut ShardState, requester: Requester, outcome: Outcome) {
        if self.take(state, requester).is_some() {
            state.reply(requester, outcome);
        }
    }
}

/// The layouts in which a write needs its quorum.
fn stamps(view: &View) -> impl Iterator<Item = LayoutId> {
    view.write_layouts().map(|layout| layout.id())
}
