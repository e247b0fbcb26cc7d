//! The workload of `sloop torture` for linearizable keys: gets, puts, deletes, conditional writes and adds. The
//! control runs it on ordinary keys, with only the gets and the unconditional puts and deletes.
//!
//! A key never has the same value twice, so that a checker can verify a compare-and-set without trusting revisions.
//! That is why counters are never deleted, and each put moves a counter to a range of its own.

use std::time::Duration;

use sloop_checker::linearizable::{Condition, Request};
use sloop_client::{Key, WriteMode};
use tokio::time::sleep;

use crate::worker::Worker;

/// Number of keys in each generation. Every other linearizable key is a counter.
const KEYS: u64 = 6;

/// The pause between two steps of a client.
pub(super) const THINK_TIME: Duration = Duration::from_millis(10);

/// Performs one operation, or a get and a write that depends on it, on a key that starts with `prefix`.
pub(super) async fn step(worker: &mut Worker, prefix: &str) {
    sleep(THINK_TIME).await;
    let index = choose_key(worker);
    let is_linearizable = prefix.starts_with('=');
    let is_counter = is_linearizable && index.is_multiple_of(2);
    let name = if is_counter { "counter" } else { "register" };
    let key = Key::new(format!("{prefix}{name}-{index}")).expect("the key is short");

    let (condition, mode) = match worker.rng.below(10) {
        0..2 => return drop(worker.get(&key).await),
        2..6 if !is_linearizable => return drop(worker.get(&key).await),
        _ if !is_linearizable => (Condition::Always, WriteMode::Blind),
        2..7 if is_counter => {
            let delta = 1 + worker.rng.below(2) as i64;
            let add = Request::Add { delta, condition: Condition::Always, ttl_ms: None };
            return worker.call(&key, add, WriteMode::Blind).await;
        }
        2..4 => (Condition::Revision(0), WriteMode::Absent),
        4 | 7 => (Condition::Always, WriteMode::Blind),
        _ => match worker.get(&key).await {
            Ok(0) => (Condition::Revision(0), WriteMode::Absent),
            Ok(revision) => (Condition::Revision(revision), WriteMode::Revision(revision)),
            Err(_) => return,
        },
    };
    let request = if !is_counter && mode != WriteMode::Absent && worker.rng.below(3) == 0 {
        Request::Delete { condition }
    } else {
        Request::Put { value: unique_number(worker), condition, ttl_ms: None, keeps_ttl: false }
    };
    worker.call(&key, request, mode).await;
}

/// Returns the index of a random key, usually of the current generation.
pub(super) fn choose_key(worker: &mut Worker) -> u64 {
    // Old keys have been through more ballots, transfers and garbage collections.
    let generation = worker.generation();
    let generation = if worker.rng.below(8) == 0 { worker.rng.below(generation + 1) } else { generation };
    generation * KEYS + worker.rng.below(KEYS)
}

/// Returns a value for the worker's next operation that no other operation writes.
pub(super) fn unique_number(worker: &Worker) -> String {
    // The client's id with a fixed width keeps the numbers distinct, and the zeros leave room for adds.
    format!("{}{:04}000000", worker.operations() + 1, worker.id())
}
