//! The sequence of operations of one thread.

use std::collections::VecDeque;

use super::Workload;
use super::distribution::KeyGenerator;
use super::operation::{KEY_BYTES, Mix, OpKind, Operation, PREFIX_BYTES, key_bytes, write_digits};
use super::rng::Rng;

/// Values are pieces of a pool of random bytes, which has this size plus the size of a value. So a value costs only a
/// copy.
const POOL_BYTES: usize = 1 << 20;

/// The operations of one thread. The same seed, thread and number of threads repeat the operations, if these complete
/// in the same order.
#[derive(Clone, Debug)]
pub struct OpGenerator {
    sequence: Sequence,
    rng: Rng,
    pool: Vec<u8>,
    value_bytes: usize,
    prefix: [u8; PREFIX_BYTES],
    /// The number at the start of the next value, if values are unique.
    unique: Option<u64>,
}

/// The default prefix of all keys.
const PREFIX: [u8; PREFIX_BYTES] = *b"user";

/// Numbers of unique values for each thread.
const VALUES_PER_THREAD: u64 = 1 << 40;

/// Numbers of unique values for each pass over the same keys.
const VALUES_PER_PASS: u64 = 1 << 56;

#[derive(Clone, Debug)]
enum Sequence {
    Mixed(MixedOps),
    Preload(Preload),
}

impl Workload {
    /// The operations of each of `threads` threads.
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
        (0..threads)
            .map(|thread| OpGenerator::new(Sequence::Mixed(mixed(thread)), self.value_bytes, seed, thread))
            .collect()
    }

    /// A load, which writes every key once, divided into `threads` parts.
    pub fn preload(&self, seed: u64, threads: u64) -> Vec<OpGenerator> {
        let bound = |thread: u64| (u128::from(self.keys) * u128::from(thread) / u128::from(threads)) as u64;
        let load = |thread| Preload { next: bound(thread), end: bound(thread + 1), failed: vec![] };
        (0..threads)
            .map(|thread| OpGenerator::new(Sequence::Preload(load(thread)), self.value_bytes, seed, thread))
            .collect()
    }
}

impl OpGenerator {
    fn new(sequence: Sequence, value_bytes: usize, seed: u64, thread: u64) -> OpGenerator {
        // Each thread has its own random numbers.
        let mut seeds = Rng::new(seed);
        for _ in 0..thread {
            seeds.next_u64();
        }
        let mut random = seeds.split();
        let words = (POOL_BYTES + value_bytes).div_ceil(8);
        let pool = (0..words).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        OpGenerator { sequence, rng: random, pool, value_bytes, prefix: PREFIX, unique: None }
    }

    /// Uses another prefix for all keys, and makes the first 16 bytes of each value unique among all threads and passes
    /// over the same keys. Values must have at least 16 bytes.
    #[must_use]
    pub fn unique(self, prefix: [u8; PREFIX_BYTES], pass: u8, thread: u16) -> OpGenerator {
        let first = u64::from(pass) * VALUES_PER_PASS + u64::from(thread) * VALUES_PER_THREAD;
        OpGenerator { prefix, unique: Some(first), ..self }
    }

    /// The key with this number: the prefix, and twelve digits.
    pub fn key(&self, number: u64) -> [u8; KEY_BYTES] {
        let mut key = key_bytes(number);
        key[..PREFIX_BYTES].copy_from_slice(&self.prefix);
        key
    }

    /// The next operation; `None` at the end of a load.
    pub fn next_operation(&mut self) -> Option<Operation> {
        match &mut self.sequence {
            Sequence::Mixed(mixed) => Some(mixed.next_operation(&mut self.rng)),
            Sequence::Preload(load) => load.next_operation(),
        }
    }

    /// Reports the end of an operation. A load repeats it if `end` is [`End::Retry`].
    pub fn complete(&mut self, operation: Operation, end: Completion) {
        match &mut self.sequence {
            Sequence::Mixed(mixed) => mixed.complete(operation),
            Sequence::Preload(load) if end == Completion::Retry => load.failed.push(operation.key),
            Sequence::Preload(_) => {}
        }
    }

    /// Whether failed operations are repeated, as a load does.
    pub fn is_preload(&self) -> bool {
        matches!(self.sequence, Sequence::Preload(_))
    }

    /// Whether a load has begun all its operations. A mix never ends.
    pub fn is_done(&self) -> bool {
        match &self.sequence {
            Sequence::Mixed(_) => false,
            Sequence::Preload(load) => load.failed.is_empty() && load.next == load.end,
        }
    }

    /// The value of the next write.
    pub fn value(&mut self) -> &[u8] {
        let at = self.rng.below(POOL_BYTES as u64) as usize;
        let value = &mut self.pool[at..at + self.value_bytes];
        if let Some(unique) = &mut self.unique {
            write_digits::<16>(&mut value[..16], *unique);
            *unique += 1;
        }
        value
    }
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The operation succeeded, or failed for good.
    Done,
    /// The operation failed, and a retry can succeed.
    Retry,
}

/// Random operations. Threads share no state: each thread has its own numbers for inserted keys, and reads no keys that
/// other threads have inserted. A thread reads only inserted keys from before its first unfinished insert, so all keys
/// that it reads exist.
#[derive(Clone, Debug)]
struct MixedOps {
    mix: Mix,
    key_generator: KeyGenerator,
    keys: u64,
    thread: u64,
    threads: u64,
    /// Inserts that have begun.
    started: u64,
    /// Number of inserts that have ended before the first unfinished one.
    inserted: u64,
    /// Whether each insert from `inserted` to `begun` has ended.
    completed: VecDeque<bool>,
}

impl MixedOps {
    fn next_operation(&mut self, random: &mut Rng) -> Operation {
        let kind = self.mix.choose(random);
        if kind == OpKind::Insert {
            let key = self.inserted_key(self.started);
            self.started += 1;
            self.completed.push_back(false);
            return Operation { kind, key };
        }
        let chosen = self.key_generator.next_key(self.keys + self.inserted, random);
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

/// Writes every key once, in order, and repeats failed writes.
#[derive(Clone, Debug)]
struct Preload {
    next: u64,
    end: u64,
    failed: Vec<u64>,
}

impl Preload {
    fn next_operation(&mut self) -> Option<Operation> {
        let key = match self.failed.pop() {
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
