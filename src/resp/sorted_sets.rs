//! The commands on a sorted set.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::BytesMut;
use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use crate::elements::Elements;
use crate::error::Error;
use crate::float::{parse_bound, parse_score};
use crate::parser::{Args, keyword};
use crate::reply::{Protocol, put_array, put_bulk, put_bulk_or_null, put_integer, put_null_array, put_score};
use crate::strings::integer;
use crate::value::{Entry, SortedSet, ValueType, decode_sorted_set, encode_sorted_set, sorted_set_entries};

/// Runs the write `name`, whose `args` follow its key. Appends its reply, and returns the key's new value.
pub(crate) fn write(
    out: &mut BytesMut,
    protocol: Protocol,
    name: &str,
    mut args: Args,
    value: Option<&Value>,
) -> Result<Option<Value>, Error> {
    let mut set;
    match name {
        "zadd" | "zincrby" => set = add(out, protocol, name == "zincrby", args, value)?,
        "zrem" => {
            ValueType::SortedSet.check_len(args.len())?;
            let members: BTreeSet<&[u8]> = args.collect();
            set = decode_sorted_set(value)?;
            put_integer(out, set.extract_if(.., |entry| members.contains(entry.member)).count() as i64);
        }
        "zpopmin" | "zpopmax" => {
            if args.len() > 1 {
                return Err(Error::SYNTAX);
            }
            let has_count = args.len() == 1;
            let count = args.next().map_or(Some(1), |count| usize::try_from(parse_integer(count)?).ok());
            let count = count.ok_or(Error::new("ERR value is out of range, must be positive"))?;
            set = decode_sorted_set(value)?;
            let count = count.min(set.len());
            let popped: Vec<_> = if name == "zpopmin" {
                set.drain(..count).collect()
            } else {
                set.drain(set.len() - count..).rev().collect()
            };
            put_with_scores(out, protocol, &popped, protocol == Protocol::Resp3 && has_count);
        }
        _ => {
            let bounds = Bounds::parse(name == "zremrangebyscore", args.required()?, args.required()?)?;
            set = decode_sorted_set(value)?;
            let positions = bounds.find(sorted_set_entries(value)?, usize::MAX)?;
            put_integer(out, set.drain(positions).len() as i64);
        }
    }
    (!set.is_empty()).then(|| encode_sorted_set(&set)).transpose()
}

/// Runs ZADD, or ZINCRBY, which is ZADD with INCR.
fn add<'a>(
    out: &mut BytesMut,
    protocol: Protocol,
    is_increment: bool,
    mut args: Args<'a>,
    value: Option<&'a Value>,
) -> Result<SortedSet<'a>, Error> {
    const OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];
    let mut options = [false, false, false, false, false, is_increment];
    while let Some(arg) = args.clone().next()
        && let Some(index) = OPTIONS.iter().position(|option| arg.eq_ignore_ascii_case(option.as_bytes()))
    {
        options[index] = true;
        args.next();
    }
    let [nx, xx, gt, lt, ch, incr] = options;
    if args.len() == 0 || args.len() % 2 == 1 {
        return Err(Error::SYNTAX);
    } else if nx && xx {
        return Err(Error::new("ERR XX and NX options at the same time are not compatible"));
    } else if (nx && (gt || lt)) || (gt && lt) {
        return Err(Error::new("ERR GT, LT, and/or NX options at the same time are not compatible"));
    } else if incr && args.len() > 2 {
        return Err(Error::new("ERR INCR option supports a single increment-element pair"));
    }
    ValueType::SortedSet.check_len(args.len() / 2)?;
    let mut updates = Vec::new();
    while let (Some(score), Some(member)) = (args.next(), args.next()) {
        updates.push(Entry { score: parse_score(score)?, member });
    }

    // The members that the command names leave the set, and return with their new scores.
    let mut set = decode_sorted_set(value)?;
    let mut scores: BTreeMap<_, _> = updates.iter().map(|update| (update.member, None)).collect();
    set.retain(|entry| scores.get_mut(entry.member).map(|score| *score = Some(entry.score)).is_none());
    let (mut count, mut last_score) = (0, None);
    for Entry { score, member } in updates {
        let old = scores.entry(member).or_default();
        if (nx && old.is_some()) || (xx && old.is_none()) {
            continue;
        }
        let new = old.filter(|_| incr).map_or(score, |old| old + score);
        if new.is_nan() {
            return Err(Error::new("ERR resulting score is not a number (NaN)"));
        } else if old.is_some_and(|old| (gt && new <= old) || (lt && new >= old)) {
            continue;
        }
        count += i64::from(old.is_none_or(|old| ch && old != new));
        // The addition turns -0 into 0.
        (*old, last_score) = (Some(new + 0.0), Some(new));
    }
    for entry in scores.into_iter().filter_map(|(member, score)| Some(Entry { score: score?, member })) {
        set.insert(set.partition_point(|other| *other < entry), entry);
    }
    if incr {
        put_score(out, protocol, last_score);
    } else {
        put_integer(out, count);
    }
    Ok(set)
}

/// Runs the read `name`, whose `args` follow its key. Appends its reply unless it returns an error.
pub(crate) fn read(
    out: &mut BytesMut,
    protocol: Protocol,
    name: &str,
    mut args: Args,
    value: Option<&Value>,
) -> Result<(), Error> {
    match name {
        "zcard" => put_integer(out, sorted_set_entries(value)?.len() as i64),
        "zcount" => {
            let bounds = Bounds::parse(true, args.required()?, args.required()?)?;
            put_integer(out, bounds.find(sorted_set_entries(value)?, usize::MAX)?.len() as i64);
        }
        "zscore" => {
            let found = sorted_set_entries(value)?.get(args.required()?)?;
            put_score(out, protocol, found.map(|(_, entry)| entry.score));
        }
        "zmscore" => {
            let entries = sorted_set_entries(value)?.get_many(args)?;
            put_array(out, entries.len());
            for entry in entries {
                put_score(out, protocol, entry.map(|entry| entry.score));
            }
        }
        "zrank" | "zrevrank" => {
            if args.len() > 2 {
                return Err(Error::arity(name));
            }
            let member = args.required()?;
            let with_score = args.next().map(|arg| keyword(arg, &["withscore"]).ok_or(Error::SYNTAX)).transpose()?;
            let set = sorted_set_entries(value)?;
            let len = set.len();
            let rank = |position| if name == "zrevrank" { len - 1 - position } else { position };
            match (set.get(member)?.map(|(position, entry)| (rank(position), entry.score)), with_score) {
                (None, None) => put_bulk_or_null(out, protocol, None),
                (None, Some(_)) => put_null_array(out, protocol),
                (Some((rank, _)), None) => put_integer(out, rank as i64),
                (Some((rank, score)), Some(_)) => {
                    put_array(out, 2);
                    put_integer(out, rank as i64);
                    put_score(out, protocol, Some(score));
                }
            }
        }
        _ => range(out, protocol, name, args, value)?,
    }
    Ok(())
}

/// Runs ZRANGE, or one of the older commands that have some of its options in their names.
fn range(
    out: &mut BytesMut,
    protocol: Protocol,
    name: &str,
    mut args: Args,
    value: Option<&Value>,
) -> Result<(), Error> {
    let (start, end) = (args.required()?, args.required()?);
    let (mut is_reversed, mut order) = (name.starts_with("zrev"), name.ends_with("byscore").then_some("byscore"));
    let (mut with_scores, mut offset, mut limit) = (false, 0, -1);
    while let Some(arg) = args.next() {
        match keyword(arg, &["withscores", "limit", "rev", "byscore", "bylex"]) {
            Some("withscores") => with_scores = true,
            Some("limit") if args.len() >= 2 => {
                (offset, limit) = (integer(args.required()?)?, integer(args.required()?)?)
            }
            Some("rev") if name == "zrange" && !is_reversed => is_reversed = true,
            Some(option @ ("byscore" | "bylex")) if name == "zrange" && order.is_none() => order = Some(option),
            _ => return Err(Error::SYNTAX),
        }
    }
    let bounds = match order {
        Some("bylex") => return Err(Error::unsupported("sloop has no lexicographic ranges (BYLEX)")),
        Some(_) if is_reversed => Bounds::parse(true, end, start)?,
        Some(_) => Bounds::parse(true, start, end)?,
        None if limit == -1 => Bounds::parse(false, start, end)?,
        None => {
            return Err(Error::new(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
    };
    // A negative offset skips all entries, and a negative limit takes all. Ranks have no offset.
    let offset = if order.is_some() { usize::try_from(offset).unwrap_or(usize::MAX) } else { 0 };
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let set = sorted_set_entries(value)?;
    let found = bounds.find(set.clone(), if is_reversed { usize::MAX } else { offset.saturating_add(limit) })?;
    let offset = offset.min(found.len());
    let count = limit.min(found.len() - offset);
    let first = match (is_reversed, bounds) {
        (false, _) => found.start + offset,
        (true, Bounds::Ranks(_)) => set.len() - found.end,
        (true, Bounds::Scores(_)) => found.end - offset - count,
    };
    let mut entries: Vec<_> = set.skip(first).take(count).collect::<Result<_, _>>()?;
    if is_reversed {
        entries.reverse();
    }
    if with_scores {
        put_with_scores(out, protocol, &entries, protocol == Protocol::Resp3);
    } else {
        put_array(out, entries.len());
        entries.iter().for_each(|entry| put_bulk(out, entry.member));
    }
    Ok(())
}

/// Appends members and their scores, as one flat array or as an array of pairs.
fn put_with_scores(out: &mut BytesMut, protocol: Protocol, entries: &[Entry], as_pairs: bool) {
    put_array(out, entries.len() * if as_pairs { 1 } else { 2 });
    for entry in entries {
        if as_pairs {
            put_array(out, 2);
        }
        put_bulk(out, entry.member);
        put_score(out, protocol, Some(entry.score));
    }
}

/// The lower and the upper end of a range of entries.
#[derive(Clone, Copy)]
enum Bounds {
    /// Inclusive positions. Negative ones count from the end.
    Ranks([i64; 2]),
    /// Scores, and whether each is excluded.
    Scores([(f64, bool); 2]),
}

impl Bounds {
    fn parse(are_scores: bool, min: &[u8], max: &[u8]) -> Result<Bounds, Error> {
        let score = |text: &[u8]| {
            let excluded = text.strip_prefix(b"(");
            parse_bound(excluded.unwrap_or(text)).map(|score| (score, excluded.is_some()))
        };
        Ok(if are_scores {
            Bounds::Scores([score(min)?, score(max)?])
        } else {
            Bounds::Ranks([integer(min)?, integer(max)?])
        })
    }

    /// Returns the positions of the entries that are within the bounds. It may leave out all but the first `needed`.
    fn find<'a>(self, set: Elements<'a, Entry<'a>>, needed: usize) -> Result<Range<usize>, Error> {
        match self {
            Bounds::Ranks(ranks) => {
                let len = set.len() as i64;
                let [first, last] = ranks.map(|rank| if rank < 0 { rank + len } else { rank });
                let [start, end] = [first, last.saturating_add(1)].map(|position| position.clamp(0, len) as usize);
                Ok(start..end.max(start))
            }
            Bounds::Scores([(min, excludes_min), (max, excludes_max)]) => {
                let (mut below, mut within) = (0, 0);
                for entry in set {
                    let score = entry?.score;
                    if score > max || (excludes_max && score == max) || within == needed {
                        break;
                    } else if score < min || (excludes_min && score == min) {
                        below += 1;
                    } else {
                        within += 1;
                    }
                }
                Ok(below..below + within)
            }
        }
    }
}
