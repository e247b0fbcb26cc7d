//! Validates new requests, and coordinates or forwards them.

use sloop_wire::message::{Delete, Put, Request, ServerError, WriteMode};
use sloop_wire::ring::Partition;

use super::active_request::ActiveRequest;
use super::context::Progress;
use super::forward::Forward;
use super::list::Listing;
use super::read::{Read, ReadPurpose};
use super::write::{Payload, PendingWrite};
use super::{Coordinator, forward};
use crate::io::store::{AdmissionError, LocalStore};
use crate::peer::{PeerResponse, Rejection};
use crate::state::ShardState;
use crate::state::continuations::ReplyTo;

impl Coordinator {
    /// Validates a client's request, and coordinates or forwards it.
    pub(crate) fn on_request(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        mut request: Request,
    ) {
        if let Err(error) = request.validate().and_then(|()| state.fit_to_version(&mut request)) {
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
    pub(crate) fn on_forwarded(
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
    pub(crate) fn forward(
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

    pub(super) fn coordinate(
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
