//! Selects the WAL records that the change feed must report.

use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::merkle::{KeyContent, LeafDelta};
use sloop_wire::types::{WallTime, is_claim};

use super::format::put_key;
use crate::wal::LoggedRecord;
use crate::wal::record::Record;

/// The keys that consecutive records of a WAL have changed.
#[derive(Clone, Debug)]
pub struct CommitKeys {
    pub(super) log: LogId,
    /// The last record.
    pub(super) through: Lsn,
    pub(super) time: WallTime,
    /// The encoded keys.
    pub(super) keys: Vec<u8>,
}

impl CommitKeys {
    /// Collects the keys of a group commit at the cluster time `time`. Omits those that only move, because they are
    /// copied to a new replica or removed from a former one.
    pub fn of_appends(log: LogId, appends: &[Append], time: WallTime) -> CommitKeys {
        let mut keys = Vec::with_capacity(appends.iter().map(|append| 2 + append.key.as_bytes().len()).sum());
        for Append { key, mutation, .. } in appends.iter().filter(|append| !append.is_transfer()) {
            match mutation {
                Mutation::Merge { .. } => report(&mut keys, key.as_bytes()),
                Mutation::Remove { leaf_delta, .. } if may_be_expiry(*leaf_delta) => report(&mut keys, key.as_bytes()),
                Mutation::Ingest(ingest) => ingest.run.entries().iter().for_each(|entry| report(&mut keys, entry.key)),
                _ => {}
            }
        }
        CommitKeys { log, through: appends.last().map_or(Lsn(0), |last| last.lsn), time, keys }
    }

    /// Collects the key of a replayed record, by the same rules.
    pub(super) fn of_record(log: LogId, record: &LoggedRecord, time: WallTime) -> CommitKeys {
        let mut keys = Vec::new();
        match record.raw.decode() {
            _ if record.raw.is_transfer() => {}
            Ok(Record::Versions { key, .. } | Record::Spliced { key, .. }) => report(&mut keys, key.as_bytes()),
            Ok(Record::Drop { key, leaf_delta }) if may_be_expiry(leaf_delta) => report(&mut keys, key.as_bytes()),
            Ok(Record::Ingest { entries, .. }) => entries.iter().for_each(|(key, _)| report(&mut keys, key.as_bytes())),
            _ => {}
        }
        CommitKeys { log, through: record.raw.lsn, time, keys }
    }

    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<CommitKeys>() + self.keys.capacity()
    }
}

/// Appends a key, unless it is hidden from clients.
fn report(keys: &mut Vec<u8>, key: &[u8]) {
    if !is_claim(key) {
        put_key(keys, key);
    }
}

/// Returns whether a removal may be the first sign that values have expired. Tombstones were logged when they arrived.
fn may_be_expiry(removal: LeafDelta) -> bool {
    matches!(removal.before, KeyContent::Expiring | KeyContent::ExpiringFields)
}
