//! The workload of `sloop torture` for ordinary keys with TTLs, and its choice of keys and TTLs, which leases share.
//!
//! The checker allows an expiry to be 2 s off, so it can only catch one if its key is left alone for longer than that.
//! Most keys are therefore written once in a few seconds. The others are written often, so that writes race expiries.

use sloop_client::{Key, Value};
use tokio::time::sleep;

use super::registers::{THINK_TIME, choose_key};
use crate::worker::{Worker, WriteContext};

/// The keys form groups, in which each has one write in this many operations.
const WRITE_ODDS: [u64; 4] = [2, 16, 32, 64];

const TTLS_MS: [u64; 6] = [50, 200, 1_000, 4_000, 8_000, 60_000];

/// Reads a key, or overwrites it with a value that usually has a TTL.
pub(super) async fn step(worker: &mut Worker) {
    sleep(THINK_TIME).await;
    let (index, is_write) = choose_access(worker);
    let key = Key::new(format!("expiring-{index}")).expect("the key is short");
    if is_write {
        let value = Value::new(worker.unique_id()).expect("the value is short");
        let ttl_ms = if worker.rng.below(8) == 0 { None } else { Some(choose_ttl_ms(worker)) };
        let _ = worker.write_with_ttl(&key, Some(value), WriteContext::BLIND, ttl_ms).await;
    } else {
        let _ = worker.read(&key).await;
    }
}

/// Returns the index of a random key, and whether to write it.
pub(super) fn choose_access(worker: &mut Worker) -> (u64, bool) {
    let position = worker.rng.index(WRITE_ODDS.len());
    let index = choose_key(worker) * WRITE_ODDS.len() as u64 + position as u64;
    (index, worker.rng.below(WRITE_ODDS[position]) == 0)
}

pub(super) fn choose_ttl_ms(worker: &mut Worker) -> u64 {
    TTLS_MS[worker.rng.index(TTLS_MS.len())]
}
