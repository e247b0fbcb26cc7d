//! The mix of `sloop torture`: all kinds of reads, writes and deletes of a few hot keys.
//!
//! | keys | written |
//! |---|---|
//! | `still-*` | once each, before the run |
//! | `seen-*` | with the context of a read, or as an additional sibling |
//! | `blind-*` | without a context: a write replaces all acknowledged versions |

use std::time::Duration;

use sloop_checker::Replaces;
use sloop_client::{Key, Value, WriteMode};
use tokio::time::sleep;

use crate::worker::{GroupState, Worker};

/// Number of hot keys in each generation.
const HOT_KEYS: u64 = 24;

/// Pause between two steps of a client.
const PAUSE: Duration = Duration::from_millis(10);

pub(crate) struct Client {
    /// Number of still keys.
    pub(crate) still: u64,
}

/// A key that is written once, before the run, and then only read.
pub fn preloaded_key(number: u64) -> Key {
    Key::new(format!("still-{number}")).expect("it is short")
}

/// Half of the hot keys are written with contexts.
fn hot_key(number: u64) -> Key {
    let kind = if is_blind(number) { "blind" } else { "seen" };
    Key::new(format!("{kind}-{number}")).expect("it is short")
}

fn is_blind(number: u64) -> bool {
    number.is_multiple_of(2)
}

impl Client {
    pub(super) async fn step(&self, worker: &mut Worker, state: &GroupState) -> bool {
        let (generation, choice) = (state.generation, worker.random.below(20));
        let read_generation =
            if worker.random.below(4) == 0 { worker.random.below(generation + 1) } else { generation };
        let number = worker.random.below(HOT_KEYS);
        if 8 <= choice {
            write(worker, generation * HOT_KEYS + number, choice == 19).await;
        } else if choice < 4 && 0 < self.still {
            let key = preloaded_key(worker.random.below(self.still));
            worker.read(key).await;
        } else {
            worker.read(hot_key(read_generation * HOT_KEYS + number)).await;
        }
        sleep(PAUSE).await;
        true
    }
}

async fn write(worker: &mut Worker, number: u64, deletes: bool) {
    let key = hot_key(number);
    let replaces = if is_blind(number) {
        (Replaces::Current, WriteMode::Blind)
    } else if worker.random.below(16) == 0 && !deletes {
        (Replaces::Nothing, WriteMode::Sibling)
    } else {
        let Some((name, entry)) = worker.read(key.clone()).await else { return };
        (Replaces::Context(name), WriteMode::from(&entry))
    };
    let value = (!deletes).then(|| Value::new(worker.unique_id()).expect("it is short"));
    worker.write(key, value, replaces).await;
}
