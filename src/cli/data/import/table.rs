//! Reads a table in CSV, as spreadsheets and people save it.

use std::io::Read;
use std::mem;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::record::{self, Attributes, NOT_UTF8, Place, VisitRecord, check_distinct, list};
use super::rows::{Rows, Separator};
use super::template::{Template, is_same_name};
use crate::command::{CliError, print_stderr};

const DELIMITERS: [u8; 4] = *b",;\t|";

/// The header must start within this many lines, and end within this many bytes.
const MAX_HEADER_LINE: usize = 100;
const MAX_HEAD_BYTES: u64 = 1024 * 1024;

/// What spreadsheets and reports call the row below a table.
const TOTALS: [&str; 10] =
    ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt", "gesamtergebnis", "totaal", "totale"];

/// A row that may be the header.
pub(super) struct Header {
    offset: u64,
    line: u64,
    separator: Separator,
    /// The name of each column, which may be empty.
    names: Vec<Arc<str>>,
}

impl Header {
    /// Returns the first row that has all columns of the key, with the delimiter that gives it the most cells. A row
    /// with one name may be a title, so it is the last resort. A row with a number that continues a table is a record.
    pub(super) fn find(file: &Path, key: &Template) -> Result<Header, CliError> {
        let mut head = vec![];
        record::open(file)?.take(MAX_HEAD_BYTES).read_to_end(&mut head).map_err(CliError::for_path(file))?;
        let is_line_start =
            |at: &usize| matches!(head[..*at], [] | [.., b'\n']) || (head[at - 1] == b'\r' && head[*at] != b'\n');
        let (mut found, mut widest, mut width_above) = (None, None::<Header>, 0);
        'lines: for (line, offset) in (1..).zip((0..head.len()).filter(is_line_start).take(MAX_HEADER_LINE)) {
            let mut readings =
                Vec::from_iter(DELIMITERS.iter().filter_map(|it| Header::parse(&head, offset, line, *it)));
            readings.sort_by_key(|header| std::cmp::Reverse(header.names.len()));
            let above = mem::replace(&mut width_above, readings.iter().map(Header::width).max().unwrap_or(0));
            for header in readings {
                let is_record = above >= header.width() && header.named().any(|name| name.parse::<u64>().is_ok());
                if is_record || header.missing(key).is_some() {
                    if header.width() > widest.as_ref().map_or(0, Header::width) {
                        widest = Some(header);
                    }
                } else if header.width() > 1 {
                    found = Some(header);
                    break 'lines;
                } else if found.is_none() {
                    found = Some(header);
                }
            }
        }
        if let Some(header) = found {
            if !head[..header.offset as usize].trim_ascii().is_empty() {
                let line = header.line;
                print_stderr(&format!("sloop: note: the header is in line {line}, so the lines above it are ignored"));
            }
            return Ok(header);
        }
        let Some(header) = widest else { return Err(CliError::for_path(file)("the file is empty, or is not a table")) };
        let place = Place { file, line: header.line };
        if header.named().any(|name| name.contains(['\0', char::REPLACEMENT_CHARACTER])) {
            return Err(place.error(NOT_UTF8));
        }
        let (missing, columns) = (header.missing(key).unwrap_or_default(), list(header.named()));
        Err(place.error(format!("--key needs the column {missing:?}, but the columns are {columns}")))
    }

    fn parse(head: &[u8], offset: usize, line: u64, delimiter: u8) -> Option<Header> {
        let text = head[offset..].split(|byte| matches!(byte, b'\r' | b'\n')).next().filter(|text| !text.is_empty())?;
        let mut later_cells = text.split(|byte| *byte == delimiter).skip(1).filter(|cell| !cell.is_empty()).peekable();
        let is_padded = later_cells.peek().is_some() && later_cells.all(|cell| cell.starts_with(b" "));
        let separator = Separator { delimiter, is_padded };
        let mut rows = Rows::new(&head[offset..], separator, line);
        rows.advance().ok()?;
        let names = rows.cells.iter().map(|name| String::from_utf8_lossy(name).trim().into()).collect();
        Some(Header { offset: offset as u64, line, separator, names })
    }

    fn named(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| &**name).filter(|name| !name.is_empty())
    }

    fn width(&self) -> usize {
        self.named().count()
    }

    /// Returns a column of the key that this row lacks.
    fn missing<'a>(&self, key: &'a Template) -> Option<&'a str> {
        key.names().find(|wanted| !self.named().any(|name| is_same_name(name, wanted)))
    }

    /// Visits the rows below this header, except empty ones, repetitions of the header and psql's row count.
    pub(super) fn read(&self, file: &Path, visit: VisitRecord) -> Result<(), CliError> {
        check_distinct(self.named()).map_err(|reason| Place { file, line: self.line }.error(reason))?;
        let mut input = record::open(file)?;
        std::io::copy(&mut input.by_ref().take(self.offset), &mut std::io::sink()).map_err(CliError::for_path(file))?;
        let mut rows = Rows::new(input, self.separator, self.line);
        let (mut totals, mut count) = (None, 0_u64);
        while rows.advance().map_err(|error| Place { file, line: rows.line }.error(error))? {
            let place = Place { file, line: rows.line };
            let cells: Result<Vec<&str>, _> = rows.cells.iter().map(str::from_utf8).collect();
            let cells = cells.map_err(|_| place.error(NOT_UTF8))?;
            let trimmed = || cells.iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
            // In concatenated files, a byte order mark hides the quote that starts the header.
            let is_header = trimmed().map(unquoted).eq(self.names.iter().map(|name| unquoted(name)));
            if is_header || trimmed().all(str::is_empty) || row_count(&cells) == Some(count) {
                continue;
            }
            if count == 0 && is_rule(&cells) {
                return Err(place.error("this table is drawn for reading: save it as CSV, as with `psql --csv`"));
            }
            count += 1;
            totals = is_totals(trimmed()).then_some(place);
            visit(place, self.attributes(&cells).map_err(|reason| place.error(reason))?)?;
        }
        match totals {
            Some(place) => {
                Err(place.error("the last row looks like totals: delete it, or move it up if it is a record"))
            }
            None => Ok(()),
        }
    }

    fn attributes(&self, cells: &[&str]) -> Result<Attributes, String> {
        let columns = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if cells.len() < columns || cells[columns..].iter().any(|cell| !cell.trim().is_empty()) {
            return Err(format!(
                "the row has {} cells, but the header in line {} names {columns} columns: give each column a cell, and \
                 quote the cells that contain {:?}",
                cells.len(),
                self.line,
                char::from(self.separator.delimiter)
            ));
        }
        let mut attributes = Vec::with_capacity(columns);
        for (number, (name, cell)) in (1..).zip(self.names.iter().zip(cells)) {
            if !name.is_empty() {
                attributes.push((Arc::clone(name), Some(Bytes::copy_from_slice(cell.as_bytes()))));
            } else if !cell.trim().is_empty() {
                return Err(format!("column {number} has a value, but no name in line {}: give it one", self.line));
            }
        }
        Ok(attributes)
    }
}

fn unquoted(cell: &str) -> &str {
    cell.trim_matches('"')
}

/// Parses a row such as `(3 rows)`.
fn row_count(cells: &[&str]) -> Option<u64> {
    let [cell] = cells else { return None };
    let (count, rest) = cell.strip_prefix('(')?.split_once(' ')?;
    if matches!(rest, "row)" | "rows)") { count.parse().ok() } else { None }
}

/// Returns whether a row is the line that psql, sqlcmd and Markdown draw below a header.
fn is_rule(cells: &[&str]) -> bool {
    let text = cells.concat();
    text.contains("--") && text.chars().all(|c| "-+: ".contains(c))
}

/// Returns whether a row consists of a label such as "Total", and numbers.
fn is_totals<'a>(cells: impl Iterator<Item = &'a str>) -> bool {
    let mut cells = cells.filter(|cell| !cell.is_empty());
    let label = cells.next().unwrap_or_default().trim_end_matches(':');
    TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
        && cells.all(|cell| !cell.contains(char::is_alphabetic))
}
