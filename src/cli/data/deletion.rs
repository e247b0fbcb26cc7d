//! Every command that deletes keys which the user has not named first shows how many, and asks.

use std::fmt::{self, Display};

use crate::command::{CliError, confirm, print_stderr};

/// What a command is about to delete or overwrite, as sentences for the user.
#[derive(Default)]
pub(super) struct Deletion {
    lines: Vec<String>,
}

impl Deletion {
    /// Adds a group of keys, unless it is empty. `which` completes "This deletes 7 keys".
    pub(super) fn add(&mut self, count: usize, which: impl Display) {
        if count > 0 {
            self.warn(format!("This deletes {count} keys {which}."));
        }
    }

    /// Adds another consequence that needs the user's consent.
    pub(super) fn warn(&mut self, sentence: impl Into<String>) {
        self.lines.push(sentence.into());
    }

    /// Shows what would be lost, if anything, and asks unless `yes` is set. Fails if the answer is no, or if there is
    /// no terminal to ask on.
    pub(super) fn confirm(&self, yes: bool) -> Result<(), CliError> {
        if self.lines.is_empty() {
            return Ok(());
        }
        if yes {
            print_stderr(&self.to_string());
        }
        confirm(&self.to_string(), yes)
    }
}

impl Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines.join("\n"))
    }
}
