//! The commands on a list.

use std::iter;

use bytes::BytesMut;
use sloop_wire::message::collection::{Editor, Element, Entries, Slot};
use sloop_wire::types::Value;

use crate::collections::{Operation, count_from, pop_count, put_names, rank_range, signed_count};
use crate::error::Error;
use crate::parser::{Args, keyword};
use crate::reply::{OK, Protocol, put_array, put_bulk, put_bulk_or_null, put_integer, put_null_array};
use crate::strings::integer;

type Elements<'a> = Entries<'a, Element<'a>>;
type ListEditor<'a> = Editor<'a, Element<'a>>;

/// One end of a list. Index 0 is on the left.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Left,
    Right,
}

impl End {
    fn parse(arg: &[u8]) -> Result<End, Error> {
        Ok(if keyword(arg, &["left", "right"]).ok_or(Error::SYNTAX)? == "left" { End::Left } else { End::Right })
    }

    /// Returns the end at which a command such as LPUSH or RPOP works.
    fn of_command(name: &str) -> End {
        if name.starts_with('l') { End::Left } else { End::Right }
    }

    /// Returns the end from which a search with this count or rank starts.
    fn of_sign(number: i64) -> End {
        if number < 0 { End::Right } else { End::Left }
    }

    /// Iterates over elements from this end.
    fn walk<'a>(self, mut elements: Elements<'a>) -> impl Iterator<Item = Result<Slot<Element<'a>>, Error>> {
        let slots = iter::from_fn(move || if self == End::Left { elements.next() } else { elements.next_back() });
        slots.map(|slot| slot.map_err(Error::from))
    }

    /// Adds elements one by one, so that the last is outermost.
    fn push<'a>(self, editor: &mut ListEditor<'a>, elements: Vec<Element<'a>>) {
        match self {
            End::Left => editor.insert(editor.entries().span().start, elements.into_iter().rev()),
            End::Right => editor.append(elements),
        }
    }

    /// Removes and returns up to `count` elements.
    fn pop<'a>(self, editor: &mut ListEditor<'a>, count: usize) -> Result<Elements<'a>, Error> {
        let all = editor.entries();
        let popped = match self {
            End::Left => all.split_at(count)?.0,
            End::Right => all.split_at(all.len().saturating_sub(count))?.1,
        };
        editor.remove(popped.span());
        Ok(popped)
    }

    /// Pops up to `count` elements, and appends them as an array.
    fn pop_array(self, out: &mut BytesMut, editor: &mut ListEditor, count: usize) -> Result<(), Error> {
        let popped = self.pop(editor, count)?;
        put_array(out, popped.len());
        for slot in self.walk(popped) {
            put_bulk(out, slot?.entry.0);
        }
        Ok(())
    }
}

/// Runs a write on the list named `key`. Appends its reply, and returns the key's new value.
pub(crate) fn write(out: &mut BytesMut, key: &[u8], operation: Operation) -> Result<Option<Value>, Error> {
    let editor = match operation.name {
        "lpop" | "rpop" => pop(out, operation),
        "lmpop" => pop_with_key(out, key, operation),
        "lmove" | "rpoplpush" => rotate(out, operation),
        "lset" => set(out, operation),
        "linsert" => insert(out, operation),
        "lrem" => remove(out, operation),
        "ltrim" => trim(out, operation),
        _ => push(out, operation),
    }?;
    Ok(editor.finish()?)
}

/// Runs LPUSH or RPUSH, or LPUSHX or RPUSHX, which create no list.
fn push<'a>(out: &mut BytesMut, Operation { name, args, value, .. }: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let mut editor = Editor::new(value)?;
    if value.is_some() || !name.ends_with('x') {
        End::of_command(name).push(&mut editor, args.map(Element).collect());
    }
    put_integer(out, editor.new_len() as i64);
    Ok(editor)
}

fn pop<'a>(out: &mut BytesMut, operation: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let Operation { name, mut args, value, protocol, .. } = operation;
    if args.len() > 1 {
        return Err(Error::arity(name));
    }
    let (end, count) = (End::of_command(name), pop_count(args.next())?);
    let mut editor = Editor::new(value)?;
    match count {
        Some(_) if value.is_none() => put_null_array(out, protocol),
        Some(count) => end.pop_array(out, &mut editor, count)?,
        None => put_element(out, protocol, end.pop(&mut editor, 1)?.next().transpose()?),
    }
    Ok(editor)
}

/// Runs LMPOP.
fn pop_with_key<'a>(out: &mut BytesMut, key: &[u8], operation: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let Operation { mut args, value, protocol, .. } = operation;
    let (end, mut count) = (End::parse(args.required()?)?, None);
    while let Some(option) = args.next() {
        if count.is_some() || keyword(option, &["count"]).is_none() {
            return Err(Error::SYNTAX);
        }
        count = Some(count_from(args.required()?, 1, "ERR count should be greater than 0")?);
    }
    let mut editor = Editor::new(value)?;
    if value.is_none() {
        put_null_array(out, protocol);
    } else {
        put_array(out, 2);
        put_bulk(out, key);
        end.pop_array(out, &mut editor, count.unwrap_or(1))?;
    }
    Ok(editor)
}

/// Runs LMOVE or RPOPLPUSH, whose source is also its destination.
fn rotate<'a>(out: &mut BytesMut, operation: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let Operation { name, mut args, value, protocol, .. } = operation;
    let (from, to) = match name {
        "lmove" => (End::parse(args.required()?)?, End::parse(args.required()?)?),
        _ => (End::Right, End::Left),
    };
    let mut editor = Editor::new(value)?;
    let moved = from.pop(&mut editor, 1)?.next().transpose()?;
    to.push(&mut editor, moved.iter().map(|slot| slot.entry).collect());
    put_element(out, protocol, moved);
    Ok(editor)
}

fn set<'a>(out: &mut BytesMut, Operation { mut args, value, .. }: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    value.ok_or(Error::new("ERR no such key"))?;
    let mut editor = Editor::new(value)?;
    let old = at_rank(&editor.entries(), args.required()?)?.ok_or(Error::new("ERR index out of range"))?;
    editor.replace(old.span(), [Element(args.required()?)]);
    out.extend_from_slice(OK);
    Ok(editor)
}

fn insert<'a>(out: &mut BytesMut, Operation { mut args, value, .. }: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let side = keyword(args.required()?, &["before", "after"]).ok_or(Error::SYNTAX)?;
    let mut editor = ListEditor::new(value)?;
    match editor.entries().get(args.required()?)? {
        Some(pivot) => {
            editor.insert(if side == "before" { pivot.start } else { pivot.span().end }, [Element(args.required()?)]);
            put_integer(out, editor.new_len() as i64);
        }
        None => put_integer(out, if value.is_some() { -1 } else { 0 }),
    }
    Ok(editor)
}

fn remove<'a>(out: &mut BytesMut, Operation { mut args, value, .. }: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let (count, unwanted) = (integer(args.required()?)?, args.required()?);
    let mut editor = Editor::new(value)?;
    let mut removed = 0;
    for slot in End::of_sign(count).walk(editor.entries()) {
        let slot = slot?;
        if slot.entry.0 == unwanted {
            editor.remove(slot.span());
            removed += 1;
            if removed == count.unsigned_abs() {
                break;
            }
        }
    }
    put_integer(out, removed as i64);
    Ok(editor)
}

fn trim<'a>(out: &mut BytesMut, Operation { args, value, .. }: Operation<'a>) -> Result<ListEditor<'a>, Error> {
    let kept = between_ranks(args, value)?.span();
    let mut editor = ListEditor::new(value)?;
    let all = editor.entries().span();
    editor.remove(all.start..kept.start);
    editor.remove(kept.end..all.end);
    out.extend_from_slice(OK);
    Ok(editor)
}

/// Runs a read, and appends its reply.
pub(crate) fn read(out: &mut BytesMut, operation: Operation) -> Result<(), Error> {
    let Operation { name, mut args, value, protocol, .. } = operation;
    match name {
        "llen" => put_integer(out, Elements::of(value)?.len() as i64),
        "lrange" => put_names(out, between_ranks(args, value)?)?,
        "lindex" if value.is_none() => put_element(out, protocol, None),
        "lindex" => put_element(out, protocol, at_rank(&Elements::of(value)?, args.required()?)?),
        _ => find_indices(out, protocol, args, value)?,
    }
    Ok(())
}

/// Runs LPOS.
fn find_indices(out: &mut BytesMut, protocol: Protocol, mut args: Args, value: Option<&Value>) -> Result<(), Error> {
    let wanted = args.required()?;
    let (mut rank, mut count, mut max_len) = (1, None, 0);
    while let Some(option) = args.next() {
        match (keyword(option, &["rank", "count", "maxlen"]).ok_or(Error::SYNTAX)?, args.required()?) {
            ("rank", b"0") => {
                return Err(Error::new(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                     negative to start from the end of the list",
                ));
            }
            ("rank", arg) => rank = signed_count(arg)?,
            ("count", arg) => count = Some(count_from(arg, 0, "ERR COUNT can't be negative")?),
            (_, arg) => max_len = count_from(arg, 0, "ERR MAXLEN can't be negative")?,
        }
    }
    let [limit, max_len] = [count.unwrap_or(1), max_len].map(|limit| if limit == 0 { usize::MAX } else { limit });
    let (mut indices, mut matches) = (Vec::new(), 0);
    for slot in End::of_sign(rank).walk(Elements::of(value)?).take(max_len) {
        let slot = slot?;
        if slot.entry.0 == wanted {
            matches += 1;
            if matches >= rank.unsigned_abs() {
                indices.push(slot.start.index as i64);
            }
            if indices.len() == limit {
                break;
            }
        }
    }
    if count.is_some() {
        put_array(out, indices.len());
    } else if indices.is_empty() {
        put_element(out, protocol, None);
    }
    for index in indices {
        put_integer(out, index);
    }
    Ok(())
}

/// Returns the element at an index, which counts from the right if it is negative.
fn at_rank<'a>(elements: &Elements<'a>, rank: &[u8]) -> Result<Option<Slot<Element<'a>>>, Error> {
    Ok(elements.slice(rank_range([integer(rank)?; 2], elements.len()))?.next().transpose()?)
}

/// Returns the elements from the rank in the first argument to that in the second.
fn between_ranks<'a>(mut args: Args, value: Option<&'a Value>) -> Result<Elements<'a>, Error> {
    let ranks = [integer(args.required()?)?, integer(args.required()?)?];
    let elements = Elements::of(value)?;
    Ok(elements.slice(rank_range(ranks, elements.len()))?)
}

fn put_element(out: &mut BytesMut, protocol: Protocol, slot: Option<Slot<Element>>) {
    put_bulk_or_null(out, protocol, slot.map(|slot| slot.entry.0));
}
