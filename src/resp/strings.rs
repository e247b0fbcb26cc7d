//! Translates the commands that read and write keys into sloop requests.

use bytes::{Buf, Bytes, BytesMut};
use sloop_wire::limits::{MAX_TTL, MAX_VALUE_BYTES};
use sloop_wire::message::{
    Change, Edit, Expiry, Get, Put, Request, RequestOptions, SetCondition, TouchCondition, WriteMode, parse_integer,
};
use sloop_wire::types::{Key, Value, WallTime};

use crate::database::{Database, too_long};
use crate::error::{Error, quote};
use crate::float::Decimal;
use crate::format::{Format, Gather};
use crate::parser::{Args, keyword};
use crate::reply::{put_bulk, put_integer};
use crate::value::{check_string, decode_string, encode_owned_string, encode_string};

const MAX_TTL_MS: u64 = MAX_TTL.as_secs() * 1_000;

const REDIS_MAX_STRING_BYTES: usize = 512 * 1024 * 1024;

/// An absolute expiry is capped this far below [`MAX_TTL`], because the coordinator checks it against its own clock.
const CLOCK_MARGIN_MS: u64 = 3_600_000;

/// A command with one key, which is its first argument.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyCommand {
    Read(Format),
    Set,
    SetEx(ExpiryOption),
    SetNx,
    GetSet,
    GetDel,
    GetEx,
    Expire(ExpiryOption),
    Persist,
    /// INCR and its relatives, with the sign of the amount.
    Add(i64),
}

/// A command with any number of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MultiKeyCommand {
    Get,
    Exists,
    Set,
    Delete,
}

/// The ways to give an expiry, named after the options of SET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryOption {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl ExpiryOption {
    /// Converts a time to an expiry of at most 100 years. Returns `None` if the time in milliseconds since 1970
    /// overflows an `i64`.
    fn expiry(self, time: i64, now: WallTime) -> Option<Expiry> {
        let ms = if matches!(self, ExpiryOption::Ex | ExpiryOption::ExAt) { time.checked_mul(1_000)? } else { time };
        Some(match self {
            _ if ms <= 0 => Expiry::At(WallTime(1)),
            ExpiryOption::Ex | ExpiryOption::Px => {
                ms.checked_add_unsigned(now.0)?;
                Expiry::After(ms.unsigned_abs().min(MAX_TTL_MS))
            }
            ExpiryOption::ExAt | ExpiryOption::PxAt => {
                Expiry::At(WallTime(ms.unsigned_abs().min(now.0.saturating_add(MAX_TTL_MS - CLOCK_MARGIN_MS))))
            }
        })
    }

    /// Parses the time of a SET or GETEX, which unlike that of an EXPIRE must be positive.
    fn positive_expiry(self, time: &[u8], command: &str, now: WallTime) -> Result<Expiry, Error> {
        let time = integer(time)?;
        let expiry = if time > 0 { self.expiry(time, now) } else { None };
        expiry.ok_or_else(|| Error::expire_time(command))
    }
}

impl KeyCommand {
    /// Translates the command `name`, whose `args` follow its key.
    #[inline]
    pub(crate) fn translate(
        self,
        name: &str,
        key: Key,
        mut args: Args,
        now: WallTime,
    ) -> Result<(Request, Format), Error> {
        Ok(match self {
            KeyCommand::Read(format) => (read(key, format), format),
            KeyCommand::Set => {
                let value = encode_string(args.required()?)?;
                let options = SetOptions::parse(args, &["ex", "px", "nx", "xx", "get", "keepttl", "exat", "pxat"])?;
                let expiry = options.time.map(|(option, time)| option.positive_expiry(time, name, now)).transpose()?;
                let format = if options.returns_previous { Format::Previous } else { Format::Ok };
                match (options.condition.unwrap_or(SetCondition::Always), options.has_expiry_flag, format) {
                    // Only an edit accepts an expiry time that has passed.
                    (SetCondition::Always, false, Format::Ok) if !matches!(expiry, Some(Expiry::At(_))) => {
                        (put(key, value, expiry), format)
                    }
                    (condition, keeps_expiry, _) => {
                        edit(key, Change::Set { value, condition, keeps_expiry }, expiry, format)
                    }
                }
            }
            KeyCommand::SetEx(option) => {
                let expiry = option.positive_expiry(args.required()?, name, now)?;
                (put(key, encode_string(args.required()?)?, Some(expiry)), Format::Ok)
            }
            KeyCommand::SetNx if args.len() > 1 => return Err(Error::unsupported("MSETNX takes only one key")),
            KeyCommand::SetNx => edit(key, set(args.required()?, SetCondition::IfAbsent)?, None, Format::Applied),
            KeyCommand::GetSet => edit(key, set(args.required()?, SetCondition::Always)?, None, Format::Previous),
            KeyCommand::GetDel => edit(key, Change::Delete, None, Format::Previous),
            KeyCommand::GetEx => get_ex(key, args, now)?,
            KeyCommand::Expire(option) => {
                let time = args.required()?;
                let condition = touch_condition(args)?;
                let expiry = option.expiry(integer(time)?, now).ok_or_else(|| Error::expire_time(name))?;
                edit(key, Change::Touch(condition), Some(expiry), Format::Applied)
            }
            KeyCommand::Persist => edit(key, Change::Touch(TouchCondition::IfExpiring), None, Format::Applied),
            KeyCommand::Add(sign) => {
                let amount = args.next().map_or(Ok(1), integer)?.checked_mul(sign);
                let amount = amount.ok_or(Error::new("ERR decrement would overflow"))?;
                edit(key, Change::Add(amount), None, Format::Sum)
            }
        })
    }
}

fn get_ex(key: Key, args: Args, now: WallTime) -> Result<(Request, Format), Error> {
    let options = SetOptions::parse(args, &["ex", "px", "exat", "pxat", "persist"])?;
    Ok(match options.time.map(|(option, time)| option.positive_expiry(time, "getex", now)) {
        Some(Ok(expiry)) => edit(key, Change::Touch(TouchCondition::Always), Some(expiry), Format::Previous),
        Some(Err(error)) => (get(key), Format::InvalidExpiry { is_integer: error != Error::NOT_AN_INTEGER }),
        None if options.has_expiry_flag => edit(key, Change::Touch(TouchCondition::IfExpiring), None, Format::Previous),
        None => (get(key), Format::Value),
    })
}

/// The options of SET and GETEX. An option may be repeated, but not combined with an alternative.
#[derive(Default)]
struct SetOptions<'a> {
    condition: Option<SetCondition>,
    returns_previous: bool,
    /// KEEPTTL for SET, and PERSIST for GETEX.
    has_expiry_flag: bool,
    time: Option<(ExpiryOption, &'a [u8])>,
}

impl<'a> SetOptions<'a> {
    fn parse(mut args: Args<'a>, allowed: &[&'static str]) -> Result<SetOptions<'a>, Error> {
        let mut options = SetOptions::default();
        while let Some(arg) = args.next() {
            match keyword(arg, allowed) {
                Some("nx") if options.condition != Some(SetCondition::IfPresent) => {
                    options.condition = Some(SetCondition::IfAbsent);
                }
                Some("xx") if options.condition != Some(SetCondition::IfAbsent) => {
                    options.condition = Some(SetCondition::IfPresent);
                }
                Some("get") => options.returns_previous = true,
                Some("keepttl" | "persist") if options.time.is_none() => options.has_expiry_flag = true,
                Some("ex") => options.set_time(ExpiryOption::Ex, args.required()?)?,
                Some("px") => options.set_time(ExpiryOption::Px, args.required()?)?,
                Some("exat") => options.set_time(ExpiryOption::ExAt, args.required()?)?,
                Some("pxat") => options.set_time(ExpiryOption::PxAt, args.required()?)?,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }

    fn set_time(&mut self, option: ExpiryOption, time: &'a [u8]) -> Result<(), Error> {
        match self.time.replace((option, time)) {
            Some((earlier, _)) if earlier != option => Err(Error::SYNTAX),
            _ if self.has_expiry_flag => Err(Error::SYNTAX),
            _ => Ok(()),
        }
    }
}

fn touch_condition(args: Args) -> Result<TouchCondition, Error> {
    let options = ["nx", "xx", "gt", "lt"];
    if let Some(arg) = args.clone().find(|arg| keyword(arg, &options).is_none()) {
        return Err(Error::new(format!("ERR Unsupported option {}", quote(arg))));
    }
    match options.map(|option| args.clone().any(|arg| keyword(arg, &[option]).is_some())) {
        [false, false, false, false] => Ok(TouchCondition::Always),
        [true, false, false, false] => Ok(TouchCondition::IfPersistent),
        [false, true, false, false] => Ok(TouchCondition::IfExpiring),
        [false, _, true, false] => Ok(TouchCondition::IfLater),
        [false, false, false, true] => Ok(TouchCondition::IfEarlier),
        [false, true, false, true] => Ok(TouchCondition::IfExpiringAndEarlier),
        [true, ..] => Err(Error::new("ERR NX and XX, GT or LT options at the same time are not compatible")),
        [false, _, true, true] => Err(Error::new("ERR GT and LT options at the same time are not compatible")),
    }
}

/// The requests of a command with any number of keys. They are created one at a time, because a request is much larger
/// than a short key.
#[derive(Clone, Debug)]
pub struct Requests {
    db: Database,
    command: MultiKeyCommand,
    encoded: Bytes,
    args: usize,
}

impl Requests {
    /// Checks all keys and values first, so that an invalid command writes nothing.
    pub(crate) fn new(db: Database, command: MultiKeyCommand, args: Args) -> Result<(Requests, Gather), Error> {
        let mut unchecked = args.clone();
        while let Some(key) = unchecked.next() {
            db.check_key(key)?;
            if command == MultiKeyCommand::Set {
                check_string(unchecked.next().ok_or_else(|| Error::arity("mset"))?)?;
            }
        }
        let requests = Requests { db, command, encoded: Bytes::copy_from_slice(args.encoded()), args: args.len() };
        let gather = Gather::new(command.format(), requests.len());
        Ok((requests, gather))
    }
}

impl MultiKeyCommand {
    /// Returns the format of the result for one key.
    pub(crate) fn format(self) -> Format {
        match self {
            MultiKeyCommand::Get => Format::Value,
            MultiKeyCommand::Exists => Format::Exists,
            MultiKeyCommand::Set => Format::Ok,
            MultiKeyCommand::Delete => Format::Applied,
        }
    }

    /// Returns the request for the next key in `args`.
    pub(crate) fn next_request(self, db: Database, args: &mut Args) -> Result<Request, Error> {
        let key = db.key(args.required()?)?;
        Ok(match self {
            MultiKeyCommand::Get | MultiKeyCommand::Exists => read(key, self.format()),
            MultiKeyCommand::Set => put(key, encode_string(args.required()?)?, None),
            MultiKeyCommand::Delete => edit(key, Change::Delete, None, self.format()).0,
        })
    }
}

impl Iterator for Requests {
    type Item = Request;

    fn next(&mut self) -> Option<Request> {
        let mut args = Args::new(&self.encoded, self.args);
        let request = self.command.next_request(self.db, &mut args).ok()?;
        self.args = args.len();
        self.encoded.advance(self.encoded.len() - args.encoded().len());
        Some(request)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = if self.command == MultiKeyCommand::Set { self.args / 2 } else { self.args };
        (len, Some(len))
    }
}

impl ExactSizeIterator for Requests {}

/// Runs APPEND, SETRANGE or INCRBYFLOAT, whose `args` follow its key. Appends its reply, and returns the new value.
pub(crate) fn write(
    out: &mut BytesMut,
    name: &str,
    mut args: Args,
    value: Option<&Value>,
) -> Result<Option<Value>, Error> {
    let offset = if name == "setrange" { Some(integer(args.required()?)?) } else { None };
    let offset = offset.map(usize::try_from).transpose().map_err(|_| Error::new("ERR offset is out of range"))?;
    let (old, arg) = (value.map(decode_string).transpose()?, args.required()?);
    if name == "incrbyfloat" {
        let number = Decimal::parse(old.unwrap_or(b"0"), Error::NOT_A_FLOAT)?;
        let sum = number.format_sum(Decimal::parse(arg, Error::NOT_A_FLOAT)?)?;
        put_bulk(out, &sum);
        return encode_string(sum.as_bytes()).map(Some);
    }
    let old = old.unwrap_or_default();
    if offset.is_some() && arg.is_empty() {
        put_integer(out, old.len() as i64);
        return Ok(value.cloned());
    }
    let start = offset.unwrap_or(old.len());
    let end = start.saturating_add(arg.len());
    if end > REDIS_MAX_STRING_BYTES {
        return Err(Error::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    } else if end > MAX_VALUE_BYTES {
        return Err(too_long("value", end, MAX_VALUE_BYTES));
    }
    let mut text = Vec::with_capacity(end.max(old.len()));
    text.extend_from_slice(old);
    text.resize(end.max(old.len()), 0);
    text[start..end].copy_from_slice(arg);
    put_integer(out, text.len() as i64);
    encode_owned_string(text).map(Some)
}

pub(crate) fn integer(arg: &[u8]) -> Result<i64, Error> {
    parse_integer(arg).ok_or(Error::NOT_AN_INTEGER)
}

/// Parses a cursor as C's `strtoul` does: an empty one is 0, and a negative one wraps around.
pub(crate) fn scan_cursor(arg: &[u8]) -> Result<u64, Error> {
    match quote(arg).parse::<i128>() {
        Ok(cursor) if u64::try_from(cursor.unsigned_abs()).is_ok() => Ok(cursor as u64),
        _ if arg.is_empty() => Ok(0),
        _ => Err(Error::new("ERR invalid cursor")),
    }
}

pub(crate) fn scan_count(arg: &[u8]) -> Result<usize, Error> {
    usize::try_from(integer(arg)?).ok().filter(|count| *count > 0).ok_or(Error::SYNTAX)
}

fn set(arg: &[u8], condition: SetCondition) -> Result<Change, Error> {
    Ok(Change::Set { value: encode_string(arg)?, condition, keeps_expiry: false })
}

fn options(expiry: Option<Expiry>) -> RequestOptions {
    RequestOptions { expiry, ..RequestOptions::default() }
}

pub(crate) fn get(key: Key) -> Request {
    Request::Get(Get::new(key))
}

/// Returns the get from whose result a reply in this format is made.
fn read(key: Key, format: Format) -> Request {
    let may_omit_values = matches!(format, Format::Exists | Format::Expiry { .. });
    Request::Get(Get { options: RequestOptions { may_omit_values, ..RequestOptions::default() }, ..Get::new(key) })
}

fn put(key: Key, value: Value, expiry: Option<Expiry>) -> Request {
    Request::Put(Put { key, value, mode: WriteMode::Blind, operation: None, options: options(expiry) })
}

fn edit(key: Key, change: Change, expiry: Option<Expiry>, format: Format) -> (Request, Format) {
    let returns_previous = format == Format::Previous;
    (Request::Edit(Edit { key, change, returns_previous, operation: None, options: options(expiry) }), format)
}
