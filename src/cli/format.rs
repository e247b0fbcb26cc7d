//! Human-readable formatting and parsing of keys, values, sizes and durations.

use std::iter;

use base64::Engine as _;
pub(super) use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use bytesize::ByteSize;
use serde_json::{Value as Json, json};
pub(super) use sloop_admin_api::format::age;
use sloop_client::{Key, QuorumReport};

use super::command::{CliError, CommandOutput};
use super::terminal::escape;

/// Formats a size in binary units.
pub(super) fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats a number, or "?" if the node did not report it.
pub(super) fn format_or_unknown(number: Option<u64>, shown: impl FnOnce(u64) -> String) -> String {
    number.map_or_else(|| "?".to_owned(), shown)
}

pub(super) fn number(number: Option<u64>) -> String {
    format_or_unknown(number, |number| number.to_string())
}

/// Adds a table with two spaces between columns. The header row is optional.
pub(super) fn table<R: Into<Vec<String>>>(
    output: &mut CommandOutput,
    names: &[&str],
    rows: impl IntoIterator<Item = R>,
) {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let head = iter::once(names).filter(|names| !names.is_empty());
    let escaped = |row: R| row.into().iter().map(|cell| escape(cell.as_bytes())).collect();
    let rows: Vec<Vec<String>> = head.chain(rows.into_iter().map(escaped)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    for row in &rows {
        let cells = row.iter().enumerate().map(|(at, cell)| format!("{cell:<width$}", width = width(at)));
        output.line(cells.collect::<Vec<_>>().join("  ").trim_end());
    }
}

/// Parses a key argument.
pub(super) fn key(text: &str, hex: bool) -> Result<Key, CliError> {
    Key::new(decode_argument("key", text, hex)?).map_err(CliError::usage)
}

pub(super) fn prefix(text: &str, hex: bool) -> Result<Vec<u8>, CliError> {
    decode_argument("prefix", text, hex)
}

/// Parses the `--prefix` that limits a write or a backup. Returns an empty prefix if the option is absent, but rejects
/// an empty argument, which is usually an unset shell variable. `for_all` tells the user how to select all keys on
/// purpose.
pub(super) fn parse_prefix_option(text: Option<&str>, hex: bool, for_all: &str) -> Result<Vec<u8>, CliError> {
    if text == Some("") {
        return Err(CliError::usage(format!("--prefix is empty, which would match every key: {for_all}")));
    }
    prefix(text.unwrap_or_default(), hex)
}

pub(super) fn decode_argument(what: &str, text: &str, hex: bool) -> Result<Vec<u8>, CliError> {
    if !hex {
        return Ok(text.as_bytes().to_vec());
    }
    hex::decode(text).map_err(|error| CliError::usage(format!("the {what} {text:?} is not hexadecimal: {error}")))
}

/// Decodes the base64 context in an option.
pub(super) fn context(option: &str, text: &str) -> Result<Bytes, CliError> {
    BASE64.decode(text).map(Bytes::from).map_err(|error| {
        CliError::usage(format!("{option} is not a context that `sloop get --context` has printed: {error}"))
    })
}

/// Formats a field as `NAME=VALUE`.
pub(super) fn field_line(name: &[u8], value: &[u8]) -> String {
    format!("{}={}", escape(name), escape(value))
}

/// Returns the JSON fields of a key: lossy UTF-8, and exact base64.
pub(super) fn key_fields(key: &Key) -> Json {
    let bytes = key.as_bytes();
    json!({ "key": String::from_utf8_lossy(bytes), "keyBase64": BASE64.encode(bytes) })
}

pub(super) fn quorum_fields(level: QuorumReport) -> Json {
    json!({
        "n": level.n, "quorum": level.required, "replicas": level.replicas, "fallbacks": level.fallbacks,
        "hedged": level.hedged, "degraded": level.degraded, "staleMs": level.staleness_ms,
        "unseen": level.behind_context, "saturated": level.saturated, "zones": level.zones,
    })
}

/// Adds the fields of `more` to those of `object`.
pub(super) fn merge_json(mut object: Json, more: Json) -> Json {
    if let (Json::Object(object), Json::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

/// Quotes a word for a POSIX shell, if necessary.
pub(super) fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:,=+@".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_with_special_characters_is_quoted() {
        assert_eq!(shell_quote("./sloop-dev/n1"), "./sloop-dev/n1");
        assert_eq!(shell_quote("my data/n1"), "'my data/n1'");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
        assert_eq!(shell_quote(""), "''");
    }
}
