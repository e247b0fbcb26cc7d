//! The path of a client request to a node, and of its reply.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::message::{ClientRequest, ClientResponse, OperationNumber, Outcome, Request};
use sloop_wire::types::{Instant, Key};
use sloop_wire::{decode_response, encode_request};

use crate::cluster::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, CoreAddr, CoreEvent, Event, NodeIndex};
use crate::trace_format;

/// How long a client waits for a reply beyond the request's deadline.
const REPLY_GRACE: Duration = Duration::from_millis(500);

/// Delay before a client reconnects if no node accepts connections.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The way of a request to its node.
pub(super) struct Transit {
    pub arrives_at: Instant,
    /// When the client's connection breaks, if it does.
    pub hangs_up_at: Option<Instant>,
}

/// Sends a client request over the network. If the client `is_erratic`, a write is sometimes held up on its way, and
/// the node may not learn that its client has hung up.
pub(super) fn transmit(env: &mut Env, caller: CallId, node: NodeIndex, request: &Request, is_erratic: bool) -> Transit {
    let mut delay = env.network_latency();
    let mut hangs_up_after = None;
    if is_erratic && request.operation().is_some() && env.rng.per_mille(80) {
        env.coverage.hit(CoveragePoint::HangUp);
        let limit = Duration::from_millis(env.rng.pick(&[3, 50, 500]));
        hangs_up_after = Some(delay + env.rng.duration(Duration::ZERO, limit));
        delay += env.rng.duration(Duration::ZERO, 2 * limit);
    }
    let shard = send_to_node(env, caller, node, request, delay);
    if let Some(timeout) = hangs_up_after
        && env.rng.per_mille(500)
    {
        env.schedule(delay + timeout, Event::Core(shard, CoreEvent::GiveUp(caller)));
    }
    let arrives_at = env.now + delay + env.endpoints[node].extra_latency;
    Transit { arrives_at, hangs_up_at: hangs_up_after.map(|timeout| env.now + timeout) }
}

/// Sends a client request to the shard of its partition, where it arrives after `delay`. Returns that shard.
pub(super) fn send_to_node(
    env: &mut Env,
    caller: CallId,
    node: NodeIndex,
    request: &Request,
    delay: Duration,
) -> CoreAddr {
    let CallId { client, number } = caller;
    env.log(|_| format!("c{client} request n{node}: {}", trace_format::request(request)));
    if request.parts().iter().any(|part| part.program().is_some()) {
        env.coverage.hit(CoveragePoint::CheckedProgram);
    }
    env.checker.on_invoked(env.now, caller, node, request);
    let mut frame = BytesMut::new();
    encode_request(&mut frame, CorrelationId(number), &ClientRequest::Single(as_sent(request.clone())))
        .expect("small requests fit in a frame");
    let partition = request.partition(env.ring());
    let endpoint = &env.endpoints[node];
    let pid = endpoint.pid.expect("clients only call running nodes");
    let addr = CoreAddr { node, pid, core: endpoint.cores.core_of(partition) };
    let delay = delay + endpoint.extra_latency;
    env.schedule(delay, Event::Core(addr, CoreEvent::ClientRequest { caller, frame: frame.freeze() }));
    env.schedule(request.timeout() + REPLY_GRACE, Event::Client(client, ClientEvent::Timeout(number)));
    addr
}

/// Removes the mark from a retry with an opaque id, which a linearizable key must recognize without it.
fn as_sent(mut request: Request) -> Request {
    if request.key().is_some_and(Key::is_linearizable)
        && request.operation().is_some_and(|id| OperationNumber::of(id).is_opaque())
        && let Some(options) = request.options_mut()
    {
        options.retry = false;
    }
    request
}

/// Decodes a reply. Fails if the connection was closed instead.
pub(super) fn decode_reply(frame: Option<Bytes>) -> Result<Outcome, CoveragePoint> {
    match decode_response(Frame::owned(&frame.ok_or(CoveragePoint::ConnectionLost)?))
        .expect("nodes encode valid replies")
    {
        ClientResponse::Single(outcome) => Ok(outcome),
        other => panic!("expected a single response, got {other:?}"),
    }
}

/// Records that a client has received a reply, or has given up on it.
pub(super) fn on_reply(env: &mut Env, caller: CallId, outcome: &Result<Outcome, CoveragePoint>) {
    match outcome {
        Ok(outcome) => env.coverage.record_outcome(outcome),
        Err(point) => env.coverage.hit(*point),
    }
    env.log(|_| {
        let description = outcome.as_ref().map_or_else(|point| point.name().to_owned(), trace_format::outcome);
        format!("c{} reply: {description}", caller.client)
    });
    env.checker.on_received(env.now, caller, outcome.as_ref().ok());
}
