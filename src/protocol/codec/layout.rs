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

const ROW_BYTES_MIN: usize = 8 + 16 + 4 + 2;

/// Maximum size of an encoded layout in bytes.
pub const MAX_LAYOUT_BYTES: usize =
    8 + 8 + 3 + 4 + MAX_NODES * (ROW_BYTES_MIN + MAX_ZONE_BYTES) + 4 + 2 * MAX_TOTAL_REPLICAS;

/// Encodes a layout.
pub fn put_layout(out: &mut impl BufMut, layout: &Layout) {
    put_layout_id(out, layout.id());
    let ReplicationConfig { n, r, w } = layout.replication();
    out.put_slice(&[n, r, w]);
    put_list(out, layout.nodes().iter(), |out, row| {
        out.put_u64_le(row.id.0);
        out.put_u128_le(row.data_dir_id);
        out.put_u32_le(row.weight);
        put_bytes16(out, row.zone.as_bytes());
    });
    put_replicas(out, layout.all_replica_indices());
}

/// Decodes a layout, and verifies its structure and its hash. [`Layout::validate`] checks the other rules.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is truncated, exceeds a limit or is inconsistent.
pub fn get_layout(from: &mut Reader) -> Result<Layout> {
    let stamp = get_layout_id(from)?;
    let wanted = ReplicationConfig { n: from.u8("copies")?, r: from.u8("read quorum")?, w: from.u8("write quorum")? };
    let rows = from.list("rows", MAX_NODES, ROW_BYTES_MIN, |from| {
        let (node, incarnation, weight) = (NodeId(from.u64("node")?), from.u128("incarnation")?, from.u32("weight")?);
        Ok(LayoutNode { id: node, data_dir_id: incarnation, weight, zone: from.text("zone", MAX_ZONE_BYTES)?.into() })
    })?;
    Ok(Layout::from_parts(stamp, wanted, rows, get_replicas(from)?)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::limits::{MAX_REPLICATION_FACTOR, MAX_WEIGHT};
    use sloop_wire::ring::{InvalidLayout, LayoutId};

    use super::*;

    const WANTED: ReplicationConfig = ReplicationConfig { n: 3, r: 2, w: 2 };

    fn row(node: u64, zone: &str, weight: u32) -> LayoutNode {
        LayoutNode { id: NodeId(node), data_dir_id: u128::from(node) << 64 | 5, zone: zone.into(), weight }
    }

    fn layout() -> Layout {
        let rows = vec![row(0xa, "east", 1), row(0xb, "west", 1), row(0xc, "west", 1), row(0xd, "süd", 2)];
        Layout::bootstrap(4, WANTED, row(0xa, "east", 1)).next(rows, WANTED)
    }

    fn encoded(layout: &Layout) -> Vec<u8> {
        let mut out = Vec::new();
        put_layout(&mut out, layout);
        out
    }

    fn read(bytes: &[u8]) -> Result<Layout> {
        let mut reader = Reader::new(bytes);
        let layout = get_layout(&mut reader)?;
        reader.finish()?;
        Ok(layout)
    }

    fn any_layout() -> impl Strategy<Value = Layout> {
        let rows = prop::collection::btree_map(any::<u64>(), ("[a-zü]{0,20}", 1..=9_u32), 1..12);
        (rows, 1..=5_u8, 0..=6_u32).prop_map(|(rows, n, partitions)| {
            let rows: Vec<_> = rows.into_iter().map(|(node, (zone, weight))| row(node, &zone, weight)).collect();
            let wanted = ReplicationConfig { n, r: 1, w: n };
            Layout::bootstrap(1 << partitions, wanted, rows[0].clone()).next(rows, wanted)
        })
    }

    #[test]
    fn a_layout_keeps_its_bytes() {
        let golden = concat!(
            "0200000000000000789a4259eb395abf030202040000000a0000000000000005000000000000000a00000000000000010000",
            "000400656173740b0000000000000005000000000000000b00000000000000010000000400776573740c0000000000000005",
            "000000000000000c00000000000000010000000400776573740d0000000000000005000000000000000d0000000000000002",
            "000000040073c3bc640c000000030000000200010000000300000003000100000002000300",
        );
        assert_eq!(hex::encode(encoded(&layout())), golden);
        assert_eq!(read(&hex::decode(golden).unwrap()), Ok(layout()));
    }

    #[test]
    fn a_layout_that_is_cut_or_changed_anywhere_is_refused() {
        let bytes = encoded(&layout());
        for at in 0..bytes.len() {
            assert!(read(&bytes[..at]).is_err(), "cut at {at}");
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "changed at {at}");
        }
    }

    #[test]
    fn the_largest_layout_is_within_its_bound() {
        let rows: Vec<_> =
            (0..MAX_NODES as u64).map(|node| row(node, &"z".repeat(MAX_ZONE_BYTES), MAX_WEIGHT)).collect();
        let owners =
            (0..MAX_TOTAL_REPLICAS).map(|at| (at % usize::from(MAX_REPLICATION_FACTOR)) as u16).collect::<Vec<_>>();
        let wanted = ReplicationConfig { n: MAX_REPLICATION_FACTOR, r: 1, w: 1 };
        let claimed = LayoutId { number: 1, hash: 0 };
        let Err(InvalidLayout::Hash { found, .. }) = Layout::from_parts(claimed, wanted, rows.clone(), owners.clone())
        else {
            panic!("a hash of zero would be a great chance");
        };
        let layout = Layout::from_parts(LayoutId { hash: found, ..claimed }, wanted, rows, owners).unwrap();
        let bytes = encoded(&layout);
        assert_eq!(bytes.len(), MAX_LAYOUT_BYTES);
        assert_eq!(read(&bytes), Ok(layout));
    }

    proptest! {
        #[test]
        fn a_layout_is_read_back(layout in any_layout()) {
            prop_assert_eq!(read(&encoded(&layout)), Ok(layout));
        }

        #[test]
        fn any_bytes_are_read_or_refused(
            layout in any_layout(), noise in prop::collection::vec((any::<usize>(), any::<u8>()), 0..4),
            start in any::<usize>(),
        ) {
            let mut bytes = encoded(&layout);
            let length = bytes.len();
            noise.into_iter().for_each(|(at, byte)| bytes[at % length] = byte);
            let _ = read(&bytes);
            let _ = read(&bytes[start % length..]);
        }
    }
}
