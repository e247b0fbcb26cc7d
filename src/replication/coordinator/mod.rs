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

use std::collections::VecDeque;
use std::time::Duration;

use changes::PendingChanges;
use context::{Progress, RequestContext, Shared};
use forward::Forward;
use list::Listing;
use local_write::LocalWrite;
use pending_page::PendingPage;
use reach::{Contacts, Probe};
use read::{Read, ReadPurpose};
use replicate::Replication;
use sloop_wire::message::{Delete, ListChanges, Put, Refusal, Request, ServerError, WriteMode};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{ActorId, Instant, Key, NodeId};
use write::{Payload, PendingWrite};

use crate::causality::VersionSet;
use crate::collections::table::Table;
use crate::io::store::{AdmissionError, LocalStore};
use crate::io::{Cached, LoadResult, ScanResult, Unreadable};
use crate::limits::MAX_PENDING_READ_REPAIRS;
use crate::peer::{PeerResponse, PeerResult, Rejection};
use crate::ring::View;
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, ReplyTo, RequestRpc, Requester};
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

/// A request in its current phase. The variants are boxed to keep the table's entries small.
#[derive(Debug)]
enum ActiveRequest {
    Forward(Box<Forward>),
    Read(Box<Read>),
    List(Box<Listing>),
    PendingPage(Box<PendingPage>),
    Changes(Box<PendingChanges>),
    /// The retry of a blind write that is waiting for [`MIN_RETRY_AGE`](sloop_wire::limits::MIN_RETRY_AGE).
    EarlyRetry(Box<PendingWrite>),
    Probe(Box<Probe>),
    /// A write that is waiting for the store to load its key, or to have room for it.
    PendingWrite(Box<PendingWrite>),
    LocalWrite(Box<LocalWrite>),
    Replicate(Box<Replication>),
}

impl ActiveRequest {
    /// Returns the size of a write whose version has not been created yet, and 0 for any other request.
    fn pending_write_bytes(&self) -> usize {
        match self {
            ActiveRequest::EarlyRetry(write) | ActiveRequest::PendingWrite(write) => write.bytes(),
            ActiveRequest::Read(read) => read.pending_write().map_or(0, PendingWrite::bytes),
            ActiveRequest::Probe(probe) => probe.write.bytes(),
            _ => 0,
        }
    }

    fn is_listing(&self) -> bool {
        matches!(self, ActiveRequest::List(_) | ActiveRequest::PendingPage(_))
    }

    /// Returns the partition whose versions the request holds or is about to hold. A forwarded request holds none.
    fn partition(&self) -> Option<Partition> {
        match self {
            ActiveRequest::Forward(_) | ActiveRequest::PendingPage(_) | ActiveRequest::Changes(_) => None,
            ActiveRequest::Read(read) => Some(read.fanout.partition),
            ActiveRequest::List(listing) => Some(listing.fanout.partition),
            ActiveRequest::EarlyRetry(write) | ActiveRequest::PendingWrite(write) => Some(write.spec.partition),
            ActiveRequest::Probe(probe) => Some(probe.write.spec.partition),
            ActiveRequest::LocalWrite(write) => Some(write.spec.partition),
            ActiveRequest::Replicate(put) => Some(put.write.spec.partition),
        }
    }

    fn on_response(
        &mut self,
        cx: &mut RequestContext,
        rpc: RequestRpc,
        from: NodeId,
        response: PeerResult,
    ) -> Progress {
        match (self, rpc) {
            (ActiveRequest::Forward(forward), RequestRpc::Forward { id }) if id == forward.id => {
                forward.on_response(cx, response)
            }
            (ActiveRequest::Read(read), RequestRpc::Read { attempt }) if attempt == read.fanout.attempt => {
                read.on_response(cx, from, response)
            }
            (ActiveRequest::List(listing), RequestRpc::List { attempt }) if attempt == listing.fanout.attempt => {
                listing.on_response(cx, from, response)
            }
            (ActiveRequest::Replicate(write), RequestRpc::Replicate { replica }) => {
                write.on_response(cx, replica, from, response)
            }
            (ActiveRequest::Probe(probe), RequestRpc::Probe) => probe.on_response(cx, from, &response),
            (ActiveRequest::Changes(page), RequestRpc::Changes) => page.on_response(cx, from, response),
            (ActiveRequest::Changes(page), RequestRpc::Gather(core)) => page.on_gathered(cx, (from, core), response),
            // The response belongs to an earlier phase or attempt.
            _ => Progress::Pending,
        }
    }

    fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        match self {
            ActiveRequest::Forward(forward) => forward.on_timer(cx),
            ActiveRequest::Read(read) => read.on_timer(cx),
            ActiveRequest::List(listing) => listing.on_timer(cx),
            ActiveRequest::Changes(page) => page.on_timer(cx),
            ActiveRequest::Replicate(replication) => replication.on_timer(cx),
            ActiveRequest::EarlyRetry(write) => write.wait_for_age(cx),
            ActiveRequest::Probe(probe) => probe.poll(cx),
            // The timer is left over from an earlier phase.
            _ => Progress::Pending,
        }
    }

    /// Resumes the request after this node has learned of a new layout.
    fn resume(&mut self, cx: &mut RequestContext) -> Progress {
        match self {
            ActiveRequest::Forward(forward) => forward.resume(cx),
            ActiveRequest::Read(read) if !read.is_local() => Progress::Restart,
            ActiveRequest::List(_) => Progress::Restart,
            ActiveRequest::Replicate(replication) => {
                replication.resume(cx);
                Progress::Pending
            }
            _ => Progress::Pending,
        }
    }

    fn on_deadline(&mut self, cx: &mut RequestContext) -> Progress {
        let error = match self {
            ActiveRequest::Forward(forward) => {
                forward.ping_coordinator(cx.state);
                forward.error()
            }
            ActiveRequest::Read(read) => read.timeout_error(cx.state),
            ActiveRequest::List(listing) => listing.error(),
            ActiveRequest::PendingPage(page) => page.error(),
            ActiveRequest::Changes(page) => page.error(),
            ActiveRequest::EarlyRetry(write) | ActiveRequest::PendingWrite(write) => write.quorum_error(0),
            ActiveRequest::Probe(probe) => probe.error(cx.state),
            ActiveRequest::LocalWrite(_) => ServerError::QuorumNotMet { needed: 1, got: 0 },
            ActiveRequest::Replicate(replication) => return replication.on_deadline(cx),
        };
        cx.fail_quorum(error);
        Progress::Done
    }
}

/// New requests.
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

    /// Validates a client's request, and coordinates or forwards it.
    pub(super) fn on_request(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        request: Request,
    ) {
        if let Err(error) = request.validate() {
            return state.reply(reply_to.requester, Err(error));
        }
        let partition = request.partition(state.ring);
        if !state.ring.contains(partition) {
            let count = state.ring.partitions();
            let reason = format!("there is no partition {partition}: the ring has {count} partitions, numbered from 0");
            state.reply(reply_to.requester, Err(ServerError::Malformed { reason }));
        } else if let Request::Siblings(key) = request {
            self.start_read(state, store, reply_to, Read::new(key, partition, ReadPurpose::Siblings));
        } else if let Request::Changes(request) = request {
            self.start_changes(state, reply_to, request);
        } else if !state.is_readable_replica(partition) {
            let is_suspended = state.missing.is_suspended(partition);
            let error = is_suspended.then(|| AdmissionError::Corrupt(partition).to_server_error(state.core));
            self.forward(state, reply_to, request, error);
        } else if state.wal_failed && request.is_write() {
            let error = ServerError::WalFailed { core: state.core };
            self.forward(state, reply_to, request, Some(error));
        } else {
            self.coordinate(state, store, reply_to, request, partition);
        }
    }

    /// Coordinates a request that a peer has forwarded. It is never forwarded again.
    pub(super) fn on_forwarded(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        request: Request,
    ) {
        let partition = request.partition(state.ring);
        if matches!(request, Request::Siblings(_) | Request::Changes(_)) {
            state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::Timeout));
        } else if let Err(error) = request.validate() {
            state.reply(reply_to.requester, Err(error));
        } else if forward::can_coordinate(&state.view, &request, partition) {
            self.coordinate(state, store, reply_to, request, partition);
        } else {
            state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
        }
    }

    /// Forwards a request to another coordinator. `local_error` is the reason why this node cannot execute the request
    /// even though it may be a replica. It becomes the reply if no other node can execute the request either.
    pub(super) fn forward(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        request: Request,
        local_error: Option<ServerError>,
    ) {
        self.forwarded_count += 1;
        state.stats.forwarded += 1;
        let mut forward =
            Box::new(Forward::new(state, self.operation_id_prefix, self.forwarded_count, request, local_error));
        let progress = forward.send_to_next(&mut self.context(state, reply_to));
        self.advance(state, reply_to, ActiveRequest::Forward(forward), progress);
    }

    fn coordinate(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        request: Request,
        partition: Partition,
    ) {
        let cx = &mut self.context(state, reply_to);
        let write = match request {
            Request::Get(get) => {
                return match Read::for_get(cx, get, partition) {
                    Ok(read) => self.start_read(state, store, reply_to, read),
                    Err(error) => cx.reply(Err(error)),
                };
            }
            Request::ListKeys(request) => {
                return match cx.state.quorums.validate(request.options.quorum) {
                    Ok(()) => self.start_listing(state, reply_to, Listing::new(request, state.quorums, 0)),
                    Err(error) => cx.reply(Err(error)),
                };
            }
            Request::Put(Put { key, value, mode, operation, options }) => {
                PendingWrite::new(cx, key, partition, Payload::Value(value), mode, operation, options)
            }
            Request::Delete(Delete { key, mode, operation, options }) => {
                PendingWrite::new(cx, key, partition, Payload::Tombstone, mode, operation, options)
            }
            Request::Patch(patch) => {
                let (key, operation, options) = (patch.key.clone(), patch.operation.clone(), patch.options);
                let mode = patch.copy.as_ref().map_or(WriteMode::Blind, |copy| copy.context.clone().into());
                PendingWrite::new(cx, key, partition, Payload::Patch(Box::new(patch)), mode, operation, options)
            }
            Request::Edit(_) | Request::Group(_) => unreachable!("the request is invalid for an ordinary key"),
            Request::Siblings(_) | Request::Changes(_) => unreachable!("the request is never forwarded"),
        };
        match write {
            Ok(write) => match write.wait_for_age(cx) {
                Progress::Pending => self.insert(state, reply_to, ActiveRequest::EarlyRetry(Box::new(write))),
                _ => self.prepare_write(state, store, reply_to, write),
            },
            Err(error @ ServerError::NoMajority { .. }) => cx.fail_quorum(error),
            Err(error) => cx.reply(Err(error)),
        }
    }
}

/// Transitions between phases.
impl Coordinator {
    fn start_read(&mut self, state: &mut ShardState, store: &mut impl LocalStore, reply_to: ReplyTo, mut read: Read) {
        let cached = store.get(&read.key);
        let progress = read.start(&mut self.context(state, reply_to), cached);
        // A read that is served from memory is never boxed.
        if progress != Progress::Done {
            self.advance(state, reply_to, ActiveRequest::Read(Box::new(read)), progress);
        }
    }

    fn start_listing(&mut self, state: &mut ShardState, reply_to: ReplyTo, mut listing: Listing) {
        let progress = listing.start(&mut self.context(state, reply_to));
        self.advance(state, reply_to, ActiveRequest::List(Box::new(listing)), progress);
    }

    fn start_changes(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: ListChanges) {
        match PendingChanges::new(state, request) {
            Ok(mut page) => {
                let progress = page.start(&mut self.context(state, reply_to));
                self.advance(state, reply_to, ActiveRequest::Changes(Box::new(page)), progress);
            }
            Err(error) => state.reply(reply_to.requester, Err(error)),
        }
    }

    /// Starts a write, with a read if it needs one.
    fn prepare_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
    ) {
        if write.reads_first(state, store) {
            self.start_read(state, store, reply_to, Read::before_write(write));
        } else {
            self.start_if_reachable(state, store, reply_to, write, Contacts::default());
        }
    }

    /// Starts a write once it is known that enough nodes for its quorum respond.
    fn start_if_reachable(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
        contacts: Contacts,
    ) {
        if (write.needed == 1 && state.view.change.is_none()) || contacts.suffice(state, &write.spec) {
            return self.start_write(state, store, reply_to, write);
        }
        let mut probe = Box::new(Probe::new(write, contacts));
        let progress = probe.poll(&mut self.context(state, reply_to));
        self.advance(state, reply_to, ActiveRequest::Probe(probe), progress);
    }

    /// Creates a write's version as soon as the newest versions of its key are in memory.
    fn start_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
    ) {
        // The partition may have been suspended since the write was admitted.
        if state.missing.is_suspended(write.spec.partition) {
            let error = AdmissionError::Corrupt(write.spec.partition).to_server_error(state.core);
            return self.fail_over(state, reply_to, write, error);
        }
        // A patch logs all fields of its key, which admission control cannot tell from its size.
        if write.is_patch() && store.is_backlogged() {
            self.insert(state, reply_to, ActiveRequest::PendingWrite(Box::new(write)));
            return state.stalled_writes.push_back(reply_to);
        }
        match state.newest(&write.spec.key, store.get(&write.spec.key)) {
            Cached::Hit(mut newest) => self.create_version(state, reply_to, write, &mut newest),
            Cached::Miss => {
                state.enqueue(&write.spec.key, KeyTask::Write(reply_to.requester));
                self.insert(state, reply_to, ActiveRequest::PendingWrite(Box::new(write)));
            }
        }
    }

    /// Returns where the reply to a request goes, unless it has timed out.
    pub(super) fn reply_to(&mut self, requester: Requester) -> Option<ReplyTo> {
        self.requests.get_mut(requester).map(|(reply_to, _)| reply_to)
    }

    /// Continues a write that has waited for room in the store, and returns its key.
    pub(super) fn resume_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        requester: Requester,
    ) -> Option<Key> {
        let (reply_to, ActiveRequest::PendingWrite(write)) = self.remove(state, requester)? else { return None };
        let key = write.spec.key.clone();
        self.start_write(state, store, reply_to, *write);
        Some(key)
    }

    /// Refuses a write that cannot wait for room in the store any longer.
    pub(super) fn refuse_write(&mut self, state: &mut ShardState, requester: Requester) {
        if self.remove(state, requester).is_some() {
            state.refuse(requester, Refusal::DiskBacklog);
        }
    }

    /// Adds a write's version to `newest`, and starts replicating it.
    fn create_version(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        write: PendingWrite,
        newest: &mut KeyVersions,
    ) {
        if reply_to.arrival.has_stalled(&state.pauses) && !state.is_maybe_written(reply_to.requester) {
            return state.return_stalled(reply_to);
        }
        let write = match write.apply(state, newest) {
            Ok(write) => write,
            Err(error @ ServerError::NoMajority { .. }) => return self.context(state, reply_to).fail_quorum(error),
            Err(error) => return state.reply(reply_to.requester, Err(error)),
        };
        if write.has_only_local_replica(state) && !state.is_durable(write.lsn) {
            state.keys.await_durable(write.lsn, reply_to.requester);
            self.insert(state, reply_to, ActiveRequest::LocalWrite(Box::new(write)));
        } else {
            let mut replication = Box::new(Replication::new(&state.view, write));
            let progress = replication.start(&mut self.context(state, reply_to));
            self.advance(state, reply_to, ActiveRequest::Replicate(replication), progress);
        }
    }

    /// Forwards a write to another replica because the local store cannot read its key. If the write came from a peer,
    /// that peer gets the error instead, and tries the next replica itself.
    fn fail_over(&mut self, state: &mut ShardState, reply_to: ReplyTo, write: PendingWrite, error: ServerError) {
        if let Requester::Client(_) = reply_to.requester {
            let request = write.into_request(state.context_key);
            self.forward(state, reply_to, request, Some(error));
        } else {
            state.reply(reply_to.requester, Err(error));
        }
    }

    /// Stores, drops or queues a request according to `progress`. The request must not be in the table.
    fn advance(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: ActiveRequest, progress: Progress) {
        match progress {
            Progress::Pending => self.insert(state, reply_to, request),
            Progress::Done => {}
            Progress::Restart | Progress::NextPhase => self.ready.push_back((reply_to, request, progress)),
        }
    }

    /// Starts the next phase or attempt of the requests that are ready for it. This follows each input.
    #[inline]
    pub(super) fn run(&mut self, state: &mut ShardState, store: &mut impl LocalStore) {
        while let Some((reply_to, request, progress)) = self.ready.pop_front() {
            self.start_next(state, store, reply_to, request, progress);
        }
    }

    fn start_next(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        request: ActiveRequest,
        progress: Progress,
    ) {
        match (progress, request) {
            (Progress::Restart, ActiveRequest::Read(read)) => {
                self.start_read(state, store, reply_to, read.into_next_attempt());
            }
            (Progress::Restart, ActiveRequest::List(listing)) => {
                self.start_listing(state, reply_to, listing.into_next_attempt(state.quorums));
            }
            (Progress::NextPhase, ActiveRequest::Forward(forward)) => {
                let request = forward.local_request(&mut self.context(state, reply_to));
                self.coordinate(state, store, reply_to, request, forward.partition);
            }
            (Progress::NextPhase, ActiveRequest::Read(read)) => match read.purpose {
                ReadPurpose::Write(write) => {
                    let contacts = Contacts::after_read(&read.responses, &read.fanout);
                    self.start_if_reachable(state, store, reply_to, *write, contacts);
                }
                _ if self.read_repairs.len() >= MAX_PENDING_READ_REPAIRS => read.repair(state),
                _ => _ = self.read_repairs.insert(reply_to.requester, read),
            },
            (Progress::NextPhase, ActiveRequest::Probe(probe)) => self.start_write(state, store, reply_to, probe.write),
            (Progress::NextPhase, ActiveRequest::List(listing)) => {
                let mut page = Box::new(listing.into_page(state));
                let progress = page.start(&mut self.context(state, reply_to));
                self.advance(state, reply_to, ActiveRequest::PendingPage(page), progress);
            }
            (Progress::NextPhase, ActiveRequest::EarlyRetry(write)) => {
                self.prepare_write(state, store, reply_to, *write)
            }
            (progress, request) => unreachable!("{progress:?} does not apply to {request:?}"),
        }
    }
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
