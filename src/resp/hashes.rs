//! The commands on a hash.

use bytes::BytesMut;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::collection::{Editor, Entries, Field};
use sloop_wire::message::{EditError, hash};
use sloop_wire::types::Value;

use crate::collections::{Operation, put_names, scan};
use crate::error::Error;
use crate::float::Decimal;
use crate::reply::{OK, put_array, put_bulk, put_bulk_or_null, put_integer, put_map};
use crate::strings::integer;

/// Runs a write. Appends its reply, and returns the key's new value.
pub(crate) fn write(out: &mut BytesMut, operation: Operation) -> Result<Option<Value>, Error> {
    let Operation { name, mut args, value, .. } = operation;
    if name != "hdel" && args.len() % 2 == 1 {
        return Err(Error::arity(name));
    }
    match name {
        "hincrby" => {
            let (field, amount) = (args.required()?, integer(args.required()?)?);
            return update(value, field, |old| {
                let sum = hash::add(old, amount).map_err(|error| match error {
                    EditError::Overflow => Error::OVERFLOW,
                    _ => Error::new("ERR hash value is not an integer"),
                })?;
                put_integer(out, sum);
                Ok(sum.to_string())
            });
        }
        "hincrbyfloat" => {
            let (field, amount) = (args.required()?, Decimal::parse(args.required()?, Error::NOT_A_FLOAT)?);
            if amount == Decimal::Infinite {
                return Err(Error::new("ERR value is NaN or Infinity"));
            }
            return update(value, field, |old| {
                let number = Decimal::parse(old.unwrap_or(b"0"), Error::new("ERR hash value is not a float"))?;
                number.format_sum(amount).inspect(|sum| put_bulk(out, sum))
            });
        }
        _ => {}
    }
    let mut editor = Editor::<Field>::new(value)?;
    let count = match name {
        "hdel" => editor.remove_named(args)?,
        "hsetnx" if editor.entries().get(args.clone().required()?)?.is_some() => 0,
        _ => editor.set(Vec::from_iter(args).as_chunks().0)?,
    };
    if name == "hmset" {
        out.extend_from_slice(OK);
    } else {
        put_integer(out, count as i64);
    }
    Ok(editor.finish()?)
}

/// Returns the hash in which a field has the value that `compute` derives from its old one.
fn update(
    value: Option<&Value>,
    field: &[u8],
    compute: impl FnOnce(Option<&[u8]>) -> Result<String, Error>,
) -> Result<Option<Value>, Error> {
    let old = Entries::<Field>::of(value)?.get(field)?;
    let new = compute(old.map(|old| old.entry[1]))?;
    let mut editor = Editor::<Field>::new(value)?;
    match old {
        Some(old) => editor.replace(old.span(), [[field, new.as_bytes()]]),
        None => editor.append([[field, new.as_bytes()]]),
    }
    Ok(editor.finish()?)
}

/// Runs a read, and appends its reply.
pub(crate) fn read(out: &mut BytesMut, operation: Operation) -> Result<(), Error> {
    if operation.name == "hscan" {
        return scan(out, operation, 2, put_field);
    }
    let Operation { name, mut args, value, protocol, .. } = operation;
    let fields = Entries::<Field>::of(value)?;
    match name {
        "hlen" => put_integer(out, fields.len() as i64),
        "hkeys" => put_names(out, fields)?,
        "hvals" => {
            put_array(out, fields.len());
            for slot in fields {
                put_bulk(out, slot?.entry[1]);
            }
        }
        "hgetall" => {
            put_map(out, protocol, fields.len());
            for slot in fields {
                put_field(out, slot?.entry);
            }
        }
        "hmget" => {
            let found = fields.get_many(args)?;
            if found.iter().flatten().map(|slot| slot.entry[1].len()).sum::<usize>() > MAX_VALUE_BYTES {
                return Err(Error::reply_too_large(MAX_VALUE_BYTES));
            }
            put_array(out, found.len());
            for slot in found {
                put_bulk_or_null(out, protocol, slot.map(|slot| slot.entry[1]));
            }
        }
        _ => {
            let found = fields.get(args.required()?)?.map(|slot| slot.entry[1]);
            match name {
                "hexists" => put_integer(out, found.is_some().into()),
                "hstrlen" => put_integer(out, found.map_or(0, <[u8]>::len) as i64),
                _ => put_bulk_or_null(out, protocol, found),
            }
        }
    }
    Ok(())
}

fn put_field(out: &mut BytesMut, [name, value]: Field) {
    put_bulk(out, name);
    put_bulk(out, value);
}
