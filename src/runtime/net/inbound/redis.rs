//! Connects the [`Session`](sloop_resp::Session) of a Redis connection to its socket.

use std::rc::Rc;

use sloop_resp::{MAX_HELD_BYTES, Next};
use sloop_wire::message::Outcome;
use sloop_wire::response::{key_bytes, value_bytes};

use super::{Connection, Polled, Protocol, ReceivedRequest};
use crate::net::redis::{Context, Redis};

/// A smaller value is held until its reply is sent, even if that needs only a part of it.
const MIN_DROPPED_VALUE_BYTES: usize = 8 * 1024;

/// The size of a dropped value is divided by this before it limits the number of requests in flight. It is held only
/// during its read, and usually shared with the cache.
const DROPPED_VALUE_DIVISOR: usize = 8;

impl Connection {
    /// Advances the connection's session by one step, and takes a request from it if one may start. Also returns the
    /// bytes of the replies that it has buffered.
    pub fn poll_redis(self: &Rc<Self>, redis: &Redis, cx: Context) -> (Polled, usize) {
        let (next, bytes) = self.advance_session(redis, cx);
        let polled = match next {
            Next::Continue if redis.session.borrow().should_read_ahead() => return (Polled::Continue, bytes),
            Next::Continue => Polled::Continue,
            Next::NeedsInput => Polled::NeedsInput,
            Next::Blocked => Polled::Blocked,
            Next::Close => {
                self.drain();
                Polled::Continue
            }
        };
        let Some(attempt) = redis.session.borrow_mut().start(cx.now, self.expected_response_bytes()) else {
            return (polled, bytes);
        };
        self.in_flight.set(self.in_flight.get() + 1);
        (Polled::Request(Box::new(ReceivedRequest::Redis(attempt))), bytes)
    }

    fn advance_session(&self, redis: &Redis, cx: Context) -> (Next, usize) {
        let mut session = redis.session.borrow_mut();
        if session.is_idle() {
            self.finish_reservation(session.set_reservation(0));
        }
        let access = self.access.borrow();
        let host = redis.host(cx, access.as_deref());
        let mut next = Next::Blocked;
        let bytes = self
            .stream
            .enqueue(|out| next = self.stream.read_incoming(|input| session.advance(host.context(), input, out)));
        let granted = host.into_granted();
        drop(access);
        self.track_partial_frame(cx.now, next == Next::NeedsInput);
        if self.has_reservation() && session.partial_bytes().is_none() {
            // The command is complete. One that fits into the pipeline is charged as input from now on.
            match self.set_reservation(0) {
                reserved @ ..=MAX_HELD_BYTES => self.finish_reservation(reserved),
                reserved => _ = session.set_reservation(reserved),
            }
        }
        if let Some(access) = granted {
            self.set_access(access);
        }
        (next, bytes)
    }

    /// Passes an outcome to the session, and returns the bytes of the replies that it has buffered.
    pub fn respond_to_redis(
        self: &Rc<Self>,
        cx: Context,
        position: u64,
        mut outcome: Outcome,
        must_shed: bool,
    ) -> usize {
        let Protocol::Redis(redis) = &self.protocol else { unreachable!("the request came from a session") };
        let mut session = redis.session.borrow_mut();
        let host = redis.host(cx, None);
        self.in_flight.set(self.in_flight.get() - 1);
        let mut held_bytes = value_bytes(&outcome);
        if held_bytes >= MIN_DROPPED_VALUE_BYTES && !must_shed {
            outcome = session.keep_part(host.context(), position, outcome);
            held_bytes = value_bytes(&outcome).max(held_bytes / DROPPED_VALUE_DIVISOR);
        }
        self.record_response_bytes(held_bytes + key_bytes(&outcome));
        let bytes = self.stream.enqueue(|out| session.on_outcome(host.context(), out, position, outcome, must_shed));
        if !self.is_closed() && (self.input_charge.get() > 0 || session.queued_bytes() > 0 || session.must_close()) {
            // The next read updates the charge, or closes the connection.
            self.schedule();
        } else if session.has_waiting() {
            // The request may have to run again, which the next tick starts even if no more input arrives.
            self.pause();
        }
        bytes
    }
}
