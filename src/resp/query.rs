//! The commands that return a part of a value: GETRANGE, and the reads of a collection.

use bytes::{Bytes, BytesMut};
use sloop_wire::message::Outcome;
use sloop_wire::types::Value;

use crate::collections::Operation;
use crate::error::Error;
use crate::format::value;
use crate::parser::Args;
use crate::random::Random;
use crate::reply::{Protocol, put_bulk};
use crate::strings::integer;
use crate::value::{ValueType, decode_string};
use crate::{hashes, lists, sets, sort, sorted_sets};

/// Computes a reply from the result of a get.
#[derive(Clone, Debug)]
pub struct Query {
    name: &'static str,
    value_type: ValueType,
    encoded: Bytes,
    args: usize,
    random: Random,
}

impl Query {
    /// Creates the query for the command `name`, whose `args` follow its key.
    pub(crate) fn new(name: &'static str, value_type: ValueType, args: &Args) -> Query {
        let encoded = Bytes::copy_from_slice(args.encoded());
        Query { name, value_type, encoded, args: args.len(), random: Random::new(0) }
    }

    /// Makes the query's random choices independent of those of other queries.
    pub(crate) fn with_random(self, random: &mut Random) -> Query {
        Query { random: random.fork(), ..self }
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
        let (args, start) = (Args::new(&self.encoded, self.args), out.len());
        let operation = Operation { name: self.name, args, value, protocol, random: self.random.clone() };
        let result = match self.value_type {
            _ if self.name.starts_with("sort") => sort::sort(out, operation),
            ValueType::String => get_range(out, operation),
            ValueType::Hash => hashes::read(out, operation),
            ValueType::SortedSet => sorted_sets::read(out, operation),
            ValueType::List => lists::read(out, operation),
            ValueType::Set => sets::read(out, operation),
        };
        result.inspect_err(|_| out.truncate(start))
    }
}

fn get_range(out: &mut BytesMut, Operation { mut args, value, .. }: Operation) -> Result<(), Error> {
    let (start, end) = (integer(args.required()?)?, integer(args.required()?)?);
    put_bulk(out, range(value.map(decode_string).transpose()?.unwrap_or_default(), start, end));
    Ok(())
}

/// Returns the bytes from `start` to `end` inclusive. Negative positions count from the end.
fn range(text: &[u8], start: i64, end: i64) -> &[u8] {
    if start < 0 && end < start {
        return b"";
    }
    let [start, end] = [start, end].map(|at| if at < 0 { (at + text.len() as i64).max(0) } else { at } as usize);
    text.get(start..text.len().min(end + 1)).unwrap_or_default()
}
