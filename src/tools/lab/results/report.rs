//! Renders the report, a self-contained HTML file.

use std::fmt::Write as _;
use std::fs;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::tables::Table;
use super::{AssertionResult, RenderedFigure, file_name};
use crate::plot::{Colour, REGULAR, SEMI_BOLD};
use crate::runner::ExperimentResult;

const STYLE: &str = include_str!("report.css");

/// Maximum number of violations in the report. `sloop check` finds all of them.
const MAX_VIOLATIONS: usize = 10;

/// The part of a report that covers one experiment.
pub struct Section {
    pub(super) title: String,
    pub(super) verdict: String,
    /// `None` if the experiment has not started.
    pub(super) passed: Option<bool>,
    /// The id and the title of each plot.
    pub(super) plots: Vec<(String, String)>,
    pub(super) html: String,
}

impl Section {
    /// Stands for an experiment that has no results, and gives the reason.
    pub fn unfinished(title: &str, reason: &str) -> Section {
        let html = format!("<pre>{}</pre>", escape_html(reason));
        let verdict = "No results".to_owned();
        Section { title: title.to_owned(), verdict, passed: Some(false), plots: vec![], html }
    }

    /// Stands for an experiment that has not started.
    pub fn not_run(title: &str) -> Section {
        Section { verdict: "Not run".to_owned(), passed: None, ..Section::unfinished(title, "It has not been run.") }
    }
}

/// Renders the whole report. Several sections get an index of their verdicts and plots.
pub(super) fn page(sections: &[Section]) -> Result<String, std::fmt::Error> {
    let title = if let [only] = sections { escape_html(&only.title) } else { "sloop's experiments".to_owned() };
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>{title}</title>\n\
         <style>\n{}{STYLE}{}</style>\n<main>\n",
        fonts(),
        dark_mode_css()
    );
    if sections.len() > 1 {
        let count = |passed| sections.iter().filter(|section| section.passed == passed).count();
        let not_run = count(None);
        write!(page, "<h1>{title}</h1>\n<h2>{} of {} passed", count(Some(true)), sections.len() - not_run)?;
        if not_run > 0 {
            write!(page, ", {not_run} not run")?;
        }
        writeln!(page, "</h2>\n<ul class=\"assertions\">")?;
        for Section { title, verdict, passed, plots, .. } in sections {
            let name = file_name(title);
            let (class, icon) = passed.map_or(("not-run", '\u{2013}'), class_and_icon);
            write!(page, "<li class=\"{class}\"><b>{icon} <a href=\"#about-{name}\">{}</a></b>", escape_html(title))?;
            writeln!(page, " {verdict}.")?;
            for (id, title) in plots {
                writeln!(page, "<a class=\"plot\" href=\"#{id}\">{}</a>", escape_html(title))?;
            }
            writeln!(page, "</li>")?;
        }
        writeln!(page, "</ul>")?;
    }
    for Section { title, html, .. } in sections {
        let name = file_name(title);
        writeln!(page, "<section id=\"about-{name}\">\n<h1>{}</h1>\n{html}</section>", escape_html(title))?;
    }
    Ok(page + "</main>\n</html>\n")
}

fn class_and_icon(passed: bool) -> (&'static str, char) {
    if passed { ("passed", '\u{2713}') } else { ("failed", '\u{2717}') }
}

/// Renders the results of one experiment.
pub(super) fn html(
    result: &ExperimentResult,
    assertions: &[AssertionResult],
    summary: &Table,
    machine: &[(&'static str, String)],
    figures: &[RenderedFigure],
    text: &str,
) -> Result<String, std::fmt::Error> {
    let mut page = format!("<p>{}</p>\n", escape_html(&result.experiment.about));
    writeln!(page, "<h2>{}</h2>\n<ul class=\"assertions\">", headline(assertions))?;
    for AssertionResult { description, passed, detail } in assertions {
        let (class, icon) = class_and_icon(*passed);
        let [description, detail] = [description, detail].map(|text| escape_html(text));
        writeln!(page, "<li class=\"{class}\"><b>{icon} {description}</b><br>{detail}</li>")?;
    }
    writeln!(page, "</ul>")?;
    let violations: Vec<&String> = result.runs.iter().flat_map(|run| &run.violations).collect();
    if !violations.is_empty() {
        writeln!(page, "<h2>{} consistency violations</h2>\n<pre>", violations.len())?;
        for violation in violations.iter().take(MAX_VIOLATIONS) {
            writeln!(page, "{}", escape_html(violation))?;
        }
        let proof = "<p><code>sloop check history-1.jsonl</code> lists the operations that prove them.</p>";
        writeln!(page, "</pre>\n{proof}")?;
    }
    for RenderedFigure { name, svg, .. } in figures {
        writeln!(page, "<figure id=\"{name}\">\n{svg}\n</figure>")?;
    }
    writeln!(page, "<details>\n<summary>All measurements, the machine and the definition</summary>")?;
    writeln!(page, "<h2>All cases</h2>\n<div class=\"wide\"><table>\n<tr>")?;
    for name in &summary.header {
        write!(page, "<th>{}</th>", escape_html(name))?;
    }
    for row in &summary.rows {
        writeln!(page, "</tr>\n<tr>")?;
        for (i, value) in row.iter().enumerate() {
            let class = if i < summary.key_columns { "" } else { " class=\"number\"" };
            write!(page, "<td{class}>{}</td>", escape_html(value))?;
        }
    }
    writeln!(page, "</tr>\n</table></div>\n<p>Latencies are in milliseconds, and fractions in percent.</p>")?;
    writeln!(page, "<h2>Machine</h2>\n<table>")?;
    for (name, value) in machine {
        writeln!(page, "<tr><td>{name}</td><td>{}</td></tr>", escape_html(value))?;
    }
    writeln!(page, "</table>\n<h2>Experiment</h2>\n<pre>{}</pre>\n</details>", escape_html(text))?;
    Ok(page)
}

pub(super) fn headline(assertions: &[AssertionResult]) -> String {
    match assertions.iter().filter(|assertion| !assertion.passed).count() {
        0 => "All assertions passed".to_owned(),
        1 => "One assertion failed".to_owned(),
        failed => format!("{failed} assertions failed"),
    }
}

/// Returns CSS rules that replace the light colours of the plots in dark mode.
fn dark_mode_css() -> String {
    let mut rules = "@media (prefers-color-scheme: dark) {\n".to_owned();
    for (_, light, dark) in Colour::ALL {
        for part in ["fill", "stroke"] {
            // Writing to a string does not fail.
            let _ = writeln!(rules, "svg [{part}=\"#{light:06X}\"] {{ {part}: #{dark:06x} }}");
        }
    }
    rules + "}\n"
}

fn fonts() -> String {
    let face = |(weight, font): (u32, &[u8])| {
        let font = BASE64.encode(font);
        format!("@font-face {{ font-family: Inter; font-weight: {weight}; src: url(data:font/otf;base64,{font}) }}\n")
    };
    [(400, REGULAR), (700, SEMI_BOLD)].into_iter().map(face).collect()
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Describes the machine and the build.
pub(super) fn machine(result: &ExperimentResult, commit: &str) -> Vec<(&'static str, String)> {
    let line = |path: &str, name: &str| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let found = text.lines().find_map(|line| line.strip_prefix(name));
        found.map_or_else(|| "unknown".to_owned(), |value| value.trim_start_matches([' ', '\t', ':']).trim().to_owned())
    };
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let build = if cfg!(debug_assertions) { "debug: much slower than a release build" } else { "release" };
    vec![
        ("date", date()),
        ("sloop", format!("{} (commit {commit})", env!("CARGO_PKG_VERSION"))),
        ("build", build.to_owned()),
        ("processor", format!("{cpus} x {}", line("/proc/cpuinfo", "model name"))),
        ("memory", line("/proc/meminfo", "MemTotal")),
        ("kernel", kernel.trim().to_owned()),
        ("load at the end", load.split(' ').take(3).collect::<Vec<_>>().join(" ")),
        ("seed", result.experiment.run.seed.to_string()),
        ("time", format!("{} s", result.elapsed.as_secs())),
    ]
}

/// Returns the current UTC time in RFC 3339 format.
pub fn date() -> String {
    #[expect(clippy::disallowed_methods, reason = "the report shows the date of the run")]
    let now = SystemTime::now();
    humantime::format_rfc3339_seconds(now).to_string()
}
