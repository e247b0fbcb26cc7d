//! Turns the records of a file or an export into keys with fields.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::de::IgnoredAny;
use sloop_client::Key;
use sloop_wire::message::Field;

use super::expiry::{self, DateOrder};
use super::item::{Expiry, Item, Pass, Skip, Visit, describe_prefix, record_values};
use super::record::{self, Attribute, Attributes, Place, VisitRecord, find, has_extension, list, quote};
use super::table::{Table, TableOptions};
use super::template::Template;
use super::{dynamodb, json_lines};
use crate::command::{CliError, print_stderr};
use crate::data::key_set::KeySet;
use crate::format::shell_quote;
use crate::terminal::escape;

enum Format {
    Table(Box<Table>),
    JsonLines,
    DynamoDb,
}

/// The options that say what records become.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct RecordOptions {
    pub(super) key: Option<Template>,
    pub(super) expires_from: Option<String>,
    pub(super) date_order: Option<DateOrder>,
    pub(super) counters: Vec<String>,
    pub(super) table: TableOptions,
}

pub(super) struct Records {
    path: PathBuf,
    format: Format,
    key: Template,
    options: RecordOptions,
    /// The order of the other dates, which is looked for at the first ambiguous one.
    proven_order: OnceLock<Option<DateOrder>>,
}

impl Records {
    pub(super) fn open(path: &Path, options: RecordOptions) -> Result<Records, CliError> {
        let is_manifest = path.ends_with(dynamodb::SUMMARY) || path.ends_with(dynamodb::FILES);
        let is_export = is_manifest || path.metadata().map_err(CliError::for_path(path))?.is_dir();
        let is_json = !is_export && is_json(path)?;
        let Some(key) = options.key.clone() else {
            return Err(CliError::usage("say which key each record gets, as in --key 'user:{id}'"));
        };
        if (is_export || is_json) && options.table != TableOptions::default() {
            return Err(CliError::usage("--dialect, --skip-rows and --all-rows apply only to tables, such as CSV"));
        }
        let (path, format) = if is_manifest {
            (path.with_file_name(""), Format::DynamoDb)
        } else if is_export {
            (dynamodb::find(path)?, Format::DynamoDb)
        } else if is_json {
            (path.to_owned(), Format::JsonLines)
        } else {
            (path.to_owned(), Format::Table(Box::new(Table::open(path, &key, options.table.clone())?)))
        };
        Ok(Records { path, format, key, options, proven_order: OnceLock::new() })
    }

    pub(super) fn read(&self, pass: Pass, visit: Visit) -> Result<(), CliError> {
        let RecordOptions { expires_from, counters, .. } = &self.options;
        let expiry = expires_from.iter().map(|name| ("--expires-from", name));
        let mut unseen = Vec::from_iter(expiry.chain(counters.iter().map(|name| ("--counter", name))));
        let (mut keys, mut first_names, mut expiry_name) = (KeySet::default(), None, None);
        self.for_each(&mut |place, record| {
            let attributes = match record {
                Ok(attributes) => attributes,
                Err(skip) => {
                    if skip == Skip::WithoutKey && pass == Pass::Check {
                        print_stderr(&format!("sloop: note: {place} has no key, so it is skipped"));
                    }
                    return visit(Item::Skipped(skip));
                }
            };
            let name = self.key_of(&attributes).map_err(|reason| place.error(reason))?;
            if pass == Pass::Check && !keys.insert(&name) {
                return Err(self.duplicate_error(place, &name));
            }
            if first_names.is_none() && pass == Pass::Check && !name.starts_with(b"=") {
                self.suggest_counters(&attributes);
            }
            first_names.get_or_insert_with(|| list(names(&attributes)));
            unseen.retain(|(option, wanted)| match self.format {
                Format::DynamoDb if *option == "--expires-from" => !names(&attributes).any(|name| name == *wanted),
                _ => find(names(&attributes), wanted) == Ok(None),
            });
            self.check_expiry_name(&attributes, &mut expiry_name).map_err(|reason| place.error(reason))?;
            let expiry = self.expiry(&attributes).map_err(|reason| place.error(reason))?;
            let fields = self.fields(attributes).map_err(|reason| place.error(reason))?;
            let item = Key::new(&name).map_err(|error| error.to_string()).and_then(|key| {
                let values = record_values(&key, fields, expiry.time())?;
                Ok(Item::Key(key, values, expiry))
            });
            visit(item.unwrap_or_else(|reason| Item::Unsupported {
                name: format!("{place}: {}", show(&name)),
                group: format!("records with keys like {}", describe_prefix(&name)),
                reason,
            }))
        })?;
        match (unseen.first(), first_names) {
            (Some((option, name)), Some(names)) => Err(CliError::for_path(&self.path)(format!(
                "{option} names {name:?}, which no record has. The first one has {names}"
            ))),
            _ => Ok(()),
        }
    }

    fn for_each(&self, visit: VisitRecord) -> Result<(), CliError> {
        match &self.format {
            Format::Table(table) => table.read(&self.path, visit),
            Format::JsonLines => json_lines::read(&self.path, visit).map_err(|error| explain_json(&self.path, error)),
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
            let value = attributes[index].value.as_deref().unwrap_or_default();
            let is_table = matches!(self.format, Format::Table(_));
            // A spreadsheet does not show the spaces around a cell.
            let value = if is_table { value.trim_ascii() } else { value };
            let shown = || quote(&String::from_utf8_lossy(value));
            if value.is_empty() {
                let remedy = if is_table { "give its line to --skip-rows" } else { "delete the record" };
                Err(format!("{name:?} is empty, but --key needs it: fill it in, or {remedy}"))
            } else if is_table && is_rounded(value) {
                Err(format!("{name:?} is {}, so a spreadsheet has rounded it: format the column as text", shown()))
            } else if !is_table && value.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(value).is_ok() {
                Err(format!("{name:?} is the object {}, but --key needs a string or a number", shown()))
            } else {
                Ok(value)
            }
        })
    }

    /// Returns the fields and counters of a record. A counter that is empty or null is left out.
    fn fields(&self, attributes: Attributes) -> Result<Vec<(Field, Bytes)>, String> {
        let mut counters: Vec<usize> = vec![];
        for wanted in &self.options.counters {
            counters.extend(find(names(&attributes), wanted)?);
        }
        let mut fields = Vec::with_capacity(attributes.len());
        for (index, Attribute { name, value, is_number }) in attributes.into_iter().enumerate() {
            let is_counter = counters.contains(&index);
            match value {
                Some(value) if !is_counter => fields.push((Field { name, is_counter }, value)),
                Some(value) if !value.trim_ascii().is_empty() => {
                    let Some(count) = parse_count(&value, is_number) else {
                        let (name, value) = (quote(&name), quote(&String::from_utf8_lossy(&value)));
                        return Err(format!("{name} is {value}, but --counter needs an integer of 64 bits, in digits"));
                    };
                    fields.push((Field { name, is_counter }, count.to_string().into()));
                }
                _ => {}
            }
        }
        Ok(fields)
    }

    /// Names the integers of a record, which an application may want to add to after the switch.
    fn suggest_counters(&self, attributes: &Attributes) {
        let is_expiry = |name: &str| {
            self.options.expires_from.as_deref().is_some_and(|it| find([name].into_iter(), it) != Ok(None))
        };
        let integers =
            attributes.iter().filter(|it| it.value.as_ref().is_some_and(|value| parse_count(value, false).is_some()));
        let mut names = integers.map(|it| &*it.name).filter(|name| !self.key.uses(name) && !is_expiry(name)).peekable();
        if self.options.counters.is_empty() && names.peek().is_some() {
            let names = list(names);
            print_stderr(&format!(
                "sloop: note: an add cannot change {names}, unless --counter imports them as counters"
            ));
        }
    }

    /// Fails if `--expires-from` means another attribute in this record of JSON than in the `first` that had one.
    fn check_expiry_name(&self, attributes: &Attributes, first: &mut Option<Arc<str>>) -> Result<(), String> {
        if let (Format::JsonLines, Some(wanted)) = (&self.format, &self.options.expires_from)
            && let Some(index) = find(names(attributes), wanted)?
        {
            let name = &attributes[index].name;
            let first = first.get_or_insert_with(|| Arc::clone(name));
            if first != name {
                return Err(format!(
                    "--expires-from could mean {name:?}, or {first:?} of an earlier record: rename one"
                ));
            }
        }
        Ok(())
    }

    fn expiry(&self, attributes: &Attributes) -> Result<Expiry, String> {
        let Some(name) = &self.options.expires_from else { return Ok(Expiry::Never) };
        if matches!(self.format, Format::DynamoDb) {
            return Ok(dynamodb::expiry(attributes, name));
        }
        let value = find(names(attributes), name)?.and_then(|index| attributes[index].value.as_deref());
        let text = String::from_utf8_lossy(value.unwrap_or_default());
        let text = text.trim();
        let parsed = match expiry::parse(text, self.options.date_order) {
            Err(expiry::AMBIGUOUS) => expiry::parse(text, *self.proven_order.get_or_init(|| self.find_date_order())),
            parsed => parsed,
        };
        Ok(parsed.map_err(|reason| format!("the expiry {} {reason}", quote(text)))?.map_or(Expiry::Never, Expiry::at))
    }

    /// Reads the source again, and returns the order of its dates if some prove it and none contradicts it.
    fn find_date_order(&self) -> Option<DateOrder> {
        let attribute = self.options.expires_from.as_ref()?;
        let mut orders = vec![];
        self.for_each(&mut |_, record| {
            if let Ok(attributes) = record
                && let Ok(Some(index)) = find(names(&attributes), attribute)
                && let Some(value) = &attributes[index].value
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
        let stopped = self.for_each(&mut |first, record| match record.map(|attributes| self.key_of(&attributes)) {
            Ok(Ok(other)) if other == key => Err(second.error(format!(
                "{} is also that of {first}: remove one record, or add an attribute to --key",
                show(key)
            ))),
            _ => Ok(()),
        });
        stopped.err().unwrap_or_else(|| second.error("the file has changed while it was read"))
    }
}

fn names(attributes: &Attributes) -> impl Iterator<Item = &str> + Clone {
    attributes.iter().map(|attribute| &*attribute.name)
}

/// Parses a whole number. In a text, `1.000` may be a thousand, so only a number of JSON may have any notation.
fn parse_count(value: &[u8], is_number: bool) -> Option<i64> {
    let text = str::from_utf8(value).ok()?.trim();
    let whole = [".0", ".00"].iter().find_map(|zeros| text.strip_suffix(zeros)).unwrap_or(text);
    whole.parse().ok().or_else(|| {
        // A double holds this many digits exactly.
        let number: f64 = text.parse().ok().filter(|_| is_number && text.len() <= f64::DIGITS as usize)?;
        (number.fract() == 0.0 && number.abs() < 1e15).then_some(number as i64)
    })
}

/// Returns whether a cell looks like `4.00638E+12`, which is how spreadsheets save a long number.
fn is_rounded(cell: &[u8]) -> bool {
    matches!(cell, [b'1'..=b'9', b'.' | b',', places @ .., b'E', b'+', b'1'..=b'9', b'0'..=b'9']
        if places.iter().all(u8::is_ascii_digit))
}

fn show(key: &[u8]) -> String {
    format!("the key \"{}\"{}", escape(&key[..key.len().min(200)]), if key.len() > 200 { "..." } else { "" })
}

fn read_head(path: &Path) -> Result<Vec<u8>, CliError> {
    let mut head = vec![];
    record::open(path)?.take(1_024).read_to_end(&mut head).map_err(CliError::for_path(path))?;
    Ok(head)
}

/// Adds the cause to an error if the file has the JSON of DynamoDB, in which each value is wrapped in its type.
fn explain_json(path: &Path, error: CliError) -> CliError {
    let head = String::from_iter(String::from_utf8_lossy(&read_head(path).unwrap_or_default()).split_whitespace());
    if ["\":{\"S\":", "\":{\"N\":"].iter().any(|wrapped| head.contains(wrapped)) {
        return error.with_hint(
            "This looks like the output of `aws dynamodb scan`, or one file of a DynamoDB export. sloop reads only the \
             directory of a whole export, which `aws dynamodb export-table-to-point-in-time` makes",
        );
    }
    error
}

/// Returns whether a file has JSON rather than CSV. Fails with advice if it is known to have neither.
fn is_json(path: &Path) -> Result<bool, CliError> {
    let fail = |reason: &str| Err(CliError::usage(format!("{}: {reason}", path.display())));
    if !path.is_file() {
        return fail("the source is read twice, so it cannot be a pipe: save it to a file");
    }
    let head = read_head(path)?;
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
