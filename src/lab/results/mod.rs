//! Writes the results of a job: a report, plots, tables, the job itself, and a description of the machine.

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
pub use self::report::date;
use self::tables::Table;
pub use self::tables::compare;
use crate::experiment::{Dimension, Filter, Plot, PlotKind};
use crate::plot::DrawError;
use crate::runner::ExperimentResult;

/// The report, in the folder of the results.
pub const REPORT: &str = "report.html";

/// The table of all cases, in the folder of the results.
pub(crate) const SUMMARY: &str = "summary.csv";

#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    #[error("the results cannot be written: {0}")]
    File(#[from] io::Error),
    #[error(transparent)]
    Draw(#[from] DrawError),
}

struct RenderedFigure {
    /// Name of the files, without an ending.
    name: String,
    svg: String,
}

/// Writes all results into a directory. `text` is the text of the job.
pub fn write(
    outcome: &ExperimentResult,
    claims: &[AssertionResult],
    text: &str,
    commit: &str,
    folder: &Path,
) -> Result<(), ResultsError> {
    fs::write(folder.join("job.toml"), text)?;
    let machine = report::machine(outcome, commit);
    let lines: String = machine.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    fs::write(folder.join("machine.txt"), lines)?;
    tables::write_samples(outcome, &folder.join("samples.csv"))?;
    let summary = Table::summary(outcome);
    summary.write(&folder.join(SUMMARY))?;
    let drawn = draw(outcome, folder)?;
    let page = report::html(outcome, claims, &summary, &machine, &drawn, text).map_err(io::Error::other)?;
    fs::write(folder.join(REPORT), page)?;
    Ok(())
}

/// Draws the plots of the job, or default plots.
fn draw(outcome: &ExperimentResult, folder: &Path) -> Result<Vec<RenderedFigure>, ResultsError> {
    let given: Vec<Plot> = outcome.experiment.plots.iter().map(|plot| plot.get_ref().clone()).collect();
    let plots = if given.is_empty() { default_plots() } else { given };
    let mut drawn = vec![];
    for picture in plots.iter().filter_map(|plot| charts::figure(outcome, plot)) {
        let (name, svg) = (file_name(&picture.title), picture.svg()?);
        fs::write(folder.join(format!("{name}.svg")), &svg)?;
        fs::write(folder.join(format!("{name}.png")), picture.png()?)?;
        drawn.push(RenderedFigure { name, svg });
    }
    Ok(drawn)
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
