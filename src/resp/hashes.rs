//! The commands that change a hash.

use bytes::BytesMut;
use sloop_wire::message::{EditError, hash};
use sloop_wire::types::Value;

use crate::error::Error;
use crate::float::Decimal;
use crate::parser::Args;
use crate::reply::{OK, put_bulk, put_integer};
use crate::strings::integer;
use crate::value::{ValueType, decode_hash, encode_hash};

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
        let number = hash::add(hash::get(&hash, field), amount).map_err(|error| match error {
            EditError::Overflow => Error::OVERFLOW,
            _ => Error::new("ERR hash value is not an integer"),
        })?;
        hash::set(&mut hash, &[[field, digits.format(number).as_bytes()]]);
        sum = Some(number);
    } else if name == "hdel" {
        hash::remove(&mut hash, args);
    } else {
        let args: Vec<&[u8]> = args.collect();
        let (fields, _) = args.as_chunks();
        if name != "hsetnx" || fields.iter().all(|[field, _]| hash::get(&hash, field).is_none()) {
            hash::set(&mut hash, fields);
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
    let number = Decimal::parse(hash::get(&hash, field).unwrap_or(b"0"), Error::new("ERR hash value is not a float"))?;
    let sum = number.format_sum(amount)?;
    hash::set(&mut hash, &[[field, sum.as_bytes()]]);
    put_bulk(out, &sum);
    encode_hash(&hash)
}
