//! CSV tables of the samples, the cases and the metrics, and the comparison of two results.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use super::SUMMARY;
use super::aggregate::Selection;
use super::assertions::{format_number, swept_dimensions};
use crate::experiment::{Dimension, Filter, Measure};
use crate::runner::ExperimentResult;

/// The measures of a summary.
const MEASURES: [Measure; 12] = [
    Measure::Operations,
    Measure::Throughput,
    Measure::Capacity,
    Measure::P50,
    Measure::P95,
    Measure::P99,
    Measure::P999,
    Measure::Max,
    Measure::Failed,
    Measure::Absent,
    Measure::Stale,
    Measure::InTime,
];

/// The measures of a comparison.
const COMPARED: [&str; 6] = ["throughput", "capacity", "p50", "p99", "failed", "stale"];

/// A table: a header and rows of the same length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) header: Vec<String>,
    /// Number of columns with dimensions. They come before the measures.
    pub(super) key_columns: usize,
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    /// A row for each case, group of clients and kind of operation. Empty columns are left out.
    pub(super) fn summary(outcome: &ExperimentResult) -> Table {
        let by = [swept_dimensions(outcome), vec![Dimension::Operation]].concat();
        let selections = outcome.select(&Filter::default(), &by);
        let value = |one: &Selection<'_>, measure| one.estimate(measure).map(|found| found.value);
        let values: Vec<_> = selections.iter().map(|one| MEASURES.map(|measure| value(one, measure))).collect();
        let shown: Vec<usize> = (0..MEASURES.len()).filter(|at| values.iter().any(|row| row[*at].is_some())).collect();
        let row = |(selection, values): (&Selection<'_>, &[Option<f64>; MEASURES.len()])| {
            let measures = shown.iter().map(|at| values[*at].map_or_else(String::new, format_number));
            selection.values.iter().cloned().chain(measures).collect()
        };
        let names = by.iter().map(|by| by.name()).chain(shown.iter().map(|at| MEASURES[*at].name()));
        Table {
            header: names.map(str::to_owned).collect(),
            key_columns: by.len(),
            rows: selections.iter().zip(&values).map(row).collect(),
        }
    }

    /// Reads a table that [`Table::write`] has written.
    fn read(path: &Path) -> io::Result<Table> {
        let text = fs::read_to_string(path)?;
        let mut rows = text.lines().map(|line| line.split(',').map(str::to_owned).collect::<Vec<String>>());
        let header = rows.next().unwrap_or_default();
        let is_measure = |name: &String| MEASURES.iter().any(|measure| measure.name() == name);
        let keys = header.iter().position(is_measure).unwrap_or(header.len());
        Ok(Table { rows: rows.filter(|row| row.len() == header.len()).collect(), header, key_columns: keys })
    }

    /// Writes the table as CSV. Values have no commas.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let lines: String = self.rows.iter().map(|row| row.join(",") + "\n").collect();
        fs::write(path, self.header.join(",") + "\n" + &lines)
    }

    /// The value of a row in the column of this name.
    fn value<'a>(&self, row: &'a [String], column: &str) -> Option<&'a String> {
        self.header.iter().position(|name| name == column).map(|at| &row[at])
    }
}

pub(super) fn write_samples(outcome: &ExperimentResult, path: &Path) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let swept = swept_dimensions(outcome);
    let names: String = swept.iter().map(|dimension| format!("{},", dimension.name())).collect();
    writeln!(file, "{names}repeat,seconds,operation,latency_ms,result,stale,delay_ms,stands_for")?;
    for run in &outcome.runs {
        for (at, group) in run.groups.iter().enumerate() {
            let case = &outcome.cases[run.case];
            let values: String =
                swept.iter().map(|one| format!("{},", case.value(*one, at).unwrap_or_default())).collect();
            for sample in &group.samples {
                let (seconds, latency) = (sample.start_us as f64 / 1e6, f64::from(sample.latency_us) / 1e3);
                let delay = sample.delay_ms.map(|delay| delay.to_string()).unwrap_or_default();
                let (operation, ending, weight) = (sample.operation, sample.result.name(), sample.weight);
                let (repeat, stale) = (run.repeat + 1, u8::from(sample.is_stale));
                write!(file, "{values}{repeat},{seconds:.6},{operation},{latency:.3},{ending},")?;
                writeln!(file, "{stale},{delay},{weight}")?;
            }
        }
    }
    file.flush()
}

/// Compares two results: the measures of all cases that both have, and their ratios.
///
/// # Errors
/// One of the folders has no results.
pub fn compare(one: &Path, other: &Path) -> io::Result<String> {
    let named = |folder: &Path| {
        let table = Table::read(&folder.join(SUMMARY));
        table.map_err(|error| io::Error::new(error.kind(), format!("{} has no results: {error}", folder.display())))
    };
    let (one, other) = (named(one)?, named(other)?);
    let key_of = |table: &Table, row: &[String]| -> Vec<String> {
        one.header[..one.key_columns].iter().map(|name| table.value(row, name).cloned().unwrap_or_default()).collect()
    };
    let mut lines: Vec<[String; 5]> = vec![["CASE", "MEASURE", "FIRST", "SECOND", "RATIO"].map(str::to_owned)];
    for row in &one.rows {
        let key = key_of(&one, row);
        let Some(matching) = other.rows.iter().find(|row| key_of(&other, row) == key) else { continue };
        for measure in COMPARED {
            let value = |table: &Table, row: &[String]| table.value(row, measure)?.parse::<f64>().ok();
            let (Some(first), Some(second)) = (value(&one, row), value(&other, matching)) else { continue };
            if first == 0.0 && second == 0.0 {
                continue;
            }
            let ratio = if first == 0.0 { "-".to_owned() } else { format!("{:.2}", second / first) };
            lines.push([key.join(" "), measure.to_owned(), first.to_string(), second.to_string(), ratio]);
        }
    }
    if lines.len() == 1 {
        return Ok("The two results have no case in common.\n".to_owned());
    }
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
    let [a, b, c, d, e]: [usize; 5] = std::array::from_fn(width);
    let mut text = String::new();
    for [case, measure, first, second, ratio] in &lines {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{case:a$}  {measure:b$}  {first:>c$}  {second:>d$}  {ratio:>e$}");
    }
    Ok(text)
}
