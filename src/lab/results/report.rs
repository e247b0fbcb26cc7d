//! The report: an HTML file without external resources.

use std::fmt::Write as _;
use std::fs;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::tables::Table;
use super::{AssertionResult, RenderedFigure};
use crate::plot::{Colour, REGULAR, SEMI_BOLD};
use crate::runner::ExperimentResult;

const STYLE: &str = include_str!("report.css");

/// Number of violations that are shown. `sloop check` finds all of them.
const MAX_VIOLATIONS: usize = 10;

pub(super) fn html(
    outcome: &ExperimentResult,
    claims: &[AssertionResult],
    summary: &Table,
    machine: &[(&'static str, String)],
    drawn: &[RenderedFigure],
    text: &str,
) -> Result<String, std::fmt::Error> {
    let title = escape_html(&outcome.experiment.title);
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>{title}</title>\n\
         <style>\n{}{STYLE}{}</style>\n\
         <main>\n<h1>{title}</h1>\n<p>{}</p>\n",
        fonts(),
        dark_mode_css(),
        escape_html(&outcome.experiment.about)
    );
    writeln!(page, "<h2>{}</h2>\n<ul class=\"claims\">", headline(claims))?;
    for AssertionResult { description: that, passed: holds, detail: found } in claims {
        let (class, mark) = if *holds { ("holds", "\u{2713}") } else { ("fails", "\u{2717}") };
        writeln!(page, "<li class=\"{class}\"><b>{mark} {}</b><br>{}</li>", escape_html(that), escape_html(found))?;
    }
    writeln!(page, "</ul>")?;
    let violations: Vec<&String> = outcome.runs.iter().flat_map(|run| &run.violations).collect();
    if !violations.is_empty() {
        writeln!(page, "<h2>{} broken promises</h2>\n<pre>", violations.len())?;
        violations
            .iter()
            .take(MAX_VIOLATIONS)
            .try_for_each(|violation| writeln!(page, "{}", escape_html(violation)))?;
        let proof = "<p><code>sloop check history-1.jsonl</code> lists the operations that prove them.</p>";
        writeln!(page, "</pre>\n{proof}")?;
    }
    for RenderedFigure { name, svg } in drawn {
        writeln!(page, "<figure id=\"{name}\">\n{svg}\n</figure>")?;
    }
    writeln!(page, "<h2>All cases</h2>\n<div class=\"wide\"><table>\n<tr>")?;
    summary.header.iter().try_for_each(|name| write!(page, "<th>{}</th>", escape_html(name)))?;
    for row in &summary.rows {
        writeln!(page, "</tr>\n<tr>")?;
        for (at, value) in row.iter().enumerate() {
            let class = if at < summary.key_columns { "" } else { " class=\"number\"" };
            write!(page, "<td{class}>{}</td>", escape_html(value))?;
        }
    }
    writeln!(page, "</tr>\n</table></div>\n<p>Latencies are in milliseconds, and shares in percent.</p>")?;
    writeln!(page, "<h2>Machine</h2>\n<table>")?;
    for (name, value) in machine {
        writeln!(page, "<tr><td>{name}</td><td>{}</td></tr>", escape_html(value))?;
    }
    writeln!(page, "</table>\n<h2>The job</h2>\n<pre>{}</pre>\n</main>\n</html>", escape_html(text))?;
    Ok(page)
}

fn headline(claims: &[AssertionResult]) -> String {
    match claims.iter().filter(|claim| !claim.passed).count() {
        0 => "Everything that must hold does".to_owned(),
        1 => "One claim does not hold".to_owned(),
        failed => format!("{failed} claims do not hold"),
    }
}

/// CSS rules that replace the light colours of the plots in dark mode.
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
pub(super) fn machine(outcome: &ExperimentResult, commit: &str) -> Vec<(&'static str, String)> {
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
        ("seed", outcome.experiment.run.seed.to_string()),
        ("time", format!("{} s", outcome.elapsed.as_secs())),
    ]
}

/// The current time in UTC.
pub fn date() -> String {
    #[expect(clippy::disallowed_methods, reason = "people want to know when it was")]
    let now = SystemTime::now();
    humantime::format_rfc3339_seconds(now).to_string()
}
