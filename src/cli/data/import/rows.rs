//! Splits CSV into rows.
//!
//! The `csv` crate accepts any input, so a stray quote would silently merge rows. It also has no limits, and its line
//! numbers ignore carriage returns and empty lines. [`Checked`] makes up for that.

use std::collections::VecDeque;
use std::io::{self, Read};

use csv::{ByteRecord, Reader, ReaderBuilder};

use super::record::{MAX_ATTRIBUTES, MAX_RECORD_BYTES};

/// How a file separates its cells.
#[derive(Clone, Copy)]
pub(super) struct Separator {
    pub(super) delimiter: u8,
    /// Whether spaces after a delimiter belong to it, and not to the next cell.
    pub(super) is_padded: bool,
}

pub(super) struct Rows<R> {
    reader: Reader<Checked<R>>,
    /// The current row.
    pub(super) cells: ByteRecord,
    /// The line on which it starts.
    pub(super) line: u64,
}

impl<R: Read> Rows<R> {
    /// Reads an input that starts at this line of its file.
    pub(super) fn new(input: R, separator: Separator, line: u64) -> Rows<R> {
        let checked = Checked {
            input,
            separator,
            state: State::RowStart,
            previous: 0,
            line,
            row_lines: VecDeque::new(),
            row_bytes: 0,
            row_cells: 0,
            error: None,
        };
        let mut builder = ReaderBuilder::new();
        builder.delimiter(separator.delimiter).has_headers(false).flexible(true);
        Rows { reader: builder.from_reader(checked), cells: ByteRecord::new(), line }
    }

    /// Moves to the next row. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> csv::Result<bool> {
        let result = self.reader.read_byte_record(&mut self.cells);
        let checked = self.reader.get_mut();
        self.line = checked.row_lines.pop_front().unwrap_or(checked.line);
        result
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    RowStart,
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell, which ends the cell unless it is doubled.
    AfterQuote,
    /// After the spaces that follow a quoted cell.
    AfterCell,
}

/// Passes on well-formed CSV without its padding.
struct Checked<R> {
    input: R,
    separator: Separator,
    state: State,
    previous: u8,
    line: u64,
    /// The first line of each row that has been passed on, but not yet parsed.
    row_lines: VecDeque<u64>,
    row_bytes: usize,
    row_cells: usize,
    /// An error, which is returned after the bytes before it.
    error: Option<&'static str>,
}

impl<R> Checked<R> {
    /// Returns whether to pass on the next byte.
    fn accept(&mut self, byte: u8) -> Result<bool, &'static str> {
        let is_line_end = matches!(byte, b'\r' | b'\n');
        if self.state == State::RowStart {
            self.row_bytes = 0;
            self.row_cells = 0;
            self.row_lines.extend((!is_line_end).then_some(self.line));
        }
        self.line += u64::from(is_line_end && (self.previous, byte) != (b'\r', b'\n'));
        self.previous = byte;
        self.row_bytes += 1;
        if self.row_bytes > MAX_RECORD_BYTES || self.row_cells > MAX_ATTRIBUTES {
            return Err("the row is far too long for a key: check it for a quote that is not closed");
        }
        self.state = match (self.state, byte) {
            (State::Quoted, b'"') => State::AfterQuote,
            (State::Quoted, _) | (State::RowStart | State::CellStart | State::AfterQuote, b'"') => State::Quoted,
            _ if is_line_end => State::RowStart,
            _ if byte == self.separator.delimiter => {
                self.row_cells += 1;
                State::CellStart
            }
            (State::CellStart, b' ') if self.separator.is_padded => State::CellStart,
            (State::AfterQuote | State::AfterCell, b' ') => State::AfterCell,
            (State::AfterQuote | State::AfterCell, _) => {
                return Err(
                    "text follows the quote that ends a cell: quote the whole cell, and double the quotes in it",
                );
            }
            _ => State::Unquoted,
        };
        Ok(byte != b' ' || !matches!(self.state, State::CellStart | State::AfterCell))
    }
}

impl<R: Read> Read for Checked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut kept = 0;
        while kept == 0 {
            if let Some(error) = self.error {
                return Err(io::Error::other(error));
            }
            let count = self.input.read(buffer)?;
            if count == 0 && self.state == State::Quoted {
                return Err(io::Error::other("a quote in this row is never closed"));
            } else if count == 0 {
                break;
            }
            for index in 0..count {
                buffer[kept] = buffer[index];
                match self.accept(buffer[index]) {
                    Ok(is_kept) => kept += usize::from(is_kept),
                    Err(error) => {
                        self.error = Some(error);
                        break;
                    }
                }
            }
        }
        Ok(kept)
    }
}
