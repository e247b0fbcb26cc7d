//! Lets a read of a part of a large value hold only its reply, so that it does not count as a read of the whole value.

use bytes::BytesMut;
use sloop_resp::{Format, Protocol};
use sloop_wire::message::{EditResult, Outcome, Reply, Request};
use sloop_wire::types::{Value, WallTime};

use super::{Step, Steps, Target};

impl Steps {
    /// Replaces the result of a get by its command's reply, if that is not simply the value. The caller must pass the
    /// returned outcome to [`Steps::on_outcome`] at once. `now` is the cluster time.
    pub(in crate::net::redis) fn keep_part(
        &mut self,
        protocol: Protocol,
        now: WallTime,
        position: u64,
        outcome: Outcome,
    ) -> Outcome {
        let (Step::Request { request: Request::Get(_), target, run, .. }, ..) = self.pipeline.get(position) else {
            return outcome;
        };
        let mut reply = BytesMut::new();
        match target {
            // An error may be retried, and followers need the value for their own replies.
            _ if outcome.is_err() || run.followers > 0 => return outcome,
            Target::Query(query) => query.put(&mut reply, protocol, &outcome),
            Target::Reply(format) if format.is_summary() => format.put(&mut reply, protocol, &outcome, now),
            _ => return outcome,
        }
        // A step whose result does not fit runs again, for which it needs its target.
        let fits = self.may_hold(position, reply.len());
        match (Value::new(reply.freeze()), self.pipeline.get_mut(position)) {
            (Ok(reply), (Step::Request { target, .. }, ..)) if fits => {
                *target = Target::Reply(Format::Output);
                Ok(Reply::Edit(EditResult { previous: Some(reply), ..EditResult::default() }))
            }
            _ => outcome,
        }
    }
}
