//! The commands on a sorted set.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::BytesMut;
use sloop_wire::message::collection::{Editor, Entries, Scored};
use sloop_wire::types::Value;

use crate::collections::{Operation, pop_count, rank_range, scan};
use crate::error::Error;
use crate::float::{parse_bound, parse_score};
use crate::parser::{Args, keyword};
use crate::reply::{
    Protocol, format_float, put_array, put_bulk, put_bulk_or_null, put_bulks, put_integer, put_null_array, put_score,
};
use crate::strings::integer;

type SortedSet<'a> = Entries<'a, Scored<'a>>;

/// Runs a write. Appends its reply, and returns the key's new value.
pub(crate) fn write(out: &mut BytesMut, operation: Operation) -> Result<Option<Value>, Error> {
    let Operation { name, mut args, value, protocol, .. } = operation;
    let mut editor;
    match name {
        "zadd" | "zincrby" => editor = add(out, protocol, name == "zincrby", args, value)?,
        "zrem" => {
            editor = Editor::new(value)?;
            put_integer(out, editor.remove_named(args)? as i64);
        }
        "zpopmin" | "zpopmax" => {
            if args.len() > 1 {
                return Err(Error::SYNTAX);
            }
            let given = pop_count(args.next())?;
            editor = Editor::new(value)?;
            let (set, count) = (editor.entries(), given.unwrap_or(1));
            let popped =
                set.slice(if name == "zpopmin" { 0..count } else { set.len().saturating_sub(count)..set.len() })?;
            editor.remove(popped.span());
            let mut popped = popped.decode()?;
            if name == "zpopmax" {
                popped.reverse();
            }
            put_with_scores(out, protocol, &popped, protocol == Protocol::Resp3 && given.is_some());
        }
        _ => {
            let bounds = Bounds::parse(name == "zremrangebyscore", args.required()?, args.required()?)?;
            editor = Editor::new(value)?;
            let removed = editor.entries().slice(bounds.find(editor.entries(), usize::MAX)?)?;
            editor.remove(removed.span());
            put_integer(out, removed.len() as i64);
        }
    }
    Ok(editor.finish()?)
}

/// Runs ZADD, or ZINCRBY, which is ZADD with INCR.
fn add<'a>(
    out: &mut BytesMut,
    protocol: Protocol,
    is_increment: bool,
    mut args: Args<'a>,
    value: Option<&'a Value>,
) -> Result<Editor<'a, Scored<'a>>, Error> {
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
    let mut updates = Vec::new();
    while let (Some(score), Some(member)) = (args.next(), args.next()) {
        updates.push(Scored { score: parse_score(score)?, member });
    }

    // The members that the command names leave the set, and return with their new scores.
    let mut editor = Editor::<Scored>::new(value)?;
    let mut scores = BTreeMap::new();
    for slot in editor.entries().get_many(updates.iter().map(|update| update.member))?.into_iter().flatten() {
        if scores.insert(slot.entry.member, Some(slot.entry.score)).is_none() {
            editor.remove(slot.span());
        }
    }
    let (mut count, mut last_score) = (0, None);
    for Scored { score, member } in updates {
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
    insert(
        &mut editor,
        scores.into_iter().filter_map(|(member, score)| Some(Scored { score: score?, member })).collect(),
    )?;
    if incr {
        put_score(out, protocol, last_score);
    } else {
        put_integer(out, count);
    }
    Ok(editor)
}

/// Inserts each entry at its place in the order.
fn insert<'a>(editor: &mut Editor<'a, Scored<'a>>, mut entries: Vec<Scored<'a>>) -> Result<(), Error> {
    entries.sort_unstable_by(|a, b| a.partial_cmp(b).expect("no score is NaN"));
    let mut old = editor.entries();
    let mut next = old.next().transpose()?;
    for entry in entries {
        while next.is_some_and(|next| next.entry < entry) {
            next = old.next().transpose()?;
        }
        match next {
            Some(next) => editor.insert(next.start, [entry]),
            None => editor.append([entry]),
        }
    }
    Ok(())
}

/// Runs a read, and appends its reply.
pub(crate) fn read(out: &mut BytesMut, operation: Operation) -> Result<(), Error> {
    if operation.name == "zscan" {
        return scan(out, operation, 2, |out, Scored { score, member }| {
            put_bulk(out, member);
            put_bulk(out, format_float(score));
        });
    }
    let Operation { name, mut args, value, protocol, .. } = operation;
    match name {
        "zcard" => put_integer(out, SortedSet::of(value)?.len() as i64),
        "zcount" => {
            let bounds = Bounds::parse(true, args.required()?, args.required()?)?;
            put_integer(out, bounds.find(SortedSet::of(value)?, usize::MAX)?.len() as i64);
        }
        "zscore" => {
            let found = SortedSet::of(value)?.get(args.required()?)?;
            put_score(out, protocol, found.map(|slot| slot.entry.score));
        }
        "zmscore" => {
            let entries = SortedSet::of(value)?.get_many(args)?;
            put_array(out, entries.len());
            for slot in entries {
                put_score(out, protocol, slot.map(|slot| slot.entry.score));
            }
        }
        "zrank" | "zrevrank" => {
            if args.len() > 2 {
                return Err(Error::arity(name));
            }
            let member = args.required()?;
            let with_score = args.next().map(|arg| keyword(arg, &["withscore"]).ok_or(Error::SYNTAX)).transpose()?;
            let set = SortedSet::of(value)?;
            let len = set.len();
            let rank = |position| if name == "zrevrank" { len - 1 - position } else { position };
            match (set.get(member)?.map(|slot| (rank(slot.start.index), slot.entry.score)), with_score) {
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
    let set = SortedSet::of(value)?;
    let found = bounds.find(set.clone(), if is_reversed { usize::MAX } else { offset.saturating_add(limit) })?;
    let offset = offset.min(found.len());
    let count = limit.min(found.len() - offset);
    let first = match (is_reversed, bounds) {
        (false, _) => found.start + offset,
        (true, Bounds::Ranks(_)) => set.len() - found.end,
        (true, Bounds::Scores(_)) => found.end - offset - count,
    };
    let mut entries = set.slice(first..first + count)?.decode()?;
    if is_reversed {
        entries.reverse();
    }
    if with_scores {
        put_with_scores(out, protocol, &entries, protocol == Protocol::Resp3);
    } else {
        put_bulks(out, entries.iter().map(|entry| entry.member));
    }
    Ok(())
}

/// Appends members and their scores, as one flat array or as an array of pairs.
fn put_with_scores(out: &mut BytesMut, protocol: Protocol, entries: &[Scored], as_pairs: bool) {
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
    fn find(self, set: SortedSet, needed: usize) -> Result<Range<usize>, Error> {
        match self {
            Bounds::Ranks(ranks) => Ok(rank_range(ranks, set.len())),
            Bounds::Scores([(min, excludes_min), (max, excludes_max)]) => {
                let (mut below, mut within) = (0, 0);
                for slot in set {
                    let score = slot?.entry.score;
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
