//! The sequence of operations of one thread.

use std::collections::VecDeque;

use super::Workload;
use super::chooser::Chooser;
use super::operation::{KEY_BYTES, Kind, Mix, Operation, PREFIX_BYTES, key_bytes, write_digits};
use super::random::Random;

/// Values are pieces of a pool of random bytes, which has this size plus the size of a value. So a value costs only a
/// copy.
const POOL_BYTES: usize = 1 << 20;

/// The operations of one thread. The same seed, thread and number of threads repeat the operations, if these complete
/// in the same order.
#[derive(Clone, Debug)]
pub struct Source {
    sequence: Sequence,
    random: Random,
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
    Mixed(Mixed),
    Load(Load),
}

impl Workload {
    /// The operations of each of `threads` threads.
    pub fn sources(&self, seed: u64, threads: u64) -> Vec<Source> {
        let mixed = |thread| Mixed {
            mix: self.mix.clone(),
            chooser: Chooser::new(self.distribution, self.keys),
            keys: self.keys,
            thread,
            threads,
            begun: 0,
            inserted: 0,
            ended: VecDeque::new(),
        };
        (0..threads).map(|thread| Source::new(Sequence::Mixed(mixed(thread)), self.value_bytes, seed, thread)).collect()
    }

    /// A load, which writes every key once, divided into `threads` parts.
    pub fn load(&self, seed: u64, threads: u64) -> Vec<Source> {
        let bound = |thread: u64| (u128::from(self.keys) * u128::from(thread) / u128::from(threads)) as u64;
        let load = |thread| Load { next: bound(thread), end: bound(thread + 1), failed: vec![] };
        (0..threads).map(|thread| Source::new(Sequence::Load(load(thread)), self.value_bytes, seed, thread)).collect()
    }
}

impl Source {
    fn new(sequence: Sequence, value_bytes: usize, seed: u64, thread: u64) -> Source {
        // Each thread has its own random numbers.
        let mut seeds = Random::new(seed);
        for _ in 0..thread {
            seeds.word();
        }
        let mut random = seeds.split();
        let words = (POOL_BYTES + value_bytes).div_ceil(8);
        let pool = (0..words).flat_map(|_| random.word().to_le_bytes()).collect();
        Source { sequence, random, pool, value_bytes, prefix: PREFIX, unique: None }
    }

    /// Uses another prefix for all keys, and makes the first 16 bytes of each value unique among all threads and passes
    /// over the same keys. Values must have at least 16 bytes.
    #[must_use]
    pub fn unique(self, prefix: [u8; PREFIX_BYTES], pass: u8, thread: u16) -> Source {
        let first = u64::from(pass) * VALUES_PER_PASS + u64::from(thread) * VALUES_PER_THREAD;
        Source { prefix, unique: Some(first), ..self }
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
            Sequence::Mixed(mixed) => Some(mixed.next_operation(&mut self.random)),
            Sequence::Load(load) => load.next_operation(),
        }
    }

    /// Reports the end of an operation. A load repeats it if `end` is [`End::Retry`].
    pub fn complete(&mut self, operation: Operation, end: End) {
        match &mut self.sequence {
            Sequence::Mixed(mixed) => mixed.complete(operation),
            Sequence::Load(load) if end == End::Retry => load.failed.push(operation.key),
            Sequence::Load(_) => {}
        }
    }

    /// Whether failed operations are repeated, as a load does.
    pub fn retries(&self) -> bool {
        matches!(self.sequence, Sequence::Load(_))
    }

    /// Whether a load has begun all its operations. A mix never ends.
    pub fn is_done(&self) -> bool {
        match &self.sequence {
            Sequence::Mixed(_) => false,
            Sequence::Load(load) => load.failed.is_empty() && load.next == load.end,
        }
    }

    /// The value of the next write.
    pub fn value(&mut self) -> &[u8] {
        let at = self.random.below(POOL_BYTES as u64) as usize;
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
pub enum End {
    /// The operation succeeded, or failed for good.
    Done,
    /// The operation failed, and a retry can succeed.
    Retry,
}

/// Random operations. Threads share no state: each thread has its own numbers for inserted keys, and reads no keys that
/// other threads have inserted. A thread reads only inserted keys from before its first unfinished insert, so all keys
/// that it reads exist.
#[derive(Clone, Debug)]
struct Mixed {
    mix: Mix,
    chooser: Chooser,
    keys: u64,
    thread: u64,
    threads: u64,
    /// Inserts that have begun.
    begun: u64,
    /// Number of inserts that have ended before the first unfinished one.
    inserted: u64,
    /// Whether each insert from `inserted` to `begun` has ended.
    ended: VecDeque<bool>,
}

impl Mixed {
    fn next_operation(&mut self, random: &mut Random) -> Operation {
        let kind = self.mix.choose(random);
        if kind == Kind::Insert {
            let key = self.inserted_key(self.begun);
            self.begun += 1;
            self.ended.push_back(false);
            return Operation { kind, key };
        }
        let chosen = self.chooser.choose(self.keys + self.inserted, random);
        let key = chosen.checked_sub(self.keys).map_or(chosen, |insert| self.inserted_key(insert));
        Operation { kind, key }
    }

    fn inserted_key(&self, insert: u64) -> u64 {
        self.keys + insert * self.threads + self.thread
    }

    fn complete(&mut self, operation: Operation) {
        if operation.kind != Kind::Insert {
            return;
        }
        let insert = (operation.key - self.keys) / self.threads;
        self.ended[(insert - self.inserted) as usize] = true;
        while self.ended.front() == Some(&true) {
            self.ended.pop_front();
            self.inserted += 1;
        }
    }
}

/// Writes every key once, in order, and repeats failed writes.
#[derive(Clone, Debug)]
struct Load {
    next: u64,
    end: u64,
    failed: Vec<u64>,
}

impl Load {
    fn next_operation(&mut self) -> Option<Operation> {
        let key = match self.failed.pop() {
            Some(key) => key,
            None if self.next < self.end => {
                self.next += 1;
                self.next - 1
            }
            None => return None,
        };
        Some(Operation { kind: Kind::Put, key })
    }
}
