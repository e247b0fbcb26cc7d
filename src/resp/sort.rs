//! SORT and SORT_RO, without the options that use other keys.

use bytes::BytesMut;
use sloop_wire::message::collection::{Element, Entries, Entry, Member, Scored};
use sloop_wire::types::Value;

use crate::collections::{MAX_ARGS, Operation};
use crate::error::Error;
use crate::float::{check_range, parse_bound};
use crate::parser::keyword;
use crate::reply::put_bulks;
use crate::strings::integer;
use crate::value::ValueType;

/// Appends the elements of a list, or the members of a set or sorted set, in the order of their numbers or bytes.
pub(crate) fn sort(out: &mut BytesMut, Operation { mut args, value, .. }: Operation) -> Result<(), Error> {
    let (mut is_descending, mut is_numeric, mut offset, mut limit) = (false, true, 0, -1);
    while let Some(arg) = args.next() {
        match keyword(arg, &["asc", "desc", "alpha", "limit", "by", "get", "store"]) {
            Some(order @ ("asc" | "desc")) => is_descending = order == "desc",
            Some("alpha") => is_numeric = false,
            Some("limit") if args.len() >= 2 => {
                (offset, limit) = (integer(args.required()?)?, integer(args.required()?)?);
            }
            Some("by" | "get" | "store") if args.len() >= 1 => {
                return Err(Error::unsupported("SORT uses only one key, so it lacks BY, GET and STORE"));
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    let mut sorted = match value.map(ValueType::of) {
        Some(ValueType::Set) => weigh::<Member>(value, is_numeric),
        Some(ValueType::SortedSet) => weigh::<Scored>(value, is_numeric),
        _ => weigh::<Element>(value, is_numeric),
    }?;
    sorted.sort_unstable_by(|a, b| a.partial_cmp(b).expect("no score is NaN"));
    if is_descending {
        sorted.reverse();
    }
    let (offset, limit) = (usize::try_from(offset).unwrap_or(0), usize::try_from(limit).unwrap_or(usize::MAX));
    put_bulks(out, sorted.iter().skip(offset).take(limit).map(|entry| entry.member));
    Ok(())
}

/// Returns the name of each entry, with its number as the score if the order is numeric.
fn weigh<'a, T: Entry<'a>>(value: Option<&'a Value>, is_numeric: bool) -> Result<Vec<Scored<'a>>, Error> {
    let entries = Entries::<T>::of(value)?;
    if entries.len() > MAX_ARGS {
        return Err(Error::unsupported(format!(
            "SORT takes at most {MAX_ARGS} entries, but there are {}",
            entries.len()
        )));
    }
    let not_a_number = |error: Error| {
        if error.is_unsupported() { error } else { Error::new("ERR One or more scores can't be converted into double") }
    };
    let mut weighed = Vec::with_capacity(entries.len());
    for slot in entries {
        let member = slot?.entry.name();
        let score = if is_numeric {
            parse_bound(member).and_then(|score| check_range(member, score)).map_err(not_a_number)?
        } else {
            0.0
        };
        weighed.push(Scored { score, member });
    }
    Ok(weighed)
}
