//! Turns the results of sloop requests into replies.

use bytes::BytesMut;
use sloop_wire::error::error_code;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{Outcome, Reply, ServerError, Sibling};
use sloop_wire::types::{Value, WallTime};

use crate::error::Error;
use crate::reply::{OK, Protocol, put_array, put_bulk_or_null, put_integer, put_line};
use crate::value::{ValueType, decode_string};

/// How the result of a command's only request becomes its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The value that a read found, or null.
    Value,
    /// 1 if a read found a value, or 0.
    Exists,
    /// The length of the value, or 0.
    Length,
    /// The [name](ValueType::name) of the value's type, or `none`.
    Type,
    /// When the value expires; -1 for never, and -2 if there is no value.
    Expiry {
        /// The unit of the reply, in milliseconds.
        unit_ms: u16,
        /// Whether the time counts from 1970 rather than from now.
        is_absolute: bool,
    },
    /// GETEX with an invalid time, which is an error only if the key has a value.
    InvalidExpiry {
        /// Whether the time is a number at all.
        is_integer: bool,
    },
    /// `OK`, or null if the condition of a write did not hold.
    Ok,
    /// 1 if an edit was applied, or 0.
    Applied,
    /// The value before an edit, or null.
    Previous,
    /// The number after an addition.
    Sum,
    /// The output of a program, which is a complete reply.
    Output,
}

impl Format {
    fn is_write(self) -> bool {
        matches!(self, Format::Ok | Format::Applied | Format::Previous | Format::Sum | Format::Output)
    }

    /// Whether the command is a read whose reply describes the value, and does not contain it.
    pub fn is_summary(self) -> bool {
        matches!(self, Format::Exists | Format::Length | Format::Type | Format::Expiry { .. })
    }

    /// Whether the command is a write that must leave other types alone.
    pub(crate) fn edits_string(self) -> bool {
        matches!(self, Format::Previous | Format::Sum)
    }

    /// Appends the reply or the error. `now` is the cluster time.
    pub fn put(self, out: &mut BytesMut, protocol: Protocol, outcome: &Outcome, now: WallTime) {
        let reply = match outcome {
            Ok(reply) => reply,
            Err(error) => return Error::from_server(error, self.is_write()).put(out),
        };
        let stored = value(reply);
        let value = match stored.map(decode_string).transpose() {
            Ok(value) => value,
            Err(_) if matches!(self, Format::Exists | Format::Type | Format::Expiry { .. }) => None,
            Err(error) => return error.put(out),
        };
        match self {
            Format::Value | Format::Previous => put_bulk_or_null(out, protocol, value),
            Format::Exists | Format::Applied => put_integer(out, is_hit(reply).into()),
            Format::Length => put_integer(out, value.map_or(0, |value| value.len() as i64)),
            Format::Type => put_line(out, b'+', stored.map_or("none", |value| ValueType::of(value).name()).as_bytes()),
            Format::Output => match value {
                Some(output) => out.extend_from_slice(output),
                None => Error::from_server(&ServerError::ResultLost, true).put(out),
            },
            Format::Expiry { unit_ms, is_absolute } => {
                let since = if is_absolute { 0 } else { now.0 };
                let unit = u64::from(unit_ms);
                let rounded = |time: WallTime| (time.0.saturating_sub(since).saturating_add(unit / 2) / unit) as i64;
                put_integer(out, found(reply).map_or(-2, |value| value.expires_at.map_or(-1, rounded)));
            }
            Format::InvalidExpiry { .. } | Format::Ok if !is_hit(reply) => put_bulk_or_null(out, protocol, None),
            Format::InvalidExpiry { is_integer: true } => Error::expire_time("getex").put(out),
            Format::InvalidExpiry { is_integer: false } => Error::NOT_AN_INTEGER.put(out),
            Format::Ok => out.extend_from_slice(OK),
            Format::Sum => put_integer(out, if let Reply::Edit(edited) = reply { edited.sum } else { 0 }),
        }
    }
}

/// Returns what a read found. A linearizable key has at most one value.
fn found(reply: &Reply) -> Option<&Sibling> {
    if let Reply::Read(found) = reply { found.siblings.first() } else { None }
}

/// Returns the value that a read or an edit found.
pub(crate) fn value(reply: &Reply) -> Option<&Value> {
    if let Reply::Edit(edited) = reply { edited.previous.as_ref() } else { found(reply).map(|stored| &stored.value) }
}

/// Whether a read found a value, or a write took effect.
fn is_hit(reply: &Reply) -> bool {
    match reply {
        Reply::Read(found) => !found.siblings.is_empty(),
        Reply::Edit(edited) => edited.applied,
        _ => true,
    }
}

/// Collects the results of a command with several keys. The first failure fails the whole command, because clients
/// would take an error inside an array for a value.
#[derive(Debug)]
pub struct Gather {
    /// The format of the same command with one key.
    format: Format,
    keys: usize,
    hits: i64,
    /// The values of an MGET with their positions, in the order of arrival.
    values: Vec<(usize, Value)>,
    bytes: usize,
    error: Option<Error>,
}

impl Gather {
    pub(crate) fn new(format: Format, keys: usize) -> Gather {
        Gather { format, keys, hits: 0, values: Vec::new(), bytes: 0, error: None }
    }

    /// Adds the result of the request at position `index`. Results may arrive in any order.
    pub fn add(&mut self, index: usize, outcome: Outcome) {
        match outcome {
            _ if self.error.is_some() => {}
            Ok(reply) => {
                self.hits += i64::from(is_hit(&reply));
                if let (Format::Value, Some(value)) = (self.format, value(&reply)) {
                    self.bytes += size_of::<(usize, Value)>() + value.len();
                    self.values.push((index, value.clone()));
                }
                if self.bytes > MAX_RESPONSE_FRAME_BYTES {
                    self.fail(Error::reply_too_large(MAX_RESPONSE_FRAME_BYTES));
                }
            }
            Err(error) if self.format.is_write() && error_code(&error) >= 100 => {
                self.fail(Error::new(format!("UNCERTAIN some of the keys may have been written: {error}")));
            }
            Err(error) => self.fail(Error::from_server(&error, false)),
        }
    }

    /// Makes the command fail with this error.
    pub fn fail(&mut self, error: Error) {
        *self = Gather { error: Some(error), ..Gather::new(self.format, self.keys) };
    }

    /// Returns the memory that the collected values hold, in bytes: at most [`MAX_RESPONSE_FRAME_BYTES`].
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends the reply, once all results have been added.
    pub fn put(mut self, out: &mut BytesMut, protocol: Protocol) {
        match (self.error, self.format) {
            (Some(error), _) => error.put(out),
            (None, Format::Ok) => out.extend_from_slice(OK),
            (None, Format::Value) => {
                self.values.sort_unstable_by_key(|(index, _)| *index);
                let mut values = self.values.iter().peekable();
                put_array(out, self.keys);
                for i in 0..self.keys {
                    let value = values.next_if(|(index, _)| *index == i);
                    put_bulk_or_null(out, protocol, value.and_then(|(_, value)| decode_string(value).ok()));
                }
            }
            (None, _) => put_integer(out, self.hits),
        }
    }
}
