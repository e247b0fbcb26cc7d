//! Parses the requests of a script.

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::message::{
    Change, Delete, Edit, Expiry, Get, KeyRange, ListKeys, OperationNumber, Put, Request, RequestOptions, SetCondition,
    TouchCondition, WriteMode, context_revision,
};
use sloop_wire::quorum::parse_quorum;
use sloop_wire::ring::Ring;
use sloop_wire::types::{Key, OperationId, Value, WallTime};

use crate::programs;
use crate::rng::SimRng;

/// Parses a request, given its client's newest context of the key, and the time at which the script started.
pub(super) fn request(words: &[&str], context: Option<&Bytes>, started_at: WallTime, ring: Ring) -> Request {
    assert_known_options(&words[if matches!(words[0], "put" | "add" | "claim") { 3 } else { 2 }..]);
    let key = key(words[1]);
    let options = options(words);
    let operation = argument(words, "op").map(|id| operation_id(&key, id, started_at));
    let context = || context.expect("the client has a context of the key").clone();
    let mode = if words.contains(&"context") {
        WriteMode::Context(context())
    } else if words.contains(&"if-unchanged") {
        WriteMode::Unchanged(context())
    } else if words.contains(&"if-revision") {
        WriteMode::Revision(context_revision(&context()).expect("a linearizable key"))
    } else if words.contains(&"wait") {
        WriteMode::WaitUntilAbsent
    } else if words.contains(&"if-absent") {
        WriteMode::Absent
    } else if words.contains(&"as-sibling") {
        WriteMode::Sibling
    } else {
        WriteMode::Blind
    };
    match words[0] {
        "get" => Request::Get(Get { after: words.contains(&"context").then(context), key, options }),
        "list" => {
            let partition = ring.partition(&key);
            let with_values = words.contains(&"values");
            let is_reverse = words.contains(&"reverse");
            let prefix = if is_reverse { Bytes::copy_from_slice(key.as_bytes()) } else { Bytes::new() };
            let range = KeyRange::new(Bytes::new(), Bytes::new(), is_reverse);
            let limit = argument(words, "limit").map_or(100, |limit| limit.parse().expect("a number"));
            Request::ListKeys(ListKeys { range, with_values, options, ..ListKeys::new(partition, prefix, limit) })
        }
        "delete" => Request::Delete(Delete { key, mode, operation, options }),
        "add" | "touch" | "claim" | "take" => {
            let returns_previous = words[0] == "take";
            let edit = Edit { key, change: change(words), returns_previous, operation, options };
            if words.contains(&"as-program") {
                return programs::from_edit(&edit, &mut SimRng::new(1)).expect("Redis has such a command");
            }
            Request::Edit(edit)
        }
        _ => {
            let mut value = words[2].as_bytes().to_vec();
            if let Some(kib) = words.iter().find_map(|word| word.strip_prefix("kib=")) {
                value.resize(1_024 * kib.parse::<usize>().expect("a number"), b'.');
            }
            let value = Value::new(value).expect("a valid size");
            Request::Put(Put { key, value, mode, operation, options })
        }
    }
}

/// Returns the word that follows `name`.
pub(super) fn argument<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    words.iter().position(|word| *word == name).map(|index| words[index + 1])
}

/// For a linearizable key, `id` is a writer and a number of milliseconds since `started_at`.
fn operation_id(key: &Key, id: &str, started_at: WallTime) -> OperationId {
    if !key.is_linearizable() {
        return OperationId::new(id).expect("a short id");
    }
    let OperationNumber { writer, number } = id.parse().expect("a writer and a number");
    OperationNumber { writer, number: (started_at.0 + number) * 1_000 }.pack()
}

pub(super) fn key(name: &str) -> Key {
    Key::new(name).expect("a short key")
}

/// Panics on a misspelled option of a request, which would otherwise make a script test less than it claims.
fn assert_known_options(mut words: &[&str]) {
    loop {
        words = match words {
            [] => return,
            ["at" | "by" | "op" | "limit", _, rest @ ..] | ["in", "context", rest @ ..] => rest,
            ["if-absent", "wait", rest @ ..] | ["if-unchanged" | "if-revision" | "if-absent", rest @ ..] => rest,
            ["as-sibling" | "as-program" | "strict" | "retry" | "stale" | "values" | "reverse", rest @ ..] => rest,
            [word, rest @ ..] if ["q=", "ms=", "ttl=", "kib="].iter().any(|name| word.starts_with(name)) => rest,
            [word, ..] => panic!("unknown option: {word}"),
        };
    }
}

fn change(words: &[&str]) -> Change {
    match words[0] {
        "add" => Change::Add(words[2].parse().expect("a number")),
        "touch" => Change::Touch(TouchCondition::Always),
        "claim" => {
            let value = Value::new(words[2].to_owned()).expect("a valid size");
            Change::Set { value, condition: SetCondition::IfAbsent, keeps_expiry: false }
        }
        _ => Change::Delete,
    }
}

fn options(words: &[&str]) -> RequestOptions {
    let number = |name: &str| words.iter().find_map(|word| word.strip_prefix(name)?.parse().ok()).unwrap_or(0);
    RequestOptions {
        quorum: words
            .iter()
            .find_map(|word| word.strip_prefix("q="))
            .map_or(0, |text| parse_quorum(text).expect("a quorum")),
        strict: words.contains(&"strict"),
        retry: words.contains(&"retry"),
        max_staleness_ms: words.contains(&"stale").then_some(RequestOptions::ANY_STALENESS),
        timeout_ms: number("ms="),
        expiry: words
            .iter()
            .find_map(|word| word.strip_prefix("ttl="))
            .map(|time| Expiry::After(u64::try_from(duration(time).as_millis()).expect("a short time"))),
        ..RequestOptions::default()
    }
}

pub(super) fn duration(time: &str) -> Duration {
    let (number, unit) = time.split_at(time.find(|c: char| !c.is_ascii_digit()).expect("a unit"));
    let number = number.parse().expect("a number");
    if unit == "ms" { Duration::from_millis(number) } else { Duration::from_secs(number) }
}
