//! Reads the values of many keys, such as all those of a listing. Its pages have most of them, and gets read the rest.

use std::cmp::Ordering;
use std::mem;

use sloop_client::{Client, Entry, Error, Key, LOCAL_QUORUM, Listing, ReplicaState, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::WallTime;

use super::catch_up::pass_barrier;
use super::dump_format::{self, SavedValue};
use super::partitions::Partitions;
use super::retry::{Retries, with_retries};
use super::run::key_error;
use crate::command::{CliError, print_stderr};

/// Maximum number of gets for a batch of a listing, whose pages leave out mostly large values.
const MAX_LISTED_GETS: usize = 100;

/// The same for given keys. All of them need a get, and a busy cluster takes about as long for a batch of any size.
const MAX_GIVEN_GETS: usize = 512;

/// Target size of the values in a batch.
const TARGET_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Maximum number of keys in a batch that need no get.
const MAX_LISTED_KEYS: usize = 1_000;

/// Maximum memory usage of the values that wait for the rest of their partition, in bytes. Further ones are read again.
const MAX_WAITING_BYTES: usize = 64 * 1024 * 1024;

const RESCUE_HINT: &str =
    "To save what is left, use --quorum local or --quorum 1, and if that fails too, add --skip-unreadable";

/// How to read a cluster that has lost replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadOptions {
    /// The quorum for both kinds of keys. By default, the whole cluster is read, even if its R is a local quorum.
    pub(super) quorum: Option<u8>,
    pub(super) skip_unreadable: bool,
    /// The quorum with which reads reflect the writes before a barrier.
    pub(super) barrier_quorum: Option<u8>,
}

impl ReadOptions {
    /// Waits until reads with the returned options reflect every earlier write, unless these options waive that.
    pub(super) async fn pass_barrier(self, client: &Client, prefix: &[u8]) -> Result<ReadOptions, CliError> {
        if self.quorum.is_some() || self.skip_unreadable {
            let option = if self.quorum.is_some() { "--quorum" } else { "--skip-unreadable" };
            print_stderr(&format!("sloop: note: with {option}, acknowledged writes may be missing from the result"));
            return Ok(self);
        }
        let quorum = pass_barrier(client, prefix).await.map_err(|error| error.with_hint(RESCUE_HINT))?;
        Ok(ReadOptions { barrier_quorum: Some(quorum), ..self })
    }

    fn may_skip(self, error: &Error, retries: &Retries) -> bool {
        // A request also misses its deadline if this process has been blocked on its output.
        let is_confirmed = retries.has_retried() || !matches!(error, Error::Deadline { .. });
        self.skip_unreadable && is_unreadable(error) && is_confirmed
    }
}

/// Why [`Entries::next`] has failed.
#[derive(Debug)]
pub(super) struct ReadError {
    /// The key that could not be read, unless it was the listing that failed.
    key: Option<Key>,
    error: Error,
}

impl From<Error> for ReadError {
    fn from(error: Error) -> ReadError {
        ReadError { key: None, error }
    }
}

impl ReadError {
    pub(super) fn explain(self) -> CliError {
        match &self.key {
            Some(key) => key_error(key, &self.error),
            None => self.error.into(),
        }
    }
}

type Batch = Vec<(Key, Vec<SavedValue>)>;

/// Keys, each with its values unless it needs a get.
type Listed = Vec<(Key, Option<Vec<SavedValue>>)>;

/// Iterates over the keys of a listing with their values.
pub(super) struct Entries {
    client: Client,
    /// The source of further keys, unless all were given at the start.
    listing: Option<Listing>,
    options: ReadOptions,
    quorum: u8,
    /// The partitions of which some or all keys have been skipped.
    pub(super) skipped: Partitions,
    /// The highest revision that a linearizable read has returned.
    pub(super) highest_revision: u64,
    /// The first page of the next partition, if it has already been fetched.
    page: Listed,
    /// The keys that wait for the end of the current partition.
    waiting: Listed,
    /// The keys of the next batches, in reverse order.
    keys: Listed,
    is_in_hash_order: bool,
    /// Number of gets for the next batch.
    batch_size: usize,
    max_batch_size: usize,
}

impl Entries {
    pub(super) async fn open(client: &Client, listing: Listing, options: ReadOptions) -> Result<Entries, Error> {
        let quorum = match options.quorum.or(options.barrier_quorum) {
            Some(quorum) => quorum,
            None => with_retries(|| client.cluster_wide_quorum()).await?,
        };
        let listing = Some(listing.quorum(quorum));
        Ok(Entries { listing, options, max_batch_size: MAX_LISTED_GETS, ..Entries::of_keys(client, vec![], quorum) })
    }

    /// Reads these keys instead of a listing. Absent keys are included, without values.
    pub(super) fn of_keys(client: &Client, keys: Vec<Key>, quorum: u8) -> Entries {
        Entries {
            client: client.clone(),
            listing: None,
            options: ReadOptions::default(),
            quorum,
            skipped: Partitions::default(),
            highest_revision: 0,
            page: vec![],
            waiting: vec![],
            keys: keys.into_iter().map(|key| (key, None)).collect(),
            is_in_hash_order: false,
            batch_size: 1,
            max_batch_size: MAX_GIVEN_GETS,
        }
    }

    /// Sorts the keys of the listing by their hashes. That order is the same on every cluster, regardless of its
    /// partitions and nodes.
    pub(super) fn in_hash_order(self) -> Entries {
        Entries { is_in_hash_order: true, ..self }
    }

    /// Returns the next batch of keys, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Batch>, ReadError> {
        if self.keys.is_empty() {
            self.keys = self.next_keys().await?;
            self.keys.reverse();
        }
        if self.keys.is_empty() {
            return Ok(None);
        }
        let mut entries = vec![];
        let mut unread = vec![];
        while unread.len() < self.batch_size && entries.len() < MAX_LISTED_KEYS {
            match self.keys.pop() {
                Some((key, Some(values))) => entries.push((key, values)),
                Some((key, None)) => unread.push(key),
                None => break,
            }
        }
        if !unread.is_empty() {
            entries.extend(self.get_batch(&unread).await?);
            entries.sort_unstable_by(|(a, _), (b, _)| hash_order(a, b));
        }
        if self.listing.is_some() {
            entries.retain(|(_, values)| !values.iter().all(SavedValue::is_key_ttl));
        }
        Ok(Some(entries))
    }

    /// Reads keys with retries, and sizes the next batch.
    async fn get_batch(&mut self, batch: &[Key]) -> Result<Batch, ReadError> {
        let mut retries = Retries::default();
        let entries = loop {
            match self.read(batch, &retries).await {
                Ok(entries) => break entries,
                Err(ReadError { key, error }) => retries.wait(error).await.map_err(|error| ReadError { key, error })?,
            }
        };
        let bytes: usize = entries.iter().flat_map(|(_, values)| values).map(SavedValue::bytes).sum();
        // Batches grow gradually but shrink immediately, so that large values fit in memory.
        self.batch_size =
            (batch.len() * TARGET_BATCH_BYTES / bytes.max(1)).clamp(1, self.max_batch_size.min(2 * self.batch_size));
        Ok(entries)
    }

    /// Reads keys, which must be of one partition if there are any [`ReadOptions`].
    async fn read(&mut self, keys: &[Key], retries: &Retries) -> Result<Batch, ReadError> {
        // A get of a linearizable key needs a majority, so any other quorum has to ask the replicas themselves.
        let (registers, others): (Vec<Key>, Vec<Key>) =
            keys.iter().cloned().partition(|key| key.is_linearizable() && self.options.quorum.is_some());
        let mut results = vec![];
        for entry in self.client.get_many_with_quorum(&others, self.quorum).await {
            results.push(entry.map(|entry| self.values_of(&entry)));
        }
        let states = self.client.replica_states_in_partition(&registers).await?;
        if !registers.is_empty() {
            let now = WallTime(self.client.info().await?.time_ms);
            for (key, replicas) in registers.iter().zip(states) {
                results.push(self.newest_value(key, &replicas, now).await);
            }
        }
        let mut entries = vec![];
        for (key, result) in others.into_iter().chain(registers).zip(results) {
            match result {
                Err(error) if self.options.may_skip(&error, retries) => {
                    self.skipped.0.insert(self.partition(&key).ok_or(error)?.0);
                }
                Err(error) => return Err(ReadError { key: Some(key), error }),
                Ok(values) => entries.push((key, values)),
            }
        }
        Ok(entries)
    }

    fn values_of(&mut self, entry: &Entry) -> Vec<SavedValue> {
        self.highest_revision = self.highest_revision.max(entry.revision());
        dump_format::values(entry)
    }

    /// Returns the value of a linearizable key from its replicas' copies. If they differ or have no value, a majority
    /// decides. A smaller quorum can do without one, and then takes the last write. `now` is the cluster time.
    async fn newest_value(
        &mut self,
        key: &Key,
        replicas: &[ReplicaState],
        now: WallTime,
    ) -> Result<Vec<SavedValue>, Error> {
        let copies = Vec::from_iter(replicas.iter().filter_map(|replica| replica.versions.as_ref().ok()));
        let newest = copies.iter().flat_map(|copy| &copy.versions).max_by_key(|one| (one.written_at, one.dot));
        let needed = if self.quorum == LOCAL_QUORUM { 1 } else { usize::from(self.quorum) };
        // The key was listed, so if no copy has it, a replica that has not responded does.
        let is_missed = copies.len() < needed || newest.is_none();
        let is_disputed = copies.windows(2).any(|pair| pair[0].versions != pair[1].versions);
        let saved = newest
            .and_then(|one| Some(SavedValue { field: None, value: one.value.clone()?, expires_at: one.expires_at }));
        let saved = saved.filter(|saved| saved.expires_at.is_none_or(|expires_at| now < expires_at));
        // Even equal copies do not prove that a key is gone, because repair also spreads what was never chosen.
        if is_missed || ((is_disputed || saved.is_none()) && 2 * copies.len() > replicas.len()) {
            match self.client.get(key).await {
                Ok(entry) => return Ok(self.values_of(&entry)),
                Err(error) if is_missed || 2 * needed > replicas.len() => return Err(error),
                Err(_) => {}
            }
        }
        Ok(Vec::from_iter(saved))
    }

    /// Returns the next keys of the listing, or none at its end.
    ///
    /// Keys that need a get wait for the end of their partition even if the order does not matter. Sorted by hash, each
    /// batch is a random sample, whose size predicts that of the next.
    async fn next_keys(&mut self) -> Result<Listed, Error> {
        let mut ready = vec![];
        let mut bytes = 0;
        while ready.is_empty() {
            if self.page.is_empty() {
                self.page = self.next_page().await?.unwrap_or_default();
            }
            let Some((next, _)) = self.page.first() else { break };
            if self.waiting.first().is_some_and(|(first, _)| self.partition(first) != self.partition(next)) {
                break;
            }
            for (key, values) in mem::take(&mut self.page) {
                if values.is_some() && !self.is_in_hash_order {
                    ready.push((key, values));
                } else {
                    bytes += values.as_deref().map_or(0, memory_usage);
                    self.waiting.push((key, if bytes <= MAX_WAITING_BYTES { values } else { None }));
                }
            }
        }
        if ready.is_empty() {
            ready = mem::take(&mut self.waiting);
            ready.sort_unstable_by(|(a, _), (b, _)| hash_order(a, b));
        }
        Ok(ready)
    }

    fn partition(&self, key: &Key) -> Option<Partition> {
        Some(self.listing.as_ref()?.cursor()?.ring().partition(key))
    }

    async fn next_page(&mut self) -> Result<Option<Listed>, Error> {
        let mut retries = Retries::default();
        loop {
            let Some(listing) = &mut self.listing else { return Ok(None) };
            match listing.next_entries().await {
                Err(error) if self.options.may_skip(&error, &retries) => {
                    self.skipped.0.insert(listing.skip_failed_partition().ok_or(error)?.0);
                }
                Err(error) => retries.wait(error).await?,
                Ok(None) => return Ok(None),
                Ok(Some(page)) => {
                    let listed = page.into_iter().map(|(key, entry)| (key, entry.map(|entry| self.values_of(&entry))));
                    return Ok(Some(listed.collect()));
                }
            }
        }
    }
}

fn hash_order(a: &Key, b: &Key) -> Ordering {
    (a.ring_hash(), a).cmp(&(b.ring_hash(), b))
}

fn memory_usage(values: &[SavedValue]) -> usize {
    size_of_val(values) + values.iter().map(SavedValue::bytes).sum::<usize>()
}

/// Returns whether other partitions may be readable despite this error.
fn is_unreadable(error: &Error) -> bool {
    matches!(
        error,
        Error::Deadline { .. }
            | Error::Server(
                ServerError::QuorumNotMet { .. }
                    | ServerError::NoMajority { .. }
                    | ServerError::Unreadable { .. }
                    | ServerError::ReplyTooLarge { .. }
            )
    )
}

/// Converts an error of [`Entries::next`], and names the options that get past it.
pub(super) fn read_error(failure: ReadError) -> CliError {
    if is_unreadable(&failure.error) { failure.explain().with_hint(RESCUE_HINT) } else { failure.explain() }
}
