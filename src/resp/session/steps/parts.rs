//! Lets a read of a part of a large value hold only its reply, so that it does not count as a read of the whole value.

use bytes::BytesMut;
use sloop_wire::message::{EditResult, Outcome, Reply, Request};
use sloop_wire::types::{Value, WallTime};

use super::Steps;
use crate::format::Format;
use crate::reply::Protocol;
use crate::session::step::Target;

impl Steps {
    /// Replaces the result of a get by its command's reply, if that is not simply the value. The caller must pass the
    /// returned outcome to [`Steps::on_outcome`] at once. `now` is the cluster time.
    pub(in crate::session) fn keep_part(
        &mut self,
        protocol: Protocol,
        now: WallTime,
        position: u64,
        outcome: Outcome,
    ) -> Outcome {
        let call = self.call(position);
        // An error may be retried, and followers need the value for their own replies.
        if !matches!(call.request, Request::Get(_)) || outcome.is_err() || call.followers > 0 {
            return outcome;
        }
        let mut reply = BytesMut::new();
        match &call.target {
            Target::Query(query) => query.put(&mut reply, protocol, &outcome),
            Target::Reply(format) if format.is_summary() => format.put(&mut reply, protocol, &outcome, now),
            _ => return outcome,
        }
        // A call whose result does not fit runs again, for which it needs its target.
        if !self.may_hold(position, reply.len()) {
            return outcome;
        }
        let Ok(reply) = Value::new(reply.freeze()) else { return outcome };
        self.call_mut(position).target = Target::Reply(Format::Output);
        Ok(Reply::Edit(EditResult { previous: Some(reply), ..EditResult::default() }))
    }
}
