//! Reads a table in CSV, as spreadsheets and people save it.

use std::io::Read;
use std::mem;
use std::path::Path;
use std::sync::{Arc, Once};

use bytes::Bytes;

use super::annotations::{Sums, looks_like_totals, looks_like_units};
use super::record::{self, Attributes, NOT_UTF8, Place, VisitRecord, check_distinct, list};
use super::rows::{Rows, Separator};
use super::template::{Template, is_same_name};
use crate::command::{CliError, print_stderr};

const DELIMITERS: [u8; 4] = *b",;\t|";

/// The header must start within this many lines, and end within this many bytes.
const MAX_HEADER_LINE: usize = 100;
const MAX_HEAD_BYTES: u64 = 1024 * 1024;

/// A row that may be the header.
pub(super) struct Header {
    offset: u64,
    line: u64,
    separator: Separator,
    /// The name of each column, which may be empty.
    names: Vec<Arc<str>>,
    /// The line of the row of units, if there is one.
    units_line: Option<u64>,
    /// The file is read several times, but its totals get one note.
    totals_note: Once,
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
        if let Some(mut header) = found {
            if !head[..header.offset as usize].trim_ascii().is_empty() {
                let line = header.line;
                print_stderr(&format!("sloop: note: the header is in line {line}, so the lines above it are ignored"));
            }
            header.units_line = header.find_units(&head, key);
            if let Some(line) = header.units_line {
                print_stderr(&format!("sloop: note: line {line} has units and no key, so it is ignored"));
            }
            return Ok(header);
        }
        let Some(header) = widest else { return Err(CliError::for_path(file)("the file is empty, or is not a table")) };
        let place = Place::new(file, header.line);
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
        Some(Header { offset: offset as u64, line, separator, names, units_line: None, totals_note: Once::new() })
    }

    /// Returns the line of the row below this header, if it has units and cannot be a record because it has no key.
    fn find_units(&self, head: &[u8], key: &Template) -> Option<u64> {
        let mut rows = Rows::new(&head[self.offset as usize..], self.separator, self.line);
        let mut next_row = || {
            rows.advance().ok()?;
            let cells = rows.cells.iter().map(|cell| String::from_utf8_lossy(cell).trim().to_owned());
            Some((rows.line, Vec::from_iter(cells)))
        };
        let (_header, (line, cells), (_, below)) = (next_row()?, next_row()?, next_row()?);
        let has_key = self
            .names
            .iter()
            .zip(&cells)
            .any(|(name, cell)| !cell.is_empty() && key.names().any(|wanted| is_same_name(name, wanted)));
        (!has_key && looks_like_units(&cells, &below)).then_some(line)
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

    /// Visits the rows below this header, except empty ones, repetitions of the header, units, totals, psql's row count
    /// and the fence of a code block in Markdown.
    pub(super) fn read(&self, file: &Path, visit: VisitRecord) -> Result<(), CliError> {
        check_distinct(self.named()).map_err(|reason| Place::new(file, self.line).error(reason))?;
        let mut input = record::open(file)?;
        std::io::copy(&mut input.by_ref().take(self.offset), &mut std::io::sink()).map_err(CliError::for_path(file))?;
        let mut rows = Rows::new(input, self.separator, self.line);
        let (mut sums, mut count) = (Sums::default(), 0_u64);
        let mut totals: Option<(Place, Result<Attributes, CliError>, bool)> = None;
        while rows.advance().map_err(|error| Place::new(file, rows.line).error(error))? {
            let place = Place::new(file, rows.line);
            let cells: Result<Vec<&str>, _> = rows.cells.iter().map(str::from_utf8).collect();
            let cells = cells.map_err(|_| place.error(NOT_UTF8))?;
            let trimmed = || cells.iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
            // In concatenated files, a byte order mark hides the quote that starts the header.
            let is_header = trimmed().map(unquoted).eq(self.names.iter().map(|name| unquoted(name)));
            let is_footer = row_count(&cells) == Some(count) || trimmed().eq(["```"]);
            if is_header || is_footer || trimmed().all(str::is_empty) || self.units_line == Some(place.line) {
                continue;
            }
            if count == 0 && is_rule(&cells) {
                return Err(place.error("this table is drawn for reading: save it as CSV, as with `psql --csv`"));
            }
            count += 1;
            // What looked like totals is a record after all, since another row follows.
            if let Some((place, attributes, _)) = totals.take() {
                visit(place, attributes?)?;
            }
            let attributes = self.attributes(&cells).map_err(|reason| place.error(reason));
            if looks_like_totals(trimmed()) {
                totals = Some((place, attributes, sums.are_in(&cells)));
            } else {
                visit(place, attributes?)?;
            }
            sums.add(&cells);
        }
        match totals {
            Some((Place { line, .. }, _, true)) => {
                let note = format!("sloop: note: line {line} has the totals of the rows above, so it is ignored");
                self.totals_note.call_once(|| print_stderr(&note));
                Ok(())
            }
            Some((place, _, false)) => {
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
