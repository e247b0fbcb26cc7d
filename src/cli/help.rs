//! Parses the help texts of the commands, from which the lists of commands, the shell completions and the man pages are
//! generated.
//!
//! The completions in `systemd/package/` call `sloop __complete WORDS`.

use std::collections::BTreeMap;

use argh::FromArgs;

/// The column at which descriptions start in argh's help output.
const DESCRIPTION_COLUMN: usize = 20;

/// The parsed help text of a command.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Help {
    pub(super) usage: String,
    pub(super) about: String,
    pub(super) arguments: Vec<Row>,
    pub(super) options: Vec<Row>,
    pub(super) commands: Vec<Row>,
}

/// A row of a help text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) about: String,
}

impl Row {
    /// Returns the first sentence of the description, without its full stop.
    fn summary(&self) -> &str {
        self.about.split(". ").next().unwrap_or_default().trim_end_matches('.')
    }
}

impl Help {
    /// Returns the help of a command such as `["cluster", "status"]`, if it exists.
    pub(super) fn of<T: FromArgs>(command: &[&str]) -> Option<Help> {
        let exit = T::from_args(&["sloop"], &[command, &["--help"]].concat()).err()?;
        exit.status.is_ok().then(|| Help::read(&exit.output))
    }

    /// Formats the help of a group of commands, with one line for each. Options are left to the help of each command.
    pub(super) fn overview(&self, name: &str) -> String {
        let mut text = format!("{}\n", self.about);
        text += &format!("Usage: {name} <command> [<args>]  (add -h for a command's help)\n\n");
        for row in &self.commands {
            text += &format!("  {:<9} {}\n", row.name, row.summary());
        }
        text
    }

    fn read(text: &str) -> Help {
        let (mut usage, mut about, mut section) = ("", String::new(), "");
        let mut sections: BTreeMap<&str, Vec<Row>> = BTreeMap::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("Usage: ") {
                usage = rest;
            } else if !line.starts_with(' ') && line.ends_with(':') {
                section = line;
            } else if section.is_empty() {
                about = format!("{about}\n{line}").trim().to_owned();
            } else {
                add(sections.entry(section).or_default(), line);
            }
        }
        let mut rows = |section| sections.remove(section).unwrap_or_default();
        let (arguments, options, commands) = (rows("Positional Arguments:"), rows("Options:"), rows("Commands:"));
        Help { usage: usage.to_owned(), about, arguments, options, commands }
    }
}

/// Parses a line of a table: a new row, or the continuation of the last description.
fn add(rows: &mut Vec<Row>, line: &str) {
    let (name, about) = match line.char_indices().nth(DESCRIPTION_COLUMN) {
        Some((index, _)) => line.split_at(index),
        None => (line, ""),
    };
    let (name, about) = match name.trim().is_empty() {
        true => ("", about),
        // A long name extends into the column of descriptions.
        false if !name.ends_with(' ') => line.trim_start().split_once(' ').unwrap_or((line, "")),
        false => (name, about),
    };
    match rows.last_mut() {
        Some(last) if name.is_empty() => last.about = format!("{} {}", last.about, about.trim()).trim().to_owned(),
        _ if name.trim().is_empty() => {}
        _ => rows.push(Row { name: name.trim().to_owned(), about: about.trim().to_owned() }),
    }
}

/// Returns the completions of the last word, one per line, each followed by a tab and its description.
pub(super) fn completions<T: FromArgs>(words: &[&str]) -> String {
    let (last, before) = words.split_last().unwrap_or((&"", &[]));
    let mut help = Help::of::<T>(&[]).unwrap_or_default();
    let mut command = vec![];
    for word in before.iter().filter(|word| !word.starts_with('-')) {
        if help.commands.iter().any(|row| row.name == *word) {
            command.push(*word);
            help = Help::of::<T>(&command).unwrap_or_default();
        }
    }
    // There are no completions for the value of an option. The usage line shows a switch as `[--name]`.
    let takes_value =
        |word: &&str| word.starts_with("--") && *word != "--" && !help.usage.contains(&format!("[{word}]"));
    if before.last().is_some_and(takes_value) {
        return String::new();
    }
    let names = |row: &Row| {
        let about = row.summary().to_owned();
        let names: Vec<String> = row.name.split(", ").map(str::to_owned).collect();
        names.into_iter().map(move |name| (name, about.clone()))
    };
    let rows = help.commands.iter().chain(help.options.iter().filter(|_| last.starts_with('-')));
    let matches = rows.flat_map(names).filter(|(name, _)| name.starts_with(last));
    matches.fold(String::new(), |text, (name, about)| text + &format!("{name}\t{about}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sloop;

    fn names(words: &[&str]) -> Vec<String> {
        completions::<Sloop>(words).lines().map(|line| line.split('\t').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn help_with_long_option_names_is_parsed() {
        let help = Help::of::<Sloop>(&["serve"]).unwrap();
        let row = |name: &str| help.options.iter().find(|row| row.name == name).unwrap().about.clone();
        assert_eq!(row("--data-dir"), "data directory (default: ./sloop-data)");
        assert_eq!(
            row("--anti-entropy-interval"),
            "how often to compare Merkle trees with the other replicas (default: 5s)"
        );
        assert!(row("--accepted-secret").starts_with("second cluster secret to accept"));
        assert!(help.about.starts_with("Run a node.") && help.usage.starts_with("sloop serve "));
        assert_eq!(Help::of::<Sloop>(&["fly"]), None);
    }

    #[test]
    fn completes_commands_and_options_but_not_values() {
        assert_eq!(names(&["ba"]), ["backup"]);
        assert_eq!(names(&["backup", ""]), ["create", "verify", "restore"]);
        assert_eq!(names(&["cluster", "--http", "a:1", "leave", "--y"]), ["--yes"]);
        assert_eq!(names(&["get", "--context", "--js"]), ["--json"]);
        assert!(names(&["get", "--token", "--"]).is_empty(), "the next word is a value");
        assert!(names(&["get", ""]).is_empty(), "the next word is a key");
        assert!(completions::<Sloop>(&["de"]).starts_with("dev\tRun a cluster on this machine"));
        assert!(names(&[]).contains(&"serve".to_owned()));
    }
}
