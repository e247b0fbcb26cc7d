//! Reads the keys of a running Redis or Valkey server.
//!
//! For each page of `SCAN`, it first asks for types and sizes, so that it never requests a huge value, or many large
//! ones at once: replies count towards `maxmemory`, so they make a full cache evict keys. It then reads the expiry of
//! each key before and after its value, and starts again if they differ. A full server would reject a transaction.

use std::{mem, vec};

use redis::{ErrorKind, FromRedisValue, RedisError, RedisResult, Value, cmd, from_redis_value};
use sloop_client::{Key, WallTime};
use sloop_resp::{Contents, Database, ValueType};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::SavedValue;

use super::item::{Expiry, Item, Pass, Skip, check_limit, describe_prefix, now, reason, redis_values};
use super::server::{Pipeline, Session};
use crate::data::key_set::CLOCK_TOLERANCE_MS;
use crate::terminal::escape;

const MAX_PAGE_KEYS: usize = 500;

/// The memory that the server needs for a name on a page, the commands about it, and their replies.
const PAGE_BYTES_PER_KEY: usize = 256;

/// Bounds on how many bytes of values are requested at once, unless one value is larger. The server has a buffer of the
/// smaller size for each client anyway.
const MIN_BATCH_BYTES: usize = 16 * 1024;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A batch gets this fraction of the server's free memory, because a reply can be several times as large as its key.
const FREE_MEMORY_DIVISOR: u64 = 8;

/// A key that takes less memory than this in the source is within all limits.
const SMALL_BYTES: usize = 4_096;

/// A collection that takes more memory than this in the source, apart from [`ENTRY_OVERHEAD_BYTES`] for each entry, is
/// too large, whatever the overhead of its allocator.
const HUGE_BYTES: usize = 4 * MAX_VALUE_BYTES;
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// No value has room for more entries. Those of a list take at least 2 bytes, and distinct members take more.
const MAX_ENTRIES: usize = MAX_VALUE_BYTES / 2;

/// The assumed size of an element, if the server does not report memory usage.
const ELEMENT_BYTES: usize = 1_024;

/// How often a key is read whose type or expiry changes each time.
const MAX_ATTEMPTS: usize = 10;

/// A key of a supported type.
struct Found {
    name: Vec<u8>,
    key: Key,
    kind: ValueType,
    /// Its approximate size, if that is known.
    bytes: Option<usize>,
    /// Its expiry, which only the first pass reads this early.
    expiry: Expiry,
}

/// Reads one database.
pub(super) struct Scan<'a> {
    session: &'a mut Session,
    database: i64,
    /// The database of the cluster that gets the keys.
    target: Option<Database>,
    pass: Pass,
    batch_bytes: usize,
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
    pub(super) fn start(
        session: &'a mut Session,
        database: i64,
        target: Option<Database>,
        pass: Pass,
    ) -> RedisResult<Scan<'a>> {
        session.select(database)?;
        Ok(Scan {
            session,
            database,
            target,
            pass,
            batch_bytes: MAX_BATCH_BYTES,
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
                return Err(
                    (ErrorKind::Client, "a key keeps changing its type or expiry", escape(&self.unknown[0])).into()
                );
            }
            let found = self.read_types()?;
            self.check_lengths(found)?;
        } else if let Some(cursor) = self.cursor {
            self.fit_batches()?;
            let count = (self.batch_bytes / PAGE_BYTES_PER_KEY).min(MAX_PAGE_KEYS);
            let (next, names) = self.session.query(cmd("SCAN").arg(cursor).arg("COUNT").arg(count))?;
            self.cursor = (next != 0).then_some(next);
            self.unknown = names;
            self.attempts = 0;
        } else {
            return Ok(None);
        }
        Ok(Some(mem::take(&mut self.items)))
    }

    /// Sizes the next requests by the server's free memory, if it has a limit.
    fn fit_batches(&mut self) -> RedisResult<()> {
        if self.session.info.number("maxmemory") > 0 {
            let info = self.session.current_info("memory")?;
            let free = info.number("maxmemory").saturating_sub(info.number("used_memory"));
            self.batch_bytes = ((free / FREE_MEMORY_DIVISOR) as usize).clamp(MIN_BATCH_BYTES, MAX_BATCH_BYTES);
        }
        Ok(())
    }

    fn reject(&mut self, name: &[u8], kind: &str, reason: String) {
        self.items.push(Item::Unsupported {
            name: format!("the key \"{}\" of database {}", escape(name), self.database),
            group: format!("{kind} keys like {} of database {}", describe_prefix(name), self.database),
            reason,
        });
    }

    fn reject_found(&mut self, found: &Found, reason: String) {
        self.reject(&found.name, found.kind.name(), reason);
    }

    /// Takes the unknown keys, and returns those that have a supported type and name.
    fn read_types(&mut self) -> RedisResult<Vec<Found>> {
        let names = mem::take(&mut self.unknown);
        let mut pipeline = Pipeline::default();
        for name in &names {
            pipeline.push(&[b"TYPE", name]);
            // For a collection with more entries than samples, the result is an estimate.
            pipeline.push(&[b"MEMORY", b"USAGE", name, b"SAMPLES", b"1024"]);
            if self.pass == Pass::Check {
                pipeline.push(&[b"PTTL", name]);
            }
        }
        let (mut replies, now) = (self.session.run(&pipeline)?, now());
        let mut found = Vec::with_capacity(names.len());
        for name in names {
            let kind = take::<String>(&mut replies);
            // Some hosted servers disable `MEMORY`.
            let bytes = take(&mut replies).ok();
            let ttl = if self.pass == Pass::Check { take(&mut replies) } else { Ok(-1) };
            let Some((type_name, ttl)) = self.accept(&name, kind.and_then(|kind| Ok((kind, ttl?))))? else { continue };
            if type_name == "none" {
                self.items.push(Item::Skipped(Skip::Vanished));
                continue;
            }
            let kind = ValueType::named(type_name.as_bytes()).ok_or_else(|| {
                format!(
                    "it is of the type {type_name}, but sloop has only strings, hashes, lists, sets and sorted sets"
                )
            });
            let checked = kind.and_then(|kind| {
                let database = self.target.ok_or("sloop has only the databases 0 to 15: use --map-db")?;
                Ok((kind, database.key(&name).map_err(|error| reason(&error))?))
            });
            match checked {
                Ok((kind, key)) => found.push(Found { name, key, kind, bytes, expiry: expiry(now, ttl) }),
                Err(reason) => self.reject(&name, &type_name, reason),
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
                self.items.push(Item::Key(found.key, vec![], found.expiry));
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
                ValueType::List => [b"LLEN", &name[..]],
                ValueType::Set => [b"SCARD", &name[..]],
            });
        }
        let mut replies = self.session.run(&pipeline)?;
        for found in large {
            let Some(len) = self.accept::<usize>(&found.name, take(&mut replies))? else { continue };
            let (bytes, checked) = if found.kind == ValueType::String {
                (len, check_limit(len, MAX_VALUE_BYTES, "bytes"))
            } else {
                (found.bytes.unwrap_or(len.saturating_mul(ELEMENT_BYTES)), check_collection(len, found.bytes))
            };
            match checked {
                Err(reason) => self.reject_found(&found, reason),
                Ok(()) if self.pass == Pass::Check && found.kind == ValueType::String && len < MAX_VALUE_BYTES / 2 => {
                    self.items.push(Item::Key(found.key, vec![], found.expiry));
                }
                Ok(()) => self.unread.push(Found { bytes: Some(bytes), ..found }),
            }
        }
        Ok(())
    }

    fn may_have_field_ttls(&self, found: &Found) -> bool {
        self.session.has_field_ttls && found.kind == ValueType::Hash
    }

    /// Returns the reply about a key. Instead, it starts again with the key if another client has changed its type, and
    /// rejects the key if the user may not read it.
    fn accept<T>(&mut self, name: &[u8], reply: RedisResult<T>) -> RedisResult<Option<T>> {
        match reply {
            Err(error) if error.code() == Some("WRONGTYPE") => self.unknown.push(name.to_vec()),
            Err(error) if error.code() == Some("NOPERM") && error.to_string().contains("to access") => {
                self.reject(name, "forbidden", "the Redis user may not read it: give it the key pattern ~*".to_owned());
            }
            reply => return reply.map(Some),
        }
        Ok(None)
    }

    /// Reads some of the unread keys.
    fn read_values(&mut self) -> RedisResult<()> {
        let (mut batch, mut bytes, mut pipeline) = (vec![], 0, Pipeline::default());
        let read_expiry: &[u8] = if self.session.has_expire_time { b"PEXPIRETIME" } else { b"PTTL" };
        while let Some(found) =
            self.unread.pop_if(|found| batch.is_empty() || bytes + found.bytes.unwrap_or(0) <= self.batch_bytes)
        {
            let name = &found.name[..];
            pipeline.push(&[read_expiry, name]);
            match found.kind {
                ValueType::String => pipeline.push(&[b"GET", name]),
                ValueType::Hash => pipeline.push(&[b"HGETALL", name]),
                ValueType::SortedSet => pipeline.push(&[b"ZRANGE", name, b"0", b"-1", b"WITHSCORES"]),
                ValueType::List => pipeline.push(&[b"LRANGE", name, b"0", b"-1"]),
                ValueType::Set => pipeline.push(&[b"SMEMBERS", name]),
            }
            pipeline.push(&[read_expiry, name]);
            if !self.session.has_expire_time {
                pipeline.push(&[b"TIME"]);
            }
            bytes += found.bytes.unwrap_or(0);
            batch.push(found);
        }
        let mut replies = self.session.run(&pipeline)?;
        let (mut hashes, mut field_ttls) = (vec![], Pipeline::default());
        for found in batch {
            let read = self.take_value(&mut replies);
            let Some(read) = self.accept(&found.name, read)? else { continue };
            let Some((parts, expiry)) = read else {
                self.unknown.push(found.name);
                continue;
            };
            match values(found.kind, &parts, expiry.time()) {
                Err(reason) => self.reject_found(&found, reason),
                Ok(values) if self.may_have_field_ttls(&found) => {
                    let count = (parts.len() / 2).to_string();
                    let mut words = vec![&b"HPTTL"[..], &found.name, b"FIELDS", count.as_bytes()];
                    words.extend(parts.iter().step_by(2).map(Vec::as_slice));
                    field_ttls.push(&words);
                    hashes.push((found, values, expiry));
                }
                Ok(values) => self.items.push(Item::Key(found.key, values, expiry)),
            }
        }
        let mut replies = self.session.run(&field_ttls)?;
        for (found, values, expiry) in hashes {
            match self.accept::<Vec<i64>>(&found.name, take(&mut replies))? {
                Some(ttls) if ttls.iter().any(|ttl| *ttl >= 0) => {
                    let reason = "it has fields with a TTL, but in sloop only a key can have one";
                    self.reject_found(&found, reason.to_owned());
                }
                Some(_) => self.items.push(Item::Key(found.key, values, expiry)),
                None => {}
            }
        }
        Ok(())
    }

    /// Takes the replies about one key. Returns `None` if the key is gone, or its expiry has changed meanwhile.
    fn take_value(&self, replies: &mut vec::IntoIter<Value>) -> RedisResult<Option<(Parts, Expiry)>> {
        let is_exact = self.session.has_expire_time;
        let (before, value, after) = (take::<i64>(replies), take(replies), take::<i64>(replies));
        let (seconds, micros): (u64, u64) = if is_exact { (0, 0) } else { take(replies)? };
        let (before, after) = (before?, after?);
        let parts = match value? {
            Value::Nil => vec![],
            Value::BulkString(text) => vec![text],
            elements => from_redis_value(elements)?,
        };
        let has_counted_down =
            !is_exact && after >= 0 && (after..after.saturating_add(CLOCK_TOLERANCE_MS)).contains(&before);
        if parts.is_empty() || after == -2 || (before != after && !has_counted_down) {
            return Ok(None);
        }
        let start = WallTime(seconds.saturating_mul(1_000).saturating_add(micros / 1_000));
        Ok(Some((parts, expiry(start, after))))
    }
}

/// Rejects a collection that cannot fit into a value, given the memory that it takes in the source.
fn check_collection(len: usize, bytes: Option<usize>) -> Result<(), String> {
    check_limit(len, MAX_ENTRIES, "entries")?;
    match bytes {
        Some(bytes) if bytes > HUGE_BYTES + len * ENTRY_OVERHEAD_BYTES => {
            Err(format!("it takes {bytes} bytes, but the limit is {MAX_VALUE_BYTES}"))
        }
        _ => Ok(()),
    }
}

/// Converts the reply to `PTTL` or `PEXPIRETIME`, which is -1 without an expiry, and -2 without a key.
fn expiry(start: WallTime, millis: i64) -> Expiry {
    if millis < 0 { Expiry::Never } else { Expiry::at(start.offset_by(millis)) }
}

/// A string, the names and values of a hash, the members and scores of a sorted set, or the entries of a list or set.
type Parts = Vec<Vec<u8>>;

fn values(kind: ValueType, parts: &Parts, expires_at: Option<WallTime>) -> Result<Vec<SavedValue>, String> {
    let pairs = parts.as_chunks().0.iter();
    let contents = match kind {
        ValueType::String => Contents::String(&parts[0]),
        ValueType::Hash => Contents::Hash(pairs.map(|[name, value]| [&name[..], value]).collect()),
        ValueType::SortedSet => Contents::SortedSet(
            pairs.map(|[member, score]| (&member[..], String::from_utf8_lossy(score).into())).collect(),
        ),
        ValueType::List => Contents::List(parts.iter().map(Vec::as_slice).collect()),
        ValueType::Set => Contents::Set(parts.iter().map(Vec::as_slice).collect()),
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
