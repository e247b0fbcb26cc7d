//! Reads the keys of a running Redis or Valkey server.
//!
//! For each page of `SCAN`, it first asks for types and sizes, so that it never requests a huge value, or many large
//! ones at once. It then reads the value and the expiry of each key in one transaction.

use std::{mem, vec};

use redis::{ErrorKind, FromRedisValue, RedisError, RedisResult, Value, cmd, from_redis_value};
use sloop_client::{Key, WallTime};
use sloop_resp::{Contents, Database, ValueType};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::SavedValue;

use super::item::{Item, Pass, check_expiry, check_limit, now, reason, redis_values};
use super::server::{Pipeline, Session};
use crate::terminal::escape;

const PAGE_KEYS: usize = 500;

/// How many bytes of values are requested at once, unless one value is larger.
const MAX_REQUESTED_BYTES: usize = 4 * 1024 * 1024;

/// A key that takes less memory than this in the source is within all limits. One element takes at least 4 bytes.
const SMALL_BYTES: usize = 4_096;

/// A key that takes more memory than this in the source is too large, whatever the overhead of its allocator.
const HUGE_BYTES: usize = 4 * MAX_VALUE_BYTES;

/// The assumed size of an element, if the server does not report memory usage.
const ELEMENT_BYTES: usize = 1_024;

/// How often a key is read whose type changes each time.
const MAX_ATTEMPTS: usize = 10;

/// A key of a supported type.
struct Found {
    name: Vec<u8>,
    key: Key,
    kind: ValueType,
    /// Its approximate size, if that is known.
    bytes: Option<usize>,
}

/// Reads one database.
pub(super) struct Scan<'a> {
    session: &'a mut Session,
    database: i64,
    pass: Pass,
    /// The position of the next page, or `None` after the last.
    cursor: Option<u64>,
    /// Keys whose type is not known.
    unknown: Vec<Vec<u8>>,
    /// How often keys of this page have become unknown again.
    attempts: usize,
    /// Keys whose values have not been read.
    unread: Vec<Found>,
    items: Vec<Item>,
}

impl<'a> Scan<'a> {
    pub(super) fn start(session: &'a mut Session, database: i64, pass: Pass) -> RedisResult<Scan<'a>> {
        session.select(database)?;
        Ok(Scan {
            session,
            database,
            pass,
            cursor: Some(0),
            unknown: vec![],
            attempts: 0,
            unread: vec![],
            items: vec![],
        })
    }

    /// Returns the next items, or `None` at the end. As with `SCAN`, a key may occur more than once.
    pub(super) fn next_items(&mut self) -> RedisResult<Option<Vec<Item>>> {
        if !self.unread.is_empty() {
            self.read_values()?;
        } else if !self.unknown.is_empty() {
            self.attempts += 1;
            if self.attempts > MAX_ATTEMPTS {
                return Err((ErrorKind::Client, "a key keeps changing its type", escape(&self.unknown[0])).into());
            }
            let found = self.read_types()?;
            self.check_lengths(found)?;
        } else if let Some(cursor) = self.cursor {
            let (next, names) = self.session.query(cmd("SCAN").arg(cursor).arg("COUNT").arg(PAGE_KEYS))?;
            self.cursor = (next != 0).then_some(next);
            self.unknown = names;
            self.attempts = 0;
        } else {
            return Ok(None);
        }
        Ok(Some(mem::take(&mut self.items)))
    }

    fn reject(&mut self, name: &[u8], reason: String) {
        let name = format!("the key \"{}\" of database {}", escape(name), self.database);
        self.items.push(Item::Unsupported { name, reason });
    }

    /// Takes the unknown keys, and returns those that have a supported type, name and expiry.
    fn read_types(&mut self) -> RedisResult<Vec<Found>> {
        let names = mem::take(&mut self.unknown);
        let mut pipeline = Pipeline::default();
        for name in &names {
            pipeline.push(&[b"TYPE", name]);
            // With this many samples, the result is exact for every key that has few enough elements.
            pipeline.push(&[b"MEMORY", b"USAGE", name, b"SAMPLES", b"1024"]);
            if self.pass == Pass::Check {
                pipeline.push(&[b"PTTL", name]);
            }
        }
        let (mut replies, now) = (self.session.run(&pipeline)?, now());
        let mut found = Vec::with_capacity(names.len());
        for name in names {
            let kind: String = take(&mut replies)?;
            // Some hosted servers disable `MEMORY`.
            let bytes = take(&mut replies).ok();
            let ttl = if self.pass == Pass::Check { take(&mut replies)? } else { -1 };
            let kind = match kind.as_str() {
                "none" => continue,
                "string" => Ok(ValueType::String),
                "hash" => Ok(ValueType::Hash),
                "zset" => Ok(ValueType::SortedSet),
                other => Err(format!("it is of the type {other}, but sloop has only strings, hashes and sorted sets")),
            };
            let checked = kind.and_then(|kind| {
                let database = Database::new(self.database).ok_or("sloop has only the databases 0 to 15")?;
                check_expiry(Some(now.offset_by(ttl)))?;
                Ok((kind, database.key(&name).map_err(|error| reason(&error))?))
            });
            match checked {
                Ok((kind, key)) => found.push(Found { name, key, kind, bytes }),
                Err(reason) => self.reject(&name, reason),
            }
        }
        Ok(found)
    }

    /// Rejects the keys that are too long, and queues the others to be read.
    fn check_lengths(&mut self, found: Vec<Found>) -> RedisResult<()> {
        let is_small = |found: &Found| found.bytes.is_some_and(|bytes| bytes < SMALL_BYTES);
        let (small, large): (Vec<_>, Vec<_>) = found.into_iter().partition(is_small);
        for found in small {
            if self.pass == Pass::Check && !self.may_have_field_ttls(&found) {
                self.items.push(Item::Key(found.key, vec![]));
            } else {
                self.unread.push(found);
            }
        }
        let mut pipeline = Pipeline::default();
        for Found { name, kind, .. } in &large {
            pipeline.push(&match kind {
                ValueType::String => [&b"STRLEN"[..], name],
                ValueType::Hash => [b"HLEN", &name[..]],
                ValueType::SortedSet => [b"ZCARD", &name[..]],
            });
        }
        let mut replies = self.session.run(&pipeline)?;
        for found in large {
            let Some(len) = self.unless_retyped::<usize>(&found, take(&mut replies))? else { continue };
            let (bytes, checked) = if found.kind == ValueType::String {
                (len, check_limit(len, MAX_VALUE_BYTES, "bytes"))
            } else {
                let checked = found.kind.check_len(len).map_err(|error| reason(&error));
                (found.bytes.unwrap_or(len.saturating_mul(ELEMENT_BYTES)), checked)
            };
            match checked {
                Err(reason) => self.reject(&found.name, reason),
                Ok(()) if bytes > HUGE_BYTES => {
                    self.reject(&found.name, format!("it takes {bytes} bytes, but the limit is {MAX_VALUE_BYTES}"));
                }
                Ok(()) => self.unread.push(Found { bytes: Some(bytes), ..found }),
            }
        }
        Ok(())
    }

    fn may_have_field_ttls(&self, found: &Found) -> bool {
        self.session.has_field_ttls && found.kind == ValueType::Hash
    }

    /// Returns a reply, or starts again with the key if another client has changed its type.
    fn unless_retyped<T>(&mut self, found: &Found, reply: RedisResult<T>) -> RedisResult<Option<T>> {
        match reply {
            Err(error) if error.code() == Some("WRONGTYPE") => {
                self.unknown.push(found.name.clone());
                Ok(None)
            }
            reply => reply.map(Some),
        }
    }

    /// Reads some of the unread keys.
    fn read_values(&mut self) -> RedisResult<()> {
        let (mut batch, mut bytes, mut pipeline) = (vec![], 0, Pipeline::default());
        while bytes < MAX_REQUESTED_BYTES
            && let Some(found) = self.unread.pop()
        {
            let name = &found.name[..];
            pipeline.push(&[b"MULTI"]);
            match found.kind {
                ValueType::String => pipeline.push(&[b"GET", name]),
                ValueType::Hash => pipeline.push(&[b"HGETALL", name]),
                ValueType::SortedSet => pipeline.push(&[b"ZRANGE", name, b"0", b"-1", b"WITHSCORES"]),
            }
            if self.session.has_expire_time {
                pipeline.push(&[b"PEXPIRETIME", name]);
            } else {
                pipeline.push(&[b"PTTL", name]);
                pipeline.push(&[b"TIME"]);
            }
            pipeline.push(&[b"EXEC"]);
            bytes += found.bytes.unwrap_or_default();
            batch.push(found);
        }
        let mut replies = self.session.run(&pipeline)?;
        let (mut hashes, mut field_ttls) = (vec![], Pipeline::default());
        for found in batch {
            let read = self.take_transaction(&mut replies);
            let Some(Some((parts, expires_at))) = self.unless_retyped(&found, read)? else { continue };
            match values(found.kind, &parts, expires_at) {
                Err(reason) => self.reject(&found.name, reason),
                Ok(values) if self.may_have_field_ttls(&found) => {
                    let count = (parts.len() / 2).to_string();
                    let mut words = vec![&b"HPTTL"[..], &found.name, b"FIELDS", count.as_bytes()];
                    words.extend(parts.iter().step_by(2).map(Vec::as_slice));
                    field_ttls.push(&words);
                    hashes.push((found, values));
                }
                Ok(values) => self.items.push(Item::Key(found.key, values)),
            }
        }
        let mut replies = self.session.run(&field_ttls)?;
        for (found, values) in hashes {
            match self.unless_retyped::<Vec<i64>>(&found, take(&mut replies))? {
                Some(ttls) if ttls.iter().any(|ttl| *ttl >= 0) => {
                    self.reject(
                        &found.name,
                        "it has fields with a TTL, but in sloop only a key can have one".to_owned(),
                    );
                }
                Some(_) => self.items.push(Item::Key(found.key, values)),
                None => {}
            }
        }
        Ok(())
    }

    /// Takes the replies to the transaction of one key. Returns `None` if the key is gone.
    fn take_transaction(&self, replies: &mut vec::IntoIter<Value>) -> RedisResult<Option<(Parts, Option<WallTime>)>> {
        for _ in 0..if self.session.has_expire_time { 3 } else { 4 } {
            take::<()>(replies)?;
        }
        let Some(Value::Array(results)) = replies.next() else { return Err(unexpected_reply()) };
        let mut results = results.into_iter();
        let parts = match take(&mut results)? {
            Value::Nil => vec![],
            Value::BulkString(text) => vec![text],
            elements => from_redis_value(elements)?,
        };
        // Both commands return -2 without a key, and -1 without an expiry.
        let expiry: i64 = take(&mut results)?;
        if parts.is_empty() || expiry == -2 {
            return Ok(None);
        }
        let mut start = WallTime(0);
        if !self.session.has_expire_time {
            let (seconds, micros): (u64, u64) = take(&mut results)?;
            start = WallTime(seconds.saturating_mul(1_000).saturating_add(micros / 1_000));
        }
        Ok(Some((parts, (expiry >= 0).then(|| start.offset_by(expiry)))))
    }
}

/// A string, or the names and values of a hash, or the members and scores of a sorted set.
type Parts = Vec<Vec<u8>>;

fn values(kind: ValueType, parts: &Parts, expires_at: Option<WallTime>) -> Result<Vec<SavedValue>, String> {
    let pairs = parts.as_chunks().0.iter();
    let contents = match kind {
        ValueType::String => Contents::String(&parts[0]),
        ValueType::Hash => Contents::Hash(pairs.map(|[name, value]| [&name[..], value]).collect()),
        ValueType::SortedSet => Contents::SortedSet(
            pairs.map(|[member, score]| (&member[..], String::from_utf8_lossy(score).into())).collect(),
        ),
    };
    redis_values(&contents, expires_at)
}

fn take<T: FromRedisValue>(replies: &mut vec::IntoIter<Value>) -> RedisResult<T> {
    match replies.next().ok_or_else(unexpected_reply)? {
        Value::ServerError(error) => Err(error.into()),
        reply => Ok(from_redis_value(reply)?),
    }
}

fn unexpected_reply() -> RedisError {
    (ErrorKind::UnexpectedReturnType, "it sent an unexpected reply").into()
}
