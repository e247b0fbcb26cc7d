//! Shows stored values to administrative tools as Redis clients see them.

use std::borrow::Cow;

use sloop_wire::message::collection::{Element, Entries, Entry, Field, Member, Scored, encode};
use sloop_wire::types::{Key, Value};

use crate::database::Database;
use crate::error::Error;
use crate::float::parse_score;
use crate::reply::format_float;
use crate::value::{ValueType, decode_string, encode_string};

/// The decoded value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents<'a> {
    /// A Redis string, or any value but a hash outside the Redis databases.
    String(&'a [u8]),
    /// The fields with their values, in the order of their creation.
    Hash(Vec<[&'a [u8]; 2]>),
    /// The members with their scores, in ascending order.
    SortedSet(Vec<(&'a [u8], String)>),
    /// The elements from left to right.
    List(Vec<&'a [u8]>),
    /// The members, in the order of their addition.
    Set(Vec<&'a [u8]>),
    /// A value that no Redis command of this release can read.
    Unknown,
}

/// The name and the value of an entry. An element of a list has no name, and a member of a set has no value.
pub type Row<'a> = (&'a [u8], Cow<'a, [u8]>);

impl<'a> Contents<'a> {
    /// Decodes the value of `key`.
    pub fn decode(key: &Key, value: &'a Value) -> Contents<'a> {
        Contents::decode_start(key, value, usize::MAX).0
    }

    /// Decodes at most `max_entries` of a collection. Also returns how many it has, or 0 for any other value.
    pub fn decode_start(key: &Key, value: &'a Value, max_entries: usize) -> (Contents<'a>, usize) {
        let hash = || first_entries(value, max_entries, Contents::Hash, |field: Field<'a>| field);
        if Database::of(key).is_none() {
            return match hash() {
                Ok((hash, len)) if key.is_linearizable() && len > 0 => (hash, len),
                _ => (Contents::String(value.as_bytes()), 0),
            };
        }
        let decoded = match ValueType::of(value) {
            ValueType::String => decode_string(value).map(|text| (Contents::String(text), 0)),
            ValueType::Hash => hash(),
            ValueType::SortedSet => {
                first_entries(value, max_entries, Contents::SortedSet, |Scored { score, member }| {
                    (member, format_float(score))
                })
            }
            ValueType::List => first_entries(value, max_entries, Contents::List, |Element(element)| element),
            ValueType::Set => first_entries(value, max_entries, Contents::Set, |Member(member)| member),
        };
        decoded.unwrap_or((Contents::Unknown, 0))
    }

    /// Returns the name of a collection's type and its entries, or `None` for any other value.
    pub fn into_rows(self) -> Option<(&'static str, Vec<Row<'a>>)> {
        let empty = &b""[..];
        Some(match self {
            Contents::Hash(hash) => ("hash", hash.into_iter().map(|[name, value]| (name, value.into())).collect()),
            Contents::SortedSet(set) => {
                ("sorted set", set.into_iter().map(|(member, score)| (member, score.into_bytes().into())).collect())
            }
            Contents::List(list) => ("list", list.into_iter().map(|element| (empty, element.into())).collect()),
            Contents::Set(set) => ("set", set.into_iter().map(|member| (member, empty.into())).collect()),
            Contents::String(_) | Contents::Unknown => return None,
        })
    }

    /// Returns the value that decodes to these contents in a Redis database. Fields and members must be distinct.
    ///
    /// # Errors
    /// If the contents are too large, a collection is empty, or a sorted set has an invalid score or is out of order.
    pub fn encode(&self) -> Result<Value, Error> {
        let encoded = match self {
            Contents::String(text) => return encode_string(text),
            Contents::Hash(hash) => encode(hash.iter().copied())?,
            Contents::SortedSet(members) => {
                let mut set = Vec::with_capacity(members.len());
                for (member, score) in members {
                    set.push(Scored { score: parse_score(score.as_bytes())?, member });
                }
                if set.is_sorted_by(|a, b| a < b) { encode(set)? } else { None }
            }
            Contents::List(list) => encode(list.iter().copied().map(Element))?,
            Contents::Set(set) => encode(set.iter().copied().map(Member))?,
            Contents::Unknown => None,
        };
        encoded.ok_or(Error::WRONG_TYPE)
    }

    /// Returns the value of `key` that decodes to the string `text`, or `None` if it would be too large.
    pub fn encode_string(key: &Key, text: Vec<u8>) -> Option<Value> {
        if Database::of(key).is_some() { encode_string(&text).ok() } else { Value::new(text).ok() }
    }
}

/// Converts the first `max` entries of a collection, and counts and validates them all.
fn first_entries<'a, T: Entry<'a>, U>(
    value: &'a Value,
    max: usize,
    wrap: fn(Vec<U>) -> Contents<'a>,
    convert: impl Fn(T) -> U,
) -> Result<(Contents<'a>, usize), Error> {
    let entries = Entries::<T>::of(Some(value))?;
    let (len, mut first) = (entries.len(), Vec::new());
    for slot in entries {
        let entry = slot?.entry;
        if first.len() < max {
            first.push(convert(entry));
        }
    }
    Ok((wrap(first), len))
}
