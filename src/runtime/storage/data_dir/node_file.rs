//! The file `node` of a data directory: the identity of the node.
//!
//! ```text
//! node:  "SLOOPNOD"  format u32  cluster u128  context key u128  incarnation u128  partitions u16  salt u64
//!        starts u64  stamp u64  place u64  clean u8  [count u32, (actor, counter, last record: u64) by core]
//!        count u32, actors u64, the oldest first   crc32c u32 over all before it
//! ```

use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_protocol::causality::ContextKey;
use sloop_protocol::ids::Lsn;
use sloop_wire::codec::put_count;
use sloop_wire::types::{ActorId, ClusterId};
use sloop_wire::{DecodeError, Reader};

use super::{DataDirError, NewIdentity};

const MAGIC: &[u8; 8] = b"SLOOPNOD";

/// Format of the data directory. A later format is refused by older versions of sloop.
pub const FORMAT: u32 = 7;

/// Actors that the file `node` remembers. An older actor is shown as a number, and has no other effect.
pub(super) const MAX_ACTORS: usize = 4_096;
const MAX_CORES: usize = u16::MAX as usize;

/// Identity of a data directory: the content of its file `node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Cluster that the node founded or joined.
    pub cluster: ClusterId,
    /// Key with which that cluster authenticates contexts.
    pub context_key: ContextKey,
    /// 128 random bits that identify this directory.
    pub data_dir_id: u128,
    /// Number of partitions of the cluster's ring.
    pub partitions: u16,
    /// Random number that spreads the partitions over the cores.
    pub salt: u64,
    /// Number of starts.
    pub boot_count: u64,
    /// Random bits of the last start.
    pub boot_id: u64,
    /// Inode of the directory. A copy of the directory has another inode.
    pub(super) inode: u64,
    /// State of each core at the last stop; `None` if that stop was not clean.
    pub(super) clean_shutdown: Option<Vec<ShutdownState>>,
    /// Actors that created versions here, the oldest first. Only the newest 4,096 are remembered.
    pub actors: Vec<ActorId>,
}

/// State of a core after a clean stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownState {
    /// Actor of the core.
    pub actor: ActorId,
    /// Counter of the last version that this actor created.
    pub counter: u64,
    /// Last record of the core's log. All records up to this one are durable.
    pub last_lsn: Lsn,
}

pub(super) fn new_identity(founding: NewIdentity) -> NodeIdentity {
    let NewIdentity { cluster, context_key, data_dir_id: incarnation, partitions, salt } = founding;
    NodeIdentity {
        cluster,
        context_key,
        data_dir_id: incarnation,
        partitions,
        salt,
        boot_count: 0,
        boot_id: 0,
        inode: 0,
        clean_shutdown: None,
        actors: Vec::new(),
    }
}

pub(super) fn encode(identity: &NodeIdentity) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(MAGIC);
    out.put_u32_le(FORMAT);
    out.put_u128_le(identity.cluster.0);
    out.put_u128_le(identity.context_key.secret());
    out.put_u128_le(identity.data_dir_id);
    out.put_u16_le(identity.partitions);
    out.put_u64_le(identity.salt);
    out.put_u64_le(identity.boot_count);
    out.put_u64_le(identity.boot_id);
    out.put_u64_le(identity.inode);
    out.put_u8(u8::from(identity.clean_shutdown.is_some()));
    if let Some(clean) = &identity.clean_shutdown {
        put_count(&mut out, clean.len());
        for left in clean {
            out.put_u64_le(left.actor.0);
            out.put_u64_le(left.counter);
            out.put_u64_le(left.last_lsn.0);
        }
    }
    put_count(&mut out, identity.actors.len());
    identity.actors.iter().for_each(|actor| out.put_u64_le(actor.0));
    out.put_u32_le(crc32c::crc32c(&out));
    out.freeze()
}

pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<NodeIdentity, DataDirError> {
    let foreign = |reason: &str| DataDirError::Foreign { path: path.to_owned(), reason: reason.to_owned() };
    let damaged = |reason: String| DataDirError::Corrupt { path: path.to_owned(), reason };
    if bytes.len() < 16 || !bytes.starts_with(MAGIC) {
        return Err(foreign("its file \"node\" was not written by sloop"));
    }
    let found = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    if found != FORMAT {
        return Err(DataDirError::Format { path: path.to_owned(), found, known: FORMAT });
    }
    let (body, crc) = bytes.split_last_chunk::<4>().expect("it has 16 bytes at least");
    if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
        return Err(damaged("its checksum does not match".to_owned()));
    }
    let identity = read(&body[12..]).map_err(|error| damaged(error.to_string()))?;
    if identity.partitions.is_power_of_two() {
        Ok(identity)
    } else {
        Err(damaged(format!("it has {} partitions, which is no power of two", identity.partitions)))
    }
}

fn read(body: &[u8]) -> Result<NodeIdentity, DecodeError> {
    let mut from = Reader::new(body);
    let identity = NodeIdentity {
        cluster: ClusterId(from.u128("cluster")?),
        context_key: ContextKey::new(from.u128("context key")?),
        data_dir_id: from.u128("incarnation")?,
        partitions: from.u16("partitions")?,
        salt: from.u64("salt")?,
        boot_count: from.u64("starts")?,
        boot_id: from.u64("stamp")?,
        inode: from.u64("place")?,
        clean_shutdown: match from.u8("clean")? {
            0 => None,
            _ => {
                let count = from.count("cores", MAX_CORES, 24)?;
                let core = |from: &mut Reader| {
                    let (actor, counter) = (ActorId(from.u64("actor")?), from.u64("counter")?);
                    Ok(ShutdownState { actor, counter, last_lsn: Lsn(from.u64("last record")?) })
                };
                Some((0..count).map(|_| core(&mut from)).collect::<Result<_, DecodeError>>()?)
            }
        },
        actors: {
            let count = from.count("actors", MAX_ACTORS, 8)?;
            (0..count).map(|_| Ok(ActorId(from.u64("actor")?))).collect::<Result<_, DecodeError>>()?
        },
    };
    from.finish()?;
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_node_file_never_change() {
        let context_key = ContextKey::new(6);
        let founding = NewIdentity { cluster: ClusterId(7), context_key, data_dir_id: 8, partitions: 1_024, salt: 9 };
        let mut identity = new_identity(founding);
        identity.boot_count = 2;
        identity.clean_shutdown = Some(vec![ShutdownState { actor: ActorId(3), counter: 4, last_lsn: Lsn(5) }]);
        identity.actors = vec![ActorId(3)];
        let golden = "534c4f4f504e4f440700000007000000000000000000000000000000\
                      06000000000000000000000000000000080000000000000000000000\
                      00000000000409000000000000000200000000000000000000000000000000000000000000000101\
                      000000030000000000000004000000000000000500000000000000010000000300000000000000";
        let bytes = encode(&identity);
        assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), golden);
        assert_eq!(decode(Path::new("node"), &bytes).unwrap(), identity);
    }
}
