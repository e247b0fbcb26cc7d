//! Splits delimited text into rows and cells.
//!
//! The `csv` crate cannot do this: it accepts any input, so a stray quote would silently merge rows, and it knows
//! neither nulls nor escapes outside of quotes.

use std::io::{BufRead, BufReader, Read};
use std::ops::Range;

use super::record::{MAX_ATTRIBUTES, MAX_RECORD_BYTES, NOT_UTF8};

const TOO_LONG: &str = "the row is far too long for a key: check it for a quote that is not closed";

/// How a table writes the cells that contain a delimiter or a line break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dialect {
    /// Whether a cell may be in quotes, within which a quote is doubled.
    pub(super) has_quotes: bool,
    /// Whether a backslash starts an escape, and `\N` is null.
    pub(super) has_escapes: bool,
}

impl Dialect {
    pub(super) const CSV: Dialect = Dialect { has_quotes: true, has_escapes: false };

    pub(super) const ADVICE: &str = "Say how the file was written with --dialect: csv (spreadsheets), csv-backslash \
                                     (cqlsh, DSBulk), text (no quoting, as in sqlite3 -tabs) or text-backslash \
                                     (PostgreSQL's COPY, MySQL)";

    pub(super) fn parse(name: &str) -> Result<Dialect, String> {
        let kind = name.strip_suffix("-backslash").unwrap_or(name);
        match kind {
            "csv" | "text" => Ok(Dialect { has_quotes: kind == "csv", has_escapes: kind != name }),
            _ => Err("choose csv, csv-backslash, text or text-backslash".to_owned()),
        }
    }
}

/// How a file separates its cells.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    pub(super) delimiter: char,
    /// Whether spaces after a delimiter belong to it, and not to the next cell.
    pub(super) is_padded: bool,
    pub(super) dialect: Dialect,
}

#[derive(Default)]
pub(super) struct Row {
    /// The line on which it starts.
    pub(super) line: u64,
    /// Its lines as the file has them.
    pub(super) raw: String,
    /// Whether a cell is in quotes, and whether such a cell contains a doubled quote.
    pub(super) has_quotes: bool,
    pub(super) has_doubled_quote: bool,
    /// The contents of all cells, and the range of each one that is not null.
    text: String,
    cells: Vec<Option<Range<usize>>>,
}

impl Row {
    /// Returns each cell, or `None` if it is null.
    pub(super) fn cells(&self) -> impl ExactSizeIterator<Item = Option<&str>> + Clone {
        self.cells.iter().map(|range| Some(&self.text[range.clone()?]))
    }

    /// Returns each cell without the spaces around it.
    pub(super) fn trimmed(&self) -> impl Iterator<Item = &str> + Clone {
        self.cells().map(|cell| cell.unwrap_or_default().trim())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell, which ends the cell unless it is doubled.
    AfterQuote,
    /// After the spaces that follow a quoted cell.
    AfterCell,
    AfterNull,
}

pub(super) struct Rows<R> {
    input: BufReader<R>,
    syntax: Syntax,
    next_line: u64,
    bytes: Vec<u8>,
    /// The current row.
    pub(super) row: Row,
}

impl<R: Read> Rows<R> {
    /// Reads an input that starts at this line of its file.
    pub(super) fn new(input: R, syntax: Syntax, line: u64) -> Rows<R> {
        Rows { input: BufReader::new(input), syntax, next_line: line, bytes: vec![], row: Row::default() }
    }

    /// Moves to the next row. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> Result<bool, String> {
        let Syntax { delimiter, is_padded, dialect } = self.syntax;
        self.row.line = self.next_line;
        self.row.raw.clear();
        self.row.text.clear();
        self.row.cells.clear();
        (self.row.has_quotes, self.row.has_doubled_quote) = (false, false);
        let (mut state, mut start, mut offset) = (State::CellStart, 0, 0);
        'lines: while self.read_line()? {
            let Row { raw, text, cells, has_quotes, has_doubled_quote, .. } = &mut self.row;
            let mut chars = raw[offset..].chars();
            offset = raw.len();
            while let Some(c) = chars.next() {
                match (state, c) {
                    (State::CellStart | State::Unquoted | State::Quoted, '\\') if dialect.has_escapes => {
                        match chars.next() {
                            Some('N') if state == State::CellStart => state = State::AfterNull,
                            escaped => text.push(unescape(escaped, delimiter)?),
                        }
                        if state == State::CellStart {
                            state = State::Unquoted;
                        }
                    }
                    (State::Quoted, '"') => state = State::AfterQuote,
                    (State::Quoted, _) => text.push(c),
                    (State::CellStart, '"') if dialect.has_quotes => (state, *has_quotes) = (State::Quoted, true),
                    (State::AfterQuote, '"') => {
                        text.push(c);
                        (state, *has_doubled_quote) = (State::Quoted, true);
                    }
                    (_, '\r' | '\n') => break 'lines,
                    _ if c == delimiter && cells.len() == MAX_ATTRIBUTES => return Err(TOO_LONG.to_owned()),
                    _ if c == delimiter => {
                        cells.push((state != State::AfterNull).then_some(start..text.len()));
                        (state, start) = (State::CellStart, text.len());
                    }
                    (State::CellStart, ' ') if is_padded && !cells.is_empty() => {}
                    (State::CellStart | State::Unquoted, _) => {
                        text.push(c);
                        state = State::Unquoted;
                    }
                    (State::AfterNull, _) => return Err("text follows \\N, which stands for a null".to_owned()),
                    (_, ' ') => state = State::AfterCell,
                    _ => {
                        let advice = "quote the whole cell, and double the quotes in it";
                        return Err(format!("text follows the quote that ends a cell: {advice}"));
                    }
                }
            }
        }
        if state == State::Quoted {
            return Err("a quote in this row is never closed".to_owned());
        }
        self.row.cells.push((state != State::AfterNull).then_some(start..self.row.text.len()));
        Ok(!self.row.raw.is_empty())
    }

    /// Appends the next line to the row, with its LF, CR or CRLF. Returns false at the end of the input.
    fn read_line(&mut self) -> Result<bool, String> {
        self.bytes.clear();
        while self.bytes.last() != Some(&b'\n') {
            let buffer = self.input.fill_buf().map_err(|error| error.to_string())?;
            let len = match self.bytes.last() {
                Some(b'\r') => usize::from(buffer.starts_with(b"\n")),
                _ => buffer.iter().position(|byte| matches!(byte, b'\r' | b'\n')).map_or(buffer.len(), |at| at + 1),
            };
            if len == 0 {
                break;
            }
            self.bytes.extend_from_slice(&buffer[..len]);
            self.input.consume(len);
            if self.row.raw.len() + self.bytes.len() > MAX_RECORD_BYTES {
                return Err(TOO_LONG.to_owned());
            }
        }
        self.row.raw.push_str(str::from_utf8(&self.bytes).map_err(|_| NOT_UTF8)?);
        self.next_line += 1;
        Ok(!self.bytes.is_empty())
    }
}

/// Returns what the character after a backslash stands for.
pub(super) fn unescape(escaped: Option<char>, delimiter: char) -> Result<char, String> {
    match escaped {
        Some('0') => Ok('\0'),
        Some('b') => Ok('\x08'),
        Some('t') => Ok('\t'),
        Some('n') => Ok('\n'),
        Some('v') => Ok('\x0b'),
        Some('f') => Ok('\x0c'),
        Some('r') => Ok('\r'),
        Some('Z') => Ok('\x1a'),
        Some(c) if c == delimiter || "\\\"\r\n".contains(c) => Ok(c),
        other => Err(format!("\\{} is not an escape: double the backslash", String::from_iter(other))),
    }
}
