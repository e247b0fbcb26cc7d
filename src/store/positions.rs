//! How far each WAL has been flushed, according to the metadata entries of the LSM trees.
//!
//! A flush is atomic only within each tree. Every tree that it touches therefore records its own position in the WAL,
//! except the last one, which records that all trees have the flush. Trees that it does not touch are not written.
//!
//! Facts about the whole store are thus spread over the trees, and the newest entry of any tree applies.

use std::collections::BTreeMap;

use sloop_replication::ids::{LogId, Lsn};
use sloop_wire::Reader;
use sloop_wire::types::{CoreId, WallTime};

use crate::TreeId;
use crate::keyspace::{KeyspaceError, META_PREFIX, decode_value};

const CLOCK: &[u8] = b"clock";
const CLOSED_BELOW: &[u8] = b"closed-below";
const FLUSHED: &[u8] = b"flushed";
const POSITION: &[u8] = b"position";

/// How far each WAL has been flushed to the LSM trees. Recovery skips the records up to these positions.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct FlushedPositions {
    /// The WALs of all boots before this one are completely flushed.
    pub closed_below: u64,
    /// For each shard, the boot number of its newest flushed WAL, and the LSN up to which all trees have its records.
    pub by_shard: BTreeMap<CoreId, (u64, Lsn)>,
    /// The same for the records of a single tree. It exceeds `by_shard` if a flush is incomplete.
    pub by_tree: BTreeMap<(CoreId, TreeId), (u64, Lsn)>,
    /// The last saved time of the garbage collection clock, after a sequence number. The clock can go backwards, so the
    /// time itself does not show which entry is the newest.
    pub(crate) clock: Option<(u64, WallTime)>,
}

impl FlushedPositions {
    /// Adds an entry that `tree` stores under [`META_PREFIX`]. Entries with unknown names are ignored.
    ///
    /// # Errors
    /// Returns [`KeyspaceError::Value`] if the value cannot be decoded.
    pub fn decode_entry(&mut self, tree: TreeId, key: &[u8], value: &[u8]) -> Result<(), KeyspaceError> {
        let Some(name) = key.strip_prefix(&META_PREFIX) else { return Ok(()) };
        let get_position = |from: &mut Reader| Ok((from.u64("boot")?, Lsn(from.u64("position")?)));
        let shard_after = |prefix: &[u8]| Some(CoreId(u16::from_be_bytes(name.strip_prefix(prefix)?.try_into().ok()?)));
        if name == CLOCK {
            let clock = decode_value(key, value, |from| Ok((from.u64("sequence")?, WallTime(from.u64("clock")?))))?;
            self.clock = self.clock.max(Some(clock));
        } else if name == CLOSED_BELOW {
            self.closed_below = self.closed_below.max(decode_value(key, value, |from| from.u64("closed below"))?);
        } else if let Some(shard) = shard_after(FLUSHED) {
            advance(&mut self.by_shard, shard, decode_value(key, value, get_position)?);
        } else if let Some(shard) = shard_after(POSITION) {
            advance(&mut self.by_tree, (shard, tree), decode_value(key, value, get_position)?);
        }
        Ok(())
    }

    /// Encodes the positions of `tree` and those of the whole store as keys and values, in ascending order.
    pub fn entries(&self, tree: TreeId) -> Vec<(Vec<u8>, Vec<u8>)> {
        let entry = |name: &[u8], suffix: &[u8], fields: &[u64]| -> (Vec<u8>, Vec<u8>) {
            ([&META_PREFIX[..], name, suffix].concat(), fields.iter().flat_map(|field| field.to_le_bytes()).collect())
        };
        let mut entries = Vec::new();
        entries.extend(self.clock.map(|(sequence, time)| entry(CLOCK, b"", &[sequence, time.0])));
        entries.extend((self.closed_below > 0).then(|| entry(CLOSED_BELOW, b"", &[self.closed_below])));
        for (shard, (start, lsn)) in &self.by_shard {
            entries.push(entry(FLUSHED, &shard.0.to_be_bytes(), &[*start, lsn.0]));
        }
        for ((shard, _), (start, lsn)) in self.by_tree.iter().filter(|((_, other), _)| *other == tree) {
            entries.push(entry(POSITION, &shard.0.to_be_bytes(), &[*start, lsn.0]));
        }
        entries
    }

    /// Advances each position that is older than in `other`.
    pub fn merge(&mut self, other: &FlushedPositions) {
        self.closed_below = self.closed_below.max(other.closed_below);
        self.clock = self.clock.max(other.clock);
        for (shard, position) in &other.by_shard {
            advance(&mut self.by_shard, *shard, *position);
        }
        for (key, position) in &other.by_tree {
            advance(&mut self.by_tree, *key, *position);
        }
    }

    /// Returns the last saved time of the garbage collection clock.
    pub fn clock(&self) -> Option<WallTime> {
        self.clock.map(|(_, time)| time)
    }

    /// Returns whether `log` is completely flushed.
    pub fn is_closed(&self, log: LogId) -> bool {
        log.start < self.closed_below
    }

    /// Returns the LSN up to which all trees have the records of `log`, or 0 if no flush has completed.
    pub fn position(&self, log: LogId) -> Lsn {
        match self.by_shard.get(&log.core) {
            Some((start, position)) if *start == log.start => *position,
            _ => Lsn(0),
        }
    }

    /// Returns the trees that have records of `log` beyond [`FlushedPositions::position`], because a flush is
    /// incomplete, each with its own position.
    pub fn trees_ahead(&self, log: LogId) -> BTreeMap<TreeId, Lsn> {
        let flushed = self.position(log);
        let trees = self.by_tree.range((log.core, TreeId(0))..=(log.core, TreeId(u16::MAX)));
        let ahead = trees.filter(|(_, (start, lsn))| *start == log.start && *lsn > flushed);
        ahead.map(|((_, tree), (_, lsn))| (*tree, *lsn)).collect()
    }
}

fn advance<K: Ord>(positions: &mut BTreeMap<K, (u64, Lsn)>, key: K, position: (u64, Lsn)) {
    let known = positions.entry(key).or_insert(position);
    *known = position.max(*known);
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: CoreId = CoreId(258);

    fn positions(start: u64, flushed: u64, own: u64, clock: (u64, u64)) -> FlushedPositions {
        FlushedPositions {
            closed_below: start,
            by_shard: [(SHARD, (start, Lsn(flushed)))].into(),
            by_tree: [((SHARD, TreeId(1)), (start, Lsn(own)))].into(),
            clock: Some((clock.0, WallTime(clock.1))),
        }
    }

    #[test]
    fn entries_match_golden_bytes() {
        let entries = positions(4, 5, 6, (2, 3)).entries(TreeId(1));
        let found: Vec<_> =
            entries.iter().map(|(key, value)| format!("{} {}", key.escape_ascii(), hex::encode(value))).collect();
        let expected = [
            "mclock 02000000000000000300000000000000",
            "mclosed-below 0400000000000000",
            r"mflushed\x01\x02 04000000000000000500000000000000",
            r"mposition\x01\x02 04000000000000000600000000000000",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn newest_entry_of_any_tree_applies() {
        let newest = positions(4, 5, 6, (2, 100));
        let mut decoded = FlushedPositions::default();
        for (tree, stored) in [(TreeId(1), &newest), (TreeId(2), &positions(3, 9, 9, (1, 900)))] {
            for (key, value) in stored.entries(tree) {
                decoded.decode_entry(tree, &key, &value).unwrap();
            }
        }
        decoded.decode_entry(TreeId(1), b"mother-name", &[1, 2, 3]).unwrap();
        assert_eq!((&decoded, decoded.clock()), (&newest, Some(WallTime(100))));
        assert!(decoded.decode_entry(TreeId(1), b"mclosed-below", &[1]).is_err());
    }

    #[test]
    fn position_applies_only_to_its_own_log() {
        let log = |start| LogId { start, core: SHARD };
        let incomplete = positions(4, 5, 6, (0, 0));
        assert!(incomplete.is_closed(log(3)) && !incomplete.is_closed(log(4)));
        assert_eq!(
            (incomplete.position(log(4)), incomplete.trees_ahead(log(4))),
            (Lsn(5), [(TreeId(1), Lsn(6))].into())
        );
        for other in [log(5), LogId { start: 4, core: CoreId(0) }] {
            assert_eq!((incomplete.position(other), incomplete.trees_ahead(other).len()), (Lsn(0), 0));
        }
        assert_eq!(positions(4, 6, 6, (0, 0)).trees_ahead(log(4)).len(), 0);
    }
}
