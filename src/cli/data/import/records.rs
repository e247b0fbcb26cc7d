//! Turns the records of a file or an export into keys with fields.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use serde::de::IgnoredAny;
use sloop_client::{Key, WallTime};

use super::expiry::{self, DateOrder};
use super::item::{Item, Pass, Visit, now, record_values};
use super::record::{self, Attributes, Place, VisitRecord, find, has_extension, list, quote};
use super::table::Header;
use super::template::Template;
use super::{dynamodb, json_lines};
use crate::command::CliError;
use crate::data::key_set::KeySet;
use crate::format::shell_quote;
use crate::terminal::escape;

/// DynamoDB ignores a TTL that is further in the past than this, such as 0.
const MAX_DYNAMODB_TTL_AGE_SECONDS: f64 = 5.0 * 365.25 * 86_400.0;

enum Format {
    Csv(Header),
    JsonLines,
    DynamoDb,
}

pub(super) struct Records {
    path: PathBuf,
    format: Format,
    key: Template,
    expires_from: Option<String>,
    date_order: Option<DateOrder>,
    /// The order of the other dates, which is looked for at the first ambiguous one.
    proven_order: OnceLock<Option<DateOrder>>,
}

impl Records {
    pub(super) fn open(
        path: &Path,
        key: Option<Template>,
        expires_from: Option<String>,
        date_order: Option<DateOrder>,
    ) -> Result<Records, CliError> {
        let is_manifest = path.ends_with(dynamodb::SUMMARY) || path.ends_with(dynamodb::FILES);
        let is_export = is_manifest || path.metadata().map_err(CliError::for_path(path))?.is_dir();
        let is_json = !is_export && is_json(path)?;
        let key = key.ok_or_else(|| CliError::usage("say which key each record gets, as in --key 'user:{id}'"))?;
        let (path, format) = if is_manifest {
            (path.with_file_name(""), Format::DynamoDb)
        } else if is_export {
            (dynamodb::find(path)?, Format::DynamoDb)
        } else if is_json {
            (path.to_owned(), Format::JsonLines)
        } else {
            (path.to_owned(), Format::Csv(Header::find(path, &key)?))
        };
        Ok(Records { path, format, key, expires_from, date_order, proven_order: OnceLock::new() })
    }

    pub(super) fn read(&self, pass: Pass, visit: Visit) -> Result<(), CliError> {
        let mut keys = KeySet::default();
        let (mut first_names, mut has_expiry) = (None, false);
        self.for_each(&mut |place, attributes| {
            first_names.get_or_insert_with(|| list(names(&attributes)));
            let name = self.key_of(&attributes).map_err(|reason| place.error(reason))?;
            if pass == Pass::Check && !keys.insert(&name) {
                return Err(self.duplicate_error(place, &name));
            }
            let mut expires_at = None;
            if let Some(attribute) = &self.expires_from
                && let Some(index) = find(names(&attributes), attribute).map_err(|reason| place.error(reason))?
            {
                has_expiry = true;
                expires_at = self.expiry(attributes[index].1.as_ref()).map_err(|reason| place.error(reason))?;
            }
            let fields = attributes.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
            let item = Key::new(&name).map_err(|error| error.to_string()).and_then(|key| {
                let values = record_values(&key, fields, expires_at)?;
                Ok(Item::Key(key, values))
            });
            visit(item.unwrap_or_else(|reason| Item::Unsupported { name: format!("{place}: {}", show(&name)), reason }))
        })?;
        match (&self.expires_from, first_names) {
            (Some(attribute), Some(names)) if !has_expiry => Err(CliError::for_path(&self.path)(format!(
                "--expires-from names {attribute:?}, which no record has. The first one has {names}"
            ))),
            _ => Ok(()),
        }
    }

    fn for_each(&self, visit: VisitRecord) -> Result<(), CliError> {
        match &self.format {
            Format::Csv(header) => header.read(&self.path, visit),
            Format::JsonLines => json_lines::read(&self.path, visit),
            Format::DynamoDb => dynamodb::read(&self.path, visit),
        }
    }

    fn key_of(&self, attributes: &Attributes) -> Result<Vec<u8>, String> {
        self.key.render(|name| {
            let Some(index) = find(names(attributes), name)? else {
                return Err(format!(
                    "--key needs the attribute {name:?}, but the record has {}",
                    list(names(attributes))
                ));
            };
            let value = attributes[index].1.as_deref().unwrap_or_default();
            let is_csv = matches!(self.format, Format::Csv(_));
            // A spreadsheet does not show the spaces around a cell.
            let value = if is_csv { value.trim_ascii() } else { value };
            let shown = || quote(&String::from_utf8_lossy(value));
            if value.is_empty() {
                Err(format!("{name:?} is empty, but --key needs it: fill it in, or delete the record"))
            } else if is_csv && is_rounded(value) {
                Err(format!("{name:?} is {}, so a spreadsheet has rounded it: format the column as text", shown()))
            } else if !is_csv && value.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(value).is_ok() {
                Err(format!("{name:?} is the object {}, but --key needs a string or a number", shown()))
            } else {
                Ok(value)
            }
        })
    }

    fn expiry(&self, value: Option<&Bytes>) -> Result<Option<WallTime>, String> {
        let text = value.map(|value| String::from_utf8_lossy(value)).unwrap_or_default();
        let text = text.trim();
        let is_ignored = |seconds: f64| seconds < now().0 as f64 / 1_000.0 - MAX_DYNAMODB_TTL_AGE_SECONDS;
        if matches!(self.format, Format::DynamoDb) && text.parse().is_ok_and(is_ignored) {
            return Ok(None);
        }
        let parsed = match expiry::parse(text, self.date_order) {
            Err(expiry::AMBIGUOUS) => expiry::parse(text, *self.proven_order.get_or_init(|| self.find_date_order())),
            parsed => parsed,
        };
        parsed.map_err(|reason| format!("the expiry {} {reason}", quote(text)))
    }

    /// Reads the source again, and returns the order of its dates if some prove it and none contradicts it.
    fn find_date_order(&self) -> Option<DateOrder> {
        let attribute = self.expires_from.as_ref()?;
        let mut orders = vec![];
        self.for_each(&mut |_, attributes| {
            if let Ok(Some(index)) = find(names(&attributes), attribute)
                && let Some(value) = &attributes[index].1
                && let Some(order) = expiry::proven_order(String::from_utf8_lossy(value).trim())
                && !orders.contains(&order)
            {
                orders.push(order);
            }
            Ok(())
        })
        .ok()?;
        if let [order] = orders[..] { Some(order) } else { None }
    }

    /// Reads the source again to find the first record with this key, because only hashes are remembered.
    fn duplicate_error(&self, second: Place, key: &[u8]) -> CliError {
        let stopped = self.for_each(&mut |first, attributes| match self.key_of(&attributes) {
            Ok(other) if other == key => Err(second.error(format!(
                "{} is also that of {first}: remove one record, or add an attribute to --key",
                show(key)
            ))),
            _ => Ok(()),
        });
        stopped.err().unwrap_or_else(|| second.error("the file has changed while it was read"))
    }
}

fn names(attributes: &Attributes) -> impl Iterator<Item = &str> + Clone {
    attributes.iter().map(|(name, _)| &**name)
}

/// Returns whether a cell looks like `4.00638E+12`, which is how spreadsheets save a long number.
fn is_rounded(cell: &[u8]) -> bool {
    matches!(cell, [b'1'..=b'9', b'.' | b',', places @ .., b'E', b'+', b'1'..=b'9', b'0'..=b'9']
        if places.iter().all(u8::is_ascii_digit))
}

fn show(key: &[u8]) -> String {
    format!("the key \"{}\"{}", escape(&key[..key.len().min(200)]), if key.len() > 200 { "..." } else { "" })
}

/// Returns whether a file has JSON rather than CSV. Fails with advice if it is known to have neither.
fn is_json(path: &Path) -> Result<bool, CliError> {
    let fail = |reason: &str| Err(CliError::usage(format!("{}: {reason}", path.display())));
    if !path.is_file() {
        return fail("the source is read twice, so it cannot be a pipe: save it to a file");
    }
    let mut head = vec![];
    record::open(path)?.take(1_024).read_to_end(&mut head).map_err(CliError::for_path(path))?;
    if head.starts_with(b"REDIS0") || head.starts_with(b"VALKEY0") {
        let path = std::path::absolute(path)?;
        let [directory, name] = [path.parent().map(Path::as_os_str), path.file_name()]
            .map(|part| shell_quote(&part.unwrap_or_default().to_string_lossy()));
        return fail(&format!(
            "sloop imports from a running server. Serve this file with redis-server or valkey-server:\n  redis-server \
             --bind 127.0.0.1 --port 6390 --save '' --dir {directory} --dbfilename {name}\n  sloop import \
             redis://127.0.0.1:6390"
        ));
    }
    if has_extension(path, &["aof"]) {
        return fail("sloop imports from a running server: start redis-server on this file, and give its URL");
    }
    if has_extension(path, &["xlsx", "xls", "ods", "numbers"]) {
        return fail("sloop does not read workbooks: save the sheet as CSV in UTF-8");
    }
    let start = head.trim_ascii_start();
    let start = start.strip_prefix(b"[").unwrap_or(start).trim_ascii_start();
    Ok(has_extension(path, &["json", "jsonl", "ndjson"]) || start.starts_with(b"{"))
}
