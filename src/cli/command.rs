//! What all commands share: output, errors, confirmation prompts and an async runtime.

use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::Value as Json;
use tokio::runtime::Builder;

use super::terminal;

/// How often a long-running command reports its progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The buffered standard output of a command.
#[derive(Debug, Default)]
pub(super) struct CommandOutput(pub(super) Vec<u8>);

impl CommandOutput {
    /// Appends a line.
    pub(super) fn line(&mut self, text: &str) {
        self.bytes(text);
        self.bytes("\n");
    }

    /// Appends text or bytes unchanged.
    pub(super) fn bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.extend_from_slice(bytes.as_ref());
    }

    /// Creates output that consists of one line of JSON.
    pub(super) fn json(object: &Json) -> CommandOutput {
        CommandOutput::from(format!("{object}\n"))
    }

    /// Returns the output if `error` is `None`. Otherwise prints the output and returns the error.
    pub(super) fn or_fail(self, error: Option<CliError>) -> Result<CommandOutput, CliError> {
        let Some(error) = error else { return Ok(self) };
        print_stdout(&self.0)?;
        Err(error)
    }
}

impl From<String> for CommandOutput {
    fn from(text: String) -> CommandOutput {
        CommandOutput(text.into_bytes())
    }
}

/// The error message and exit code of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CliError {
    pub(super) message: String,
    pub(super) code: u8,
}

impl CliError {
    /// Creates an error with exit code 5: the command could not do its work, or could not find out the answer.
    pub(super) fn failure(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 5 }
    }

    /// Creates an error with exit code 1: the command has worked, and its answer is no.
    pub(super) fn negative(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 1 }
    }

    /// Creates an error with exit code 2: the command line or the configuration is invalid.
    pub(super) fn usage(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 2 }
    }

    /// Creates an error with exit code 3: the node has left its cluster or was removed, so its service manager must not
    /// restart it.
    pub(super) fn not_a_member(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 3 }
    }

    /// Returns a function that prefixes an I/O error with a path.
    pub(super) fn for_path<E: Display>(path: &Path) -> impl Fn(E) -> CliError {
        move |error| CliError::failure(format!("{}: {error}", path.display()))
    }

    /// Returns the message without its hints.
    pub(super) fn first_line(&self) -> &str {
        self.message.lines().next().unwrap_or_default()
    }

    /// Appends a line that tells the user what to do next.
    pub(super) fn with_hint(self, hint: impl Display) -> CliError {
        CliError { message: format!("{}\n{hint}", self.message), ..self }
    }
}

/// Converts any error, including its chain of causes.
impl<E: std::error::Error> From<E> for CliError {
    fn from(error: E) -> CliError {
        let mut message = error.to_string();
        let mut cause = error.source();
        while let Some(source) = cause {
            let text = source.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            cause = source.source();
        }
        CliError::failure(message)
    }
}

/// Writes to standard output. It is not an error if the reader has closed the pipe.
pub(super) fn print_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut out = terminal::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Prints a line on standard error. Failures are ignored, because there is nowhere to report them.
pub(super) fn print_stderr(text: &str) {
    let _ = writeln!(terminal::stderr(), "{text}");
}

/// Describes an action and asks for confirmation, unless `assume_yes` is set. Fails if the answer is no, or if standard
/// input is not a terminal.
pub(super) fn confirm(what: &str, assume_yes: bool) -> Result<(), CliError> {
    if assume_yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(CliError::usage(what).with_hint("To confirm without a terminal, add --yes."));
    }
    write!(terminal::stderr(), "{what}\nContinue? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if is_yes(&answer) { Ok(()) } else { Err(CliError::negative("cancelled: nothing has changed")) }
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&&*answer.trim().to_ascii_lowercase())
}

/// Runs a future to completion on a single-threaded runtime.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        for answer in ["y\n", "Yes\n", " YES "] {
            assert!(is_yes(answer), "{answer:?}");
        }
        for answer in ["", "\n", "n\n", "yep\n", "y y\n"] {
            assert!(!is_yes(answer), "{answer:?}");
        }
    }
}
