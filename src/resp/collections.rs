//! What the commands on hashes, sorted sets, lists and sets have in common.

use std::ops::Range;

use bytes::BytesMut;
use sloop_wire::message::collection::{Entries, Entry};
use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use crate::database::checked_glob;
use crate::error::Error;
use crate::parser::{Args, keyword};
use crate::random::Random;
use crate::reply::{Protocol, put_array, put_bulk};
use crate::strings::{integer, scan_count, scan_cursor};

/// Maximum number of arguments after the key of a collection, and of entries that a command sorts or draws at random.
/// It keeps the time of one command near that which an EXEC may take.
pub(crate) const MAX_ARGS: usize = 250_000;

/// Maximum length of the pattern of HSCAN, SSCAN or ZSCAN, which bounds the time for matching a value of any size.
const MAX_PATTERN_BYTES: usize = 255;

/// A command, and the value that it runs on. If it fails, its caller discards what it has appended to the reply.
pub(crate) struct Operation<'a> {
    pub(crate) name: &'static str,
    /// The arguments after the key.
    pub(crate) args: Args<'a>,
    pub(crate) value: Option<&'a Value>,
    pub(crate) protocol: Protocol,
    pub(crate) random: Random,
}

/// Parses the optional number of entries to pop.
pub(crate) fn pop_count(arg: Option<&[u8]>) -> Result<Option<usize>, Error> {
    arg.map(|arg| count_from(arg, 0, "ERR value is out of range, must be positive")).transpose()
}

/// Parses an integer of at least `min`, or fails with `message`.
pub(crate) fn count_from(arg: &[u8], min: usize, message: &'static str) -> Result<usize, Error> {
    let count = parse_integer(arg).and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count >= min).ok_or(Error::new(message))
}

/// Parses an integer whose sign selects a direction or a mode, so that it must have an opposite.
pub(crate) fn signed_count(arg: &[u8]) -> Result<i64, Error> {
    match integer(arg)? {
        i64::MIN => Err(Error::new(format!("ERR value is out of range, value must between -{0} and {0}", i64::MAX))),
        count => Ok(count),
    }
}

/// Returns the indices from the first to the last rank among `len` entries. Negative ranks count from the end.
pub(crate) fn rank_range(ranks: [i64; 2], len: usize) -> Range<usize> {
    let len = len as i64;
    let [first, last] = ranks.map(|rank| if rank < 0 { rank + len } else { rank });
    let [start, end] = [first, last.saturating_add(1)].map(|index| index.clamp(0, len) as usize);
    start..end.max(start)
}

/// Appends an array of the entries' names.
pub(crate) fn put_names<'a, T: Entry<'a>>(out: &mut BytesMut, entries: Entries<'a, T>) -> Result<(), Error> {
    put_array(out, entries.len());
    for slot in entries {
        put_bulk(out, slot?.entry.name());
    }
    Ok(())
}

/// Runs HSCAN, SSCAN or ZSCAN. `put_entry` appends the `width` elements of the reply for one entry.
///
/// All entries are on one page. A cursor would be an index, and would skip entries after a removal.
pub(crate) fn scan<'a, T: Entry<'a>>(
    out: &mut BytesMut,
    Operation { mut args, value, .. }: Operation<'a>,
    width: usize,
    put_entry: impl Fn(&mut BytesMut, T),
) -> Result<(), Error> {
    scan_cursor(args.required()?)?;
    let entries = Entries::<T>::of(value)?;
    // Redis ignores invalid options if the key has no value.
    let pattern = scan_pattern(args).or_else(|error| if value.is_none() { Ok(None) } else { Err(error) })?;
    let pattern = pattern.filter(|pattern| pattern != b"*");
    let glob = pattern.map(|pattern| checked_glob(pattern, MAX_PATTERN_BYTES)).transpose()?;
    let (mut page, mut count) = (BytesMut::new(), 0);
    for slot in entries {
        let entry = slot?.entry;
        if glob.as_ref().is_none_or(|glob| glob.matches(entry.name())) {
            put_entry(&mut page, entry);
            count += 1;
        }
    }
    put_array(out, 2);
    put_bulk(out, "0");
    put_array(out, width * count);
    out.extend_from_slice(&page);
    Ok(())
}

/// Parses the options of a scan, and returns the argument of MATCH.
fn scan_pattern(mut args: Args<'_>) -> Result<Option<&[u8]>, Error> {
    let mut pattern = None;
    while let Some(option) = args.next() {
        match keyword(option, &["match", "count"]).ok_or(Error::SYNTAX)? {
            "match" => pattern = Some(args.required()?),
            _ => _ = scan_count(args.required()?)?,
        }
    }
    Ok(pattern)
}
