//! A request in its current phase, which passes each input to the state machine of that phase.

use sloop_wire::message::ServerError;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::changes::PendingChanges;
use super::context::{Progress, RequestContext};
use super::forward::Forward;
use super::list::Listing;
use super::local_write::LocalWrite;
use super::pending_page::PendingPage;
use super::reach::Probe;
use super::read::Read;
use super::replicate::Replication;
use super::write::PendingWrite;
use crate::peer::PeerResult;
use crate::state::continuations::RequestRpc;

/// A request in its current phase. The variants are boxed to keep the table's entries small.
#[derive(Debug)]
pub(super) enum ActiveRequest {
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
    pub(super) fn pending_write_bytes(&self) -> usize {
        match self {
            ActiveRequest::EarlyRetry(write) | ActiveRequest::PendingWrite(write) => write.bytes(),
            ActiveRequest::Read(read) => read.pending_write().map_or(0, PendingWrite::bytes),
            ActiveRequest::Probe(probe) => probe.write.bytes(),
            _ => 0,
        }
    }

    pub(super) fn is_listing(&self) -> bool {
        matches!(self, ActiveRequest::List(_) | ActiveRequest::PendingPage(_))
    }

    /// Returns the partition whose versions the request holds or is about to hold. A forwarded request holds none.
    pub(super) fn partition(&self) -> Option<Partition> {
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

    pub(super) fn on_response(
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
            (ActiveRequest::Replicate(write), RequestRpc::StandIn) => write.on_stand_in_response(cx, from, &response),
            (ActiveRequest::Probe(probe), RequestRpc::Probe) => probe.on_response(cx, from, &response),
            (ActiveRequest::Changes(page), RequestRpc::Changes) => page.on_response(cx, from, response),
            (ActiveRequest::Changes(page), RequestRpc::Gather(core)) => page.on_gathered(cx, (from, core), response),
            // The response belongs to an earlier phase or attempt.
            _ => Progress::Pending,
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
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
    pub(super) fn resume(&mut self, cx: &mut RequestContext) -> Progress {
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

    pub(super) fn on_deadline(&mut self, cx: &mut RequestContext) -> Progress {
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
