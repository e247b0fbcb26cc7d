//! What the readers of files have in common.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;

use super::item::Skip;
use super::template::is_same_name;
use crate::command::CliError;
use crate::files::decode;

/// Limits on the text of one record, which is held in memory. They are well above what a key can hold.
pub(super) const MAX_RECORD_BYTES: usize = 32 * 1024 * 1024;
pub(super) const MAX_ATTRIBUTES: usize = 100_000;

pub(super) const NOT_UTF8: &str = "this is binary data or text in a legacy encoding: save the file as UTF-8";

/// Maximum number of names that an error lists.
const MAX_LISTED_NAMES: usize = 50;

pub(super) struct Attribute {
    pub(super) name: Arc<str>,
    /// Its value, unless that is null.
    pub(super) value: Option<Bytes>,
    /// Whether the source has types, and says that this is a number.
    pub(super) is_number: bool,
}

pub(super) type Attributes = Vec<Attribute>;

/// Receives each row of a source with the place at which it starts: a record, or the reason why it is not one.
pub(super) type VisitRecord<'a> = &'a mut dyn FnMut(Place, Result<Attributes, Skip>) -> Result<(), CliError>;

/// A line of a file.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) file: &'a Path,
    pub(super) line: u64,
    /// The number of a record in an array, which may be all on one line.
    pub(super) record: Option<u64>,
}

impl Place<'_> {
    pub(super) fn new(file: &Path, line: u64) -> Place<'_> {
        Place { file, line, record: None }
    }

    pub(super) fn error(self, reason: impl Display) -> CliError {
        CliError::failure(format!("{self}: {reason}"))
    }
}

impl Display for Place<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}, line {}", self.file.display(), self.line)?;
        self.record.map_or(Ok(()), |number| write!(f, ", record {number}"))
    }
}

pub(super) fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|extension| found.eq_ignore_ascii_case(extension)))
}

/// Opens a text file, which is compressed if its name says so.
pub(super) fn open(path: &Path) -> Result<Box<dyn Read>, CliError> {
    let file = File::open(path).map_err(CliError::for_path(path))?;
    Ok(if has_extension(path, &["gz"]) { Box::new(decode(MultiGzDecoder::new(file))) } else { Box::new(decode(file)) })
}

/// Returns the position of the attribute that an option names. The exact spelling takes precedence.
pub(super) fn find<'a>(names: impl Iterator<Item = &'a str> + Clone, wanted: &str) -> Result<Option<usize>, String> {
    if let Some(index) = names.clone().position(|name| name == wanted) {
        return Ok(Some(index));
    }
    let mut similar = names.enumerate().filter(|(_, name)| is_same_name(name, wanted));
    match (similar.next(), similar.next()) {
        (Some((_, first)), Some((_, second))) => {
            Err(format!("{wanted:?} could mean {first:?} or {second:?}: spell it exactly"))
        }
        (found, _) => Ok(found.map(|(index, _)| index)),
    }
}

/// Fails if a name occurs twice.
pub(super) fn check_distinct<'a>(names: impl Iterator<Item = &'a str>) -> Result<(), String> {
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("the name {} occurs twice: rename or remove one", quote(pair[0]))),
        None => Ok(()),
    }
}

pub(super) fn has_digit(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
}

/// Quotes the start of a text for an error.
pub(super) fn quote(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(80)];
    format!("{start:?}{}", if start == text { "" } else { "..." })
}

pub(super) fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names = Vec::from_iter(names.take(MAX_LISTED_NAMES + 1).map(quote));
    if let Some(last) = names.get_mut(MAX_LISTED_NAMES) {
        "and more".clone_into(last);
    }
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
