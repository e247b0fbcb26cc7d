//! Sample data for the benchmarks.

use sloop_replication::causality::{CausalHistory, Supersedes, VersionSet, Write};
use sloop_wire::message::{Get, Put, Request, RequestOptions, SendTime, WriteMode};
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

/// Sizes of values in bytes: a counter, a small document, a page.
pub(crate) const VALUE_BYTES: [usize; 3] = [16, 256, 16 * 1_024];

pub(crate) fn key(n: usize) -> Key {
    Key::new(format!("cart:{n:012}")).unwrap()
}

pub(crate) fn value(bytes: usize) -> Value {
    Value::new(vec![b'v'; bytes]).unwrap()
}

/// Returns the options that the Rust client sends by default.
fn request_options() -> RequestOptions {
    RequestOptions {
        timeout_ms: 4_500,
        send_time: Some(SendTime { sent_at_ms: 1, max_delay_ms: 50 }),
        ..RequestOptions::default()
    }
}

/// Returns a GET as the Rust client sends it.
pub(crate) fn get(key: Key) -> Request {
    Request::Get(Get { key, options: request_options(), after: None })
}

/// Returns a PUT as the Rust client sends it. `count` makes its operation id unique.
pub(crate) fn put(key: Key, bytes: usize, count: usize) -> Request {
    let operation = Some(OperationId::new(format!("5eed5eed5eed5eed-{count:x}")).unwrap());
    Request::Put(Put { key, value: value(bytes), mode: WriteMode::Blind, operation, options: request_options() })
}

pub(crate) fn dot(actor: usize, counter: u64) -> Dot {
    Dot { actor: ActorId((actor as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)), counter }
}

/// Returns the causal history of a key that these actors wrote.
pub(crate) fn causal_history(actors: std::ops::Range<usize>, counter: u64) -> CausalHistory {
    actors.map(|actor| dot(actor, counter)).collect()
}

pub(crate) fn write(bytes: usize, supersedes: Supersedes) -> Write {
    let written_at = WallTime(1_728_000_000_000);
    Write {
        value: Some(value(bytes)),
        supersedes,
        operation: None,
        is_retry: false,
        replicas_read: 0,
        written_at,
        expires_at: None,
    }
}

/// Returns a version set with one sibling from each of these actors.
pub(crate) fn siblings(actors: std::ops::Range<usize>, bytes: usize) -> VersionSet {
    let add_sibling = |versions: VersionSet, actor| {
        versions.create(dot(actor, 1), write(bytes, Supersedes::Nothing)).unwrap().versions
    };
    actors.fold(VersionSet::default(), add_sibling)
}
