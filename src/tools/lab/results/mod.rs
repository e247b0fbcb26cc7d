//! Writes the results of an experiment: a report, plots, CSV tables, the experiment itself and a machine description.

mod aggregate;
mod growth;
pub mod assertions;
mod charts;
mod tables;
mod report;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::{fs, io};

pub use self::assertions::{AssertionResult, check_assertions};
pub use self::report::{Section, date};
use self::tables::Table;
pub use self::tables::compare;
use crate::experiment::{Dimension, Filter, Plot, PlotKind};
use crate::plot::DrawError;
use crate::runner::ExperimentResult;

/// The file name of the report in the results directory.
pub const REPORT: &str = "report.html";

/// The file name of the table of all cases.
pub(crate) const SUMMARY: &str = "summary.csv";

#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    #[error("cannot write the results: {0}")]
    File(#[from] io::Error),
    #[error(transparent)]
    Draw(#[from] DrawError),
}

struct RenderedFigure {
    /// The file name, without an extension.
    name: String,
    title: String,
    svg: String,
}

/// Writes the tables and plots of an experiment into a directory, and returns its section of the report. `text` is the
/// TOML text of the experiment.
pub fn write(
    result: &ExperimentResult,
    assertions: &[AssertionResult],
    text: &str,
    commit: &str,
    directory: &Path,
) -> Result<Section, ResultsError> {
    fs::write(directory.join("experiment.toml"), text)?;
    let machine = report::machine(result, commit);
    let lines: String = machine.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    fs::write(directory.join("machine.txt"), lines)?;
    tables::write_samples(result, &directory.join("samples.csv"))?;
    let summary = Table::summary(result);
    summary.write(&directory.join(SUMMARY))?;
    let figures = draw(result, directory)?;
    let html = report::html(result, assertions, &summary, &machine, &figures, text).map_err(io::Error::other)?;
    Ok(Section {
        title: result.experiment.title.clone(),
        verdict: report::headline(assertions),
        passed: Some(assertions.iter().all(|assertion| assertion.passed)),
        plots: figures.into_iter().map(|figure| (figure.name, figure.title)).collect(),
        html,
    })
}

/// Writes a report with these sections into a directory.
pub fn write_report(sections: &[Section], directory: &Path) -> Result<(), ResultsError> {
    Ok(fs::write(directory.join(REPORT), report::page(sections).map_err(io::Error::other)?)?)
}

/// Draws the plots of the experiment, or the default plots if it has none.
fn draw(result: &ExperimentResult, directory: &Path) -> Result<Vec<RenderedFigure>, ResultsError> {
    let configured: Vec<Plot> = result.experiment.plots.iter().map(|plot| plot.get_ref().clone()).collect();
    let plots = if configured.is_empty() { default_plots() } else { configured };
    let mut figures = vec![];
    for figure in plots.iter().filter_map(|plot| charts::figure(result, plot)) {
        let name = file_name(&figure.title);
        let svg = figure.svg()?;
        fs::write(directory.join(format!("{name}.svg")), &svg)?;
        fs::write(directory.join(format!("{name}.png")), figure.png()?)?;
        figures.push(RenderedFigure { name, title: figure.title, svg });
    }
    Ok(figures)
}

fn default_plots() -> Vec<Plot> {
    let plot = |title: &str, kind, by| Plot {
        title: title.to_owned(),
        kind,
        measure: None,
        metric: None,
        x: None,
        by,
        panels: None,
        filter: Filter::default(),
    };
    let by = Some(Dimension::Operation);
    vec![plot("Latency over time", PlotKind::Timeline, None), plot("Latency by percentile", PlotKind::Percentiles, by)]
}

/// Turns a title into a file name: lowercase letters and digits, with dashes between words.
fn file_name(title: &str) -> String {
    let letters = title.to_lowercase();
    let words = letters.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-")
}
