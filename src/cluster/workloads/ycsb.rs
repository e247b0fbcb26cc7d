//! Reads and writes in the proportions of a YCSB workload. The keys were written before the run.
//!
//! Every value begins with an increasing number. No two clients write one key at the same time, so the newest
//! acknowledged number is known, and a read that only shows older ones is stale. A write without a response may be done
//! much later, so its key is not checked any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use sloop_checker::Replaces;
use sloop_client::{Key, WriteMode};
use sloop_loadgen::workload::{KeyGenerator, OpKind, Workload};

use crate::worker::{Worker, numbered};

/// Attempts to find a key that no other client is writing.
const TRIES: usize = 32;

/// The keys that all workloads of a run share, and the state of each.
#[derive(Debug)]
pub struct KeySpace {
    prefix: String,
    tracked: Vec<Tracked>,
    /// The number of the next value.
    next: AtomicU64,
    /// Number of inserted keys, which are not tracked.
    inserted: AtomicU64,
}

#[derive(Debug, Default)]
struct Tracked {
    /// The newest acknowledged number; 0 if it is not known.
    newest: AtomicU64,
    /// Whether a client is writing the key.
    is_written: AtomicBool,
}

/// The settings of a group.
#[derive(Debug)]
pub struct Ycsb {
    /// The workload uses the first of the `keys`.
    pub workload: Workload,
    pub keys: Arc<KeySpace>,
}

pub(crate) struct Client {
    load: Arc<Ycsb>,
    chooser: KeyGenerator,
}

impl KeySpace {
    pub fn new(prefix: String, count: u64) -> KeySpace {
        let tracked = (0..count).map(|_| Tracked::default()).collect();
        KeySpace { prefix, tracked, next: AtomicU64::new(1), inserted: AtomicU64::new(0) }
    }

    pub(crate) fn count(&self) -> u64 {
        self.tracked.len() as u64
    }

    fn key(&self, number: u64) -> Key {
        Key::new(format!("{}{number}", self.prefix)).expect("it is short")
    }

    fn tracked(&self, key: u64) -> Option<&Tracked> {
        self.tracked.get(usize::try_from(key).ok()?)
    }

    pub(crate) async fn put(&self, worker: &mut Worker, key: u64, bytes: usize) {
        self.write(worker, key, bytes, (Replaces::Current, WriteMode::Blind)).await;
    }

    async fn write(&self, worker: &mut Worker, key: u64, bytes: usize, replaces: (Replaces, WriteMode)) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let is_acknowledged = worker.write(self.key(key), Some(numbered(number, bytes)), replaces).await.is_some();
        if let Some(tracked) = self.tracked(key) {
            tracked.newest.store(if is_acknowledged { number } else { 0 }, Ordering::Relaxed);
            // After a write without a response, the key is not written any more.
            tracked.is_written.store(!is_acknowledged, Ordering::Relaxed);
        }
    }

    /// The newest number that a read of the key must show, if it is known.
    fn newest(&self, key: u64) -> Option<u64> {
        Some(self.tracked(key)?.newest.load(Ordering::Relaxed)).filter(|number| 0 < *number)
    }
}

impl Client {
    pub(crate) fn new(load: &Arc<Ycsb>) -> Client {
        let chooser = KeyGenerator::new(load.workload.distribution, load.workload.keys);
        Client { load: Arc::clone(load), chooser }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) -> bool {
        let load = Arc::clone(&self.load);
        let Ycsb { workload, keys } = &*load;
        let (kind, bytes) = (workload.mix.choose(&mut worker.random), workload.value_bytes);
        let claimed = if matches!(kind, OpKind::Put | OpKind::ReadModifyWrite) { self.claim(worker) } else { None };
        match (kind, claimed) {
            (OpKind::Insert, _) => {
                let key = keys.count() + keys.inserted.fetch_add(1, Ordering::Relaxed);
                keys.put(worker, key, bytes).await;
            }
            (OpKind::Delete, _) => unreachable!("the lab runs workloads with deletes only on bare connections"),
            (OpKind::Put, Some(key)) => keys.put(worker, key, bytes).await,
            (OpKind::ReadModifyWrite, Some(key)) => {
                let read = worker.read(keys.key(key)).await;
                let replaces = read.map(|(name, entry)| (Replaces::Context(name), WriteMode::from(&entry)));
                keys.write(worker, key, bytes, replaces.unwrap_or((Replaces::Current, WriteMode::Blind))).await;
            }
            // A write becomes a read if all chosen keys are being written.
            (OpKind::Get | OpKind::Put | OpKind::ReadModifyWrite, _) => {
                let key = self.chooser.next_key(workload.keys, &mut worker.random);
                worker.next.newest = keys.newest(key);
                worker.read(keys.key(key)).await;
            }
        }
        true
    }

    /// Chooses a key that no other client is writing, and reserves it.
    fn claim(&mut self, worker: &mut Worker) -> Option<u64> {
        let Ycsb { workload, keys } = &*self.load;
        let mut tries = (0..TRIES).map(|_| self.chooser.next_key(workload.keys, &mut worker.random));
        let is_free = |key: &u64| keys.tracked(*key).is_some_and(|key| !key.is_written.swap(true, Ordering::Relaxed));
        tries.find(is_free)
    }
}
