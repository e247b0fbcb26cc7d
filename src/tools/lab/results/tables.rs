//! Writes the CSV tables of samples and cases, and compares two results.

use std::fs::File;
use std::io;
use std::path::Path;

use super::SUMMARY;
use super::aggregate::Selection;
use super::assertions::{format_number, swept_dimensions};
use crate::csv_file::{CsvWriter, read_rows};
use crate::experiment::{Dimension, Filter, Measure};
use crate::runner::ExperimentResult;

/// The measures in a summary.
const MEASURES: [Measure; 13] = [
    Measure::Operations,
    Measure::Throughput,
    Measure::Capacity,
    Measure::Goodput,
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

/// The columns of a sample, after those of its case.
const SAMPLE_COLUMNS: [&str; 9] =
    ["repeat", "seconds", "operation", "latency_ms", "result", "stale", "delay_ms", "weight", "staleness_ms"];

/// The measures in a comparison.
const COMPARED: [&str; 6] = ["throughput", "capacity", "p50", "p99", "failed", "stale"];

/// A header and rows of the same length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) header: Vec<String>,
    /// Number of dimension columns, which precede the measure columns.
    pub(super) key_columns: usize,
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    /// Builds a table with a row for each case, client group and kind of operation. Empty columns are omitted.
    pub(super) fn summary(result: &ExperimentResult) -> Table {
        let by = [swept_dimensions(result), vec![Dimension::Operation]].concat();
        let selections = result.select(&Filter::default(), &by);
        let value = |selection: &Selection<'_>, measure| selection.estimate(measure).map(|estimate| estimate.value);
        let values: Vec<_> =
            selections.iter().map(|selection| MEASURES.map(|measure| value(selection, measure))).collect();
        let shown: Vec<usize> = (0..MEASURES.len()).filter(|i| values.iter().any(|row| row[*i].is_some())).collect();
        let row = |(selection, values): (&Selection<'_>, &[Option<f64>; MEASURES.len()])| {
            let measures = shown.iter().map(|i| values[*i].map_or_else(String::new, format_number));
            selection.values.iter().cloned().chain(measures).collect()
        };
        let names = by.iter().map(|by| by.name()).chain(shown.iter().map(|i| MEASURES[*i].name()));
        Table {
            header: names.map(str::to_owned).collect(),
            key_columns: by.len(),
            rows: selections.iter().zip(&values).map(row).collect(),
        }
    }

    /// Reads the summary that [`Table::write`] has written to a results directory.
    fn read_summary(directory: &Path) -> io::Result<Table> {
        let file = File::open(directory.join(SUMMARY)).map_err(|error| {
            io::Error::new(error.kind(), format!("{} has no results: {error}", directory.display()))
        })?;
        let mut rows = read_rows(file)
            .map_err(|error| io::Error::other(format!("{}: {error}", directory.join(SUMMARY).display())))?
            .into_iter();
        let header = rows.next().unwrap_or_default();
        let is_measure = |name: &String| MEASURES.iter().any(|measure| measure.name() == name);
        let key_columns = header.iter().position(is_measure).unwrap_or(header.len());
        Ok(Table { rows: rows.collect(), header, key_columns })
    }

    /// Writes the table as CSV.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = CsvWriter::new(File::create(path)?);
        file.row(&self.header)?;
        for row in &self.rows {
            file.row(row)?;
        }
        file.flush()
    }

    /// Returns the value of a row in the named column.
    fn value<'a>(&self, row: &'a [String], column: &str) -> Option<&'a String> {
        self.header.iter().position(|name| name == column).map(|i| &row[i])
    }

    fn number(&self, row: &[String], column: &str) -> Option<f64> {
        self.value(row, column)?.parse().ok()
    }

    /// Returns the values of a row in these dimensions.
    fn case(&self, row: &[String], dimensions: &[String]) -> Vec<String> {
        dimensions.iter().map(|name| self.value(row, name).cloned().unwrap_or_default()).collect()
    }
}

pub(super) fn write_samples(result: &ExperimentResult, path: &Path) -> io::Result<()> {
    let mut file = CsvWriter::new(File::create(path)?);
    let swept = swept_dimensions(result);
    file.row(swept.iter().map(|dimension| dimension.name()).chain(SAMPLE_COLUMNS))?;
    for run in &result.runs {
        for (i, group) in run.groups.iter().enumerate() {
            let case = &result.cases[run.case];
            let values = Vec::from_iter(swept.iter().map(|dimension| case.value(*dimension, i).unwrap_or_default()));
            for sample in &group.samples {
                let cells = [
                    (run.repeat + 1).to_string(),
                    format!("{:.6}", sample.start_us as f64 / 1e6),
                    sample.operation.to_string(),
                    format!("{:.3}", f64::from(sample.latency_us) / 1e3),
                    sample.result.name().to_owned(),
                    u8::from(sample.is_stale).to_string(),
                    sample.delay_ms.map(|delay| delay.to_string()).unwrap_or_default(),
                    sample.weight.to_string(),
                    match sample.staleness_ms {
                        None => String::new(),
                        Some(u32::MAX) => "inf".to_owned(),
                        Some(bound) => bound.to_string(),
                    },
                ];
                file.row(values.iter().chain(&cells))?;
            }
        }
    }
    file.flush()
}

/// Compares the cases that two results have in common. Each row has a case, a measure, both values and their ratio.
///
/// # Errors
/// Fails if one of the directories has no results.
pub fn compare(first: &Path, second: &Path) -> io::Result<Vec<[String; 5]>> {
    let first = Table::read_summary(first)?;
    let second = Table::read_summary(second)?;
    let dimensions = &first.header[..first.key_columns];
    let mut rows = vec![];
    for row in &first.rows {
        let case = first.case(row, dimensions);
        let Some(matching) = second.rows.iter().find(|row| second.case(row, dimensions) == case) else { continue };
        for measure in COMPARED {
            let (Some(before), Some(after)) = (first.number(row, measure), second.number(matching, measure)) else {
                continue;
            };
            if before == 0.0 && after == 0.0 {
                continue;
            }
            let ratio = if before == 0.0 { "-".to_owned() } else { format!("{:.2}", after / before) };
            rows.push([case.join(" "), measure.to_owned(), before.to_string(), after.to_string(), ratio]);
        }
    }
    Ok(rows)
}
