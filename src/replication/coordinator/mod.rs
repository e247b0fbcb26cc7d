//! The coordinator of gets, puts, patches, deletes, listings and change feeds (Dynamo, §4.5).
//!
//! Any node accepts any request. A replica of the key coordinates the request itself, and any other node forwards it,
//! at most once. If no replica is reachable, the first fallback node coordinates writes (sloppy quorum).
//!
//! Each request is a state machine that handles its own responses and timers. `Coordinator` keeps the table of
//! requests, routes inputs to them, and moves them from one phase to the next:
//!
//! ```text
//!   get            [Forward] ─▶ Read ─▶ [read repair]
//!   write          [Forward] ─▶ [Read] ─▶ [Probe] ─▶ PendingWrite ─┬─▶ LocalWrite (N = 1)
//!                                                                  └─▶ Replication
//!   list           [Forward] ─▶ Listing ─▶ PendingPage
//!   changes        PendingChanges
//! ```
//!
//! A phase may start with a lookup in the store, so `Coordinator::run` starts it after the input that has ended the
//! previous one.

mod context;
pub(super) mod fanout;
mod forward;
mod read;
mod responses;
mod read_repair;
pub(super) mod staleness;
mod pending_page;
mod page_reads;
mod list;
mod coverage;
mod catch_up;
mod changes;
mod write_spec;
mod write;
mod reach;
mod local_write;
mod replicate;
mod late_writes;
mod joint_quorum;
mod zones;
mod regions;
mod timestamp;
mod active_request;
mod new_requests;
mod phases;

use std::collections::VecDeque;
use std::time::Duration;

use active_request::ActiveRequest;
use context::{Progress, RequestContext, Shared};
use read::Read;
use replicate::Replication;
use sloop_wire::message::{Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{ActorId, Instant, NodeId};

use crate::causality::VersionSet;
use crate::collections::table::Table;
use crate::io::{LoadResult, ScanResult, Unreadable};
use crate::peer::{PeerResponse, PeerResult};
use crate::ring::View;
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, RequestRpc, Requester};
use crate::state::key_queues::KeyVersions;
use crate::state::request_table::RequestTable;

/// The client requests that a shard is handling, including those forwarded by peers.
#[derive(Debug)]
pub(super) struct Coordinator {
    /// Requests without a reply, and acknowledged writes that are still waiting for the remaining replicas.
    requests: RequestTable<ActiveRequest>,
    /// Reads that have replied, and are waiting for the remaining responses before read repair.
    read_repairs: Table<Requester, Box<Read>>,
    /// Requests that the current input has taken out of the table, because they restart or enter their next phase.
    ready: VecDeque<(ReplyTo, ActiveRequest, Progress)>,
    shared: Shared,
    /// Number of requests forwarded since startup.
    forwarded_count: u64,
    /// The prefix of the operation ids that this shard assigns to forwarded writes.
    operation_id_prefix: ActorId,
}

/// Inputs for requests in the table.
impl Coordinator {
    /// Passes an input to a request.
    ///
    /// Late inputs are normal, and are ignored: the request may have finished or timed out, and is then no longer in
    /// the table. For the same reason, `handle` must ignore an input that belongs to an earlier phase or attempt.
    fn dispatch(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        handle: impl FnOnce(&mut ActiveRequest, &mut RequestContext) -> Progress,
    ) {
        let Some((reply_to, request)) = self.requests.get_mut(requester) else { return };
        let progress = handle(request, &mut RequestContext { state, shared: &mut self.shared, reply_to });
        if progress != Progress::Pending {
            let (_, request) = self.remove(state, requester).expect("a request cannot remove itself");
            self.advance(state, reply_to, request, progress);
        }
    }

    /// Passes the response of the node `from`, or the failure of the RPC, to a request.
    pub(super) fn on_response(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        rpc: RequestRpc,
        from: NodeId,
        response: PeerResult,
    ) {
        if let RequestRpc::Read { attempt } = rpc
            && let Some(read) = self.read_repairs.get_mut(&requester)
        {
            if read.fanout.attempt == attempt && read.on_response_after_reply(state, from, response) == Progress::Done {
                self.read_repairs.remove(&requester);
            }
            return;
        }
        if let RequestRpc::Replicate { replica } = rpc {
            let is_stored = from == replica && response.as_ref().is_ok_and(PeerResponse::is_stored);
            self.shared.late_writes.on_response(state, (requester, replica), is_stored);
        }
        self.dispatch(state, requester, |request, cx| request.on_response(cx, rpc, from, response));
    }

    /// Passes the response of a gateway to its write, as one response for the gateway and for each of the `others`.
    pub(super) fn on_gateway_response(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        gateway: NodeId,
        others: &[NodeId],
        response: &PeerResult,
    ) {
        for &replica in std::iter::once(&gateway).chain(others) {
            if let Some(response) = regions::response_of(replica, gateway, response) {
                self.on_response(state, requester, RequestRpc::Replicate { replica }, replica, response);
                continue;
            }
            self.shared.late_writes.on_response(state, (requester, replica), false);
            self.dispatch(state, requester, |request, cx| match request {
                ActiveRequest::Replicate(write) => write.on_unconfirmed(cx, replica),
                _ => Progress::Pending,
            });
        }
    }

    /// Passes the durable versions that the store has loaded to a read.
    pub(super) fn on_local_read(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        attempt: u32,
        result: LoadResult,
    ) {
        self.dispatch(state, requester, |request, cx| match request {
            ActiveRequest::Read(read) if read.fanout.attempt == attempt => read.on_local_read(cx, result),
            _ => Progress::Pending,
        });
    }

    /// Passes the page that the store has scanned to a listing.
    pub(super) fn on_local_page(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        attempt: u32,
        page: ScanResult,
    ) {
        self.dispatch(state, requester, |request, cx| match request {
            ActiveRequest::List(listing) if listing.fanout.attempt == attempt => listing.on_local_page(cx, page),
            _ => Progress::Pending,
        });
    }

    /// Returns a request that another one needs, which the caller must start.
    #[inline]
    pub(super) fn next_subrequest(&mut self) -> Option<(ReplyTo, Request)> {
        self.shared.unstarted_subrequests.pop()
    }

    /// Passes the outcomes of such requests to their parents.
    #[inline]
    pub(super) fn finish_subrequests(&mut self, state: &mut ShardState) {
        while let Some((id, outcome)) = state.finished_subrequests.pop() {
            let Some((parent, key)) = self.shared.subrequests.remove(&id) else { continue };
            self.dispatch(state, parent, |request, cx| match (request, key) {
                (ActiveRequest::PendingPage(page), Some(key)) => page.on_get(cx, &key, outcome),
                (ActiveRequest::Changes(page), None) => page.on_listed(cx, outcome),
                _ => Progress::Pending,
            });
        }
    }

    /// Returns whether a write that is waiting for its key needs the values that `head` omits.
    pub(super) fn needs_values(&self, state: &ShardState, requester: Requester, head: &VersionSet) -> bool {
        match self.requests.get(requester) {
            Some(ActiveRequest::PendingWrite(write)) => write.needs_values(state, head),
            request => request.is_some(),
        }
    }

    /// Continues a write whose key the store has loaded, and returns the key's versions after that write.
    pub(super) fn on_key_loaded(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        mut newest: KeyVersions,
    ) -> KeyVersions {
        let Some((reply_to, request)) = self.remove(state, requester) else { return newest };
        match request {
            ActiveRequest::PendingWrite(write) => self.create_version(state, reply_to, *write, &mut newest),
            request => unreachable!("{request:?} is not waiting for its key"),
        }
        newest
    }

    /// Fails over a write whose key the store could not load.
    pub(super) fn on_key_unreadable(&mut self, state: &mut ShardState, requester: Requester, unreadable: &Unreadable) {
        let Some((reply_to, request)) = self.remove(state, requester) else { return };
        let error = ServerError::Unreadable { reason: unreadable.reason.clone() };
        match request {
            ActiveRequest::PendingWrite(write) => self.fail_over(state, reply_to, *write, error),
            request => unreachable!("{request:?} is not waiting for its key"),
        }
    }

    /// Tells a write that its WAL record has been fsynced.
    pub(super) fn on_durable(&mut self, state: &mut ShardState, requester: Requester) {
        self.dispatch(state, requester, |request, cx| match request {
            ActiveRequest::LocalWrite(write) => write.on_durable(cx),
            ActiveRequest::Replicate(replication) => replication.on_durable(cx),
            request => unreachable!("{request:?} is not waiting for the WAL"),
        });
    }

    /// Fails a write whose WAL record could not be written.
    pub(super) fn on_wal_failed(&mut self, state: &mut ShardState, requester: Requester) {
        self.dispatch(state, requester, |request, cx| {
            if !matches!(request, ActiveRequest::Replicate(replication) if replication.replied_at.is_some()) {
                cx.reply(Err(ServerError::WalFailed { core: cx.state.core }));
            }
            Progress::Done
        });
    }

    /// Adapts all requests to a new view. Writes recount their acknowledgements for the new layouts, and reads and
    /// listings restart.
    pub(super) fn on_view(&mut self, state: &mut ShardState, previous: &View) {
        if !write_layout_ids(&state.view).eq(write_layout_ids(previous)) {
            for requester in self.requests.matching(|request| matches!(request, ActiveRequest::LocalWrite(_))) {
                if let Some((reply_to, ActiveRequest::LocalWrite(write))) = self.remove(state, requester) {
                    let replication = Replication::new(&state.view, *write);
                    self.insert(state, reply_to, ActiveRequest::Replicate(Box::new(replication)));
                }
            }
            for requester in self.requests.matching(|request| matches!(request, ActiveRequest::Replicate(_))) {
                self.dispatch(state, requester, |request, cx| match request {
                    ActiveRequest::Replicate(replication) => replication.on_layout_change(cx),
                    _ => Progress::Pending,
                });
            }
        }
        // Nodes that know the newer layout reject requests that use the older one.
        if state.view.newest_layout_id() != previous.newest_layout_id()
            || state.view.layout.id() != previous.layout.id()
        {
            let reads = self.requests.matching(|request| matches!(request, ActiveRequest::Read(_)));
            let listings = self.requests.matching(|request| matches!(request, ActiveRequest::List(_)));
            for requester in reads.into_iter().chain(listings) {
                self.dispatch(state, requester, ActiveRequest::resume);
            }
        }
        for (requester, layout) in std::mem::take(&mut self.shared.awaiting_layout) {
            if layout.is_newer_than(state.view.newest_layout_id()) {
                self.shared.awaiting_layout.insert(requester, layout);
            } else {
                self.dispatch(state, requester, ActiveRequest::resume);
            }
        }
    }

    /// Returns when [`Coordinator::on_timers`] has to be called next, or `None` if no request has a timer.
    pub(super) fn next_timer(&mut self) -> Option<Instant> {
        self.shared.timers.next_wakeup(|requester| self.requests.contains(requester))
    }

    /// Fires the timers that have expired, which lets requests hedge against slow or unresponsive nodes.
    pub(super) fn on_timers(&mut self, state: &mut ShardState) {
        while let Some(requester) = self.shared.timers.pop_expired(state.now.instant) {
            self.dispatch(state, requester, ActiveRequest::on_timer);
        }
    }

    /// Times out the requests whose deadline has passed. Returns false if no deadline can have passed. A write with
    /// RPCs in flight stays in the table, without a deadline, until they complete.
    pub(super) fn time_out(&mut self, state: &mut ShardState) -> bool {
        let Some(expired) = self.requests.expired(state.now.instant) else { return false };
        for requester in expired {
            let (reply_to, mut request) = self.remove(state, requester).expect("an expired request is in the table");
            let progress = request.on_deadline(&mut self.context(state, reply_to));
            self.advance(state, reply_to.with_deadline(Instant(u64::MAX)), request, progress);
        }
        self.requests.finish_expiry(state.now.instant);
        self.shared.awaiting_layout.retain(|requester, _| self.requests.contains(requester));
        self.shared.timers.retain(|requester| self.requests.contains(requester));
        true
    }
}

/// The table of requests.
impl Coordinator {
    /// Creates a coordinator whose tables hash with `seed`. `operation_id_prefix` must be unique to this shard and
    /// startup.
    pub(super) fn new(seed: u64, operation_id_prefix: ActorId) -> Coordinator {
        Coordinator {
            requests: RequestTable::new(seed),
            read_repairs: Table::new(seed),
            ready: VecDeque::new(),
            shared: Shared::default(),
            forwarded_count: 0,
            operation_id_prefix,
        }
    }

    pub(super) fn contains(&self, requester: &Requester) -> bool {
        self.requests.contains(requester)
    }

    /// Returns the requests that hold versions of a partition, including reads that have already replied.
    pub(super) fn requests_of(&self, partition: Partition) -> Vec<Requester> {
        let mut requests = self.requests.matching(|request| request.partition() == Some(partition));
        requests.extend(self.read_repairs.keys_where(|read| read.fanout.partition == partition));
        let ready = self.ready.iter().filter(|(_, request, _)| request.partition() == Some(partition));
        requests.extend(ready.map(|(reply_to, ..)| reply_to.requester));
        requests
    }

    /// Returns whether a small write is still waiting for replicas more than `age` and a round trip after its reply.
    pub(super) fn has_stragglers_older_than(&self, now: Instant, age: Duration) -> bool {
        let stragglers = self.requests.matching(|request| match request {
            ActiveRequest::Replicate(write) if !write.write.versions.is_large() => {
                write.replied_at.is_some_and(|replied_at| now.since(replied_at + write.network_time) > age)
            }
            _ => false,
        });
        !stragglers.is_empty()
    }

    /// Returns the number of entries in all tables.
    pub(super) fn in_flight(&self) -> usize {
        let shared = &self.shared;
        let requests = self.requests.len() + self.read_repairs.len() + shared.late_writes.len();
        requests + shared.awaiting_layout.len() + shared.subrequests.len()
    }

    fn context<'a>(&'a mut self, state: &'a mut ShardState, reply_to: ReplyTo) -> RequestContext<'a> {
        RequestContext { state, shared: &mut self.shared, reply_to }
    }

    /// Adds a request that has passed admission control.
    fn insert(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: ActiveRequest) {
        state.coordinated_requests += 1;
        state.pending_write_bytes += request.pending_write_bytes();
        state.listings += usize::from(request.is_listing());
        self.requests.insert(reply_to, request);
    }

    /// Removes a request. Returns `None` if it has timed out.
    fn remove(&mut self, state: &mut ShardState, requester: Requester) -> Option<(ReplyTo, ActiveRequest)> {
        let (reply_to, request) = self.requests.remove(requester)?;
        state.coordinated_requests -= 1;
        state.pending_write_bytes -= request.pending_write_bytes();
        state.listings -= usize::from(request.is_listing());
        Some((reply_to, request))
    }
}

/// Returns the layouts in which a write needs a quorum.
fn write_layout_ids(view: &View) -> impl Iterator<Item = LayoutId> {
    view.write_layouts().map(|layout| layout.id())
}
