//! Keeps count of what a pass over a source finds.

use std::collections::{BTreeMap, BTreeSet};

use sloop_client::{Client, Key, WallTime};
use sloop_resp::Database;
use sloop_wire::message::SavedValue;

use super::item::{Expiry, Item, Pass, Skip};
use crate::command::{CliError, print_stderr};
use crate::data::key_set::{KeySet, find_keys};

/// How many unsupported keys are named one by one, and into how many groups the others are sorted.
const MAX_NAMED_KEYS: usize = 20;
const MAX_GROUPS: usize = 100;

#[derive(Default)]
pub(super) struct Findings {
    /// The time by which keys count as expired, in all passes.
    pub(super) now: WallTime,
    /// Number of keys that sloop can hold, and how many of those have expired or lose their expiry.
    pub(super) keys: u64,
    pub(super) expired: u64,
    pub(super) ignored_expiries: u64,
    /// The expired keys, which only the first pass over a file collects.
    pub(super) expired_keys: Vec<Key>,
    /// Number of keys that sloop cannot hold.
    pub(super) unsupported: u64,
    pub(super) skipped: BTreeMap<Skip, u64>,
    /// Number of keys that the source has evicted since the import started.
    pub(super) evicted: u64,
    collects_expired: bool,
    /// The keys of a server, whose scan may return one twice, and the databases of the cluster that they go to.
    scanned: Option<KeySet>,
    databases: BTreeSet<u8>,
    /// The unsupported keys of this pass, and those that any pass has reported.
    rejected: KeySet,
    reported: KeySet,
    /// The size and an example of each group of unsupported keys that were not named.
    groups: BTreeMap<String, (u64, String)>,
}

impl Findings {
    pub(super) fn at(now: WallTime) -> Findings {
        Findings { now, ..Findings::default() }
    }

    /// Starts to count again, without repeating what has been reported.
    pub(super) fn next_pass(self, pass: Pass, is_scan: bool) -> Findings {
        let Findings { now, evicted, reported, .. } = self;
        let scanned = is_scan.then(KeySet::default);
        let collects_expired = pass == Pass::Check && !is_scan;
        Findings { evicted, collects_expired, scanned, reported, ..Findings::at(now) }
    }

    /// Counts an item, and returns it if it is a new key.
    pub(super) fn add(&mut self, item: Item) -> Option<(Key, Vec<SavedValue>)> {
        match item {
            Item::Skipped(skip) => *self.skipped.entry(skip).or_default() += 1,
            Item::Unsupported { name, group, reason } => self.reject(&name, group, &reason),
            Item::Key(key, values, expiry) => {
                if let Some(scanned) = &mut self.scanned {
                    if !scanned.insert(&key) {
                        return None;
                    }
                    self.databases.extend(Database::of(&key).map(Database::number));
                }
                self.keys += 1;
                self.ignored_expiries += u64::from(expiry == Expiry::Ignored);
                if expiry.time().is_some_and(|time| time <= self.now) {
                    self.expired += 1;
                    self.expired_keys.extend(self.collects_expired.then(|| key.clone()));
                }
                return Some((key, values));
            }
        }
        None
    }

    fn reject(&mut self, name: &str, mut group: String, reason: &str) {
        self.unsupported += u64::from(self.rejected.insert(name));
        if !self.reported.insert(name) {
            return;
        }
        if self.reported.len() <= MAX_NAMED_KEYS {
            print_stderr(&format!("sloop: unsupported: {name}: {reason}"));
            return;
        }
        if self.groups.len() >= MAX_GROUPS && !self.groups.contains_key(&group) {
            "other keys".clone_into(&mut group);
        }
        self.groups.entry(group).or_insert_with(|| (0, format!("{name}: {reason}"))).0 += 1;
    }

    /// Reports what is known only at the end of a pass.
    pub(super) fn finish(&mut self, evicted: u64) {
        for (group, (count, example)) in &self.groups {
            print_stderr(&format!("sloop: unsupported: {count} more {group}, such as {example}"));
        }
        if evicted > self.evicted {
            print_stderr(&format!(
                "sloop: warning: the source is full, and has evicted at least {evicted} keys during the import"
            ));
        }
        self.evicted = evicted;
    }

    /// Returns whether the scan of a server has found this key.
    pub(super) fn has(&self, key: &Key) -> bool {
        self.scanned.as_ref().is_some_and(|scanned| scanned.contains(key))
    }

    /// Returns the keys of the cluster with this prefix that a server lacks. A database that gets none of its keys may
    /// belong to another application, and does not count unless the server is empty.
    pub(super) async fn extra_keys(&self, client: &Client, prefix: &[u8]) -> Result<Vec<Key>, CliError> {
        let mut others = BTreeSet::<u8>::new();
        let is_extra = |key: &Key| match Database::of(key).map(Database::number) {
            Some(number) if self.databases.is_empty() || self.databases.contains(&number) => !self.has(key),
            other => {
                others.extend(other);
                false
            }
        };
        let extra = Box::pin(find_keys(client, prefix, is_extra)).await?;
        for number in others {
            print_stderr(&format!(
                "sloop: note: database {number} gets no key from the source, so its keys in the cluster are neither \
                 compared nor deleted. If an earlier import has left them, run `sloop del --prefix =db{number}/`"
            ));
        }
        Ok(extra)
    }
}
