//! The `node` file of a data directory, which holds the node's identity and the clean shutdown marker.
//!
//! ```text
//! cluster u128  context_key u128  data_dir_id u128  partitions u16  salt u64  trees u16
//! boot_count u64  boot_id u64  inode u64
//! is_clean u8  [count u32, then per shard: actor u64, counter u64, last_lsn u64]
//! count u32, actors u64..., oldest first
//! ```

use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_replication::causality::ContextKey;
use sloop_replication::ids::{ClusterVersion, Lsn};
use sloop_store::TreeMap;
use sloop_wire::codec::put_count;
use sloop_wire::types::{ActorId, ClusterId};
use sloop_wire::{DecodeError, Reader};

use super::envelope;
use super::{DataDirError, NewIdentity};

const MAGIC: &[u8; 8] = b"SLOOPNOD";

/// Maximum number of past actors in the file. An older actor is displayed as a number instead of the node's name.
pub(super) const MAX_ACTORS: usize = 4_096;
const MAX_CORES: usize = u16::MAX as usize;

/// The identity of a data directory, as stored in its `node` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The cluster that the node bootstrapped or joined.
    pub cluster: ClusterId,
    /// The key that authenticates the cluster's causal contexts.
    pub context_key: ContextKey,
    /// A random id that distinguishes this directory from any earlier one of the same node.
    pub data_dir_id: u128,
    /// The number of partitions in the ring.
    pub partitions: u16,
    /// Random salt for the assignment of partitions to shards and to LSM trees.
    pub salt: u64,
    /// The number of LSM trees, which the first boot chooses.
    pub(super) trees: u16,
    /// The number of times that the node has started.
    pub boot_count: u64,
    /// The random id of the latest boot.
    pub boot_id: u64,
    /// The directory's inode number, which is used to detect that the directory has been copied.
    pub(super) inode: u64,
    /// Each shard's state at the last shutdown, or `None` if that shutdown was unclean.
    pub(super) clean_shutdown: Option<Vec<ShutdownState>>,
    /// The latest 4,096 actors that have created versions on this node, oldest first.
    pub actors: Vec<ActorId>,
}

/// The state of a shard at a clean shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownState {
    /// The shard's actor.
    pub actor: ActorId,
    /// The counter of the last version that the actor created.
    pub counter: u64,
    /// The last record in the shard's WAL. All records up to it are durable.
    pub last_lsn: Lsn,
}

pub(super) fn new_identity(new: NewIdentity) -> NodeIdentity {
    let NewIdentity { cluster, context_key, data_dir_id, partitions, salt } = new;
    NodeIdentity {
        cluster,
        context_key,
        data_dir_id,
        partitions,
        salt,
        trees: TreeMap::count_for(1),
        boot_count: 0,
        boot_id: 0,
        inode: 0,
        clean_shutdown: None,
        actors: Vec::new(),
    }
}

pub(super) fn encode(identity: &NodeIdentity) -> Bytes {
    envelope::encode(MAGIC, ClusterVersion::FIRST, |out| put_identity(out, identity))
}

fn put_identity(out: &mut BytesMut, identity: &NodeIdentity) {
    out.put_u128_le(identity.cluster.0);
    out.put_u128_le(identity.context_key.secret());
    out.put_u128_le(identity.data_dir_id);
    out.put_u16_le(identity.partitions);
    out.put_u64_le(identity.salt);
    out.put_u16_le(identity.trees);
    out.put_u64_le(identity.boot_count);
    out.put_u64_le(identity.boot_id);
    out.put_u64_le(identity.inode);
    out.put_u8(u8::from(identity.clean_shutdown.is_some()));
    if let Some(shards) = &identity.clean_shutdown {
        put_count(out, shards.len());
        for shard in shards {
            out.put_u64_le(shard.actor.0);
            out.put_u64_le(shard.counter);
            out.put_u64_le(shard.last_lsn.0);
        }
    }
    put_count(out, identity.actors.len());
    for actor in &identity.actors {
        out.put_u64_le(actor.0);
    }
}

pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<NodeIdentity, DataDirError> {
    if !bytes.is_empty() && envelope::split_header(MAGIC, bytes).is_none() {
        let reason = "its file \"node\" was not written by sloop".to_owned();
        return Err(DataDirError::Foreign { path: path.to_owned(), reason });
    }
    let identity = envelope::decode(MAGIC, path, bytes, get_identity)?;
    if !identity.partitions.is_power_of_two() {
        let reason = format!("it has {} partitions, which is not a power of two", identity.partitions);
        return Err(DataDirError::Corrupt { path: path.to_owned(), reason });
    }
    if identity.trees == 0 {
        return Err(DataDirError::Corrupt { path: path.to_owned(), reason: "it has no LSM trees".to_owned() });
    }
    Ok(identity)
}

fn get_identity(from: &mut Reader) -> Result<NodeIdentity, DecodeError> {
    Ok(NodeIdentity {
        cluster: ClusterId(from.u128("cluster")?),
        context_key: ContextKey::new(from.u128("context key")?),
        data_dir_id: from.u128("data directory id")?,
        partitions: from.u16("partitions")?,
        salt: from.u64("salt")?,
        trees: from.u16("trees")?,
        boot_count: from.u64("boot count")?,
        boot_id: from.u64("boot id")?,
        inode: from.u64("inode")?,
        clean_shutdown: match from.u8("clean shutdown")? {
            0 => None,
            _ => {
                let count = from.count("shards", MAX_CORES, 24)?;
                Some((0..count).map(|_| get_shutdown_state(from)).collect::<Result<_, _>>()?)
            }
        },
        actors: {
            let count = from.count("actors", MAX_ACTORS, 8)?;
            (0..count).map(|_| Ok(ActorId(from.u64("actor")?))).collect::<Result<_, DecodeError>>()?
        },
    })
}

fn get_shutdown_state(from: &mut Reader) -> Result<ShutdownState, DecodeError> {
    Ok(ShutdownState {
        actor: ActorId(from.u64("actor")?),
        counter: from.u64("counter")?,
        last_lsn: Lsn(from.u64("last LSN")?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_golden_bytes() {
        let context_key = ContextKey::new(6);
        let new = NewIdentity { cluster: ClusterId(7), context_key, data_dir_id: 8, partitions: 1_024, salt: 9 };
        let mut identity = new_identity(new);
        identity.boot_count = 2;
        identity.clean_shutdown = Some(vec![ShutdownState { actor: ActorId(3), counter: 4, last_lsn: Lsn(5) }]);
        identity.actors = vec![ActorId(3)];
        let golden = "534c4f4f504e4f440100000007000000000000000000000000000000\
                      06000000000000000000000000000000080000000000000000000000\
                      000000000004090000000000000008000200000000000000000000000000000000000000000000000101\
                      000000030000000000000004000000000000000500000000000000010000000300000000000000";
        let bytes = encode(&identity);
        assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), golden);
        assert_eq!(decode(Path::new("node"), &bytes).unwrap(), identity);
    }
}
