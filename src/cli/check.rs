//! `sloop check`: checks a recorded history for consistency violations.

use std::fs::File;
use std::io::{self, BufReader, Read};

use argh::{CommandInfo, EarlyExit, FromArgs, SubCommand};
use serde_json::{Value as Json, json};
use sloop_checker::history::OutcomeCounts;
use sloop_checker::{History, Violation, jsonl};

use super::command::{CliError, CommandOutput};
use super::files::decode;

/// Maximum number of violations that are printed. The rest are only counted.
const MAX_PRINTED_VIOLATIONS: usize = 20;

/// The file that `-` stands for.
const STANDARD_INPUT: &str = "/dev/stdin";

/// The command line of `sloop check`.
#[derive(Debug)]
pub(super) struct Check(Options);

/// Check a recorded history for consistency violations. `sloop bench --history` records one. Exits with 1 if there are
/// violations, and with 2 if the file is not a valid history.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "check", help_triggers("-h", "--help"))]
struct Options {
    /// history file, or - for standard input
    #[argh(positional, from_str_fn(crate::options::parse_path))]
    history: String,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

impl FromArgs for Check {
    fn from_args(name: &[&str], args: &[&str]) -> Result<Check, EarlyExit> {
        // argh would parse a lone dash as an option.
        let args: Vec<&str> = args.iter().map(|arg| if *arg == "-" { STANDARD_INPUT } else { *arg }).collect();
        Options::from_args(name, &args).map(Check)
    }
}

impl SubCommand for Check {
    const COMMAND: &'static CommandInfo = Options::COMMAND;
}

impl Check {
    /// Reads and checks the history, and prints the violations. Fails if there are any.
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let history = self.read()?;
        let violations = sloop_checker::check(&history);
        let mut output = CommandOutput::default();
        if self.0.json {
            output.line(&as_json(&history, &violations).to_string());
        } else {
            output.line(&totals(&history));
            for violation in violations.iter().take(MAX_PRINTED_VIOLATIONS) {
                describe(&mut output, violation);
            }
        }
        let count = violations.len();
        let truncated = if count > MAX_PRINTED_VIOLATIONS && !self.0.json {
            format!(", of which {MAX_PRINTED_VIOLATIONS} are shown")
        } else {
            String::new()
        };
        let error = || CliError::negative(format!("found {}{truncated}", pluralize(count, "violation")));
        output.or_fail((count != 0).then(error))
    }

    fn read(&self) -> Result<History, CliError> {
        let (name, reader): (&str, Box<dyn Read>) = match self.0.history.as_str() {
            STANDARD_INPUT => ("standard input", Box::new(io::stdin().lock())),
            path => {
                let file = File::open(path).map_err(|error| CliError::usage(format!("{path}: {error}")))?;
                (path, Box::new(file))
            }
        };
        jsonl::read(name, BufReader::new(decode(reader))).map_err(CliError::usage)
    }
}

fn totals(history: &History) -> String {
    let OutcomeCounts { written, read, rejected, unknown } = history.outcomes();
    let operations = pluralize(history.totals().0, "operation");
    let keys = pluralize(history.keys().count(), "key");
    let quiescent = match history.timeline.quiescent.len() {
        0 => String::new(),
        count => format!(", quiescent {}", pluralize(count, "time")),
    };
    format!(
        "{operations} on {keys}: {written} written, {read} read, {rejected} rejected, \
         {unknown} unknown{quiescent}"
    )
}

fn pluralize(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

fn describe(output: &mut CommandOutput, violation: &Violation) {
    output.line(&format!("{}: {violation}", violation.kind.name()));
    for operation in &violation.operations {
        output.line(&format!("  {operation}"));
    }
}

fn as_json(history: &History, violations: &[Violation]) -> Json {
    let OutcomeCounts { written, read, rejected, unknown } = history.outcomes();
    let violation = |violation: &Violation| {
        json!({
            "kind": violation.kind.name(),
            "key": violation.key.to_string(),
            "message": violation.message,
            "operations": violation.operations.iter().map(ToString::to_string).collect::<Vec<_>>(),
        })
    };
    json!({
        "operations": history.totals().0,
        "keys": history.keys().count(),
        "outcomes": {"written": written, "read": read, "rejected": rejected, "unknown": unknown},
        "quiescent": history.timeline.quiescent.len(),
        "violations": violations.iter().map(violation).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_that_an_editor_has_saved_reads_like_a_clean_one() {
        let lines = [&jsonl::header(), r#"{"at":1,"quiescent":true}"#, r#"{"at":2,"quiescent":true}"#];
        let edited = format!("\u{feff}\r\n{}\r\n\r\n", lines.join("\r\n \r\n"));
        let utf16: Vec<u8> = edited.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [edited.as_bytes(), &utf16] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            let check = Check(Options { history: file.path().to_str().unwrap().to_owned(), json: false });
            assert_eq!(check.read().unwrap().timeline.quiescent.len(), 2);
        }
    }

    #[test]
    fn a_dash_stands_for_standard_input() {
        let Check(options) = Check::from_args(&["sloop", "check"], &["-", "--json"]).unwrap();
        assert_eq!((&*options.history, options.json), (STANDARD_INPUT, true));
    }
}
