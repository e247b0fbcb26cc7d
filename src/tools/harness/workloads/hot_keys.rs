//! The workload of `sloop torture`: every kind of read, write and delete, concentrated on a few hot keys.
//!
//! | Keys | How they are written |
//! |---|---|
//! | `preloaded-*` | once, before the run |
//! | `causal-*` | with the context of a read, or as an additional sibling |
//! | `blind-*` | without a context, which replaces all acknowledged versions |

use std::time::Duration;

use sloop_client::{Key, Value};
use tokio::time::sleep;

use crate::worker::{Worker, WriteContext};

/// Number of hot keys in each generation.
const HOT_KEYS: u64 = 24;

/// The pause between two steps of a client.
const THINK_TIME: Duration = Duration::from_millis(10);

pub(crate) struct Client {
    pub(crate) preloaded_keys: u64,
}

/// Returns one of the keys that are written once, before the run, and then only read.
pub fn preloaded_key(index: u64) -> Key {
    Key::new(format!("preloaded-{index}")).expect("the key is short")
}

fn hot_key(index: u64) -> Key {
    let prefix = if is_blind(index) { "blind" } else { "causal" };
    Key::new(format!("{prefix}-{index}")).expect("the key is short")
}

fn is_blind(index: u64) -> bool {
    index.is_multiple_of(2)
}

impl Client {
    pub(super) async fn step(&self, worker: &mut Worker) {
        let generation = worker.generation();
        let offset = worker.rng.below(HOT_KEYS);
        match worker.rng.below(20) {
            0..4 if self.preloaded_keys > 0 => {
                let key = preloaded_key(worker.rng.below(self.preloaded_keys));
                let _ = worker.read(&key).await;
            }
            0..8 => {
                let generation = if worker.rng.below(4) == 0 { worker.rng.below(generation + 1) } else { generation };
                let _ = worker.read(&hot_key(generation * HOT_KEYS + offset)).await;
            }
            choice => write(worker, generation * HOT_KEYS + offset, choice == 19).await,
        }
        sleep(THINK_TIME).await;
    }
}

async fn write(worker: &mut Worker, index: u64, is_delete: bool) {
    let key = hot_key(index);
    let context = if is_blind(index) {
        WriteContext::BLIND
    } else if !is_delete && worker.rng.below(16) == 0 {
        WriteContext::SIBLING
    } else {
        let Ok((_, context)) = worker.read(&key).await else { return };
        context
    };
    let value = if is_delete { None } else { Some(Value::new(worker.unique_id()).expect("the value is short")) };
    let _ = worker.write(&key, value, context).await;
}
