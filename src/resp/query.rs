//! The commands that return a part of a value: GETRANGE, and the reads of a hash or a sorted set.

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::Outcome;
use sloop_wire::types::Value;

use crate::database::checked_glob;
use crate::error::Error;
use crate::format::value;
use crate::parser::{Args, keyword};
use crate::reply::{Protocol, format_float, put_array, put_bulk, put_bulk_or_null, put_bulks, put_integer, put_map};
use crate::sorted_sets;
use crate::strings::{integer, scan_count, scan_cursor};
use crate::value::{Hash, ValueType, decode_hash, decode_sorted_set, decode_string, hash_fields};

/// Maximum length of the pattern of HSCAN or ZSCAN, which bounds the time for matching a value of any size.
const MAX_PATTERN_BYTES: usize = 255;

/// Computes a reply from the result of a get.
#[derive(Clone, Debug)]
pub struct Query {
    name: &'static str,
    encoded: Bytes,
    args: usize,
}

impl Query {
    /// Creates the query for the command `name`, whose `args` follow its key.
    pub(crate) fn new(name: &'static str, value_type: ValueType, args: &Args) -> Result<Query, Error> {
        value_type.check_len(args.len())?;
        Ok(Query { name, encoded: Bytes::copy_from_slice(args.encoded()), args: args.len() })
    }

    /// Returns the size of the arguments in bytes.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Appends the reply or the error.
    pub fn put(&self, out: &mut BytesMut, protocol: Protocol, outcome: &Outcome) {
        let found = outcome.as_ref().map_err(|error| Error::from_server(error, false));
        if let Err(error) = found.and_then(|found| self.reply(out, protocol, value(found))) {
            error.put(out);
        }
    }

    /// Appends the reply, unless it returns an error.
    pub(crate) fn reply(&self, out: &mut BytesMut, protocol: Protocol, value: Option<&Value>) -> Result<(), Error> {
        let mut args = Args::new(&self.encoded, self.args);
        let hash = || decode_hash(value);
        let get = |field| Ok::<_, Error>(hash_fields(value)?.get(field)?.map(|(_, [_, value])| value));
        match self.name {
            "getrange" | "substr" => {
                let (start, end) = (integer(args.required()?)?, integer(args.required()?)?);
                put_bulk(out, range(value.map(decode_string).transpose()?.unwrap_or_default(), start, end));
            }
            "hget" => put_bulk_or_null(out, protocol, get(args.required()?)?),
            "hexists" => put_integer(out, get(args.required()?)?.is_some().into()),
            "hstrlen" => put_integer(out, get(args.required()?)?.map_or(0, <[u8]>::len) as i64),
            "hlen" => put_integer(out, hash_fields(value)?.len() as i64),
            "hkeys" => put_bulks(out, hash()?.iter().map(|[field, _]| field)),
            "hvals" => put_bulks(out, hash()?.iter().map(|[_, value]| value)),
            "hgetall" => {
                let hash = hash()?;
                put_map(out, protocol, hash.len());
                hash.as_flattened().iter().for_each(|element| put_bulk(out, element));
            }
            "hmget" => {
                let fields = hash_fields(value)?.get_many(args)?;
                if fields.iter().flatten().map(|[_, value]| value.len()).sum::<usize>() > MAX_VALUE_BYTES {
                    return Err(Error::reply_too_large(MAX_VALUE_BYTES));
                }
                put_array(out, fields.len());
                for field in fields {
                    put_bulk_or_null(out, protocol, field.map(|[_, value]| value));
                }
            }
            "hscan" => {
                scan_cursor(args.required()?)?;
                scan(out, args, hash()?)?;
            }
            "zscan" => {
                scan_cursor(args.required()?)?;
                let set = decode_sorted_set(value)?;
                let scores: Vec<_> = set.iter().map(|entry| format_float(entry.score)).collect();
                scan(
                    out,
                    args,
                    set.iter().zip(&scores).map(|(entry, score)| [entry.member, score.as_bytes()]).collect(),
                )?;
            }
            name => sorted_sets::read(out, protocol, name, args, value)?,
        }
        Ok(())
    }
}

/// Runs HSCAN or ZSCAN, whose `args` follow its cursor. It returns all elements in one page.
fn scan(out: &mut BytesMut, args: Args, mut hash: Hash) -> Result<(), Error> {
    // Redis ignores invalid options if the key has no value.
    let pattern = scan_pattern(args).or_else(|error| if hash.is_empty() { Ok(None) } else { Err(error) })?;
    if let Some(pattern) = pattern.filter(|pattern| pattern != b"*") {
        let glob = checked_glob(pattern, MAX_PATTERN_BYTES)?;
        hash.retain(|[field, _]| glob.matches(field));
    }
    put_array(out, 2);
    put_bulk(out, "0");
    put_bulks(out, hash.as_flattened().iter());
    Ok(())
}

/// Parses the options of HSCAN or ZSCAN, and returns the argument of MATCH.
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

/// Returns the bytes from `start` to `end` inclusive. Negative positions count from the end.
fn range(text: &[u8], start: i64, end: i64) -> &[u8] {
    if start < 0 && end < start {
        return b"";
    }
    let [start, end] = [start, end].map(|at| if at < 0 { (at + text.len() as i64).max(0) } else { at } as usize);
    text.get(start..text.len().min(end + 1)).unwrap_or_default()
}
