//! Shell completions and the man page, both generated from the help texts of the commands.
//!
//! The completions in `systemd/package/` call `sloop __complete WORDS`. `systemd/package/sloop.1` is the output of
//! `sloop __man`, which a test keeps up to date.

use std::collections::BTreeMap;
use std::fmt::Write;

use argh::FromArgs;

/// The column at which descriptions start in argh's help output.
const DESCRIPTION_COLUMN: usize = 20;

/// The sections of the man page that follow the commands.
const FOOTER: &str = "\
.SH ENVIRONMENT
.TP
.B SLOOP_ADDR, SLOOP_HTTP_ADDR
Default node addresses for \\-\\-addr and \\-\\-http.
.TP
.B SLOOP_TOKEN, SLOOP_TOKEN_FILE
The authentication token, or the path of a file containing it.
.TP
.B SLOOP_TLS_CA
Default CA certificate file for \\-\\-tls\\-ca.
.TP
.B SLOOP_CONFIG
Path of the node's configuration file.
.TP
.B SLOOP_\\fISETTING\\fP
Any node setting, such as SLOOP_DATA_DIR. Overrides the configuration file.
.SH EXIT STATUS
.TP
.B 0
Success.
.TP
.B 1
The key was not found, or the operation was rejected or failed.
.TP
.B 2
Invalid options or configuration.
.TP
.B 3
The node has left its cluster and must not be restarted.
.TP
.B 4
sloop lock has lost its lock. Once its command has started, it otherwise exits with the status of that command.
.SH SEE ALSO
.I /usr/share/doc/sloop
";

/// The parsed help text of a command.
#[derive(Debug, Default, PartialEq, Eq)]
struct Help {
    usage: String,
    about: String,
    arguments: Vec<Row>,
    options: Vec<Row>,
    commands: Vec<Row>,
}

/// A row of a help text.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Row {
    name: String,
    about: String,
}

impl Help {
    /// Returns the help of a command such as `["cluster", "status"]`, if it exists.
    fn of<T: FromArgs>(command: &[&str]) -> Option<Help> {
        let exit = T::from_args(&["sloop"], &[command, &["--help"]].concat()).err()?;
        exit.status.is_ok().then(|| Help::read(&exit.output))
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
        let about = row.about.split(". ").next().unwrap_or_default().trim_end_matches('.').to_owned();
        let names: Vec<String> = row.name.split(", ").map(str::to_owned).collect();
        names.into_iter().map(move |name| (name, about.clone()))
    };
    let rows = help.commands.iter().chain(help.options.iter().filter(|_| last.starts_with('-')));
    let matches = rows.flat_map(names).filter(|(name, _)| name.starts_with(last));
    matches.fold(String::new(), |text, (name, about)| text + &format!("{name}\t{about}\n"))
}

/// Renders the man page in roff.
pub(super) fn page<T: FromArgs>() -> String {
    let root = Help::of::<T>(&[]).unwrap_or_default();
    let mut page = format!(
        ".TH SLOOP 1 \"\" \"sloop {}\" \"User Commands\"\n.SH NAME\nsloop \\- {}\n.SH SYNOPSIS\n{}\n.SH COMMANDS\n",
        env!("CARGO_PKG_VERSION"),
        escape(root.about.trim_start_matches("sloop: ").trim_end_matches('.')),
        escape(&root.usage),
    );
    for row in &root.commands {
        write_command::<T>(&mut page, &[&row.name]);
    }
    page + FOOTER
}

fn write_command<T: FromArgs>(page: &mut String, command: &[&str]) {
    let help = Help::of::<T>(command).unwrap_or_default();
    let (name, about) = (escape(&format!("sloop {}", command.join(" "))), escape(&help.about));
    // Writing to a string cannot fail.
    let _ = write!(page, ".SS {name}\n{about}\n.PP\n{}\n", escape(&help.usage));
    for Row { name, about } in help.arguments.iter().chain(&help.options).filter(|row| !row.name.contains("help")) {
        let _ = write!(page, ".TP\n.B {}\n{}\n", escape(name), escape(about));
    }
    for row in &help.commands {
        write_command::<T>(page, &[command, &[&row.name]].concat());
    }
}

/// Escapes backslashes, dashes and leading dots for roff.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    let lines = text.lines().map(|line| if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line.into() });
    lines.collect::<Vec<_>>().join("\n")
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

    #[test]
    fn packaged_man_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../systemd/package/sloop.1");
        let page = page::<Sloop>();
        if std::env::var("SLOOP_GOLDEN").is_ok_and(|mode| mode == "write") {
            return std::fs::write(path, page).unwrap();
        }
        let packaged = std::fs::read_to_string(path).unwrap();
        assert!(packaged == page, "commands or options have changed: run `SLOOP_GOLDEN=write cargo test man_page`");
    }
}
