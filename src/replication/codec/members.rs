//! The formats of the cluster state, as members exchange it and as a node persists it.
//!
//! ```text
//! message   = length u32 (of what follows)  state
//! state     = cluster u128 (0 for none)  [context key u128, with a cluster]  partitions u16  members
//!             count u32, nodes that are up (u64 each)  current layout  pending layout
//! members   = cluster version u16  staged replication (counter u64, writer u64, 0 u8 | 1 u8, n u8, r u8, w u8)
//!             count u32, records  from version 6: count u32, outgrown layouts (replicas u8, number u64)
//!             and count u32, abandonments (node u64, layout number u64, is made up u8)
//! record    = name text16  generation u32  data directory id u128  state u8
//!             intent (counter u64, writer u64, u8)
//!             progress (number u64, hash u64, step u8, cancel vote u16 (0 for none))  has data u8  min version u16
//!             zone (counter u64, writer u64, text16)  weight (counter u64, writer u64, u32)
//!             boot (count u64, id u64, address version u32, address, http address, cores u16, salt u64,
//!                   max version u16)
//!             watermark (current u32, recovered u32, 16 ancestors of u16)
//! address   = 4 or 6 u8, 4 or 16 bytes, port u16
//! layout    = 0 u8  |  1 u8, as in `layout`
//! persisted = cluster u128  context key u128  partitions u16  node u64  members  current layout  pending layout
//! ```
//! A record's node id is the hash of its name, so it is not encoded. The fields up to the cluster version never
//! change, so that an old binary can tell why it cannot read the rest.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, put_list, put_option, put_text, put_u64s, put_variant, unknown_tag};
use sloop_wire::limits::{MAX_NODE_NAME_BYTES, MAX_NODES, MAX_REPLICATION_FACTOR, MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::ring::ShardMap;
use sloop_wire::ring_map::{get_address, get_layout_id, put_address, put_layout_id};
use sloop_wire::types::{ClusterId, NodeId};

use super::layout::{MAX_LAYOUT_BYTES, get_layout, get_replication, put_layout, put_replication};
use crate::causality::ContextKey;
use crate::ids::ClusterVersion;
use crate::membership::{
    BootInfo, ClusterState, CompletedStep, Intent, LwwRegister, MemberRecord, MemberState, MemberTable, PersistedState,
    Progress, Watermark,
};
use crate::ring::{Abandonment, Layout, ReplicationConfig};

/// Maximum size of a push-pull message in bytes, without its length prefix. This is enough for the largest supported
/// cluster.
pub const MAX_MESSAGE_BYTES: usize = 6 * 1024 * 1024;

const MIN_RECORD_BYTES: usize = 2 + 4 + 16 + 1 + 17 + 19 + 3 + 18 + 20 + 20 + 14 + 12 + 40;
const MAX_RECORD_BYTES: usize = MIN_RECORD_BYTES + MAX_NODE_NAME_BYTES + MAX_ZONE_BYTES + 2 * 12;
const ABANDONMENT_BYTES: usize = 17;

const _: () =
    assert!(MAX_NODES * (MAX_RECORD_BYTES + ABANDONMENT_BYTES + 8) + 2 * MAX_LAYOUT_BYTES + 512 <= MAX_MESSAGE_BYTES);

// Enum variants are encoded as their index in these lists.
const STATES: [MemberState; 4] = [MemberState::Staged, MemberState::Member, MemberState::Leaving, MemberState::Removed];
const INTENTS: [Intent; 6] =
    [Intent::Stay, Intent::Leave, Intent::Remove, Intent::Replace, Intent::JoinCommitted, Intent::JoinCancelled];
const STEPS: [CompletedStep; 10] = [
    CompletedStep::None,
    CompletedStep::Write,
    CompletedStep::Transfer,
    CompletedStep::Ready,
    CompletedStep::Read,
    CompletedStep::Switched,
    CompletedStep::Cleanup,
    CompletedStep::Gather,
    CompletedStep::Confirm,
    CompletedStep::Resync,
];

/// Encodes the membership state that a node stores on disk.
pub fn put_persisted_state(out: &mut BytesMut, persisted: &PersistedState) {
    out.put_u128_le(persisted.cluster.0);
    out.put_u128_le(persisted.context_key.secret());
    out.put_u16_le(persisted.partitions);
    out.put_u64_le(persisted.me.0);
    put_members(out, &persisted.members);
    put_option(out, persisted.layout.as_deref(), put_layout);
    put_option(out, persisted.pending.as_deref(), put_layout);
}

/// Decodes the membership state that a node has stored on disk.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is corrupt, or lacks the node's own record.
pub fn get_persisted_state(from: &mut Reader) -> Result<PersistedState> {
    let cluster = ClusterId(from.u128("cluster")?);
    let context_key = ContextKey::new(from.u128("context key")?);
    let partitions = get_partitions(from)?;
    let me = NodeId(from.u64("node")?);
    let version = ClusterVersion(from.u16("cluster version")?);
    let members = get_members(from, version)?;
    if members.get(me).is_none() {
        return Err(unknown_tag("node", 0_u8));
    }
    let layout = get_optional_layout(from)?;
    Ok(PersistedState { cluster, context_key, partitions, me, members, layout, pending: get_optional_layout(from)? })
}

/// Encodes the request or the response of a push-pull exchange, with a u32 length prefix.
pub fn encode_cluster_state(out: &mut BytesMut, state: &ClusterState) {
    let start = out.len();
    out.put_u32_le(0);
    out.put_u128_le(state.cluster.map_or(0, |cluster| cluster.0));
    if let Some(context_key) = state.context_key {
        out.put_u128_le(context_key.secret());
    }
    out.put_u16_le(state.partitions);
    put_members(out, &state.members);
    put_list(out, state.up.iter(), |out, node| out.put_u64_le(node.0));
    put_option(out, state.layout.as_deref(), put_layout);
    put_option(out, state.pending.as_deref(), put_layout);
    let length = out.len() - start - 4;
    assert!(length <= MAX_MESSAGE_BYTES, "a message between members has {length} bytes");
    let length = u32::try_from(length).expect("the length was just checked");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes the request or the response of a push-pull exchange, without its length prefix. If its cluster version is
/// too new, the result has that version, but no members or layouts.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the message is malformed or exceeds a limit.
pub fn decode_cluster_state(bytes: &[u8]) -> Result<Box<ClusterState>> {
    let mut from = Reader::new(bytes);
    let cluster = Some(from.u128("cluster")?).filter(|&cluster| cluster != 0).map(ClusterId);
    let mut state = ClusterState {
        cluster,
        context_key: if cluster.is_some() { Some(ContextKey::new(from.u128("context key")?)) } else { None },
        partitions: if cluster.is_some() { get_partitions(&mut from)? } else { from.u16("partitions")? },
        ..ClusterState::default()
    };
    state.members.version = ClusterVersion(from.u16("cluster version")?);
    if state.members.version > ClusterVersion::LATEST {
        return Ok(Box::new(state));
    }
    state.members = get_members(&mut from, state.members.version)?;
    state.up = from.list("nodes that are up", MAX_NODES, 8, |from| Ok(NodeId(from.u64("node")?)))?;
    state.layout = get_optional_layout(&mut from)?;
    state.pending = get_optional_layout(&mut from)?;
    from.finish()?;
    Ok(Box::new(state))
}

fn put_members(out: &mut BytesMut, members: &MemberTable) {
    out.put_u16_le(members.version.0);
    put_register(out, &members.replication, |out, staged| put_option(out, *staged, put_replication));
    put_list(out, members.iter(), put_record);
    if members.version >= ClusterVersion::SIXTH {
        put_list(out, members.outgrown.iter(), |out, (replicas, layout)| {
            out.put_u8(*replicas);
            out.put_u64_le(*layout);
        });
        put_list(out, members.abandonments.iter(), |out, (node, abandonment)| {
            put_u64s(out, &[node.0, abandonment.layout]);
            out.put_u8(abandonment.is_made_up.into());
        });
    }
}

fn get_members(from: &mut Reader, version: ClusterVersion) -> Result<MemberTable> {
    let replication = get_register(from, "replication", |from| from.option("replication", get_replication))?;
    replication.value.map_or(Ok(()), ReplicationConfig::validate)?;
    let mut members: MemberTable = from.list("members", MAX_NODES, MIN_RECORD_BYTES, get_record)?;
    if version >= ClusterVersion::SIXTH {
        let get_entry = |from: &mut Reader| Ok((from.u8("replicas")?, from.u64("layout")?));
        members.outgrown = from.list("outgrown layouts", MAX_REPLICATION_FACTOR.into(), 9, get_entry)?;
        members.abandonments = from.list("abandonments", MAX_NODES, ABANDONMENT_BYTES, get_abandonment)?;
    }
    members.replication = replication;
    members.version = version;
    Ok(members)
}

fn get_abandonment(from: &mut Reader) -> Result<(NodeId, Abandonment)> {
    let node = NodeId(from.u64("node")?);
    Ok((node, Abandonment { layout: from.u64("layout")?, is_made_up: from.flag("is made up")? }))
}

fn put_record(out: &mut BytesMut, record: &MemberRecord) {
    put_text(out, &record.name, MAX_NODE_NAME_BYTES);
    out.put_u32_le(record.generation);
    out.put_u128_le(record.data_dir_id);
    put_variant(out, &STATES, record.state);
    put_register(out, &record.intent, |out, intent| put_variant(out, &INTENTS, *intent));
    put_layout_id(out, record.progress.layout_id);
    put_variant(out, &STEPS, record.progress.completed);
    out.put_u16_le(record.progress.cancel_vote.unwrap_or(0));
    out.put_u8(u8::from(record.has_data));
    out.put_u16_le(record.min_version.0);
    put_register(out, &record.zone, |out, zone| put_text(out, zone, MAX_ZONE_BYTES));
    put_register(out, &record.weight, |out, weight| out.put_u32_le(*weight));
    put_u64s(out, &[record.boot.count, record.boot.id]);
    out.put_u32_le(record.boot.address_version);
    put_address(out, record.boot.address);
    put_address(out, record.boot.http);
    out.put_u16_le(record.boot.shard_map.count);
    out.put_u64_le(record.boot.shard_map.salt);
    out.put_u16_le(record.boot.max_version.0);
    out.put_u32_le(record.watermark.current);
    out.put_u32_le(record.watermark.recovered);
    for id in record.watermark.ancestors {
        out.put_u16_le(id);
    }
}

fn get_watermark(from: &mut Reader) -> Result<Watermark> {
    let mut watermark =
        Watermark { current: from.u32("watermark")?, recovered: from.u32("watermark")?, ..Watermark::default() };
    for id in &mut watermark.ancestors {
        *id = from.u16("ancestor")?;
    }
    Ok(watermark)
}

fn get_record(from: &mut Reader) -> Result<MemberRecord> {
    let name: Arc<str> = from.text("name", MAX_NODE_NAME_BYTES)?.into();
    let record = MemberRecord {
        node: NodeId::from_name(&name),
        name,
        generation: from.u32("generation")?,
        data_dir_id: from.u128("data directory id")?,
        state: from.variant("state", &STATES)?,
        intent: get_register(from, "intent", |from| from.variant("intent", &INTENTS))?,
        progress: Progress {
            layout_id: get_layout_id(from)?,
            completed: from.variant("step", &STEPS)?,
            cancel_vote: Some(from.u16("cancel vote")?).filter(|&voters| voters > 0),
        },
        has_data: from.flag("has data")?,
        min_version: ClusterVersion(from.u16("min version")?),
        zone: get_register(from, "zone", |from| Ok(from.text("zone", MAX_ZONE_BYTES)?.into()))?,
        weight: get_register(from, "weight", get_weight)?,
        boot: BootInfo {
            count: from.u64("boot count")?,
            id: from.u64("boot id")?,
            address_version: from.u32("address version")?,
            address: get_address(from)?,
            http: get_address(from)?,
            shard_map: ShardMap { count: from.u16("cores")?, salt: from.u64("salt")? },
            max_version: ClusterVersion(from.u16("max version")?),
        },
        watermark: get_watermark(from)?,
    };
    if record.boot.shard_map.count == 0 { Err(unknown_tag("cores", 0_u8)) } else { Ok(record) }
}

fn get_weight(from: &mut Reader) -> Result<u32> {
    let weight = from.u32("weight")?;
    if (1..=MAX_WEIGHT).contains(&weight) { Ok(weight) } else { Err(unknown_tag("weight", 0_u8)) }
}

fn put_register<T>(out: &mut BytesMut, register: &LwwRegister<T>, put: impl FnOnce(&mut BytesMut, &T)) {
    put_u64s(out, &[register.counter, register.writer.0]);
    put(out, &register.value);
}

fn get_register<T>(
    from: &mut Reader,
    what: &'static str,
    get: impl FnOnce(&mut Reader) -> Result<T>,
) -> Result<LwwRegister<T>> {
    Ok(LwwRegister { counter: from.u64(what)?, writer: NodeId(from.u64(what)?), value: get(from)? })
}

fn get_optional_layout(from: &mut Reader) -> Result<Option<Arc<Layout>>> {
    from.option("layout", |from| get_layout(from).map(Arc::new))
}

fn get_partitions(from: &mut Reader) -> Result<u16> {
    let partitions = from.u16("partitions")?;
    if partitions.is_power_of_two() { Ok(partitions) } else { Err(unknown_tag("partitions", partitions)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::ring::LayoutId;

    use super::*;
    use crate::ring::{LayoutNode, ReplicationConfig};

    fn record(name: &str, address: &str) -> MemberRecord {
        let writer = NodeId(9);
        MemberRecord {
            node: NodeId::from_name(name),
            name: name.into(),
            generation: 1,
            data_dir_id: 2,
            state: MemberState::Leaving,
            intent: LwwRegister { counter: 2, writer, value: Intent::Replace },
            progress: Progress {
                layout_id: LayoutId { number: 3, hash: 4 },
                completed: CompletedStep::Transfer,
                cancel_vote: Some(3),
            },
            has_data: true,
            min_version: ClusterVersion(13),
            zone: LwwRegister { counter: 3, writer, value: "a".into() },
            weight: LwwRegister { counter: 4, writer, value: 5 },
            boot: BootInfo {
                count: 6,
                id: 7,
                address_version: 8,
                address: address.parse().unwrap(),
                http: address.parse().unwrap(),
                shard_map: ShardMap { count: 8, salt: 9 },
                max_version: ClusterVersion(14),
            },
            watermark: Watermark { current: 11, recovered: 10, ancestors: [12; 16] },
        }
    }

    fn layout_node(id: u64) -> LayoutNode {
        LayoutNode { id: NodeId(id), data_dir_id: 2, zone: "z".into(), weight: 1 }
    }

    fn cluster_state() -> ClusterState {
        let layout = Layout::bootstrap(2, ReplicationConfig { n: 3, r: 2, w: 2 }, layout_node(1));
        let pending = layout.next(vec![layout_node(1), layout_node(2)], layout.replication());
        ClusterState {
            cluster: Some(ClusterId(7)),
            context_key: Some(ContextKey::new(0x0b)),
            partitions: 2,
            members: [record("node-a", "127.0.0.1:7600"), record("node-b", "[::1]:7600")].into_iter().collect(),
            up: vec![NodeId(1)],
            layout: Some(Arc::new(layout)),
            pending: Some(Arc::new(pending)),
        }
    }

    fn encoded(state: &ClusterState) -> BytesMut {
        let mut out = BytesMut::new();
        encode_cluster_state(&mut out, state);
        out
    }

    #[test]
    fn message_round_trips_and_truncation_is_rejected() {
        for (mut state, golden) in [cluster_state(), ClusterState::default()].into_iter().zip(GOLDEN_MESSAGES) {
            state.members.version = ClusterVersion(1);
            let bytes = encoded(&state);
            assert_eq!(hex::encode(&bytes), golden);
            assert_eq!(bytes.len(), 4 + u32::from_le_bytes(*bytes.first_chunk().unwrap()) as usize);
            assert_eq!(decode_cluster_state(&bytes[4..]), Ok(Box::new(state)));
            for end in 4..bytes.len() {
                assert!(decode_cluster_state(&bytes[4..end]).is_err());
            }
        }
    }

    #[test]
    fn table_of_version_6_ends_with_outgrown_layouts_and_abandonments() {
        let mut members = cluster_state().members;
        members.version = ClusterVersion::SIXTH;
        members.outgrown.insert(1, 2);
        members.abandonments.insert(NodeId(3), Abandonment { layout: 4, is_made_up: true });
        let mut out = BytesMut::new();
        put_members(&mut out, &members);
        assert!(hex::encode(&out).ends_with("01000000010200000000000000010000000300000000000000040000000000000001"));
        assert_eq!(get_members(&mut Reader::new(&out[2..]), members.version), Ok(members));
    }

    #[test]
    fn state_of_a_newer_version_is_recognized() {
        let mut newer = cluster_state();
        newer.members.version = ClusterVersion(u16::MAX);
        let mut bytes = encoded(&newer);
        bytes[40..].fill(0xff);
        let state = decode_cluster_state(&bytes[4..]).unwrap();
        assert_eq!((state.cluster, state.members.version), (newer.cluster, newer.members.version));
        assert!(state.members.is_empty());
    }

    #[test]
    fn staged_replication_must_be_valid() {
        for (r, is_valid) in [(5, true), (6, false)] {
            let mut state = cluster_state();
            state.members.replication.set(NodeId(9), Some(ReplicationConfig { n: 5, r, w: 1 }));
            assert_eq!(decode_cluster_state(&encoded(&state)[4..]).ok(), is_valid.then(|| Box::new(state)));
        }
    }

    #[test]
    fn persisted_state_round_trips() {
        let ClusterState { mut members, layout, pending, .. } = cluster_state();
        members.version = ClusterVersion(1);
        let context_key = ContextKey::new(0x0b);
        let me = NodeId::from_name("node-b");
        let state = PersistedState { cluster: ClusterId(7), context_key, partitions: 2, me, members, layout, pending };
        let mut out = BytesMut::new();
        put_persisted_state(&mut out, &state);
        assert_eq!(hex::encode(&out), GOLDEN_PERSISTED_STATE);
        assert_eq!(get_persisted_state(&mut Reader::new(&out)), Ok(state));
    }

    const GOLDEN_MESSAGES: [&str; 2] = [
        concat!(
            "80020000070000000000000000000000000000000b0000000000000000000000000000000200010000000000000000000000",
            "000000000000000200000006006e6f64652d6101000000020000000000000000000000000000000202000000000000000900",
            "0000000000000303000000000000000400000000000000020300010d00030000000000000009000000000000000100610400",
            "0000000000000900000000000000050000000600000000000000070000000000000008000000047f000001b01d047f000001",
            "b01d080009000000000000000e000b0000000a0000000c000c000c000c000c000c000c000c000c000c000c000c000c000c00",
            "0c000c0006006e6f64652d620100000002000000000000000000000000000000020200000000000000090000000000000003",
            "03000000000000000400000000000000020300010d0003000000000000000900000000000000010061040000000000000009",
            "000000000000000500000006000000000000000700000000000000080000000600000000000000000000000000000001b01d",
            "0600000000000000000000000000000001b01d080009000000000000000e000b0000000a0000000c000c000c000c000c000c",
            "000c000c000c000c000c000c000c000c000c000c000100000001000000000000000101000000000000000e848e2ccce53366",
            "030202010000000100000000000000020000000000000000000000000000000100000001007a020000000000000001020000",
            "000000000071e98134461b0bec03020202000000010000000000000002000000000000000000000000000000010000000100",
            "7a0200000000000000020000000000000000000000000000000100000001007a040000000100000000000100",
        ),
        "2f0000000000000000000000000000000000000000000100000000000000000000000000000000000000000000000000000000",
    ];

    const GOLDEN_PERSISTED_STATE: &str = concat!(
        "070000000000000000000000000000000b00000000000000000000000000000002006fdfab42b6c7a9e60100000000000000",
        "00000000000000000000000200000006006e6f64652d61010000000200000000000000000000000000000002020000000000",
        "000009000000000000000303000000000000000400000000000000020300010d000300000000000000090000000000000001",
        "006104000000000000000900000000000000050000000600000000000000070000000000000008000000047f000001b01d04",
        "7f000001b01d080009000000000000000e000b0000000a0000000c000c000c000c000c000c000c000c000c000c000c000c00",
        "0c000c000c000c0006006e6f64652d6201000000020000000000000000000000000000000202000000000000000900000000",
        "0000000303000000000000000400000000000000020300010d00030000000000000009000000000000000100610400000000",
        "0000000900000000000000050000000600000000000000070000000000000008000000060000000000000000000000000000",
        "0001b01d0600000000000000000000000000000001b01d080009000000000000000e000b0000000a0000000c000c000c000c",
        "000c000c000c000c000c000c000c000c000c000c000c000c000101000000000000000e848e2ccce533660302020100000001",
        "00000000000000020000000000000000000000000000000100000001007a020000000000000001020000000000000071e981",
        "34461b0bec030202020000000100000000000000020000000000000000000000000000000100000001007a02000000000000",
        "00020000000000000000000000000000000100000001007a040000000100000000000100",
    );

    proptest! {
        #[test]
        fn corrupt_input_does_not_panic(noise in prop::collection::vec(any::<u8>(), 0..600), start in 4..300_usize) {
            let mut corrupt = encoded(&cluster_state());
            let end = (start + noise.len()).min(corrupt.len());
            corrupt[start..end].copy_from_slice(&noise[..end - start]);
            for bytes in [&noise[..], &corrupt[4..]] {
                let _ = decode_cluster_state(bytes);
                let _ = get_persisted_state(&mut Reader::new(bytes));
            }
        }
    }
}
