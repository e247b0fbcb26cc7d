//! Encodes the [`RingMap`] with which clients route their requests.
//!
//! ```text
//! map     = number u64, hash u64, partitions u16, replication factor u8, count u32, nodes,
//!           flags u8 (1 replicas, 2 regions), if 1: count u32, repeated: node index u16, if 2: regions
//! regions = flags u8 (1 local reads, 2 local writes), for each node: name length u16, name
//! node    = id u64, name length u16, name, address, cores u16, salt u64, flags u8 (1 up)
//! address = 4 u8, 4 bytes, port u16 | 6 u8, 16 bytes, port u16
//! ```
//! Replicas are indices into the list of nodes: the preference lists of all partitions, concatenated.

use core::net::{IpAddr, SocketAddr};

use bytes::BufMut;

use crate::codec::{Reader, Result, flag, put_list, put_text, put_u64s, unknown_tag};
use crate::limits::{MAX_NODE_NAME_BYTES, MAX_NODES, MAX_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_ZONE_BYTES};
use crate::message::{RingMap, RingNode, RingRegions};
use crate::ring::{LayoutId, ShardMap};
use crate::types::NodeId;

/// Maximum number of replicas of all partitions together.
pub const MAX_TOTAL_REPLICAS: usize = MAX_PARTITIONS as usize * MAX_REPLICATION_FACTOR as usize;

const REPLICAS: u8 = 1;
const REGIONS: u8 = 2;

const LOCAL_READS: u8 = 1;
const LOCAL_WRITES: u8 = 2;

const MIN_ADDRESS_BYTES: usize = 1 + 4 + 2;

const MIN_NODE_BYTES: usize = 8 + 2 + MIN_ADDRESS_BYTES + 2 + 8 + 1;

/// Encodes a layout id.
pub fn put_layout_id(out: &mut impl BufMut, id: LayoutId) {
    put_u64s(out, &[id.number, id.hash]);
}

/// Decodes a layout id.
pub fn get_layout_id(from: &mut Reader) -> Result<LayoutId> {
    Ok(LayoutId { number: from.u64("layout number")?, hash: from.u64("layout hash")? })
}

/// Encodes the preference lists of all partitions.
pub fn put_replicas(out: &mut impl BufMut, replicas: &[u16]) {
    put_list(out, replicas.iter(), |out, index| out.put_u16_le(*index));
}

/// Decodes the preference lists of all partitions.
pub fn get_replicas(from: &mut Reader) -> Result<Vec<u16>> {
    from.list("replicas", MAX_TOTAL_REPLICAS, 2, |from| from.u16("replica"))
}

/// Encodes a ring map.
pub fn put_ring_map(out: &mut impl BufMut, map: &RingMap) {
    put_layout_id(out, map.layout_id);
    out.put_u16_le(map.partitions);
    out.put_u8(map.replication_factor);
    put_list(out, map.nodes.iter(), |out, node| {
        out.put_u64_le(node.id.0);
        put_text(out, &node.name, MAX_NODE_NAME_BYTES);
        put_address(out, node.address);
        out.put_u16_le(node.shard_map.count);
        out.put_u64_le(node.shard_map.salt);
        out.put_u8(u8::from(node.is_up));
    });
    out.put_u8(flag(map.replicas.is_some(), REPLICAS) | flag(map.regions.is_some(), REGIONS));
    if let Some(replicas) = &map.replicas {
        put_replicas(out, replicas);
    }
    if let Some(regions) = &map.regions {
        out.put_u8(flag(regions.has_local_reads, LOCAL_READS) | flag(regions.has_local_writes, LOCAL_WRITES));
        for name in &regions.names {
            put_text(out, name, MAX_ZONE_BYTES);
        }
    }
}

/// Decodes a ring map, and validates it with [`RingMap::validate`].
pub fn get_ring_map(from: &mut Reader) -> Result<RingMap> {
    let layout_id = get_layout_id(from)?;
    let partitions = from.u16("partitions")?;
    let replication_factor = from.u8("replication factor")?;
    let nodes: Vec<RingNode> = from.list("nodes", MAX_NODES, MIN_NODE_BYTES, get_node)?;
    let flags = from.flags("ring flags", REPLICAS | REGIONS)?;
    let replicas = if flags & REPLICAS == 0 { None } else { Some(get_replicas(from)?) };
    let regions = if flags & REGIONS == 0 { None } else { Some(get_regions(from, nodes.len())?) };
    let map = RingMap { layout_id, partitions, replication_factor, nodes, replicas, regions };
    map.validate()?;
    Ok(map)
}

fn get_regions(from: &mut Reader, nodes: usize) -> Result<RingRegions> {
    let flags = from.flags("region flags", LOCAL_READS | LOCAL_WRITES)?;
    let names = (0..nodes).map(|_| from.text("region", MAX_ZONE_BYTES)).collect::<Result<_>>()?;
    Ok(RingRegions { names, has_local_reads: flags & LOCAL_READS != 0, has_local_writes: flags & LOCAL_WRITES != 0 })
}

fn get_node(from: &mut Reader) -> Result<RingNode> {
    Ok(RingNode {
        id: NodeId(from.u64("node")?),
        name: from.text("name", MAX_NODE_NAME_BYTES)?,
        address: get_address(from)?,
        shard_map: ShardMap { count: from.u16("cores")?, salt: from.u64("salt")? },
        is_up: from.flag("node flags")?,
    })
}

/// Encodes an address.
pub fn put_address(out: &mut impl BufMut, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => {
            out.put_u8(4);
            out.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.put_u8(6);
            out.put_slice(&ip.octets());
        }
    }
    out.put_u16_le(address.port());
}

/// Decodes an address.
pub fn get_address(from: &mut Reader) -> Result<SocketAddr> {
    let ip: IpAddr = match from.u8("address family")? {
        4 => from.array::<4>("address")?.into(),
        6 => from.array::<16>("address")?.into(),
        tag => return Err(unknown_tag("address family", tag)),
    };
    Ok(SocketAddr::new(ip, from.u16("port")?))
}
