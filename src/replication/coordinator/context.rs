//! The interface between the coordinator and the requests in its table.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{Instant, Key, NodeId};

use super::late_writes::LateWrites;
use super::regions::StalledGateways;
use crate::collections::timers::Timers;
use crate::peer::PeerRequest;
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, RequestRpc, Requester, RpcPurpose, SubrequestId};

/// What the coordinator does with a request after the request has handled an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(super) enum Progress {
    /// Keep the request in the table until its next input.
    Pending,
    /// Drop the request, which has replied and has nothing left to do.
    Done,
    /// Continue with the request's next phase, such as the write that follows a read.
    NextPhase,
    /// Start the read or listing again under the current layout.
    Restart,
}

/// The part of the coordinator's state that all requests share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) timers: Timers<Requester>,
    /// Requests that are suspended until this node knows the given layout or a newer one.
    pub(super) awaiting_layout: BTreeMap<Requester, LayoutId>,
    pub(super) late_writes: LateWrites,
    pub(super) stalled_gateways: StalledGateways,
    /// Counts the reads that could have involved other replicas, in order to sample some of them for read repair.
    pub(super) replicated_reads: u64,
    /// The parent and the key of each subrequest that has no outcome yet.
    pub(super) subrequests: BTreeMap<SubrequestId, (Requester, Option<Key>)>,
    /// The subrequests that the shard has yet to start.
    pub(super) unstarted_subrequests: Vec<(ReplyTo, Request)>,
    /// Number of barriers since startup.
    pub(super) barriers: u64,
    /// Number of subrequests since startup.
    subrequest_count: u64,
}

/// Everything that a request can use while it handles an input.
pub(super) struct RequestContext<'a> {
    pub(super) state: &'a mut ShardState,
    pub(super) shared: &'a mut Shared,
    pub(super) reply_to: ReplyTo,
}

impl RequestContext<'_> {
    pub(super) fn requester(&self) -> Requester {
        self.reply_to.requester
    }

    pub(super) fn now(&self) -> Instant {
        self.state.now.instant
    }

    /// Returns the time until the request's deadline.
    pub(super) fn time_left(&self) -> Duration {
        self.reply_to.arrival.deadline.since(self.now())
    }

    /// Schedules a call of the request's `on_timer`. The timer has no effect if the request finishes first.
    pub(super) fn set_timer(&mut self, delay: Duration) {
        let now = self.now();
        self.shared.timers.set(now, now + delay, self.reply_to.requester);
    }

    /// Sends an RPC whose response goes to the request's `on_response`.
    pub(super) fn send(&mut self, to: NodeId, partition: Partition, request: PeerRequest, rpc: RequestRpc) {
        self.state.send(to, partition, request, RpcPurpose::Coordinator(self.reply_to.requester, rpc));
    }

    /// Starts a read for one of this shard's partitions, as a client would. [`Coordinator::finish_subrequests`] passes
    /// its outcome to this request.
    ///
    /// [`Coordinator::finish_subrequests`]: super::Coordinator::finish_subrequests
    pub(super) fn start(&mut self, request: Request) {
        self.shared.subrequest_count += 1;
        let id = SubrequestId(self.shared.subrequest_count);
        self.shared.subrequests.insert(id, (self.reply_to.requester, request.key().cloned()));
        self.shared
            .unstarted_subrequests
            .push((ReplyTo { requester: Requester::Parent(id), ..self.reply_to }, request));
    }

    /// Sends the request's only reply.
    pub(super) fn reply(&mut self, outcome: Outcome) {
        self.state.reply(self.reply_to.requester, outcome);
    }

    /// Replies with an error, and counts the request as a quorum failure.
    pub(super) fn fail_quorum(&mut self, error: ServerError) {
        self.state.stats.quorum_failures += 1;
        self.reply(Err(error));
    }

    /// Suspends the request until this node learns `peer_layout`, which a peer has named in a rejection. Returns false
    /// if the layout is already known, in which case the request can retry immediately.
    pub(super) fn wait_for_layout(&mut self, peer_layout: LayoutId) -> bool {
        let local_layout = self.state.view.newest_layout_id();
        let is_unknown = peer_layout.number >= local_layout.number && peer_layout != local_layout;
        if is_unknown {
            self.shared.awaiting_layout.insert(self.reply_to.requester, peer_layout);
        }
        is_unknown
    }
}
