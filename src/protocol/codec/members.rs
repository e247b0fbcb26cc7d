//! The formats of the cluster state, as members exchange it and as a node persists it.
//!
//! ```text
//! message   = length u32 (of what follows)  0 u8  state
//! state     = cluster u128 (0 for none)  [context key u128, with a cluster]  partitions u16  members
//!             count u32, nodes that are up (u64 each)  current layout  pending layout
//! members   = count u32, records
//! record    = name text16  generation u32  data directory id u128  state u8
//!             intent (counter u64, writer u64, u8)  progress (number u64, hash u64, step u8)  has data u8
//!             zone (counter u64, writer u64, text16)  weight (counter u64, writer u64, u32)
//!             boot (count u64, id u64, address version u32, address, http address, cores u16, salt u64)
//!             watermark (current u32, recovered u32, recovered from u64)  rolled back u8
//! address   = 4 or 6 u8, 4 or 16 bytes, port u16
//! layout    = 0 u8  |  1 u8, as in `layout`
//! persisted = cluster u128  context key u128  partitions u16  node u64  members  current layout  pending layout
//! ```
//! A record's node id is the hash of its name, so it is not encoded.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, put_list, put_option, put_text, put_u64s, put_variant, unknown_tag};
use sloop_wire::limits::{MAX_NODE_NAME_BYTES, MAX_NODES, MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::ring::{LayoutId, ShardMap};
use sloop_wire::ring_map::{get_address, put_address, put_layout_id};
use sloop_wire::types::{ClusterId, NodeId};

use super::layout::{MAX_LAYOUT_BYTES, get_layout, put_layout};
use crate::causality::ContextKey;
use crate::membership::{
    BootInfo, ClusterState, CompletedStep, Intent, LwwRegister, MemberRecord, MemberRequest, MemberResponse,
    MemberState, MemberTable, PersistedState, Progress, Watermark,
};
use crate::ring::Layout;

/// Maximum size of a push-pull message in bytes, without its length prefix. It fits a cluster of the maximum size.
pub const MAX_MESSAGE_BYTES: usize = 6 * 1024 * 1024;

/// The kind of a message. There is no other.
const KNOWLEDGE: u8 = 0;

const ROW_BYTES_MIN: usize = 2 + 4 + 16 + 1 + 17 + 17 + 1 + 18 + 20 + 20 + 14 + 10 + 16 + 1;
const ROW_BYTES_MAX: usize = ROW_BYTES_MIN + MAX_NODE_NAME_BYTES + MAX_ZONE_BYTES + 2 * 12;

const _: () = assert!(MAX_NODES * (ROW_BYTES_MAX + 8) + 2 * MAX_LAYOUT_BYTES + 64 <= MAX_MESSAGE_BYTES);

// Enum variants are encoded as their index in these lists.
const STATES: [MemberState; 4] = [MemberState::Staged, MemberState::Member, MemberState::Leaving, MemberState::Removed];
const INTENTS: [Intent; 4] = [Intent::Stay, Intent::Leave, Intent::Remove, Intent::Replace];
const MARKS: [CompletedStep; 5] =
    [CompletedStep::None, CompletedStep::Write, CompletedStep::Transfer, CompletedStep::Read, CompletedStep::All];

/// Encodes a request, with its length before it.
pub fn encode_member_request(out: &mut BytesMut, MemberRequest::PushPull(knowledge): &MemberRequest) {
    put_message(out, knowledge);
}

/// Decodes a request, without its length.
pub fn decode_member_request(bytes: &[u8]) -> Result<MemberRequest> {
    Ok(MemberRequest::PushPull(get_message(bytes, "request")?))
}

/// Encodes an answer, with its length before it.
pub fn encode_member_response(out: &mut BytesMut, MemberResponse::State(knowledge): &MemberResponse) {
    put_message(out, knowledge);
}

/// Decodes an answer, without its length.
pub fn decode_member_response(bytes: &[u8]) -> Result<MemberResponse> {
    Ok(MemberResponse::State(get_message(bytes, "answer")?))
}

/// Encodes the membership state that a node stores on disk.
pub fn put_persisted_state(out: &mut BytesMut, durable: &PersistedState) {
    out.put_u128_le(durable.cluster.0);
    out.put_u128_le(durable.context_key.secret());
    out.put_u16_le(durable.partitions);
    out.put_u64_le(durable.me.0);
    put_list(out, durable.members.iter(), put_row);
    put_option(out, durable.layout.as_deref(), put_layout);
    put_option(out, durable.pending.as_deref(), put_layout);
}

/// Decodes the membership state that a node has stored on disk.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is corrupt, or lacks the node's own record.
pub fn get_persisted_state(from: &mut Reader) -> Result<PersistedState> {
    let cluster = ClusterId(from.u128("cluster")?);
    let context_key = ContextKey::new(from.u128("context key")?);
    let partitions = get_partitions(from)?;
    let (me, rows) = (NodeId(from.u64("node")?), get_rows(from)?);
    if rows.get(me).is_none() {
        return Err(unknown_tag("node", 0_u8));
    }
    let layout = get_known_layout(from)?;
    Ok(PersistedState { cluster, context_key, partitions, me, members: rows, layout, pending: get_known_layout(from)? })
}

fn put_message(out: &mut BytesMut, knowledge: &ClusterState) {
    let start = out.len();
    out.put_u32_le(0);
    out.put_u8(KNOWLEDGE);
    out.put_u128_le(knowledge.cluster.map_or(0, |cluster| cluster.0));
    if let Some(context_key) = knowledge.context_key {
        out.put_u128_le(context_key.secret());
    }
    out.put_u16_le(knowledge.partitions);
    put_list(out, knowledge.members.iter(), put_row);
    put_list(out, knowledge.up.iter(), |out, node| out.put_u64_le(node.0));
    put_option(out, knowledge.layout.as_deref(), put_layout);
    put_option(out, knowledge.pending.as_deref(), put_layout);
    let length = out.len() - start - 4;
    assert!(length <= MAX_MESSAGE_BYTES, "a message between members has {length} bytes");
    let length = u32::try_from(length).expect("the length was just checked");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

fn get_message(bytes: &[u8], what: &'static str) -> Result<Box<ClusterState>> {
    let mut from = Reader::new(bytes);
    match from.u8(what)? {
        KNOWLEDGE => {}
        tag => return Err(unknown_tag(what, tag)),
    }
    let cluster = Some(from.u128("cluster")?).filter(|&cluster| cluster != 0).map(ClusterId);
    let knowledge = ClusterState {
        cluster,
        context_key: if cluster.is_some() { Some(ContextKey::new(from.u128("context key")?)) } else { None },
        partitions: if cluster.is_some() { get_partitions(&mut from)? } else { from.u16("partitions")? },
        members: get_rows(&mut from)?,
        up: from.list("nodes that are up", MAX_NODES, 8, |from| Ok(NodeId(from.u64("node")?)))?,
        layout: get_known_layout(&mut from)?,
        pending: get_known_layout(&mut from)?,
    };
    from.finish()?;
    Ok(Box::new(knowledge))
}

fn get_rows(from: &mut Reader) -> Result<MemberTable> {
    from.list("rows", MAX_NODES, ROW_BYTES_MIN, get_row)
}

fn put_row(out: &mut BytesMut, row: &MemberRecord) {
    put_text(out, &row.name, MAX_NODE_NAME_BYTES);
    out.put_u32_le(row.generation);
    out.put_u128_le(row.data_dir_id);
    put_variant(out, &STATES, row.state);
    put_register(out, &row.intent, |out, intent| put_variant(out, &INTENTS, *intent));
    put_layout_id(out, row.progress.layout_id);
    put_variant(out, &MARKS, row.progress.completed);
    out.put_u8(u8::from(row.has_data));
    put_register(out, &row.zone, |out, zone| put_text(out, zone, MAX_ZONE_BYTES));
    put_register(out, &row.weight, |out, weight| out.put_u32_le(*weight));
    put_u64s(out, &[row.boot.count, row.boot.id]);
    out.put_u32_le(row.boot.address_version);
    put_address(out, row.boot.address);
    put_address(out, row.boot.http);
    out.put_u16_le(row.boot.shard_map.count);
    out.put_u64_le(row.boot.shard_map.salt);
    out.put_u32_le(row.watermark.current);
    out.put_u32_le(row.watermark.recovered);
    out.put_u64_le(row.watermark.recovered_from);
    out.put_u8(u8::from(row.is_rolled_back));
}

fn get_row(from: &mut Reader) -> Result<MemberRecord> {
    let name: Arc<str> = from.text("name", MAX_NODE_NAME_BYTES)?.into();
    let row = MemberRecord {
        node: NodeId::from_name(&name),
        name,
        generation: from.u32("generation")?,
        data_dir_id: from.u128("incarnation")?,
        state: from.variant("state", &STATES)?,
        intent: get_register(from, "intent", |from| from.variant("intent", &INTENTS))?,
        progress: Progress {
            layout_id: LayoutId { number: from.u64("progress")?, hash: from.u64("progress")? },
            completed: from.variant("mark", &MARKS)?,
        },
        has_data: from.flag("holds data")?,
        zone: get_register(from, "zone", |from| Ok(from.text("zone", MAX_ZONE_BYTES)?.into()))?,
        weight: get_register(from, "weight", get_weight)?,
        boot: BootInfo {
            count: from.u64("starts")?,
            id: from.u64("stamp")?,
            address_version: from.u32("moves")?,
            address: get_address(from)?,
            http: get_address(from)?,
            shard_map: ShardMap { count: from.u16("cores")?, salt: from.u64("salt")? },
        },
        watermark: Watermark {
            current: from.u32("watermark")?,
            recovered: from.u32("watermark")?,
            recovered_from: from.u64("watermark")?,
        },
        is_rolled_back: from.flag("rolled back")?,
    };
    if row.boot.shard_map.count == 0 { Err(unknown_tag("cores", 0_u8)) } else { Ok(row) }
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

fn get_known_layout(from: &mut Reader) -> Result<Option<Arc<Layout>>> {
    from.option("layout", |from| get_layout(from).map(Arc::new))
}

fn get_partitions(from: &mut Reader) -> Result<u16> {
    let partitions = from.u16("partitions")?;
    if partitions.is_power_of_two() { Ok(partitions) } else { Err(unknown_tag("partitions", partitions)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::{LayoutNode, ReplicationConfig};

    fn row(name: &str, address: &str) -> MemberRecord {
        let setter = NodeId(9);
        MemberRecord {
            node: NodeId::from_name(name),
            name: name.into(),
            generation: 1,
            data_dir_id: 2,
            state: MemberState::Leaving,
            intent: LwwRegister { counter: 2, writer: setter, value: Intent::Replace },
            progress: Progress { layout_id: LayoutId { number: 3, hash: 4 }, completed: CompletedStep::Transfer },
            has_data: true,
            zone: LwwRegister { counter: 3, writer: setter, value: "a".into() },
            weight: LwwRegister { counter: 4, writer: setter, value: 5 },
            boot: BootInfo {
                count: 6,
                id: 7,
                address_version: 8,
                address: address.parse().unwrap(),
                http: address.parse().unwrap(),
                shard_map: ShardMap { count: 8, salt: 9 },
            },
            watermark: Watermark { current: 11, recovered: 10, recovered_from: 12 },
            is_rolled_back: true,
        }
    }

    fn layout_row(node: u64) -> LayoutNode {
        LayoutNode { id: NodeId(node), data_dir_id: 2, zone: "z".into(), weight: 1 }
    }

    fn layout() -> Arc<Layout> {
        Arc::new(Layout::bootstrap(2, ReplicationConfig { n: 3, r: 2, w: 2 }, layout_row(1)))
    }

    fn next() -> Arc<Layout> {
        let layout = layout();
        Arc::new(layout.next(vec![layout_row(1), layout_row(2)], layout.replication()))
    }

    fn knowledge() -> ClusterState {
        ClusterState {
            cluster: Some(ClusterId(7)),
            context_key: Some(ContextKey::new(0x0b)),
            partitions: 2,
            members: [row("node-a", "127.0.0.1:7600"), row("node-b", "[::1]:7600")].into_iter().collect(),
            up: vec![NodeId(1)],
            layout: Some(layout()),
            pending: Some(next()),
        }
    }

    fn requests() -> [MemberRequest; 2] {
        [MemberRequest::PushPull(Box::new(knowledge())), MemberRequest::PushPull(Box::default())]
    }

    fn encoded(request: &MemberRequest) -> BytesMut {
        let mut out = BytesMut::new();
        encode_member_request(&mut out, request);
        out
    }

    fn durable() -> PersistedState {
        let ClusterState { members: rows, layout, pending, .. } = knowledge();
        let context_key = ContextKey::new(0x0b);
        PersistedState {
            cluster: ClusterId(7),
            context_key,
            partitions: 2,
            me: NodeId::from_name("node-b"),
            members: rows,
            layout,
            pending,
        }
    }

    #[test]
    fn messages_are_decoded_again_and_cut_ones_are_refused() {
        for request in requests() {
            let bytes = encoded(&request);
            assert_eq!(bytes.len(), 4 + u32::from_le_bytes(*bytes.first_chunk().unwrap()) as usize);
            assert_eq!(decode_member_request(&bytes[4..]), Ok(request));
            for cut in 4..bytes.len() {
                assert!(decode_member_request(&bytes[4..cut]).is_err());
            }
        }
        let answer = MemberResponse::State(Box::new(knowledge()));
        let mut out = BytesMut::new();
        encode_member_response(&mut out, &answer);
        assert_eq!(decode_member_response(&out[4..]), Ok(answer));
        let mut out = BytesMut::new();
        put_persisted_state(&mut out, &durable());
        assert_eq!(get_persisted_state(&mut Reader::new(&out)), Ok(durable()));
    }

    #[test]
    fn the_bytes_never_change() {
        let mut durable_bytes = BytesMut::new();
        put_persisted_state(&mut durable_bytes, &durable());
        let [one, two] = requests().map(|request| encoded(&request));
        assert_eq!([one, two, durable_bytes].map(hex::encode), GOLDEN);
    }

    const GOLDEN: [&str; 3] = [
        concat!(
            "3402000000070000000000000000000000000000000b00000000000000000000000000000002000200000006006e6f64652d",
            "6101000000020000000000000000000000000000000202000000000000000900000000000000030300000000000000040000",
            "0000000000020103000000000000000900000000000000010061040000000000000009000000000000000500000006000000",
            "00000000070000000000000008000000047f000001b01d047f000001b01d080009000000000000000b0000000a0000000c00",
            "0000000000000106006e6f64652d620100000002000000000000000000000000000000020200000000000000090000000000",
            "0000030300000000000000040000000000000002010300000000000000090000000000000001006104000000000000000900",
            "0000000000000500000006000000000000000700000000000000080000000600000000000000000000000000000001b01d06",
            "00000000000000000000000000000001b01d080009000000000000000b0000000a0000000c00000000000000010100000001",
            "000000000000000101000000000000000e848e2ccce533660302020100000001000000000000000200000000000000000000",
            "00000000000100000001007a020000000000000001020000000000000071e98134461b0bec03020202000000010000000000",
            "0000020000000000000000000000000000000100000001007a02000000000000000200000000000000000000000000000001",
            "00000001007a040000000100000000000100",
        ),
        "1d0000000000000000000000000000000000000000000000000000000000000000",
        concat!(
            "070000000000000000000000000000000b00000000000000000000000000000002006fdfab42b6c7a9e60200000006006e6f",
            "64652d6101000000020000000000000000000000000000000202000000000000000900000000000000030300000000000000",
            "0400000000000000020103000000000000000900000000000000010061040000000000000009000000000000000500000006",
            "00000000000000070000000000000008000000047f000001b01d047f000001b01d080009000000000000000b0000000a0000",
            "000c000000000000000106006e6f64652d620100000002000000000000000000000000000000020200000000000000090000",
            "0000000000030300000000000000040000000000000002010300000000000000090000000000000001006104000000000000",
            "0009000000000000000500000006000000000000000700000000000000080000000600000000000000000000000000000001",
            "b01d0600000000000000000000000000000001b01d080009000000000000000b0000000a0000000c00000000000000010101",
            "000000000000000e848e2ccce533660302020100000001000000000000000200000000000000000000000000000001000000",
            "01007a020000000000000001020000000000000071e98134461b0bec03020202000000010000000000000002000000000000",
            "0000000000000000000100000001007a0200000000000000020000000000000000000000000000000100000001007a040000",
            "000100000000000100",
        ),
    ];

    proptest! {
        #[test]
        fn any_bytes_are_read_without_harm(noise in prop::collection::vec(any::<u8>(), 0..600), at in 4..300_usize) {
            let mut bent = encoded(&requests()[0]);
            let end = (at + noise.len()).min(bent.len());
            bent[at..end].copy_from_slice(&noise[..end - at]);
            for bytes in [&noise[..], &bent[4..]] {
                let _ = decode_member_request(bytes);
                let _ = decode_member_response(bytes);
                let _ = get_persisted_state(&mut Reader::new(bytes));
            }
        }
    }
}
