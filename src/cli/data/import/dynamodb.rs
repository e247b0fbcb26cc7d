//! Reads a full export of a DynamoDB table, which has two manifests and a directory of compressed JSON Lines.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sloop_client::WallTime;

use super::item::{Expiry, now};
use super::json_lines::for_each;
use super::record::{self, Attributes, VisitRecord, quote};
use super::template::is_same_name;
use crate::command::CliError;
use crate::format::BASE64;

pub(super) const SUMMARY: &str = "manifest-summary.json";
pub(super) const FILES: &str = "manifest-files.json";

/// DynamoDB ignores a TTL that is further in the past than this, such as 0.
const MAX_TTL_AGE_MS: f64 = 5.0 * 365.25 * 86_400_000.0;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    item_count: u64,
    output_format: String,
    export_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DataFile {
    item_count: u64,
    data_file_s3_key: PathBuf,
}

#[derive(Deserialize)]
struct Line {
    #[serde(rename = "Item")]
    item: BTreeMap<String, Attribute>,
}

/// A value with its type.
#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Attribute {
    S(String),
    N(Number),
    B(String),
    Bool(bool),
    Null(IgnoredAny),
    M(BTreeMap<String, Attribute>),
    L(Vec<Attribute>),
    Ss(Vec<String>),
    Ns(Vec<Number>),
    Bs(Vec<String>),
}

/// A number of up to 38 digits, which the export has in a string.
#[derive(Deserialize, Serialize)]
#[serde(try_from = "String")]
struct Number(Box<RawValue>);

impl TryFrom<String> for Number {
    type Error = String;

    fn try_from(text: String) -> Result<Number, String> {
        match serde_json::from_str(&text) {
            Ok(number) if text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) => Ok(Number(number)),
            _ => Err(format!("{} is not a number", quote(&text))),
        }
    }
}

/// Writes an attribute without its type.
struct Plain<'a>(&'a Attribute);

impl Serialize for Plain<'_> {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Attribute::S(text) | Attribute::B(text) => text.serialize(to),
            Attribute::N(number) => number.serialize(to),
            Attribute::Bool(value) => value.serialize(to),
            Attribute::Null(_) => to.serialize_unit(),
            Attribute::M(map) => to.collect_map(map.iter().map(|(name, value)| (name, Plain(value)))),
            Attribute::L(list) => to.collect_seq(list.iter().map(Plain)),
            Attribute::Ss(set) | Attribute::Bs(set) => set.serialize(to),
            Attribute::Ns(set) => set.serialize(to),
        }
    }
}

impl Attribute {
    fn into_field(self) -> Result<Option<Bytes>, String> {
        Ok(Some(match self {
            Attribute::Null(_) => return Ok(None),
            Attribute::S(text) => text.into(),
            Attribute::B(text) => BASE64.decode(text).map_err(|error| format!("invalid base64: {error}"))?.into(),
            other => serde_json::to_vec(&Plain(&other)).map_err(|error| error.to_string())?.into(),
        }))
    }
}

/// Returns the directory of the manifests. It is `path`, or the only export below it in a copy of the bucket.
pub(super) fn find(path: &Path) -> Result<PathBuf, CliError> {
    if path.join(SUMMARY).exists() {
        return Ok(path.to_owned());
    }
    let parent = if path.join("AWSDynamoDB").is_dir() { path.join("AWSDynamoDB") } else { path.to_owned() };
    let entries = fs::read_dir(&parent).map_err(CliError::for_path(&parent))?;
    let mut exports =
        Vec::from_iter(entries.flatten().map(|entry| entry.path()).filter(|it| it.join(SUMMARY).exists()));
    match exports.len() {
        0 => Err(format!("this directory is not a complete DynamoDB export, because it has no {SUMMARY}")),
        1 => Ok(exports.remove(0)),
        count => Err(format!("there are {count} exports: give the directory of one")),
    }
    .map_err(CliError::for_path(&parent))
}

pub(super) fn read(directory: &Path, visit: VisitRecord) -> Result<(), CliError> {
    for (file, expected) in data_files(directory)? {
        let found = for_each(&file, |place, line| {
            let item = match line {
                Ok(Line { item }) => item,
                Err(skip) => return visit(place, Err(skip)),
            };
            let mut attributes = Vec::with_capacity(item.len());
            for (name, value) in item {
                let is_number = matches!(value, Attribute::N(_));
                let value = value.into_field().map_err(|error| place.error(format!("{}: {error}", quote(&name))))?;
                attributes.push(record::Attribute { name: name.into(), value, is_number });
            }
            visit(place, Ok(attributes))
        })?;
        if found != expected {
            let reason = format!("it has {found} items, but {FILES} says {expected}: download it again");
            return Err(CliError::for_path(&file)(reason));
        }
    }
    Ok(())
}

/// Returns the expiry of an item by DynamoDB's rule: a number of seconds, in the attribute of exactly this name.
pub(super) fn expiry(attributes: &Attributes, name: &str) -> Expiry {
    let ttl = attributes.iter().find(|it| *it.name == *name && it.is_number);
    let seconds = ttl.and_then(|it| str::from_utf8(it.value.as_ref()?).ok()?.parse::<f64>().ok());
    match seconds.map(|seconds| (1_000.0 * seconds).round()) {
        Some(millis) if millis >= now().0 as f64 - MAX_TTL_AGE_MS => Expiry::at(WallTime(millis as u64)),
        _ if attributes.iter().any(|it| it.value.is_some() && is_same_name(&it.name, name)) => Expiry::Ignored,
        _ => Expiry::Never,
    }
}

/// Returns each data file with its number of items.
fn data_files(directory: &Path) -> Result<Vec<(PathBuf, u64)>, CliError> {
    let path = directory.join(SUMMARY);
    let summary: Summary = serde_json::from_reader(record::open(&path)?).map_err(CliError::for_path(&path))?;
    let unsupported = [Some(summary.output_format), summary.export_type]
        .into_iter()
        .flatten()
        .find(|kind| !["DYNAMODB_JSON", "FULL_EXPORT"].contains(&kind.as_str()));
    if let Some(kind) = unsupported {
        let reason = format!("the export is {}, but sloop reads only full exports in DynamoDB JSON", quote(&kind));
        return Err(CliError::for_path(&path)(reason));
    }
    let mut files = vec![];
    for_each(&directory.join(FILES), |_, line| {
        let Ok(DataFile { item_count, data_file_s3_key }) = line else { return Ok(()) };
        let file = directory.join("data").join(data_file_s3_key.file_name().unwrap_or_default());
        if !file.is_file() {
            return Err(CliError::for_path(&file)("this file of the export is missing: download it"));
        }
        files.push((file, item_count));
        Ok(())
    })?;
    let listed = files.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
    if listed != summary.item_count {
        let reason = format!("the export has {} items, but {FILES} lists {listed}", summary.item_count);
        return Err(CliError::for_path(&path)(reason));
    }
    Ok(files)
}
