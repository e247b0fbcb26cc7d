//! Reads a table, as spreadsheets, databases and people save it.
//!
//! A row that could be a record is never skipped unless the user says so. Where a row has two readings, the error names
//! the option that chooses one.

use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::header::Header;
use super::item::Skip;
use super::record::{self, Attribute, Attributes, Place, VisitRecord, check_distinct, has_digit};
use super::rows::{Dialect, Row, Rows, Syntax, unescape};
use super::template::{Template, is_same_name};
use crate::command::CliError;

/// What spreadsheets and reports call the row below a table.
const TOTALS: [&str; 10] =
    ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt", "gesamtergebnis", "totaal", "totale"];

/// The value of `--skip-rows`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SkipRows {
    lines: Vec<RangeInclusive<u64>>,
    headers: bool,
    totals: bool,
}

impl SkipRows {
    pub(super) fn parse(text: &str) -> Result<SkipRows, String> {
        let mut skip = SkipRows::default();
        for word in text.split(',').map(str::trim) {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            match (word, first.parse(), last.parse()) {
                ("headers", ..) => skip.headers = true,
                ("totals", ..) => skip.totals = true,
                (_, Ok(first @ 1..), Ok(last)) if first <= last => skip.lines.push(first..=last),
                _ => return Err("list line numbers, headers or totals, as in 1-3,9,totals".to_owned()),
            }
        }
        Ok(skip)
    }
}

/// The options that settle how to read a table.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct TableOptions {
    pub(super) dialect: Option<Dialect>,
    pub(super) skip: SkipRows,
    pub(super) all_rows: bool,
}

pub(super) struct Table {
    header: Header,
    key: Template,
    options: TableOptions,
}

/// A row that is held back, because the next one decides whether it is a record.
struct Held<'a> {
    place: Place<'a>,
    attributes: Result<Attributes, CliError>,
    has_key: bool,
    /// The columns in which it has units, if it follows the header. Otherwise it looks like totals.
    units: Option<Vec<usize>>,
}

impl Table {
    pub(super) fn open(file: &Path, key: &Template, options: TableOptions) -> Result<Table, CliError> {
        let header = Header::find(file, key, options.dialect.unwrap_or(Dialect::CSV), &options.skip.lines)?;
        check_distinct(header.named()).map_err(|reason| Place::new(file, header.line).error(reason))?;
        Ok(Table { header, key: key.clone(), options })
    }

    /// Visits every row but the header.
    pub(super) fn read(&self, file: &Path, visit: VisitRecord) -> Result<(), CliError> {
        let Table { header, options: TableOptions { skip, all_rows, .. }, .. } = self;
        for line in 1..header.line {
            visit(Place::new(file, line), Err(Skip::AboveHeader))?;
        }
        let mut input = record::open(file)?;
        io::copy(&mut input.by_ref().take(header.offset), &mut io::sink()).map_err(CliError::for_path(file))?;
        let mut rows = Rows::new(input, header.syntax, header.line);
        let (mut names, mut count, mut held) = (header.names.clone(), 0, None);
        while rows.advance().map_err(|reason| self.error(file, &rows.row, &reason))? {
            let (row, place) = (&rows.row, Place::new(file, rows.row.line));
            if skip.lines.iter().any(|lines| lines.contains(&row.line)) {
                visit(place, Err(Skip::Requested))?;
                continue;
            }
            self.check_dialect(row).map_err(|reason| self.error(file, row, reason))?;
            let is_footer = is_footer(row, count);
            if row.line == header.line {
                continue;
            } else if row.cells().all(|cell| cell.is_some_and(|cell| cell.trim().is_empty())) {
                visit(place, Err(Skip::Empty))?;
                continue;
            } else if is_footer && header.width() > 1 {
                visit(place, Err(Skip::Comment))?;
                continue;
            } else if (skip.headers || !all_rows) && self.looks_like_header(row) {
                names = self.next_header(row).map_err(|reason| place.error(reason))?;
                self.settle_last(held.take(), visit)?;
                count = 0;
                visit(place, Err(Skip::Requested))?;
                continue;
            } else if count == 0 && !all_rows && is_rule(row) {
                return Err(place.error(
                    "this table seems to be drawn for reading: save it as CSV, as with `psql --csv`, or add --all-rows",
                ));
            }
            if let Some(Held { place, attributes, units, .. }) = held.take() {
                let has_amount = |column: &usize| row.trimmed().nth(*column).is_some_and(is_amount);
                let are_units = units.is_some_and(|units| !units.is_empty() && units.iter().all(has_amount));
                visit(place, if are_units { Err(Skip::WithoutKey) } else { Ok(attributes?) })?;
            }
            let attributes = self.attributes(&names, row).map_err(|reason| self.error(file, row, &reason));
            let has_key = || names.iter().zip(row.trimmed()).any(|(name, it)| !it.is_empty() && self.key.uses(name));
            if count == 0 && !has_key() && !row.trimmed().any(has_digit) {
                let units = row.trimmed().enumerate().filter(|(_, cell)| !cell.is_empty()).map(|(i, _)| i).collect();
                held = Some(Held { place, attributes, has_key: false, units: Some(units) });
            } else if is_footer || looks_like_totals(row) {
                held = Some(Held { place, attributes, has_key: has_key(), units: None });
            } else {
                visit(place, Ok(attributes?))?;
            }
            count += 1;
        }
        self.settle_last(held, visit)
    }

    /// Visits a held row that has turned out to be the last of its table.
    fn settle_last(&self, held: Option<Held>, visit: VisitRecord) -> Result<(), CliError> {
        let Some(Held { place, attributes, has_key, units }) = held else { return Ok(()) };
        let is_totals = units.is_none();
        if is_totals && self.options.skip.totals {
            visit(place, Err(Skip::Requested))
        } else if is_totals && !has_key {
            visit(place, Err(Skip::WithoutKey))
        } else if is_totals && !self.options.all_rows {
            Err(place
                .error("the last row may be totals or a record: add --skip-rows totals, or --all-rows to import it"))
        } else {
            visit(place, Ok(attributes?))
        }
    }

    /// Creates an error for a malformed row, which another dialect may explain.
    fn error(&self, file: &Path, row: &Row, reason: &str) -> CliError {
        let error = Place::new(file, row.line).error(reason);
        if row.raw.contains(['"', '\\']) { error.with_hint(Dialect::ADVICE) } else { error }
    }

    /// Fails if the user has not chosen a dialect, and the row has other cells in CSV than in another one.
    fn check_dialect(&self, row: &Row) -> Result<(), &'static str> {
        let Syntax { delimiter, .. } = self.header.syntax;
        // The tools that do not quote separate their cells with these.
        let may_be_text = matches!(delimiter, '\t' | '|') && !self.header.has_quotes;
        if self.options.dialect.is_some() {
            return Ok(());
        }
        if row.raw.contains('\\') {
            let is_escape = |next: Option<char>| {
                matches!(next, Some('"' | '\\')) || (may_be_text && unescape(next, delimiter).is_ok())
            };
            let mut escaped = row.raw.match_indices('\\').map(|(at, _)| row.raw[at + 1..].chars().next());
            if escaped.any(is_escape) || row.cells().any(|cell| cell == Some("\\N")) {
                return Err("a backslash in this row may start an escape, or be part of its cell");
            }
        }
        if row.has_quotes && may_be_text {
            let lines = Vec::from_iter(row.raw.split(['\r', '\n']).filter(|line| !line.is_empty()));
            let are_rows = lines.iter().all(|line| line.split(delimiter).count() == self.header.names.len());
            // Only a writer of CSV doubles the quotes in a text.
            let is_csv = lines.len() == 1 && row.has_doubled_quote && row.trimmed().any(has_quote_in_text);
            if are_rows && !is_csv {
                return Err("the quotes in this row may enclose a cell, or be part of it");
            }
        }
        Ok(())
    }

    /// Returns whether a row names the columns of the key, and either another column or nothing with a digit.
    fn looks_like_header(&self, row: &Row) -> bool {
        if !self.key.names().all(|wanted| row.trimmed().any(|cell| is_similar(cell, wanted))) {
            return false;
        }
        let names = || self.header.named();
        names().filter(|name| row.trimmed().any(|cell| is_similar(cell, name))).count() > 1
            || (names().any(|name| row.trimmed().any(|cell| cell == name))
                && row.trimmed().all(|cell| !has_digit(cell) || names().any(|name| cell == name)))
    }

    /// Returns the names of the columns below another header, in the spelling of the first.
    fn next_header(&self, row: &Row) -> Result<Vec<Arc<str>>, String> {
        if !self.options.skip.headers {
            let advice = "add --skip-rows headers, or --all-rows to import it";
            return Err(format!("this row may be another header or a record: {advice}"));
        }
        let known = || self.header.names.iter();
        let name = |cell: &str| known().find(|it| ***it == *cell).or_else(|| known().find(|it| is_similar(cell, it)));
        let names = row.trimmed().map(|cell| if cell.is_empty() { Some("".into()) } else { name(cell).cloned() });
        let names: Vec<Arc<str>> = names.collect::<Option<_>>().unwrap_or_default();
        let named = || names.iter().map(|name| &**name).filter(|name| !name.is_empty());
        if named().count() != self.header.width() || check_distinct(named()).is_err() {
            return Err(format!("this header has other columns than line {}: split the file here", self.header.line));
        }
        Ok(names)
    }

    fn attributes(&self, names: &[Arc<str>], row: &Row) -> Result<Attributes, String> {
        let columns = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if row.cells().len() < columns || row.trimmed().skip(columns).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "the row has {} cells, but the header names {columns} columns: give each column a cell and quote the \
                 cells that contain {:?}, or add --skip-rows {}",
                row.cells().len(),
                self.header.syntax.delimiter,
                row.line
            ));
        }
        let mut attributes = Vec::with_capacity(columns);
        for (number, (name, cell)) in (1..).zip(names.iter().zip(row.cells())) {
            if !name.is_empty() {
                let value = cell.map(|cell| Bytes::copy_from_slice(cell.as_bytes()));
                attributes.push(Attribute { name: Arc::clone(name), value, is_number: false });
            } else if cell.is_some_and(|cell| !cell.trim().is_empty()) {
                return Err(format!("column {number} has a value, but no name in the header: give it one"));
            }
        }
        Ok(attributes)
    }
}

/// Returns whether a cell is a name, apart from the quotes and marks around it.
fn is_similar(cell: &str, name: &str) -> bool {
    let [cell, name] = [cell, name].map(|text| match text.trim_matches(|c: char| !c.is_alphanumeric()) {
        "" => text,
        bare => bare,
    });
    !cell.is_empty() && is_same_name(cell, name)
}

fn has_quote_in_text(cell: &str) -> bool {
    cell.contains('"') && cell.contains(char::is_alphanumeric)
}

fn is_amount(cell: &str) -> bool {
    has_digit(cell) && !cell.contains(char::is_alphabetic)
}

/// Returns whether a row consists of a label such as "Total", and at least one amount.
fn looks_like_totals(row: &Row) -> bool {
    let mut cells = row.trimmed().filter(|cell| !cell.is_empty());
    let label = cells.next().unwrap_or_default().trim_end_matches(':');
    TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
        && cells.clone().any(is_amount)
        && cells.all(|cell| !cell.contains(char::is_alphabetic))
}

/// Returns whether a row is psql's correct `count` of the rows, or the fence of a code block in Markdown.
fn is_footer(row: &Row, count: u64) -> bool {
    let text = row.raw.trim();
    let rows = text.strip_prefix('(').and_then(|it| it.strip_suffix(" rows)").or_else(|| it.strip_suffix(" row)")));
    text == "```" || rows.is_some_and(|rows| rows.parse() == Ok(count))
}

/// Returns whether a row is the line that psql, sqlcmd and Markdown draw below a header.
fn is_rule(row: &Row) -> bool {
    row.raw.contains("--") && row.trimmed().all(|cell| cell.chars().all(|c| "-+: ".contains(c)))
}
