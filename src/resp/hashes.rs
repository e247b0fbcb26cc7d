//! The commands that change a hash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use crate::error::Error;
use crate::float::Decimal;
use crate::parser::Args;
use crate::reply::{OK, put_bulk, put_integer};
use crate::strings::integer;
use crate::value::{Hash, ValueType, decode_hash, encode_hash};

/// Runs the command `name`, whose `args` follow its key. Appends its reply, and returns the key's new value.
pub(crate) fn write(
    out: &mut BytesMut,
    name: &str,
    mut args: Args,
    value: Option<&Value>,
) -> Result<Option<Value>, Error> {
    if name != "hdel" && args.len() % 2 == 1 {
        return Err(Error::arity(name));
    }
    if name == "hincrbyfloat" {
        return add_float(out, args.required()?, args.required()?, value).map(Some);
    }
    ValueType::Hash.check_len(args.len() / 2)?;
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
    let value = encode_hash(&hash)?;
    if name == "hmset" {
        out.extend_from_slice(OK);
    } else {
        put_integer(out, sum.unwrap_or(hash.len().abs_diff(old_len) as i64));
    }
    Ok((!hash.is_empty()).then_some(value))
}

fn add_float(out: &mut BytesMut, field: &[u8], amount: &[u8], value: Option<&Value>) -> Result<Value, Error> {
    let amount = Decimal::parse(amount, Error::NOT_A_FLOAT)?;
    if amount == Decimal::Infinite {
        return Err(Error::new("ERR value is NaN or Infinity"));
    }
    let mut hash = decode_hash(value)?;
    let number = Decimal::parse(get(&hash, field).unwrap_or(b"0"), Error::new("ERR hash value is not a float"))?;
    let sum = number.format_sum(amount)?;
    set(&mut hash, field, sum.as_bytes());
    put_bulk(out, &sum);
    encode_hash(&hash)
}

fn get<'a>(hash: &Hash<'a>, field: &[u8]) -> Option<&'a [u8]> {
    hash.iter().find(|[name, _]| *name == field).map(|[_, value]| *value)
}

fn set<'a>(hash: &mut Hash<'a>, field: &'a [u8], value: &'a [u8]) {
    match hash.iter_mut().find(|[name, _]| *name == field) {
        Some([_, old]) => *old = value,
        None => hash.push([field, value]),
    }
}
