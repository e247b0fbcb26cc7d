//! The acceptor records of a shard's partitions, which are all kept in memory.
//!
//! A record is never removed, not even when the node stops replicating its partition. It takes 40 bytes, and a promise
//! or a floor that is higher than necessary is always safe.

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use crate::causality::AcceptorRecord;
use crate::ids::Lsn;
use crate::io::{Append, Effect, Mutation};
use crate::state::ShardState;

impl ShardState {
    /// Returns the newest acceptor record of a partition, which may not be durable yet.
    pub(crate) fn acceptor(&self, partition: Partition) -> AcceptorRecord {
        self.acceptor_records.get(&partition).map_or_else(AcceptorRecord::default, |(record, _)| *record)
    }

    /// Returns whether the newest acceptor record of a partition is durable.
    pub(crate) fn is_acceptor_durable(&self, partition: Partition) -> bool {
        self.acceptor_records.get(&partition).is_none_or(|(_, lsn)| self.is_durable(*lsn))
    }

    /// Raises a partition's acceptor record to at least `record`. Returns the LSN that makes the result durable, even
    /// if it has not changed. After a WAL failure, a change never becomes durable.
    pub(crate) fn raise_acceptor(&mut self, partition: Partition, record: AcceptorRecord) -> Lsn {
        let (current, lsn) = self.acceptor_records.get(&partition).copied().unwrap_or_default();
        let raised = current.join(record);
        if raised == current { lsn } else { self.append_acceptor(partition, raised) }
    }

    /// Stores a partition's acceptor record again, because a rebuild of its LSM tree may have dropped it.
    pub(crate) fn rewrite_acceptor(&mut self, partition: Partition) {
        let record = self.acceptor(partition);
        if record != AcceptorRecord::default() {
            self.append_acceptor(partition, record);
        }
    }

    fn append_acceptor(&mut self, partition: Partition, record: AcceptorRecord) -> Lsn {
        assert_eq!(self.acceptor(partition).join(record), record, "an acceptor record only ever rises");
        let mut lsn = Lsn(u64::MAX);
        if !self.wal_failed {
            lsn = self.allocate_lsn();
            let key = Key::new("=").expect("one byte is a valid key");
            self.effects.push(Effect::Append(Append { lsn, key, mutation: Mutation::Acceptor(partition, record) }));
        }
        self.acceptor_records.insert(partition, (record, lsn));
        lsn
    }
}
