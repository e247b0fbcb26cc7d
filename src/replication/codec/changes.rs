//! The format of reads of a change log and of polls for a barrier, within the [RPCs](super::peer) that carry them.

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{Reader, Result, UNLIMITED, flag, put_bytes16, put_key, put_list, put_option};
use sloop_wire::limits::{MAX_KEY_BYTES, MAX_NODES};
use sloop_wire::types::{NodeId, WallTime};

use crate::changes::{LogBlock, LogPage, LogPosition, LogQuery};
use crate::peer::{Gather, Gathered};

const IS_LOST: u8 = 1;
const HAS_MORE: u8 = 2;
const HAS_END: u8 = 4;

const MIN_BLOCK_BYTES: usize = 8 + 3 + 4;

pub(super) fn put_log_query(out: &mut BytesMut, query: &LogQuery) {
    put_bytes16(out, &query.prefix);
    put_option(out, query.from, |out, position| position.put(out));
    out.put_u32_le(query.max_bytes);
}

pub(super) fn get_log_query(from: &mut Reader) -> Result<LogQuery> {
    Ok(LogQuery {
        prefix: Bytes::copy_from_slice(from.bytes16("prefix", MAX_KEY_BYTES)?),
        from: from.option("flags", LogPosition::get)?,
        max_bytes: from.u32("size limit")?,
    })
}

pub(super) fn put_log_page(out: &mut BytesMut, page: &LogPage) {
    out.put_u8(flag(page.is_lost, IS_LOST) | flag(page.has_more, HAS_MORE) | flag(page.end.is_some(), HAS_END));
    page.start.put(out);
    if let Some(end) = page.end {
        end.put(out);
    }
    put_list(out, page.blocks.iter(), |out, block| {
        out.put_u64_le(block.time.0);
        block.end.put(out);
        put_list(out, block.keys.iter(), put_key);
    });
}

pub(super) fn get_log_page(from: &mut Reader) -> Result<LogPage> {
    let flags = from.flags("flags", IS_LOST | HAS_MORE | HAS_END)?;
    let start = LogPosition::get(from)?;
    let end = if flags & HAS_END == 0 { None } else { Some(LogPosition::get(from)?) };
    let blocks = from.list("blocks", UNLIMITED, MIN_BLOCK_BYTES, |from| {
        Ok(LogBlock {
            time: WallTime(from.u64("time")?),
            end: LogPosition::get(from)?,
            keys: from.list("keys", UNLIMITED, 3, Reader::key)?,
        })
    })?;
    Ok(LogPage { is_lost: flags & IS_LOST != 0, start, blocks, has_more: flags & HAS_MORE != 0, end })
}

pub(super) fn put_gather(out: &mut BytesMut, gather: &Gather) {
    out.put_u16_le(gather.partition.0);
    out.put_u64_le(gather.barrier);
    out.put_u64_le(gather.topology);
    out.put_u8(gather.includes_replicas.into());
}

pub(super) fn get_gather(from: &mut Reader) -> Result<Gather> {
    Ok(Gather {
        partition: from.partition()?,
        barrier: from.u64("barrier")?,
        topology: from.u64("topology")?,
        includes_replicas: from.flag("flags")?,
    })
}

pub(super) fn put_gathered(out: &mut BytesMut, gathered: &Gathered) {
    for nodes in [&gathered.fallbacks, &gathered.replicas] {
        put_list(out, nodes.iter(), |out, node| out.put_u64_le(node.0));
    }
    out.put_u32_le(gathered.copies);
}

pub(super) fn get_gathered(from: &mut Reader) -> Result<Gathered> {
    let mut nodes = || from.list("nodes", MAX_NODES, 8, |from| from.u64("node").map(NodeId));
    Ok(Gathered { fallbacks: nodes()?, replicas: nodes()?, copies: from.u32("copies")? })
}
