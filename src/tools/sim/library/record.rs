//! Writes the inputs and effects of calls to the trace, as JSON. `python/tests/replay.py` gives the inputs to the
//! Python client, which must produce the same effects. Times are in microseconds, and nodes are named as in the trace.

use std::time::Duration;

use bytes::BytesMut;
use serde_json::{Value as Json, json};
use sloop_hedging::call::{Attempt, Effect, Input, Profile, Route};
use sloop_wire::error::put_error;
use sloop_wire::message::ServerError;
use sloop_wire::types::{Instant, NodeId};

use crate::cluster::Env;

pub(super) fn start(client: usize, profile: &Profile, route: &Route, env: &mut Env) {
    log(client, env, |env| {
        let &Profile { kind, id, timeout, bytes, is_batch, has_default_quorum, is_repeat, may_wait, is_patient } =
            profile;
        let (kind, id, timeout) = (format!("{kind:?}"), format!("{id:?}"), micros(timeout));
        let &Route { ref live_replicas, replication_factor, network_time, may_seek_majority } = route;
        json!({
            "profile": [kind, id, timeout, bytes, is_batch, has_default_quorum, is_repeat, may_wait, is_patient],
            "route": [names(live_replicas, env), replication_factor, micros(network_time), may_seek_majority],
        })
    });
}

pub(super) fn probe(client: usize, node: NodeId, latency: Option<Duration>, env: &mut Env) {
    log(client, env, |env| json!({"probe": [name(node, env), latency.map(micros)]}));
}

/// Records an input with its effect. `error` is that of the last failure.
pub(super) fn step(
    client: usize,
    input: &Input,
    error: Option<&Option<ServerError>>,
    effect: &Effect,
    wake_at: Instant,
    env: &mut Env,
) {
    log(client, env, |env| {
        let error = error.and_then(Option::as_ref);
        json!({"input": describe_input(input, error, env), "effect": describe_effect(effect, env), "wake": wake_at.0})
    });
}

fn describe_input(input: &Input, error: Option<&ServerError>, env: &Env) -> Json {
    match input {
        Input::Start => json!(["start"]),
        Input::Connected(node) => json!(["connected", name(*node, env)]),
        Input::NoStandby => json!(["no_standby"]),
        Input::Replied { node, is_saturated } => json!(["replied", name(*node, env), is_saturated]),
        Input::Failed { node, jitter, .. } => json!(["failed", node.map(|id| name(id, env)), error.map(hex), jitter]),
        Input::Discovered { connected, replicas } => json!(["discovered", names(connected, env), names(replicas, env)]),
        Input::Pinged(has_answered) => json!(["pinged", has_answered]),
        Input::Timer => json!(["timer"]),
    }
}

fn describe_effect(effect: &Effect, env: &Env) -> Json {
    match effect {
        Effect::Connect { node, avoided, probe } => {
            json!(["Connect", node.map(|id| name(id, env)), names(avoided, env), probe.map(|id| name(id, env))])
        }
        Effect::Standby { avoided } => json!(["Standby", names(avoided, env)]),
        &Effect::Send(Attempt { timeout, has_send_time, max_delay, is_strict, is_retry, has_new_number, .. }) => {
            json!(["Send", micros(timeout), has_send_time, max_delay.map(micros), is_strict, is_retry, has_new_number])
        }
        Effect::Wait => json!(["Wait"]),
        Effect::Discover { tried, until } => json!(["Discover", names(tried, env), until.0]),
        Effect::Ping { node, until } => json!(["Ping", name(*node, env), until.0]),
        Effect::Succeed { is_hedged, is_incomplete } => json!(["Succeed", is_hedged, is_incomplete]),
        Effect::Fail { error, unknown } => json!(["Fail", error, unknown]),
        Effect::TimeOut => json!(["TimeOut"]),
    }
}

fn log(client: usize, env: &mut Env, line: impl FnOnce(&Env) -> Json) {
    env.log(|env| format!("c{client} call {}", line(env)));
}

fn name(node: NodeId, env: &Env) -> String {
    env.index_of(node).map_or_else(|| node.0.to_string(), |index| format!("n{index}"))
}

fn names(nodes: &[NodeId], env: &Env) -> Vec<String> {
    nodes.iter().map(|node| name(*node, env)).collect()
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// Returns an error as the protocol encodes it.
fn hex(error: &ServerError) -> String {
    let mut bytes = BytesMut::new();
    put_error(&mut bytes, error);
    format!("{:x}", bytes.freeze())
}
