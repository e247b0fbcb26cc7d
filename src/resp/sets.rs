//! The commands on a set.

use bytes::BytesMut;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::collection::{Editor, Entries, Member, Slot};
use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use crate::collections::{MAX_ARGS, Operation, count_from, pop_count, scan, signed_count};
use crate::error::Error;
use crate::parser::keyword;
use crate::random::Random;
use crate::reply::{Protocol, put_array, put_bulk, put_bulk_or_null, put_integer, put_set};

/// Redis returns a set of up to this many integers in ascending order, on which programs come to rely.
const MAX_ORDERED_INTEGERS: usize = 512;

type Members<'a> = Entries<'a, Member<'a>>;

/// Runs a write. Appends its reply, and returns the key's new value.
pub(crate) fn write(out: &mut BytesMut, operation: Operation) -> Result<Option<Value>, Error> {
    let Operation { name, mut args, value, protocol, mut random } = operation;
    if name == "spop" && args.len() > 1 {
        return Err(Error::SYNTAX);
    }
    let count = if name == "spop" { pop_count(args.next())? } else { None };
    let mut editor = Editor::<Member>::new(value)?;
    match name {
        "sadd" => put_integer(out, editor.set(&Vec::from_iter(args.map(Member)))? as i64),
        "srem" => put_integer(out, editor.remove_named(args)? as i64),
        _ => {
            let popped = draw(&editor.entries(), &mut random, count.unwrap_or(1), false)?;
            for slot in &popped {
                editor.remove(slot.span());
            }
            if count.is_some() {
                put_set(out, protocol, popped.len());
                put_members(out, &popped);
            } else {
                put_bulk_or_null(out, protocol, popped.first().map(|slot| slot.entry.0));
            }
        }
    }
    Ok(editor.finish()?)
}

/// Runs a read, and appends its reply.
pub(crate) fn read(out: &mut BytesMut, operation: Operation) -> Result<(), Error> {
    match operation.name {
        "sscan" => return scan(out, operation, 1, |out, Member(member)| put_bulk(out, member)),
        "srandmember" => return random_members(out, operation),
        _ => {}
    }
    let Operation { name, mut args, value, protocol, .. } = operation;
    let mut limit = 0;
    while name == "sintercard"
        && let Some(option) = args.next()
    {
        keyword(option, &["limit"]).ok_or(Error::SYNTAX)?;
        limit = count_from(args.required()?, 0, "ERR LIMIT can't be negative")?;
    }
    let members = Members::of(value)?;
    match name {
        "scard" | "sintercard" => {
            put_integer(out, if limit > 0 { members.len().min(limit) } else { members.len() } as i64);
        }
        // Moving a member to its own set changes nothing.
        "sismember" | "smove" => put_integer(out, members.get(args.required()?)?.is_some().into()),
        "smismember" => {
            put_array(out, args.len());
            for slot in members.get_many(args)? {
                put_integer(out, slot.is_some().into());
            }
        }
        // The union, intersection and difference of one set are its members.
        _ => put_all(out, protocol, members)?,
    }
    Ok(())
}

fn put_all(out: &mut BytesMut, protocol: Protocol, members: Members) -> Result<(), Error> {
    put_set(out, protocol, members.len());
    if members.len() <= MAX_ORDERED_INTEGERS
        && let Some(mut numbers) =
            members.clone().map(|slot| parse_integer(slot.ok()?.entry.0)).collect::<Option<Vec<i64>>>()
    {
        numbers.sort_unstable();
        for number in numbers {
            put_bulk(out, itoa::Buffer::new().format(number));
        }
        return Ok(());
    }
    for slot in members {
        put_bulk(out, slot?.entry.0);
    }
    Ok(())
}

/// Runs SRANDMEMBER. With a negative count, it may repeat members.
fn random_members(out: &mut BytesMut, operation: Operation) -> Result<(), Error> {
    let Operation { mut args, value, protocol, mut random, .. } = operation;
    if args.len() > 1 {
        return Err(Error::SYNTAX);
    }
    let count = args.next().map(signed_count).transpose()?;
    let wanted = count.unwrap_or(1);
    let chosen = draw(&Members::of(value)?, &mut random, wanted.unsigned_abs() as usize, wanted < 0)?;
    if chosen.iter().map(|slot| slot.entry.0.len()).sum::<usize>() > MAX_VALUE_BYTES {
        return Err(Error::reply_too_large(MAX_VALUE_BYTES));
    }
    if count.is_some() {
        put_array(out, chosen.len());
        put_members(out, &chosen);
    } else {
        put_bulk_or_null(out, protocol, chosen.first().map(|slot| slot.entry.0));
    }
    Ok(())
}

/// Returns `count` random members in a random order, or all if there are fewer and it may not repeat them.
fn draw<'a>(
    members: &Members<'a>,
    random: &mut Random,
    count: usize,
    may_repeat: bool,
) -> Result<Vec<Slot<Member<'a>>>, Error> {
    let len = members.len();
    let count = if may_repeat && len > 0 { count } else { count.min(len) };
    if count > MAX_ARGS {
        return Err(Error::unsupported(format!("a command can return at most {MAX_ARGS} random members")));
    }
    let mut indices = if may_repeat {
        Vec::from_iter((0..count).map(|_| random.below(len)))
    } else {
        Vec::from_iter(random.sample(count, len))
    };
    indices.sort_unstable();
    let (mut rest, mut drawn) = (members.clone(), Vec::with_capacity(count));
    for index in indices {
        rest = rest.split_at(index - rest.span().start.index)?.1;
        drawn.extend(rest.clone().next().transpose()?);
    }
    random.shuffle(&mut drawn);
    Ok(drawn)
}

fn put_members(out: &mut BytesMut, slots: &[Slot<Member>]) {
    for slot in slots {
        put_bulk(out, slot.entry.0);
    }
}
