//! The format of a layout, which is the same on the network and on disk.
//!
//! ```text
//! layout = number u64, hash u64, n u8, r u8, w u8, count u32, nodes, count u32, replicas (u16 each)
//! node   = id u64, data directory id u128, weight u32, zone length u16, zone
//! ```
//! Replicas are indices into the list of nodes, in partition order. Each partition has n replicas, or one per node if
//! there are fewer nodes.

use bytes::BufMut;
use sloop_wire::codec::{Reader, Result, put_bytes16, put_list};
use sloop_wire::limits::{MAX_NODES, MAX_ZONE_BYTES};
use sloop_wire::ring_map::{MAX_TOTAL_REPLICAS, get_layout_id, get_replicas, put_layout_id, put_replicas};
use sloop_wire::types::NodeId;

use crate::ring::{Layout, LayoutNode, ReplicationConfig};

const MIN_NODE_BYTES: usize = 8 + 16 + 4 + 2;

/// Maximum size of an encoded layout in bytes.
pub const MAX_LAYOUT_BYTES: usize =
    8 + 8 + 3 + 4 + MAX_NODES * (MIN_NODE_BYTES + MAX_ZONE_BYTES) + 4 + 2 * MAX_TOTAL_REPLICAS;

/// Encodes a layout.
pub fn put_layout(out: &mut impl BufMut, layout: &Layout) {
    put_layout_id(out, layout.id());
    put_replication(out, layout.replication());
    put_list(out, layout.nodes().iter(), |out, node| {
        out.put_u64_le(node.id.0);
        out.put_u128_le(node.data_dir_id);
        out.put_u32_le(node.weight);
        put_bytes16(out, node.zone.as_bytes());
    });
    put_replicas(out, layout.all_replica_indices());
}

/// Decodes a layout, and verifies its structure and its hash. [`Layout::validate`] checks the other rules.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is truncated, exceeds a limit or is inconsistent.
pub fn get_layout(from: &mut Reader) -> Result<Layout> {
    let id = get_layout_id(from)?;
    let replication = get_replication(from)?;
    let nodes = from.list("nodes", MAX_NODES, MIN_NODE_BYTES, get_node)?;
    Ok(Layout::from_parts(id, replication, nodes, get_replicas(from)?)?)
}

pub(super) fn put_replication(out: &mut impl BufMut, ReplicationConfig { n, r, w }: ReplicationConfig) {
    out.put_slice(&[n, r, w]);
}

pub(super) fn get_replication(from: &mut Reader) -> Result<ReplicationConfig> {
    Ok(ReplicationConfig { n: from.u8("replication factor")?, r: from.u8("read quorum")?, w: from.u8("write quorum")? })
}

fn get_node(from: &mut Reader) -> Result<LayoutNode> {
    Ok(LayoutNode {
        id: NodeId(from.u64("node")?),
        data_dir_id: from.u128("data directory id")?,
        weight: from.u32("weight")?,
        zone: from.text("zone", MAX_ZONE_BYTES)?.into(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::limits::{MAX_REPLICATION_FACTOR, MAX_WEIGHT};
    use sloop_wire::ring::{InvalidLayout, LayoutId};

    use super::*;

    const REPLICATION: ReplicationConfig = ReplicationConfig { n: 3, r: 2, w: 2 };

    fn node(id: u64, zone: &str, weight: u32) -> LayoutNode {
        LayoutNode { id: NodeId(id), data_dir_id: u128::from(id) << 64 | 5, zone: zone.into(), weight }
    }

    fn layout() -> Layout {
        let nodes = vec![node(0xa, "east", 1), node(0xb, "west", 1), node(0xc, "west", 1), node(0xd, "süd", 2)];
        Layout::bootstrap(4, REPLICATION, node(0xa, "east", 1)).next(nodes, REPLICATION)
    }

    fn encoded(layout: &Layout) -> Vec<u8> {
        let mut out = Vec::new();
        put_layout(&mut out, layout);
        out
    }

    fn decode(bytes: &[u8]) -> Result<Layout> {
        let mut reader = Reader::new(bytes);
        let layout = get_layout(&mut reader)?;
        reader.finish()?;
        Ok(layout)
    }

    fn any_layout() -> impl Strategy<Value = Layout> {
        let nodes = prop::collection::btree_map(any::<u64>(), ("[a-zü]{0,20}", 1..=9_u32), 1..12);
        (nodes, 1..=5_u8, 0..=6_u32).prop_map(|(nodes, n, partitions)| {
            let nodes: Vec<_> = nodes.into_iter().map(|(id, (zone, weight))| node(id, &zone, weight)).collect();
            let replication = ReplicationConfig { n, r: 1, w: n };
            Layout::bootstrap(1 << partitions, replication, nodes[0].clone()).next(nodes, replication)
        })
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let golden = concat!(
            "02000000000000001f47802ab135a9d1030202040000000a0000000000000005000000000000000a00000000000000010000",
            "000400656173740b0000000000000005000000000000000b00000000000000010000000400776573740c0000000000000005",
            "000000000000000c00000000000000010000000400776573740d0000000000000005000000000000000d0000000000000002",
            "000000040073c3bc640c000000030000000200030000000100000003000100000003000200",
        );
        let decoded = decode(&hex::decode(golden).unwrap()).unwrap();
        assert_eq!((decoded.id().number, decoded.replication(), decoded.nodes()), (2, REPLICATION, layout().nodes()));
        assert_eq!(decoded.all_replica_indices(), [3, 0, 2, 3, 0, 1, 0, 3, 1, 0, 3, 2]);
        assert_eq!(hex::encode(encoded(&decoded)), golden);
    }

    #[test]
    fn truncated_or_corrupt_layout_is_rejected() {
        let bytes = encoded(&layout());
        for index in 0..bytes.len() {
            assert!(decode(&bytes[..index]).is_err(), "truncated at {index}");
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert!(decode(&changed).is_err(), "changed at {index}");
        }
    }

    #[test]
    fn largest_layout_has_the_maximum_size() {
        let nodes: Vec<_> = (0..MAX_NODES as u64).map(|id| node(id, &"z".repeat(MAX_ZONE_BYTES), MAX_WEIGHT)).collect();
        let replicas = (0..MAX_TOTAL_REPLICAS)
            .map(|index| (index % usize::from(MAX_REPLICATION_FACTOR)) as u16)
            .collect::<Vec<_>>();
        let replication = ReplicationConfig { n: MAX_REPLICATION_FACTOR, r: 1, w: 1 };
        let claimed = LayoutId { number: 1, hash: 0 };
        let Err(InvalidLayout::Hash { found, .. }) =
            Layout::from_parts(claimed, replication, nodes.clone(), replicas.clone())
        else {
            panic!("the hash is unlikely to be zero");
        };
        let layout = Layout::from_parts(LayoutId { hash: found, ..claimed }, replication, nodes, replicas).unwrap();
        let bytes = encoded(&layout);
        assert_eq!(bytes.len(), MAX_LAYOUT_BYTES);
        assert_eq!(decode(&bytes), Ok(layout));
    }

    proptest! {
        #[test]
        fn layout_round_trips(layout in any_layout()) {
            prop_assert_eq!(decode(&encoded(&layout)), Ok(layout));
        }

        #[test]
        fn corrupt_input_does_not_panic(
            layout in any_layout(), noise in prop::collection::vec((any::<usize>(), any::<u8>()), 0..4),
            start in any::<usize>(),
        ) {
            let mut bytes = encoded(&layout);
            let length = bytes.len();
            for (index, byte) in noise {
                bytes[index % length] = byte;
            }
            let _ = decode(&bytes);
            let _ = decode(&bytes[start % length..]);
        }
    }
}
