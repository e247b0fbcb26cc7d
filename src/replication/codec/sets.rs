//! The formats of bitmaps and of sets of partitions in peer messages.
//!
//! ```text
//! bitmap     = count of bits u32, the bits, least significant first
//! partitions = 0 u8, first partition u16, bitmap (starts and ends with a set bit)
//!            | 1 u8, count u32, partitions (u16 each, ascending)
//! ```
//! Two cores of large nodes share a few partitions from all over the ring, for which a bitmap would take kilobytes. A
//! set is therefore a list if that is shorter.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::DecodeError;
use sloop_wire::codec::{Reader, Result, put_count, put_list, unknown_tag};
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::ring::Partition;

use crate::limits::MAX_PAGE_ENTRIES;

const BITMAP: u8 = 0;
const LIST: u8 = 1;

pub(super) fn put_bitmap(out: &mut BytesMut, bits: &[bool]) {
    put_count(out, bits.len());
    for chunk in bits.chunks(8) {
        out.put_u8(chunk.iter().rev().fold(0, |byte, bit| byte << 1 | u8::from(*bit)));
    }
}

pub(super) fn get_bitmap(from: &mut Reader) -> Result<Vec<bool>> {
    let count = from.u32("bits")? as usize;
    let max = MAX_PAGE_ENTRIES.min(8 * from.remaining());
    if count > max {
        return Err(DecodeError::TooLong { what: "bits", found: count, max });
    }
    let bytes = from.take("bits", count.div_ceil(8))?;
    Ok((0..count).map(|index| bytes[index / 8] >> (index % 8) & 1 == 1).collect())
}

/// Encodes a set of partitions, which must be sorted and not empty.
pub(super) fn put_partitions(out: &mut BytesMut, partitions: &[Partition]) {
    let form = shorter_form(partitions);
    out.put_u8(form);
    if form == LIST {
        return put_list(out, partitions.iter(), |out, partition| out.put_u16_le(partition.0));
    }
    let first = partitions.first().map_or(0, |first| first.0);
    let mut bits = vec![false; span(partitions)];
    for partition in partitions {
        bits[usize::from(partition.0 - first)] = true;
    }
    out.put_u16_le(first);
    put_bitmap(out, &bits);
}

/// Decodes a set of partitions. Only the encoding that [`put_partitions`] produces is accepted.
pub(super) fn get_partitions(from: &mut Reader) -> Result<Arc<[Partition]>> {
    let form = from.u8("form of partitions")?;
    let partitions = match form {
        BITMAP => get_dense_partitions(from)?,
        _ => from.list("partitions", MAX_PARTITIONS.into(), 2, Reader::partition)?,
    };
    if !partitions.is_sorted_by(|a, b| a < b) || form != shorter_form(&partitions) {
        return Err(unknown_tag("form of partitions", form));
    }
    Ok(partitions.into())
}

fn get_dense_partitions(from: &mut Reader) -> Result<Vec<Partition>> {
    let first = from.partition()?;
    let bits = get_bitmap(from)?;
    let is_minimal = bits.first() == Some(&true) && bits.last() == Some(&true);
    if !is_minimal || usize::from(MAX_PARTITIONS - first.0) < bits.len() {
        return Err(unknown_tag("first partition", first.0));
    }
    Ok((first.0..).zip(bits).filter(|(_, is_set)| *is_set).map(|(index, _)| Partition(index)).collect())
}

fn shorter_form(partitions: &[Partition]) -> u8 {
    if 16 * partitions.len() < span(partitions) { LIST } else { BITMAP }
}

/// Returns the number of partitions of the ring from the first to the last of these.
fn span(partitions: &[Partition]) -> usize {
    partitions.first().zip(partitions.last()).map_or(0, |(first, last)| usize::from(last.0 - first.0) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_take_the_shorter_form() {
        for (step, bytes) in [(1, 7 + 2_048), (8, 7 + 2_048), (32, 5 + 1_024), (4_096, 5 + 8)] {
            let partitions: Vec<Partition> = (0..16_384).step_by(step).map(Partition).collect();
            let mut out = BytesMut::new();
            put_partitions(&mut out, &partitions);
            assert_eq!(out.len(), bytes, "every {step}th partition");
            assert_eq!(*get_partitions(&mut Reader::new(&out)).unwrap(), partitions);
        }
    }

    #[test]
    fn empty_and_unsorted_lists_are_rejected() {
        for bytes in [&[LIST, 0, 0, 0, 0][..], &[LIST, 2, 0, 0, 0, 99, 0, 1, 0]] {
            assert!(get_partitions(&mut Reader::new(bytes)).is_err());
        }
    }
}
