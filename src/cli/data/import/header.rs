//! Finds the header of a table, and with it the delimiter.

use std::cmp::Reverse;
use std::io::Read;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use super::record::{self, NOT_UTF8, Place, has_digit, list};
use super::rows::{Dialect, Rows, Syntax};
use super::template::{Template, is_same_name};
use crate::command::CliError;

/// The header must start within this many lines, and end within this many bytes.
const MAX_HEADER_LINE: usize = 100;
const MAX_HEAD_BYTES: u64 = 1024 * 1024;

/// How the lines start that are no part of a table: comments, Excel's hint, and the fence of a code block.
const REMARKS: [&str; 3] = ["# ", "sep=", "```"];

/// A row that may be the header.
#[derive(Clone)]
pub(super) struct Header {
    pub(super) offset: u64,
    pub(super) line: u64,
    pub(super) syntax: Syntax,
    /// The name of each column, which may be empty.
    pub(super) names: Vec<Arc<str>>,
    pub(super) has_quotes: bool,
    is_remark: bool,
}

impl Header {
    /// Returns the first row outside the `skipped` lines that has all columns of the key, with the delimiter that gives
    /// it the most cells. A row with one name may be a title, so it is the last resort. Fails if the lines above it
    /// could be part of the table.
    pub(super) fn find(
        file: &Path,
        key: &Template,
        dialect: Dialect,
        skipped: &[RangeInclusive<u64>],
    ) -> Result<Header, CliError> {
        let mut head = vec![];
        record::open(file)?.take(MAX_HEAD_BYTES).read_to_end(&mut head).map_err(CliError::for_path(file))?;
        let is_line_start =
            |at: &usize| matches!(head[..*at], [] | [.., b'\n']) || (head[at - 1] == b'\r' && head[*at] != b'\n');
        let lines = (1..).zip((0..head.len()).filter(is_line_start));
        // A table with one column gets the first delimiter.
        let is_csv = file.file_name().is_some_and(|name| name.to_string_lossy().to_lowercase().contains(".csv"));
        let delimiters = if is_csv { [',', ';', '\t', '|'] } else { ['\t', ',', ';', '|'] };
        let (mut readings, mut found) = (Vec::<Header>::new(), None);
        for (line, offset) in
            lines.filter(|(line, _)| !skipped.iter().any(|it| it.contains(line))).take(MAX_HEADER_LINE)
        {
            let text = head[offset..].split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
            let text = str::from_utf8(text).map_err(|_| Place::new(file, line).error(NOT_UTF8))?;
            let first = readings.len();
            readings.extend(delimiters.iter().filter_map(|it| Header::parse(&head, offset, line, text, *it, dialect)));
            readings[first..].sort_by_key(|header| Reverse(header.names.len()));
            found = readings[first..].iter().find(|it| it.width() > 1 && it.missing(key).is_none()).cloned();
            if found.is_some() {
                break;
            }
        }
        let Some(header) = found.or_else(|| readings.iter().find(|it| it.missing(key).is_none()).cloned()) else {
            let Some(widest) = readings.iter().min_by_key(|header| Reverse(header.width())) else {
                return Err(CliError::for_path(file)("the file is empty, or is not a table"));
            };
            let (missing, columns) = (widest.missing(key).unwrap_or_default(), list(widest.named()));
            let reason = format!("--key needs the column {missing:?}, but the columns are {columns}");
            return Err(Place::new(file, widest.line).error(reason));
        };
        readings.retain(|above| above.line < header.line && !above.is_remark);
        match readings.iter().find(|above| header.may_continue(above, &readings, key)) {
            Some(above) => Err(Place::new(file, header.line).error(format!(
                "this row has the columns of --key, but the table may start in line {}, which has {}. Correct --key, \
                 or add --skip-rows 1-{} if this row is the header",
                above.line,
                list(above.named()),
                header.line - 1
            ))),
            None => Ok(header),
        }
    }

    /// Parses the row at `offset`, whose first line is `text`. Returns `None` if it is empty or malformed.
    fn parse(head: &[u8], offset: usize, line: u64, text: &str, delimiter: char, dialect: Dialect) -> Option<Header> {
        let mut later_cells = text.split(delimiter).skip(1).filter(|cell| !cell.is_empty()).peekable();
        let is_padded = later_cells.peek().is_some() && later_cells.all(|cell| cell.starts_with(' '));
        let syntax = Syntax { delimiter, is_padded, dialect };
        let mut rows = Rows::new(&head[offset..], syntax, line);
        rows.advance().ok()?;
        let names = rows.row.trimmed().map(Arc::from).collect();
        let is_remark = REMARKS.iter().any(|start| text.starts_with(start));
        let header = Header { offset: offset as u64, line, syntax, names, has_quotes: rows.row.has_quotes, is_remark };
        (header.width() > 0 && text.contains(|c| !",;\t| ".contains(c))).then_some(header)
    }

    /// Returns whether this row could belong to a table that `above` is part of. That is one of `all` the rows above.
    fn may_continue(&self, above: &Header, all: &[Header], key: &Template) -> bool {
        let is_last = all.iter().all(|other| other.line <= above.line);
        let is_set_apart = above.width() == 1 && is_last && above.line + 1 < self.line;
        // A title with a comma has a space after it.
        let has_same_style = self.syntax.is_padded || !above.syntax.is_padded;
        let is_as_wide = above.width() >= self.width() && has_same_style;
        let mut key_cells = self.names.iter().zip(&above.names).filter(|(name, _)| key.uses(name));
        // Labels end with a colon, and an empty row follows a block of titles.
        let continues = has_same_style && all.iter().any(|other| other.line + 1 == self.line);
        let may_be_key = |cell: &str| {
            (has_digit(cell) && !cell.contains(' ')) || (continues && !cell.is_empty() && !cell.ends_with(':'))
        };
        let is_record =
            above.names.len() == self.names.len() && above.width() > 1 && key_cells.all(|(_, cell)| may_be_key(cell));
        let is_only_column = above.missing(key).is_none() && (!is_last || self.names.contains(&above.names[0]));
        let is_next_record = |next: &Header| {
            (next.line, next.syntax.delimiter, next.width()) == (above.line + 1, above.syntax.delimiter, above.width())
                && next.named().next().is_some_and(|cell| has_digit(cell) && !cell.contains(' '))
        };
        let starts_table = above.width() > 1 && all.iter().any(is_next_record);
        (is_as_wide && !is_set_apart) || is_record || is_only_column || starts_table
    }

    pub(super) fn named(&self) -> impl Iterator<Item = &str> + Clone {
        self.names.iter().map(|name| &**name).filter(|name| !name.is_empty())
    }

    pub(super) fn width(&self) -> usize {
        self.named().count()
    }

    /// Returns a column of the key that this row lacks.
    fn missing<'a>(&self, key: &'a Template) -> Option<&'a str> {
        key.names().find(|wanted| !self.named().any(|name| is_same_name(name, wanted)))
    }
}
