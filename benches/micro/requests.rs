//! The whole request path from frame to response: decoding, the shard, the storage engine and encoding. There are no
//! sockets and no disk.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use divan::Bencher;
use divan::counter::ItemsCount;
use sloop_replication::causality::ContextKey;
use sloop_replication::ids::RequestId;
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Effect, Effects, Input};
use sloop_replication::ring::View;
use sloop_replication::shard::{Shard, ShardConfig};
use sloop_store::{Engine, Lookup};
use sloop_wire::limits::{DEFAULT_PARTITIONS, DEFAULT_TIMEOUT};
use sloop_wire::message::{ClientRequest, ClientResponse, Request};
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ActorId, CoreId, Instant, Key, Now, WallTime};
use sloop_wire::{CorrelationId, Frame, decode_request, encode_request, encode_response};

use crate::fixtures::{self, key};
use crate::store::{SALT, engine};

/// Keys in memory.
const KEYS: usize = 50_000;

/// Requests that arrive together, and share a group commit.
const BATCH: usize = 64;

const NOW: Now = Now { instant: Instant(1), wall: WallTime(1_728_000_000_000) };

/// The only shard of a single-node cluster.
struct SingleShard {
    shard: Shard,
    engine: Engine,
    effects: Effects,
    responses: BytesMut,
}

impl SingleShard {
    /// Creates a shard that stores all keys.
    fn new() -> SingleShard {
        let view = View::standalone("node-a", ShardMap { count: 1, salt: 0 }, DEFAULT_PARTITIONS);
        let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
        let shard = Shard::new(NOW.instant, config);
        let mut node = SingleShard { shard, engine: engine(), effects: Effects::new(), responses: BytesMut::new() };
        for first in (0..KEYS).step_by(BATCH) {
            node.serve_batch(&batch(put, first));
        }
        node
    }

    /// Serves a batch of encoded requests, including the encoding of the responses.
    fn serve_batch(&mut self, frames: &[Bytes]) {
        self.responses.clear();
        for (id, frame) in (0..).zip(frames) {
            let ClientRequest::Single(request) = decode_request(Frame::owned(frame)).unwrap() else {
                unreachable!("a single request")
            };
            let arrival = Arrival::fresh(NOW.instant, DEFAULT_TIMEOUT);
            self.feed(Input::Request { id: RequestId(id), tenant: Tenant::SOLE, request, arrival });
        }
        while let Some(write) = self.engine.next_write(|| SALT) {
            let through = self.engine.on_written(write);
            self.feed(Input::Synced { through });
        }
        if let Some(flush) = self.engine.next_flush(NOW.instant) {
            drop(flush);
            self.engine.on_flushed();
        }
    }

    fn feed(&mut self, input: Input) {
        self.shard.handle(NOW, input, &mut self.engine, &mut self.effects);
        let mut loaded = vec![];
        for effect in self.effects.drain(..) {
            match effect {
                // Only the first write of a key looks for it in the LSM tree, which is empty.
                Effect::Load { load, key, .. } => {
                    assert_eq!(self.engine.lookup(&key), Lookup::Fetch);
                    self.engine.on_fetched(key, None);
                    loaded.push(Input::Loaded { load, result: Ok(None) });
                }
                Effect::Append(append) => self.engine.append(append),
                Effect::Reply { id, outcome } => {
                    encode_response(&mut self.responses, CorrelationId(id.0), &ClientResponse::Single(outcome))
                }
                other => unreachable!("a single node emits no {other:?}"),
            }
        }
        for input in loaded {
            self.feed(input);
        }
    }
}

fn encoded(request: Request) -> Bytes {
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(7), &ClientRequest::Single(request)).unwrap();
    out.freeze()
}

/// Returns the key of the `n`th request. The step is coprime to `KEYS`, so consecutive keys are far apart in memory.
fn nth_key(n: usize) -> Key {
    key(n * 7_919 % KEYS)
}

fn get(n: usize) -> Request {
    fixtures::get(nth_key(n))
}

fn put(n: usize) -> Request {
    fixtures::put(nth_key(n), 100, n)
}

/// Encodes a batch of requests, starting with number `first`.
fn batch(request: fn(usize) -> Request, first: usize) -> Vec<Bytes> {
    (first..first + BATCH).map(|n| encoded(request(n))).collect()
}

/// Measures serving batches of requests. Every request is distinct, because the shard would treat a repeated operation
/// id as a retry.
fn serve(bencher: Bencher<'_, '_>, request: fn(usize) -> Request) {
    let mut node = SingleShard::new();
    let next = Cell::new(KEYS + BATCH);
    bencher
        .counter(ItemsCount::new(BATCH))
        .with_inputs(|| batch(request, next.replace(next.get() + BATCH)))
        .bench_local_refs(|frames| node.serve_batch(frames));
}

/// Reads 64 keys.
#[divan::bench]
fn gets(bencher: Bencher<'_, '_>) {
    serve(bencher, get);
}

/// Overwrites 64 keys with values of 100 bytes, in one group commit.
#[divan::bench]
fn puts(bencher: Bencher<'_, '_>) {
    serve(bencher, put);
}
