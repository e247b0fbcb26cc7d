//! CSV files that are safe to open in a spreadsheet.

use std::borrow::Cow;
use std::io::{self, Read, Write};

/// A spreadsheet runs a cell that starts with one of these as a formula, unless [`TEXT_MARK`] precedes it.
const FORMULA_STARTS: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];
const TEXT_MARK: char = '\'';

/// Writes rows of equal length.
pub(crate) struct CsvWriter<W: Write>(csv::Writer<W>);

impl<W: Write> CsvWriter<W> {
    pub(crate) fn new(out: W) -> CsvWriter<W> {
        CsvWriter(csv::Writer::from_writer(out))
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) -> io::Result<()> {
        for cell in cells {
            self.0.write_field(escape(cell.as_ref()).as_bytes())?;
        }
        Ok(self.0.write_record(None::<&[u8]>)?)
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads the rows that a [`CsvWriter`] was given. Fails if they differ in length.
pub(crate) fn read_rows(input: impl Read) -> io::Result<Vec<Vec<String>>> {
    let records = csv::ReaderBuilder::new().has_headers(false).from_reader(input).into_records();
    let unescape = |cell: &str| cell.strip_prefix(TEXT_MARK).unwrap_or(cell).to_owned();
    records.map(|record| Ok(record?.iter().map(unescape).collect())).collect()
}

fn escape(cell: &str) -> Cow<'_, str> {
    let is_formula = cell.starts_with(FORMULA_STARTS) && !cell.parse().is_ok_and(f64::is_finite);
    if is_formula || cell.starts_with(TEXT_MARK) { format!("{TEXT_MARK}{cell}").into() } else { cell.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_and_never_formulas() {
        let rows = [["warn,sloop=info", "say \"hi\"\n", "-1.5", ""], ["=cas", "@a", "-1+A1", "'x"]];
        let mut bytes = vec![];
        let mut writer = CsvWriter::new(&mut bytes);
        for row in rows {
            writer.row(row).unwrap();
        }
        drop(writer);
        let expected = "\"warn,sloop=info\",\"say \"\"hi\"\"\n\",-1.5,\n'=cas,'@a,'-1+A1,''x\n";
        assert_eq!(String::from_utf8_lossy(&bytes), expected);
        assert_eq!(read_rows(&bytes[..]).unwrap(), rows);
    }
}
