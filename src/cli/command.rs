//! What all commands share: their output, their errors, questions to the user, and a runtime for waiting.

use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;

use serde_json::Value as Json;
use tokio::runtime::Builder;

use super::terminal;

/// The output of a command.
#[derive(Debug, Default)]
pub(super) struct CommandOutput(pub(super) Vec<u8>);

impl CommandOutput {
    /// Adds a line.
    pub(super) fn line(&mut self, text: &str) {
        self.bytes(text);
        self.bytes("\n");
    }

    /// Adds text or bytes unchanged.
    pub(super) fn bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.extend_from_slice(bytes.as_ref());
    }

    /// A JSON object on one line.
    pub(super) fn json(object: &Json) -> CommandOutput {
        CommandOutput::from(format!("{object}\n"))
    }

    /// Prints the output at once if the command has failed.
    pub(super) fn or_fail(self, failed: Option<CliError>) -> Result<CommandOutput, CliError> {
        let Some(failed) = failed else { return Ok(self) };
        print_stdout(&self.0)?;
        Err(failed)
    }
}

impl From<String> for CommandOutput {
    fn from(text: String) -> CommandOutput {
        CommandOutput(text.into_bytes())
    }
}

/// Why a command has failed, and its exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CliError {
    pub(super) message: String,
    pub(super) code: u8,
}

impl CliError {
    /// The key or node was not found, or the request was refused.
    pub(super) fn failure(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 1 }
    }

    /// The command line or the configuration is invalid.
    pub(super) fn usage(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 2 }
    }

    /// The node has left its cluster, or was removed. Its service manager must not restart it.
    pub(super) fn not_a_member(message: impl Display) -> CliError {
        CliError { message: message.to_string(), code: 3 }
    }

    /// Turns an error of a file or directory into one that names it.
    pub(super) fn for_path<E: Display>(path: &Path) -> impl Fn(E) -> CliError {
        move |error| CliError::failure(format!("{}: {error}", path.display()))
    }

    /// Adds what the user can do next, in a new line.
    pub(super) fn with_hint(self, advice: impl Display) -> CliError {
        CliError { message: format!("{}\n{advice}", self.message), ..self }
    }
}

/// Any other error, with its causes.
impl<E: std::error::Error> From<E> for CliError {
    fn from(error: E) -> CliError {
        let mut message = error.to_string();
        let mut cause = error.source();
        while let Some(deeper) = cause {
            let text = deeper.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            cause = deeper.source();
        }
        CliError::failure(message)
    }
}

/// Writes to standard output. It is not an error if the reader has closed the pipe.
pub(super) fn print_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut out = terminal::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        end => end,
    }
}

/// Prints a line on standard error. Failures are ignored, because there is nowhere to report them.
pub(super) fn print_stderr(text: &str) {
    let _ = writeln!(terminal::stderr(), "{text}");
}

/// Explains what will happen, and asks for confirmation unless `is_sure`. Fails if the answer is no, or if nobody can
/// answer.
pub(super) fn confirm(what: &str, is_sure: bool) -> Result<(), CliError> {
    if is_sure {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(CliError::usage(what).with_hint("To confirm without a terminal, add --yes."));
    }
    write!(terminal::stderr(), "{what}\nGo on? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if is_yes(&answer) { Ok(()) } else { Err(CliError::failure("cancelled: nothing has changed")) }
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&&*answer.trim().to_ascii_lowercase())
}

/// Runs asynchronous work on a runtime of this thread.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_yes_is_one() {
        for answer in ["y\n", "Yes\n", " YES "] {
            assert!(is_yes(answer), "{answer:?}");
        }
        for answer in ["", "\n", "n\n", "yep\n", "y y\n"] {
            assert!(!is_yes(answer), "{answer:?}");
        }
    }
}
