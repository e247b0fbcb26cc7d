//! The encoding of keys and values in an LSM tree. All kinds share one keyspace, so that they change atomically.
//!
//! ```text
//! key                                                                    value
//! 'h', node u64, partition u16, leaf u8, key                             counted u8, 0 or 1
//! 'k', partition u16, leaf u8, key                                       versions, or their head (codec::versions)
//! 'm', name                                                              by name:
//!      "clock"                                                           sequence u64, time of garbage collection u64
//!      "closed-below"                                                    boot u64
//!      "complete"                                                        generation u64 of a rebuilt tree
//!      "flushed", shard u16                                              boot u64, LSN u64
//!      "position", shard u16                                             boot u64, LSN u64
//! 'o', boot u64, shard u16, LSN u64                                      dedup block, per operation: partition u16,
//!                                                                        key hash u64, id u64, logical time u64, dot
//! 'p', partition u16                                                     acceptor record (codec::versions)
//! 't', partition u16                                                     keys u64, tombstones u64, expiring u64,
//!                                                                        bytes u64, 64 x u64, leaves of the registers
//! 'v', partition u16, leaf u8, key                                       versions, if the 'k' entry is a head
//! 'x', partition u16, queue u8, deletion time u64, key                   digest of the key's versions u64
//! ```
//! Integers in keys are big-endian, so that the tree sorts them correctly. Integers in values are little-endian.

use sloop_replication::causality::deletion::{Deletion, GcQueue, QueuePosition};
use sloop_replication::causality::encoding::{get_acceptor, put_acceptor};
use sloop_replication::causality::{AcceptorRecord, OperationHash, Replacement, VersionSet};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::Hint;
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafIndex, MerkleTree, PartitionSummary, RegisterLeaves, key_digest};
use sloop_replication::{KeyHash, ReplacedOperation};
use sloop_wire::codec::get_dot;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key, NodeId, WallTime};
use sloop_wire::{DecodeError, Reader};

use crate::dedup::{BlockId, DedupBlock};

const HINT: u8 = b'h';
const DATA: u8 = b'k';
const META: u8 = b'm';
const DEDUP: u8 = b'o';
const ACCEPTOR: u8 = b'p';
const MERKLE: u8 = b't';
const VALUES: u8 = b'v';
const QUEUE: u8 = b'x';

/// The prefix of all hints.
pub const HINT_PREFIX: [u8; 1] = [HINT];
/// The prefix of all user data.
pub const DATA_PREFIX: [u8; 1] = [DATA];
/// The prefix of the metadata entries, which [`FlushedPositions`](crate::FlushedPositions) reads.
pub const META_PREFIX: [u8; 1] = [META];
/// The prefix of all dedup blocks.
pub const DEDUP_PREFIX: [u8; 1] = [DEDUP];
/// The prefix of all acceptor records.
pub const ACCEPTOR_PREFIX: [u8; 1] = [ACCEPTOR];
/// The prefix of all Merkle trees.
pub const MERKLE_PREFIX: [u8; 1] = [MERKLE];
/// The prefix of the complete versions of all large keys, whose entries under [`DATA_PREFIX`] are only heads.
pub const VALUES_PREFIX: [u8; 1] = [VALUES];
/// The prefix of all garbage collection queues.
pub const QUEUE_PREFIX: [u8; 1] = [QUEUE];

/// A key together with its place in the ring. Sorts like the LSM tree: by partition, then by Merkle leaf, then by key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionKey {
    /// The key's partition.
    pub partition: Partition,
    /// The key's leaf in the partition's Merkle tree.
    pub leaf: LeafIndex,
    /// The key.
    pub key: Key,
}

/// An LSM entry that cannot be decoded, because it is corrupt or was written by another program.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyspaceError {
    /// The key has an unknown format.
    #[error("the store holds an unknown key: {}", describe_key(.0))]
    Key(Vec<u8>),
    /// The value cannot be decoded.
    #[error("the store holds a value that cannot be decoded, under the key {}: {cause}", describe_key(.key))]
    Value {
        /// The entry's key.
        key: Vec<u8>,
        /// The decoding error.
        cause: DecodeError,
    },
}

/// Describes a key of the LSM tree by its first three bytes and its length. The rest may be a client's secret.
fn describe_key(key: &[u8]) -> String {
    format!("\"{}\"... ({} bytes)", key[..key.len().min(3)].escape_ascii(), key.len())
}

impl PartitionKey {
    /// Pairs a key with its partition and leaf in `ring`.
    pub fn of(ring: Ring, key: &Key) -> PartitionKey {
        PartitionKey { partition: ring.partition(key), leaf: LeafIndex::of(ring, key), key: key.clone() }
    }

    /// Returns the LSM key under which the key's versions are stored.
    pub fn data_key(&self) -> Vec<u8> {
        data_key(self.partition, self.leaf, self.key.as_bytes())
    }

    /// Decodes the result of [`PartitionKey::data_key`].
    ///
    /// # Errors
    /// Returns [`KeyspaceError::Key`] for any other LSM key.
    pub fn from_data_key(key: &[u8]) -> Result<PartitionKey, KeyspaceError> {
        key.strip_prefix(&[DATA]).and_then(PartitionKey::parse).ok_or_else(|| KeyspaceError::Key(key.to_vec()))
    }

    /// Decodes the result of [`put_partition_key`].
    fn parse(bytes: &[u8]) -> Option<PartitionKey> {
        let [high, low, leaf, name @ ..] = bytes else { return None };
        let partition = Partition(u16::from_be_bytes([*high, *low]));
        let key = Key::new(name).ok()?;
        (usize::from(*leaf) < LEAVES_PER_TREE).then_some(PartitionKey { partition, leaf: LeafIndex(*leaf), key })
    }
}

/// Returns the prefix of the user data of a partition.
pub fn data_prefix(partition: Partition) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [DATA, high, low]
}

/// Returns the LSM key for a user key, or the start of the range of a leaf's user keys with a prefix.
pub fn data_key(partition: Partition, leaf: LeafIndex, prefix: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(4 + prefix.len());
    put_data_key(&mut key, partition, leaf, prefix);
    key
}

/// Returns the LSM key of a large key's complete versions, given that of its head. This also converts prefixes.
pub fn values_key(data_key: &[u8]) -> Vec<u8> {
    let mut key = data_key.to_vec();
    key[0] = VALUES;
    key
}

/// Appends the LSM key for a user key to `out`.
pub fn put_data_key(out: &mut Vec<u8>, partition: Partition, leaf: LeafIndex, name: &[u8]) {
    out.push(DATA);
    put_partition_key(out, partition, leaf, name);
}

fn put_partition_key(out: &mut Vec<u8>, partition: Partition, leaf: LeafIndex, name: &[u8]) {
    out.extend_from_slice(&partition.0.to_be_bytes());
    out.push(leaf.0);
    out.extend_from_slice(name);
}

/// Returns the LSM key of a hint. Hints sort by target node, so that those for one node are adjacent.
pub fn hint_key(partition_key: &PartitionKey, target: NodeId) -> Vec<u8> {
    let name = partition_key.key.as_bytes();
    let mut key = Vec::with_capacity(12 + name.len());
    key.push(HINT);
    key.extend_from_slice(&target.0.to_be_bytes());
    put_partition_key(&mut key, partition_key.partition, partition_key.leaf, name);
    key
}

/// Decodes a hint and its key.
///
/// # Errors
/// Fails if the entry is not a valid hint.
pub fn decode_hint(key: &[u8], value: &[u8]) -> Result<(PartitionKey, Hint), KeyspaceError> {
    let (partition_key, target) = parse_hint_key(key).ok_or_else(|| KeyspaceError::Key(key.to_vec()))?;
    let counted = decode_value(key, value, |from| from.flag("counted"))?;
    Ok((partition_key, Hint { target, counted }))
}

/// Decodes the whole value of the entry `key` with `get`.
pub(crate) fn decode_value<T>(
    key: &[u8],
    value: &[u8],
    get: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, KeyspaceError> {
    let mut reader = Reader::new(value);
    let decoded = get(&mut reader).and_then(|decoded| reader.finish().map(|()| decoded));
    decoded.map_err(|cause| KeyspaceError::Value { key: key.to_vec(), cause })
}

fn parse_hint_key(key: &[u8]) -> Option<(PartitionKey, NodeId)> {
    let (target, rest) = key.strip_prefix(&[HINT])?.split_first_chunk()?;
    Some((PartitionKey::parse(rest)?, NodeId(u64::from_be_bytes(*target))))
}

/// Returns the partition in the result of [`hint_key`].
pub(crate) fn hint_partition(key: &[u8]) -> Partition {
    Partition(u16::from_be_bytes([key[9], key[10]]))
}

/// Encoded size of one operation in a dedup block, in bytes.
pub(crate) const OPERATION_ENTRY_BYTES: usize = 42;

/// Returns the LSM key of a dedup block.
pub fn dedup_block_key(BlockId { log, lsn }: BlockId) -> Vec<u8> {
    [&[DEDUP][..], &log.start.to_be_bytes(), &log.core.0.to_be_bytes(), &lsn.0.to_be_bytes()].concat()
}

/// Appends a replaced operation to an encoded dedup block.
pub fn put_operation(out: &mut Vec<u8>, ReplacedOperation { partition, key, replacement }: &ReplacedOperation) {
    let Replacement { operation, logical_time, by } = replacement;
    out.extend_from_slice(&partition.0.to_le_bytes());
    let fields = [key.0, operation.0, *logical_time, by.actor.0, by.counter];
    out.extend_from_slice(fields.map(u64::to_le_bytes).as_flattened());
}

/// Returns the partition of an operation that [`put_operation`] has encoded.
pub(crate) fn operation_partition(operation: &[u8; OPERATION_ENTRY_BYTES]) -> Partition {
    Partition(u16::from_le_bytes([operation[0], operation[1]]))
}

/// Decodes a dedup block.
///
/// # Errors
/// Fails if the entry is not a valid dedup block.
pub fn decode_dedup_block(key: &[u8], value: &[u8]) -> Result<DedupBlock, KeyspaceError> {
    let id = decode_block_id(key)?;
    let operations = value.chunks(OPERATION_ENTRY_BYTES).map(|entry| decode_value(key, entry, get_operation));
    Ok(DedupBlock { id, operations: operations.collect::<Result<_, _>>()? })
}

/// Decodes the LSM key of a dedup block.
///
/// # Errors
/// Returns [`KeyspaceError::Key`] for any other LSM key.
pub fn decode_block_id(key: &[u8]) -> Result<BlockId, KeyspaceError> {
    parse_block_id(key).ok_or_else(|| KeyspaceError::Key(key.to_vec()))
}

fn get_operation(from: &mut Reader) -> Result<ReplacedOperation, DecodeError> {
    let partition = Partition(from.u16("partition")?);
    let key = KeyHash(from.u64("key hash")?);
    let operation = OperationHash(from.u64("operation")?);
    let replacement = Replacement { operation, logical_time: from.u64("logical time")?, by: get_dot(from)? };
    Ok(ReplacedOperation { partition, key, replacement })
}

fn parse_block_id(key: &[u8]) -> Option<BlockId> {
    let (start, rest) = key.strip_prefix(&[DEDUP])?.split_first_chunk()?;
    let (core, lsn) = rest.split_first_chunk()?;
    let log = LogId { start: u64::from_be_bytes(*start), core: CoreId(u16::from_be_bytes(*core)) };
    Some(BlockId { log, lsn: Lsn(u64::from_be_bytes(lsn.try_into().ok()?)) })
}

/// Returns the LSM key of a partition's acceptor record.
pub fn acceptor_key(partition: Partition) -> Vec<u8> {
    [&[ACCEPTOR][..], &partition.0.to_be_bytes()].concat()
}

/// Encodes an acceptor record as an LSM value.
pub(crate) fn encode_acceptor(record: AcceptorRecord) -> Vec<u8> {
    let mut value = Vec::new();
    put_acceptor(&mut value, record);
    value
}

/// Decodes an acceptor record and its partition.
///
/// # Errors
/// Fails if the entry is not a valid acceptor record.
pub fn decode_acceptor(key: &[u8], value: &[u8]) -> Result<(Partition, AcceptorRecord), KeyspaceError> {
    let [ACCEPTOR, high, low] = key else {
        return Err(KeyspaceError::Key(key.to_vec()));
    };
    Ok((Partition(u16::from_be_bytes([*high, *low])), decode_value(key, value, get_acceptor)?))
}

/// Encodes a partition's Merkle tree as an LSM key and value.
pub fn merkle_entry(partition: Partition, tree: &MerkleTree) -> (Vec<u8>, Vec<u8>) {
    let summary = tree.summary();
    let parts = [summary.keys, summary.tombstones, summary.expiring, summary.bytes].into_iter().chain(*tree.leaves());
    // Claims exist only from cluster version 6, so an older release never meets their count.
    let claims = (summary.claims > 0).then_some(summary.claims);
    (merkle_key(partition), parts.chain(tree.registers().encode()).chain(claims).flat_map(u64::to_le_bytes).collect())
}

/// Returns the LSM key of a partition's Merkle tree.
pub fn merkle_key(partition: Partition) -> Vec<u8> {
    [&[MERKLE][..], &partition.0.to_be_bytes()].concat()
}

/// Decodes a Merkle tree and its partition.
///
/// # Errors
/// Fails if the entry is not a valid Merkle tree.
pub fn decode_merkle_tree(key: &[u8], value: &[u8]) -> Result<(Partition, MerkleTree), KeyspaceError> {
    let [MERKLE, high, low] = key else {
        return Err(KeyspaceError::Key(key.to_vec()));
    };
    let tree = decode_value(key, value, get_merkle_tree)?;
    Ok((Partition(u16::from_be_bytes([*high, *low])), tree))
}

fn get_merkle_tree(from: &mut Reader) -> Result<MerkleTree, DecodeError> {
    let keys = from.u64("keys")?;
    let tombstones = from.u64("tombstones")?;
    let expiring = from.u64("expiring keys")?;
    let bytes = from.u64("bytes")?;
    let mut leaves = [0; LEAVES_PER_TREE];
    for leaf in &mut leaves {
        *leaf = from.u64("leaf")?;
    }
    let registers = RegisterLeaves::decode(from)?;
    let claims = if from.remaining() == 0 { 0 } else { from.u64("claims")? };
    let summary = PartitionSummary { root: 0, keys, claims, tombstones, expiring, bytes };
    Ok(MerkleTree::from_parts(summary, leaves, registers))
}

/// Returns the prefix of a partition's garbage collection queues.
pub fn queue_prefix(partition: Partition) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [QUEUE, high, low]
}

/// Returns the prefixes of a partition's data, its acceptor record, and all entries that are derived from its data.
pub fn partition_prefixes(partition: Partition) -> [[u8; 3]; 5] {
    let [high, low] = partition.0.to_be_bytes();
    [DATA, ACCEPTOR, MERKLE, VALUES, QUEUE].map(|kind| [kind, high, low])
}

/// Returns the LSM key of a garbage collection queue entry.
pub fn queue_key(partition: Partition, queue: GcQueue, position: &QueuePosition) -> Vec<u8> {
    let [high, low] = partition.0.to_be_bytes();
    [&[QUEUE, high, low, queue as u8][..], &position.time.0.to_be_bytes(), position.key.as_bytes()].concat()
}

/// Returns the exclusive upper bound of a garbage collection queue's LSM keys.
pub fn queue_end_key(partition: Partition, queue: GcQueue) -> Vec<u8> {
    let [high, low] = partition.0.to_be_bytes();
    vec![QUEUE, high, low, queue as u8 + 1]
}

/// Encodes the value of a garbage collection queue entry: the digest of the key's versions.
pub fn queue_value(digest: u64) -> [u8; 8] {
    digest.to_le_bytes()
}

/// Returns a key's garbage collection queue entry, or `None` if the key has a value that never expires.
pub fn queue_entry(partition_key: &PartitionKey, versions: &VersionSet) -> Option<(Vec<u8>, [u8; 8])> {
    let Deletion { queue, time } = Deletion::of(versions)?;
    let position = QueuePosition { time, key: partition_key.key.clone() };
    Some((queue_key(partition_key.partition, queue, &position), queue_value(key_digest(&partition_key.key, versions))))
}

/// Decodes a garbage collection queue entry into its position and digest.
///
/// # Errors
/// Fails if the entry is not a valid queue entry.
pub fn decode_queue_entry(key: &[u8], value: &[u8]) -> Result<(QueuePosition, u64), KeyspaceError> {
    let position = parse_queue_key(key).ok_or_else(|| KeyspaceError::Key(key.to_vec()))?;
    Ok((position, decode_value(key, value, |from| from.u64("digest"))?))
}

fn parse_queue_key(key: &[u8]) -> Option<QueuePosition> {
    let [QUEUE, _, _, _, rest @ ..] = key else {
        return None;
    };
    let (time, name) = rest.split_first_chunk()?;
    Some(QueuePosition { time: WallTime(u64::from_be_bytes(*time)), key: Key::new(name).ok()? })
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot};

    use super::*;

    const BLOCK: BlockId = BlockId { log: LogId { start: 4, core: CoreId(258) }, lsn: Lsn(5) };

    fn key_in(partition: u16, key: &'static str) -> PartitionKey {
        PartitionKey { partition: Partition(partition), leaf: LeafIndex(5), key: Key::new(key).unwrap() }
    }

    #[test]
    fn data_keys_sort_like_partition_keys() {
        let next_leaf = PartitionKey { leaf: LeafIndex(6), ..key_in(1, "a") };
        let keys = [key_in(0, "b"), key_in(1, "a"), key_in(1, "aa"), key_in(1, "b"), next_leaf, key_in(256, "a")];
        assert!(keys.is_sorted());
        assert!(keys.iter().map(PartitionKey::data_key).is_sorted());
    }

    #[test]
    fn keys_match_golden_bytes() {
        assert_eq!(key_in(258, "cart").data_key(), b"k\x01\x02\x05cart");
        assert_eq!(dedup_block_key(BLOCK), b"o\0\0\0\0\0\0\0\x04\x01\x02\0\0\0\0\0\0\0\x05");
        assert_eq!(KeyHash::of(&key_in(258, "cart").key), KeyHash(895_353_130_889_249_712));
        assert_eq!(hint_key(&key_in(258, "cart"), NodeId(7)), b"h\0\0\0\0\0\0\0\x07\x01\x02\x05cart");
        let position = QueuePosition { time: WallTime(0x0304), key: Key::new("cart").unwrap() };
        assert_eq!(queue_key(Partition(258), GcQueue::Tombstones, &position), b"x\x01\x02\x01\0\0\0\0\0\0\x03\x04cart");
    }

    #[test]
    fn data_key_round_trips_and_rejects_invalid() {
        assert_eq!(PartitionKey::from_data_key(&key_in(258, "cart").data_key()), Ok(key_in(258, "cart")));
        for invalid in [&b""[..], b"k\x01", b"k\x01\x02\x05", b"k\x01\x02\x40a", b"x\x01\x02\x05a"] {
            assert_eq!(PartitionKey::from_data_key(invalid), Err(KeyspaceError::Key(invalid.to_vec())));
        }
    }

    #[test]
    fn dedup_block_round_trips_and_rejects_invalid() {
        let by = Dot { actor: ActorId(1), counter: 2 };
        let replacement = Replacement { operation: OperationHash(7), logical_time: 5, by };
        let operations = [1, 2].map(|n| ReplacedOperation { partition: Partition(258), key: KeyHash(n), replacement });
        let key = dedup_block_key(BLOCK);
        let mut value = Vec::new();
        for operation in &operations {
            put_operation(&mut value, operation);
        }

        assert_eq!(decode_dedup_block(&key, &value), Ok(DedupBlock { id: BLOCK, operations: operations.into() }));
        assert!(matches!(decode_dedup_block(&key, &value[1..]), Err(KeyspaceError::Value { .. })));
        assert!(matches!(decode_dedup_block(&key[..18], &value), Err(KeyspaceError::Key(_))));
    }

    #[test]
    fn hint_round_trips_and_rejects_invalid() {
        let target = NodeId(u64::MAX - 1);
        let key = hint_key(&key_in(258, "cart"), target);
        for counted in [false, true] {
            assert_eq!(decode_hint(&key, &[counted.into()]), Ok((key_in(258, "cart"), Hint { target, counted })));
        }
        for invalid in [&b""[..], &[2], &[1, 0]] {
            assert!(matches!(decode_hint(&key, invalid), Err(KeyspaceError::Value { .. })), "{invalid:?}");
        }
        for invalid in [&key[..12], &key[1..], b"h", b"h\0\0\0\0\0\0\0\x07\x01"] {
            assert_eq!(decode_hint(invalid, &[1]), Err(KeyspaceError::Key(invalid.to_vec())));
        }
    }

    #[test]
    fn merkle_tree_round_trips_and_rejects_invalid() {
        let mut leaves = [0; LEAVES_PER_TREE];
        leaves[1] = 0x0102;
        let summary = PartitionSummary { root: 0, keys: 3, claims: 0, tombstones: 2, expiring: 1, bytes: 1 << 40 };
        let mut registers = RegisterLeaves::default();
        registers.toggle(LeafIndex(1), 0x0102);
        let tree = MerkleTree::from_parts(summary, leaves, registers);
        let (key, value) = merkle_entry(Partition(258), &tree);
        assert_eq!((&key[..], value.len()), (&b"t\x01\x02"[..], 32 + 8 * LEAVES_PER_TREE + 16));
        let counts = "0300000000000000 0200000000000000 0100000000000000 0000000000010000";
        assert_eq!(hex::encode(&value[..32]), counts.replace(' ', ""));
        assert_eq!(hex::encode(&value[32..48]), "00000000000000000201000000000000");
        assert_eq!(hex::encode(&value[value.len() - 16..]), "02000000000000000201000000000000");

        let claimed = PartitionSummary { claims: 1, ..summary };
        let claimed = MerkleTree::from_parts(claimed, leaves, tree.registers().clone());
        let (_, longer) = merkle_entry(Partition(258), &claimed);
        assert_eq!(longer, [&value[..], &1_u64.to_le_bytes()].concat());
        assert_eq!(decode_merkle_tree(&key, &longer), Ok((Partition(258), claimed)));

        assert_eq!(decode_merkle_tree(&key, &value), Ok((Partition(258), tree)));
        assert!(matches!(decode_merkle_tree(&key, &value[1..]), Err(KeyspaceError::Value { .. })));
        assert!(matches!(decode_merkle_tree(&key[1..], &value), Err(KeyspaceError::Key(_))));
    }
}
