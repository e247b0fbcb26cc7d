//! Writes the results of a job: a report, plots, tables, the job itself, and a description of the machine.

mod measure;
mod growth;
pub mod claims;
mod pictures;
mod tables;
mod report;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::{fs, io};

pub use self::claims::{Claim, claims};
pub use self::report::date;
use self::tables::Table;
pub use self::tables::compare;
use crate::job::{Dimension, Filter, Plot, PlotKind};
use crate::plot::DrawError;
use crate::run::Outcome;

/// The report, in the folder of the results.
pub const REPORT: &str = "report.html";

/// The table of all cases, in the folder of the results.
pub(crate) const SUMMARY: &str = "summary.csv";

#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    #[error("the results cannot be written: {0}")]
    File(#[from] io::Error),
    #[error(transparent)]
    Picture(#[from] DrawError),
}

struct Drawn {
    /// Name of the files, without an ending.
    name: String,
    svg: String,
}

/// Writes all results into a directory. `text` is the text of the job.
pub fn write(outcome: &Outcome, claims: &[Claim], text: &str, commit: &str, folder: &Path) -> Result<(), ResultsError> {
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
fn draw(outcome: &Outcome, folder: &Path) -> Result<Vec<Drawn>, ResultsError> {
    let given: Vec<Plot> = outcome.job.plots.iter().map(|plot| plot.get_ref().clone()).collect();
    let plots = if given.is_empty() { defaults() } else { given };
    let mut drawn = vec![];
    for picture in plots.iter().filter_map(|plot| pictures::picture(outcome, plot)) {
        let (name, svg) = (file_name(&picture.title), picture.svg()?);
        fs::write(folder.join(format!("{name}.svg")), &svg)?;
        fs::write(folder.join(format!("{name}.png")), picture.png()?)?;
        drawn.push(Drawn { name, svg });
    }
    Ok(drawn)
}

fn defaults() -> Vec<Plot> {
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
