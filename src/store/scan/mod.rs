//! Reads one page of a [`Scan`] from an LSM tree. The runtime and the simulator share this code.
//!
//! Each Merkle leaf is a contiguous range of the tree, so a repair reads only the leaves that it asks for. A listing
//! has to return keys in key order, and merges the ranges: see [`Readahead`]. The keys under a hash tag share one
//! leaf, or a few in a large ring, so a listing with bounds or in reverse needs no buffers.

mod page_reader;
mod readahead;

use std::ops::Range;

use sloop_replication::io::scan::{Bounds, prefix_end};
use sloop_replication::io::{Scan, ScanPage};
use sloop_replication::merkle::LeafIndex;
use sloop_wire::ring::Ring;

use self::page_reader::PageReader;
pub use self::readahead::{Readahead, SEEK_COST_BYTES};
use crate::read::ReadTree;
use crate::{UnflushedKey, keyspace};

/// Reads one page of a scan, merged with `newer`: the unflushed keys from the memtable, in the order of the scan. A
/// page ends early once it has read 32,768 entries or 64 MiB.
///
/// # Errors
/// Fails if the tree cannot be read.
pub fn read_page<T: ReadTree>(
    tree: &T,
    ring: Ring,
    scan: &Scan,
    newer: Vec<UnflushedKey>,
    readahead: &mut Readahead,
) -> Result<ScanPage, T::Error> {
    let reader = PageReader::new(tree, ring, scan);
    let ranges: Vec<_> = scan.leaves.iter().filter_map(|leaf| leaf_range(ring, scan, leaf)).collect();
    let page = if !scan.range.is_default() {
        reader.build_page(reader.merge(ranges), newer)?
    } else if scan.is_in_key_order() && ranges.len() > 1 {
        let mut merge = readahead.take(&reader, ranges)?;
        let page = reader.build_page(merge.entries(&reader)?, newer)?;
        if page.next.is_some() {
            readahead.store(merge);
        }
        page
    } else {
        let entries = join_adjacent(ranges).into_iter().flat_map(|range| reader.range(range));
        reader.build_page(entries.map(|entry| reader.decode_key(entry?)), newer)?
    };
    Ok(reader.finish(page))
}

/// Returns the LSM keys of one leaf that a scan covers, or `None` if there can be none.
fn leaf_range(ring: Ring, scan: &Scan, leaf: LeafIndex) -> Option<Range<Vec<u8>>> {
    let Bounds { start, end } = scan.bounds(ring, leaf)?;
    let data_key = |key: &[u8]| keyspace::data_key(scan.partition, leaf, key);
    let end_of_leaf = || prefix_end(&data_key(&[])).expect("a data key does not start with 255");
    Some(data_key(&start)..end.map_or_else(end_of_leaf, |end| data_key(&end)))
}

/// Joins the ranges of consecutive leaves, which saves a seek for each.
fn join_adjacent(mut ranges: Vec<Range<Vec<u8>>>) -> Vec<Range<Vec<u8>>> {
    ranges.dedup_by(|next, previous| {
        let is_adjacent = previous.end == next.start;
        if is_adjacent {
            previous.end = std::mem::take(&mut next.end);
        }
        is_adjacent
    });
    ranges
}

#[cfg(test)]
mod tests;
