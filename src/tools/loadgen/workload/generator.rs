//! Generates the operations of one thread.

use std::collections::VecDeque;

use super::Workload;
use super::distribution::KeyGenerator;
use super::operation::{KEY_BYTES, Mix, OpKind, Operation, PREFIX_BYTES, key_bytes, write_digits};
use super::rng::Rng;

/// Size of the pool of random bytes, not counting room for one more value. Values are slices of the pool, so generating
/// one costs only a copy.
const POOL_BYTES: usize = 1 << 20;

/// Generates the operations of one thread. The sequence is determined by the seed, the thread, the number of threads
/// and the order in which operations complete.
#[derive(Clone, Debug)]
pub struct OpGenerator {
    sequence: Sequence,
    rng: Rng,
    pool: Vec<u8>,
    value_bytes: usize,
    prefix: [u8; PREFIX_BYTES],
    /// The counter at the start of the next value, if values must be unique.
    unique: Option<u64>,
}

/// The default prefix of all keys.
const PREFIX: [u8; PREFIX_BYTES] = *b".sloop:b:";

/// Size of the range of unique values that is reserved for each thread.
const VALUES_PER_THREAD: u64 = 1 << 40;

/// Size of the range of unique values that is reserved for each pass over the same keys.
const VALUES_PER_PASS: u64 = 1 << 56;

#[derive(Clone, Debug)]
enum Sequence {
    Mixed(MixedOps),
    Preload(Preload),
}

impl Workload {
    /// Creates one generator per thread, each of which draws operations from the workload's mix.
    pub fn generators(&self, seed: u64, threads: u64) -> Vec<OpGenerator> {
        let mixed = |thread| MixedOps {
            mix: self.mix.clone(),
            key_generator: KeyGenerator::new(self.distribution, self.keys),
            keys: self.keys,
            thread,
            threads,
            started: 0,
            inserted: 0,
            completed: VecDeque::new(),
        };
        (0..threads).map(|thread| OpGenerator::new(Sequence::Mixed(mixed(thread)), self, seed, thread)).collect()
    }

    /// Creates a generator for each thread, which together write every key once.
    pub fn preload(&self, seed: u64, threads: u64) -> Vec<OpGenerator> {
        let bound = |thread: u64| (u128::from(self.keys) * u128::from(thread) / u128::from(threads)) as u64;
        let load = |thread| Preload { next: bound(thread), end: bound(thread + 1), keys_to_retry: vec![] };
        (0..threads).map(|thread| OpGenerator::new(Sequence::Preload(load(thread)), self, seed, thread)).collect()
    }
}

impl OpGenerator {
    fn new(sequence: Sequence, workload: &Workload, seed: u64, thread: u64) -> OpGenerator {
        let value_bytes = workload.value_bytes;
        let prefix = match workload.name.as_bytes() {
            [_, initial, ..] if workload.is_linearizable() => {
                let mut prefix = *b"=.sloop:?";
                prefix[PREFIX_BYTES - 1] = *initial;
                prefix
            }
            _ => PREFIX,
        };
        // Derives a separate stream for each thread.
        let mut seeds = Rng::new(seed);
        for _ in 0..thread {
            seeds.next_u64();
        }
        let mut rng = seeds.split();
        let words = (POOL_BYTES + value_bytes).div_ceil(8);
        let pool = (0..words).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        OpGenerator { sequence, rng, pool, value_bytes, prefix, unique: None }
    }

    /// Changes the key prefix, and makes the first 16 bytes of each value unique across all threads and all passes over
    /// the same keys. Values must be at least 16 bytes long.
    #[must_use]
    pub fn unique(self, prefix: [u8; PREFIX_BYTES], pass: u8, thread: u16) -> OpGenerator {
        let first = u64::from(pass) * VALUES_PER_PASS + u64::from(thread) * VALUES_PER_THREAD;
        OpGenerator { prefix, unique: Some(first), ..self }
    }

    /// Formats a key number as the prefix followed by seven digits.
    pub fn key(&self, number: u64) -> [u8; KEY_BYTES] {
        key_bytes(self.prefix, number)
    }

    /// Returns the number of the only key that a client may use, if the workload is [`Workload::linearizable`].
    pub(crate) fn key_of_client(&self, client: usize) -> Option<u64> {
        match &self.sequence {
            Sequence::Mixed(mixed) if self.prefix[0] == b'=' => Some(client as u64 % mixed.keys),
            _ => None,
        }
    }

    /// Returns whether any of the operations writes.
    pub(crate) fn has_writes(&self) -> bool {
        match &self.sequence {
            Sequence::Mixed(mixed) => mixed.mix.proportions.iter().any(|(kind, _)| *kind != OpKind::Get),
            Sequence::Preload(_) => true,
        }
    }

    /// Returns the next operation, or `None` at the end of a preload.
    pub fn next_operation(&mut self) -> Option<Operation> {
        match &mut self.sequence {
            Sequence::Mixed(mixed) => Some(mixed.next_operation(&mut self.rng)),
            Sequence::Preload(load) => load.next_operation(),
        }
    }

    /// Reports that an operation has completed. A preload issues it again after [`Completion::Retry`].
    pub fn complete(&mut self, operation: Operation, completion: Completion) {
        match &mut self.sequence {
            Sequence::Mixed(mixed) => mixed.complete(operation),
            Sequence::Preload(load) if completion == Completion::Retry => load.keys_to_retry.push(operation.key),
            Sequence::Preload(_) => {}
        }
    }

    /// Returns whether this is a preload, which retries failed operations.
    pub fn is_preload(&self) -> bool {
        matches!(self.sequence, Sequence::Preload(_))
    }

    /// Returns whether a preload has issued all its operations. Always false for a random mix.
    pub fn is_done(&self) -> bool {
        match &self.sequence {
            Sequence::Mixed(_) => false,
            Sequence::Preload(load) => load.keys_to_retry.is_empty() && load.next == load.end,
        }
    }

    /// Returns the value for the next write.
    pub fn value(&mut self) -> &[u8] {
        let offset = self.rng.below(POOL_BYTES as u64) as usize;
        let value = &mut self.pool[offset..offset + self.value_bytes];
        if let Some(unique) = &mut self.unique {
            write_digits::<16>(&mut value[..16], *unique);
            *unique += 1;
        }
        value
    }
}

/// Whether a completed operation should be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The operation succeeded or failed permanently.
    Done,
    /// The operation failed, and a retry can succeed.
    Retry,
}

/// Generates random operations from a mix. Threads share no state: each inserts its own key numbers, and never reads
/// keys that other threads inserted. A thread reads its own inserts only up to the first incomplete one, so every key
/// that it reads exists.
#[derive(Clone, Debug)]
struct MixedOps {
    mix: Mix,
    key_generator: KeyGenerator,
    keys: u64,
    thread: u64,
    threads: u64,
    /// Number of inserts started.
    started: u64,
    /// Number of inserts before the first incomplete one.
    inserted: u64,
    /// Whether each insert from `inserted` to `started` has completed.
    completed: VecDeque<bool>,
}

impl MixedOps {
    fn next_operation(&mut self, rng: &mut Rng) -> Operation {
        let kind = self.mix.choose(rng);
        if kind == OpKind::Insert {
            let key = self.inserted_key(self.started);
            self.started += 1;
            self.completed.push_back(false);
            return Operation { kind, key };
        }
        let chosen = self.key_generator.next_key(self.keys + self.inserted, rng);
        let key = chosen.checked_sub(self.keys).map_or(chosen, |insert| self.inserted_key(insert));
        Operation { kind, key }
    }

    fn inserted_key(&self, insert: u64) -> u64 {
        self.keys + insert * self.threads + self.thread
    }

    fn complete(&mut self, operation: Operation) {
        if operation.kind != OpKind::Insert {
            return;
        }
        let insert = (operation.key - self.keys) / self.threads;
        self.completed[(insert - self.inserted) as usize] = true;
        while self.completed.front() == Some(&true) {
            self.completed.pop_front();
            self.inserted += 1;
        }
    }
}

/// Writes every key once, in order, and retries failed writes.
#[derive(Clone, Debug)]
struct Preload {
    next: u64,
    end: u64,
    keys_to_retry: Vec<u64>,
}

impl Preload {
    fn next_operation(&mut self) -> Option<Operation> {
        let key = match self.keys_to_retry.pop() {
            Some(key) => key,
            None if self.next < self.end => {
                self.next += 1;
                self.next - 1
            }
            None => return None,
        };
        Some(Operation { kind: OpKind::Put, key })
    }
}
