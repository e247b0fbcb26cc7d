//! Reads a table in CSV, as spreadsheets and people save it.

use std::io::Read;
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
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// A row that may be the header.
pub(super) struct Header {
    offset: u64,
    line: u64,
    separator: Separator,
    /// The name of each column, which may be empty.
    names: Vec<Arc<str>>,
}

impl Header {
    /// Returns the first row that has all columns of the key, with the delimiter that gives it the most cells.
    pub(super) fn find(file: &Path, key: &Template) -> Result<Header, CliError> {
        let mut head = vec![];
        record::open(file)?.take(MAX_HEAD_BYTES).read_to_end(&mut head).map_err(CliError::for_path(file))?;
        let is_line_start =
            |at: &usize| matches!(head[..*at], [] | [.., b'\n']) || (head[at - 1] == b'\r' && head[*at] != b'\n');
        let mut widest: Option<Header> = None;
        for (line, offset) in (1..).zip((0..head.len()).filter(is_line_start).take(MAX_HEADER_LINE)) {
            let mut readings =
                Vec::from_iter(DELIMITERS.iter().filter_map(|it| Header::parse(&head, offset, line, *it)));
            readings.sort_by_key(|header| std::cmp::Reverse(header.names.len()));
            for header in readings {
                if header.missing(key).is_none() {
                    if !head[..offset].trim_ascii().is_empty() {
                        print_stderr(&format!(
                            "sloop: note: the header is in line {line}, so the lines above it are ignored"
                        ));
                    }
                    return Ok(header);
                }
                if header.named().count() > widest.as_ref().map_or(0, |widest| widest.named().count()) {
                    widest = Some(header);
                }
            }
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

    /// Returns a column of the key that this row lacks.
    fn missing<'a>(&self, key: &'a Template) -> Option<&'a str> {
        key.names().find(|wanted| !self.named().any(|name| is_same_name(name, wanted)))
    }

    /// Visits the rows below this header, except empty ones and repetitions of the header.
    pub(super) fn read(&self, file: &Path, visit: VisitRecord) -> Result<(), CliError> {
        check_distinct(self.named()).map_err(|reason| Place { file, line: self.line }.error(reason))?;
        let mut input = record::open(file)?;
        std::io::copy(&mut input.by_ref().take(self.offset), &mut std::io::sink()).map_err(CliError::for_path(file))?;
        let mut rows = Rows::new(input, self.separator, self.line);
        let mut totals = None;
        while rows.advance().map_err(|error| Place { file, line: rows.line }.error(error))? {
            let place = Place { file, line: rows.line };
            let cells: Result<Vec<&str>, _> = rows.cells.iter().map(str::from_utf8).collect();
            let cells = cells.map_err(|_| place.error(NOT_UTF8))?;
            let trimmed = || cells.iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
            if trimmed().all(str::is_empty) || trimmed().eq(self.names.iter().map(|name| &**name)) {
                continue;
            }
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

/// Returns whether a row consists of a label such as "Total", and numbers.
fn is_totals<'a>(cells: impl Iterator<Item = &'a str>) -> bool {
    let mut cells = cells.filter(|cell| !cell.is_empty());
    let label = cells.next().unwrap_or_default().trim_end_matches(':');
    TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
        && cells.all(|cell| !cell.contains(char::is_alphabetic))
}
