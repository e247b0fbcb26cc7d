//! The commands that change a hash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use sloop_wire::message::{Change, SetCondition, parse_integer};
use sloop_wire::types::Value;

use crate::error::Error;
use crate::parser::Args;
use crate::reply::{OK, put_integer};
use crate::strings::integer;
use crate::value::{Hash, MAX_FIELDS, decode_hash, encode_hash};

/// Runs the command `name`, whose `args` follow its key. Appends its reply, and returns how the key changes.
pub(crate) fn write(out: &mut BytesMut, name: &str, mut args: Args, value: Option<&Value>) -> Result<Change, Error> {
    if name != "hdel" && args.len() % 2 == 1 {
        return Err(Error::arity(name));
    }
    check_fields(args.len() / 2)?;
    let amount = if name == "hincrby" { args.clone().last().map(integer).transpose()? } else { None };
    let mut digits = itoa::Buffer::new();
    let mut hash = decode_hash(value)?;
    let old_len = hash.len();
    let mut sum = None;
    if let Some(amount) = amount {
        let field = args.required()?;
        let number = get(&hash, field).map_or(Some(0), parse_integer);
        sum = number.ok_or(Error::new("ERR hash value is not an integer"))?.checked_add(amount);
        set(&mut hash, field, digits.format(sum.ok_or(Error::OVERFLOW)?).as_bytes());
    } else if name == "hdel" {
        let fields: BTreeSet<&[u8]> = args.collect();
        hash.retain(|[field, _]| !fields.contains(field));
    } else if args.len() == 2 {
        let field = args.required()?;
        if name != "hsetnx" || get(&hash, field).is_none() {
            set(&mut hash, field, args.required()?);
        }
    } else {
        let mut positions: BTreeMap<&[u8], usize> = hash.iter().map(|[field, _]| *field).zip(0..).collect();
        while let (Some(field), Some(value)) = (args.next(), args.next()) {
            let position = *positions.entry(field).or_insert(hash.len());
            hash.resize(hash.len().max(position + 1), [field, value]);
            hash[position][1] = value;
        }
    }
    check_fields(hash.len())?;
    let value = encode_hash(&hash)?;
    if name == "hmset" {
        out.extend_from_slice(OK);
    } else {
        put_integer(out, sum.unwrap_or(hash.len().abs_diff(old_len) as i64));
    }
    Ok(if hash.is_empty() {
        Change::Delete
    } else {
        Change::Set { value, condition: SetCondition::Always, keeps_expiry: true }
    })
}

pub(crate) fn check_fields(count: usize) -> Result<(), Error> {
    if count <= MAX_FIELDS {
        return Ok(());
    }
    Err(Error::new(format!(
        "ERR a hash can have at most {MAX_FIELDS} fields, because each write copies all of them: use several keys"
    )))
}

pub(crate) fn get<'a>(hash: &Hash<'a>, field: &[u8]) -> Option<&'a [u8]> {
    hash.iter().find(|[name, _]| *name == field).map(|[_, value]| *value)
}

fn set<'a>(hash: &mut Hash<'a>, field: &'a [u8], value: &'a [u8]) {
    match hash.iter_mut().find(|[name, _]| *name == field) {
        Some([_, old]) => *old = value,
        None => hash.push([field, value]),
    }
}
