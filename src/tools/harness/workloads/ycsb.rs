//! Reads and writes preloaded keys in the proportions of a YCSB workload, and detects stale reads.
//!
//! Every value starts with a sequence number. Each key has only one writer at a time, so its latest acknowledged
//! sequence number is known, and a read that returns only older ones is stale. A failed write may still take effect
//! much later, so its key is neither written nor checked again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use sloop_client::Key;
use sloop_loadgen::workload::{KeyGenerator, OpKind, Workload};

use crate::worker::{Worker, WriteContext, numbered_value};

/// Maximum number of attempts to find a key that no other client is writing.
const MAX_LOCK_ATTEMPTS: usize = 32;

/// The keys that all YCSB workloads of a run share.
#[derive(Debug)]
pub struct KeySpace {
    prefix: String,
    /// The state of each preloaded key. Inserted keys are not tracked.
    states: Vec<KeyState>,
    next_sequence: AtomicU64,
    inserted: AtomicU64,
}

#[derive(Debug, Default)]
struct KeyState {
    /// The sequence number of the latest acknowledged write; 0 if it is unknown.
    latest: AtomicU64,
    /// Whether a write is in flight, or has an unknown outcome.
    is_locked: AtomicBool,
}

/// The configuration of a group of YCSB clients.
#[derive(Debug)]
pub struct Ycsb {
    pub workload: Workload,
    /// The shared key space, which must have at least as many keys as the workload uses.
    pub keys: Arc<KeySpace>,
}

pub(crate) struct Client {
    config: Arc<Ycsb>,
    key_generator: KeyGenerator,
}

impl KeySpace {
    pub fn new(prefix: String, count: u64) -> KeySpace {
        let states = (0..count).map(|_| KeyState::default()).collect();
        KeySpace { prefix, states, next_sequence: AtomicU64::new(1), inserted: AtomicU64::new(0) }
    }

    fn key(&self, index: u64) -> Key {
        Key::new(format!("{}{index}", self.prefix)).expect("the key is short")
    }

    fn state(&self, index: u64) -> Option<&KeyState> {
        self.states.get(usize::try_from(index).ok()?)
    }

    /// Writes a value of `bytes` bytes, and unlocks the key if that succeeds.
    pub(crate) async fn write(&self, worker: &mut Worker, index: u64, bytes: usize, context: WriteContext) {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        let result = worker.write(&self.key(index), Some(numbered_value(sequence, bytes)), context).await;
        if let Some(state) = self.state(index) {
            state.latest.store(if result.is_ok() { sequence } else { 0 }, Ordering::Relaxed);
            state.is_locked.store(result.is_err(), Ordering::Relaxed);
        }
    }

    /// Returns the lowest sequence number that a read of the key can return without being stale, if it is known.
    fn latest(&self, index: u64) -> Option<u64> {
        match self.state(index)?.latest.load(Ordering::Relaxed) {
            0 => None,
            sequence => Some(sequence),
        }
    }
}

impl Client {
    pub(crate) fn new(config: &Arc<Ycsb>) -> Client {
        let key_generator = KeyGenerator::new(config.workload.distribution, config.workload.keys);
        Client { config: Arc::clone(config), key_generator }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) {
        let config = Arc::clone(&self.config);
        let Ycsb { workload, keys } = &*config;
        let kind = workload.mix.choose(&mut worker.rng);
        let locked = if matches!(kind, OpKind::Put | OpKind::ReadModifyWrite) { self.lock_key(worker) } else { None };
        match (kind, locked) {
            (OpKind::Insert, _) => {
                let index = keys.states.len() as u64 + keys.inserted.fetch_add(1, Ordering::Relaxed);
                keys.write(worker, index, workload.value_bytes, WriteContext::BLIND).await;
            }
            (OpKind::Delete, _) => unreachable!("the lab runs workloads with deletes only on raw connections"),
            (OpKind::CompareAndSet | OpKind::Add, _) => unreachable!("the lab has no linearizable workloads"),
            (OpKind::Put, Some(index)) => keys.write(worker, index, workload.value_bytes, WriteContext::BLIND).await,
            (OpKind::ReadModifyWrite, Some(index)) => {
                let context = worker.read(&keys.key(index)).await.map_or(WriteContext::BLIND, |(_, context)| context);
                keys.write(worker, index, workload.value_bytes, context).await;
            }
            // A write that finds no unlocked key becomes a read.
            (OpKind::Get | OpKind::Put | OpKind::ReadModifyWrite, _) => {
                let index = self.key_generator.next_key(workload.keys, &mut worker.rng);
                worker.next.latest = keys.latest(index);
                let _ = worker.read(&keys.key(index)).await;
            }
        }
    }

    /// Chooses a key that no other client is writing, and locks it.
    fn lock_key(&mut self, worker: &mut Worker) -> Option<u64> {
        let Ycsb { workload, keys } = &*self.config;
        for _ in 0..MAX_LOCK_ATTEMPTS {
            let index = self.key_generator.next_key(workload.keys, &mut worker.rng);
            if keys.state(index).is_some_and(|state| !state.is_locked.swap(true, Ordering::Relaxed)) {
                return Some(index);
            }
        }
        None
    }
}
