//! Connects the [`Session`] of a Redis connection to its socket.

use std::cell::RefMut;
use std::rc::Rc;

use sloop_wire::frame::CorrelationId;
use sloop_wire::message::{ClientRequest, Outcome};

use super::{Connection, QueuedRequest, ReceivedRequest};
use crate::net::batch::{key_bytes, value_bytes};
use crate::net::redis::{Context, Next, Session};

impl Connection {
    /// Returns the session, if this is a Redis connection.
    pub fn redis(&self) -> Option<RefMut<'_, Session>> {
        self.redis.as_ref().map(|session| session.borrow_mut())
    }

    pub fn is_redis(&self) -> bool {
        self.redis.is_some()
    }

    /// Returns the next request of a Redis connection that may start.
    pub fn start_redis_request(&self, cx: Context) -> Option<QueuedRequest> {
        let (position, request) = self.redis()?.start(cx.now, self.expected_response_bytes())?;
        self.in_flight.set(self.in_flight.get() + 1);
        let request = Box::new(ReceivedRequest::Client(ClientRequest::Single(request)));
        Some(QueuedRequest { id: CorrelationId(position), request })
    }

    /// Calls [`Session::advance`] on an open connection. Also returns the bytes of the replies that it has buffered.
    pub fn advance_redis(self: &Rc<Self>, cx: Context) -> (Next, usize) {
        let Some(mut session) = self.redis() else { return (Next::Blocked, 0) };
        let access = self.access.borrow();
        let cx = Context { access: access.as_deref(), ..cx };
        let mut next = Next::Blocked;
        let bytes =
            self.stream.enqueue(|out| next = self.stream.read_incoming(|input| session.advance(cx, input, out)));
        self.track_partial_frame(cx.now, matches!(next, Next::NeedsInput));
        drop((session, access));
        match &next {
            Next::Authenticated(access) => self.set_access(access.clone()),
            Next::Close => self.drain(),
            Next::Continue | Next::NeedsInput | Next::Blocked => {}
        }
        (next, bytes)
    }

    /// Passes an outcome to [`Session::on_outcome`], and returns the bytes of the replies that it has buffered.
    pub fn respond_to_redis(
        self: &Rc<Self>,
        cx: Context,
        id: CorrelationId,
        outcome: Outcome,
        must_shed: bool,
    ) -> usize {
        let Some(mut session) = self.redis() else { return 0 };
        self.in_flight.set(self.in_flight.get() - 1);
        self.record_response_bytes(value_bytes(&outcome) + key_bytes(&outcome));
        let cx = Context { client_status: self.client_status(), ..cx };
        let bytes = self.stream.enqueue(|out| session.on_outcome(cx, out, id.0, outcome, must_shed));
        if !self.is_closed() && (self.input_charge.get() > 0 || session.queued_bytes() > 0) {
            // The next read updates the charge.
            self.schedule();
        } else if session.has_waiting() {
            // The request may have to run again, which the next tick starts even if no more input arrives.
            self.pause();
        }
        bytes
    }
}
