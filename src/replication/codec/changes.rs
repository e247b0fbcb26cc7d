//! The format of the reads of a change log, within the [RPCs](super::peer) that carry them.

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{Reader, Result, UNLIMITED, flag, put_bytes16, put_key, put_list, put_option};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::types::WallTime;

use crate::changes::{LogBlock, LogPage, LogPosition, LogQuery};

const IS_LOST: u8 = 1;
const HAS_MORE: u8 = 2;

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
    out.put_u8(flag(page.is_lost, IS_LOST) | flag(page.has_more, HAS_MORE));
    page.start.put(out);
    put_list(out, page.blocks.iter(), |out, block| {
        out.put_u64_le(block.time.0);
        block.end.put(out);
        put_list(out, block.keys.iter(), put_key);
    });
}

pub(super) fn get_log_page(from: &mut Reader) -> Result<LogPage> {
    let flags = from.flags("flags", IS_LOST | HAS_MORE)?;
    let start = LogPosition::get(from)?;
    let blocks = from.list("blocks", UNLIMITED, MIN_BLOCK_BYTES, |from| {
        Ok(LogBlock {
            time: WallTime(from.u64("time")?),
            end: LogPosition::get(from)?,
            keys: from.list("keys", UNLIMITED, 3, Reader::key)?,
        })
    })?;
    Ok(LogPage { is_lost: flags & IS_LOST != 0, start, blocks, has_more: flags & HAS_MORE != 0 })
}
