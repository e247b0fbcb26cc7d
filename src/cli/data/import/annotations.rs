//! Recognizes the rows of a table that describe its records: units below the header, and totals at the end.

/// What spreadsheets and reports call the row below a table.
const TOTALS: [&str; 10] =
    ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt", "gesamtergebnis", "totaal", "totale"];

/// A file does not say which of these it uses, so its numbers are read with both.
const DECIMAL_MARKS: [char; 2] = ['.', ','];

/// Longer cells are not amounts.
const MAX_AMOUNT_BYTES: usize = 32;

/// The relative error that adding floating-point numbers may cause.
const TOLERANCE: f64 = 1e-9;

/// The sum of each column so far, for each decimal mark.
#[derive(Default)]
pub(super) struct Sums {
    columns: Vec<[f64; 2]>,
    rows: u64,
}

impl Sums {
    pub(super) fn add(&mut self, cells: &[&str]) {
        self.rows += 1;
        self.columns.resize(self.columns.len().max(cells.len()), [0.0; 2]);
        for (sums, cell) in self.columns.iter_mut().zip(cells).filter(|(_, cell)| is_amount(cell)) {
            for (sum, mark) in sums.iter_mut().zip(DECIMAL_MARKS) {
                *sum += amount(cell, mark);
            }
        }
    }

    /// Returns whether all amounts of a row are the sums of their columns. One row, or a sum of 0, proves nothing.
    pub(super) fn are_in(&self, cells: &[&str]) -> bool {
        let totals = || cells.iter().zip(&self.columns).filter(|(cell, _)| is_amount(cell));
        self.rows > 1
            && totals().any(|(cell, _)| amount(cell, '.').abs() > 0.0)
            && DECIMAL_MARKS.into_iter().enumerate().any(|(index, mark)| {
                totals().all(|(cell, sums)| (amount(cell, mark) - sums[index]).abs() <= TOLERANCE * sums[index].abs())
            })
    }
}

/// Returns whether a row consists of a label such as "Total", and numbers.
pub(super) fn looks_like_totals<'a>(cells: impl Iterator<Item = &'a str>) -> bool {
    let mut cells = cells.filter(|cell| !cell.is_empty());
    let label = cells.next().unwrap_or_default().trim_end_matches(':');
    TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
        && cells.all(|cell| !cell.contains(char::is_alphabetic))
}

/// Returns whether a row has only texts without digits, such as `$` or `kg`, each above an amount.
pub(super) fn looks_like_units(cells: &[String], below: &[String]) -> bool {
    let mut units = cells.iter().enumerate().filter(|(_, cell)| !cell.is_empty()).peekable();
    units.peek().is_some()
        && units.all(|(index, cell)| !has_digit(cell) && below.get(index).is_some_and(|cell| is_amount(cell)))
}

fn has_digit(cell: &str) -> bool {
    cell.bytes().any(|byte| byte.is_ascii_digit())
}

fn is_amount(cell: &str) -> bool {
    cell.len() <= MAX_AMOUNT_BYTES && !cell.contains(char::is_alphabetic) && has_digit(cell)
}

/// Reads an amount such as `-$1,299.50`.
fn amount(cell: &str, decimal_mark: char) -> f64 {
    let digits = |text| str::chars(text).filter_map(|c| c.to_digit(10)).map(f64::from);
    let (whole, fraction) = cell.split_once(decimal_mark).unwrap_or((cell, ""));
    let size = digits(whole).fold(0.0, |sum, digit| 10.0 * sum + digit)
        + digits(fraction).rfold(0.0, |sum, digit| (sum + digit) / 10.0);
    if cell.contains(['-', '(']) { -size } else { size }
}
