//! Shows stored values to administrative tools as Redis clients see them.

use sloop_wire::types::{Key, Value};

use crate::database::Database;
use crate::error::Error;
use crate::float::parse_score;
use crate::reply::format_float;
use crate::value::{
    Entry, ValueType, decode_hash, decode_sorted_set, decode_string, encode_hash, encode_sorted_set, encode_string,
};

/// The decoded value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents<'a> {
    /// A Redis string, or any value but a hash outside the Redis databases.
    String(&'a [u8]),
    /// The fields with their values, in the order of their creation.
    Hash(Vec<[&'a [u8]; 2]>),
    /// The members with their scores, in ascending order.
    SortedSet(Vec<(&'a [u8], String)>),
    /// A value that no Redis command of this release can read.
    Unknown,
}

impl<'a> Contents<'a> {
    /// Decodes the value of `key`.
    pub fn decode(key: &Key, value: &'a Value) -> Contents<'a> {
        if Database::of(key).is_none() {
            return match decode_hash(Some(value)) {
                Ok(hash) if key.is_linearizable() && !hash.is_empty() => Contents::Hash(hash),
                _ => Contents::String(value.as_bytes()),
            };
        }
        let decoded = match ValueType::of(value) {
            ValueType::String => decode_string(value).map(Contents::String),
            ValueType::Hash => decode_hash(Some(value)).map(Contents::Hash),
            ValueType::SortedSet => decode_sorted_set(Some(value)).map(|set| {
                Contents::SortedSet(set.iter().map(|entry| (entry.member, format_float(entry.score))).collect())
            }),
        };
        decoded.unwrap_or(Contents::Unknown)
    }

    /// Returns the value that decodes to these contents in a Redis database. Fields and members must be distinct, and
    /// there must be at least one.
    ///
    /// # Errors
    /// If the contents exceed a limit, or a sorted set has an invalid score or is out of order.
    pub fn encode(&self) -> Result<Value, Error> {
        match self {
            Contents::String(text) => encode_string(text),
            Contents::Hash(hash) => encode_hash(hash),
            Contents::SortedSet(members) => {
                let mut set = Vec::with_capacity(members.len());
                for (member, score) in members {
                    set.push(Entry { score: parse_score(score.as_bytes())?, member });
                }
                if set.is_sorted_by(|a, b| a < b) { encode_sorted_set(&set) } else { Err(Error::WRONG_TYPE) }
            }
            Contents::Unknown => Err(Error::WRONG_TYPE),
        }
    }

    /// Returns the value of `key` that decodes to the string `text`, or `None` if it would be too large.
    pub fn encode_string(key: &Key, text: Vec<u8>) -> Option<Value> {
        if Database::of(key).is_some() { encode_string(&text).ok() } else { Value::new(text).ok() }
    }
}
