//! Argument parsing on top of argh. Adds `--version`, `--option=value`, exit code 2 for usage errors, an error for
//! arguments that are not UTF-8, short lists of commands, suggestions for mistyped ones, and the hidden subcommand for
//! shell completions.

use std::ffi::OsString;

use argh::{EarlyExit, FromArgs};
use sloop_replication::ids::ClusterVersion;
use sloop_wire::handshake::{SUPPORTED_VERSIONS, VersionRange};

use super::help::{self, Help};
use super::man;

/// Maximum number of typing errors in a command for which the right one is suggested.
const MAX_TYPOS: usize = 2;

/// Commands that other stores have, and sloop's equivalents.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("list", "keys"),
    ("ls", "keys"),
    ("set", "put"),
    ("status", "cluster status"),
    ("version", "--version"),
    ("watch", "changes --follow"),
];

/// Parses a command line that includes the program name. Returns an [`EarlyExit`] if it is invalid, or if it only asks
/// for text such as the help.
pub(super) fn parse<T: FromArgs>(arguments: impl Iterator<Item = OsString>) -> Result<T, EarlyExit> {
    let words =
        split_values(arguments.skip(1).enumerate().map(utf8_argument).collect::<Result<Vec<String>, String>>()?);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let output = match words[..] {
        ["--version" | "-V"] => version(),
        ["__complete", ref words @ ..] => help::completions::<T>(words),
        ["__man", "sloop.1"] => man::commands_page::<T>(),
        ["__man", "sloop.toml.5"] => man::settings_page(),
        ["cluster" | "wait", ..] if words.iter().take_while(|word| **word != "--").any(|word| *word == "--addr") => {
            return Err(format!(
                "`sloop {}` uses a node's HTTP API, so it takes --http or SLOOP_HTTP_ADDR instead of --addr. That is \
                 usually the next port: for --addr 127.0.0.1:7600, pass --http 127.0.0.1:7601",
                words[0]
            )
            .into());
        }
        ["add", ..] => return T::from_args(&["sloop"], &escape_negative_number(words)),
        ["backup", ..] => return T::from_args(&["sloop"], &escape_dash(resolve_command::<T>(words)?)),
        _ => return T::from_args(&["sloop"], &resolve_command::<T>(words)?),
    };
    Err(EarlyExit { output, status: Ok(()) })
}

/// Follows the command names at the start of `words`, and returns the words that argh should parse. Exits early if a
/// name is unknown, or if the words name only a group of commands.
fn resolve_command<T: FromArgs>(words: Vec<&str>) -> Result<Vec<&str>, EarlyExit> {
    let mut command = vec![];
    let mut wants_help = false;
    let mut rest = words.iter().copied();
    while let Some(group) = Help::of::<T>(&command).filter(|help| !help.commands.is_empty()) {
        let name = [&["sloop"], &command[..]].concat().join(" ");
        match rest.next() {
            None if wants_help => return Err(EarlyExit { output: group.overview(&name), status: Ok(()) }),
            None => return Err(format!("a command is missing\n\n{}", group.overview(&name)).into()),
            Some("help" | "-h" | "--help") => wants_help = true,
            Some(word) if group.commands.iter().any(|row| row.name == word) => command.push(word),
            // Every option of a group takes a value.
            Some(word) if group.options.iter().any(|row| row.name == word) => _ = rest.next(),
            Some(word) => return Err(unknown_command(word, &name, &group).into()),
        }
    }
    // argh would pass the word `help` on to the command, so that `sloop help del` deleted a key of that name.
    Ok(if wants_help { [&command[..], &["--help"]].concat() } else { words })
}

fn unknown_command(word: &str, name: &str, group: &Help) -> String {
    if word.starts_with('-') {
        return format!("unexpected option {word}: options follow the command, and `{name} --help` lists the commands");
    }
    if name == "sloop"
        && let Some((_, equivalent)) = EQUIVALENTS.iter().find(|(other, _)| *other == word)
    {
        return format!("unknown command {word:?}: did you mean `sloop {equivalent}`?");
    }
    let typos = |known: &str| strsim::osa_distance(&word.to_lowercase(), known);
    let is_similar = |known: &&str| typos(known) <= MAX_TYPOS || word.starts_with(known) || known.starts_with(word);
    match group.commands.iter().map(|row| &*row.name).filter(is_similar).min_by_key(|known| typos(known)) {
        Some(closest) => format!("unknown command {word:?}: did you mean `{name} {closest}`?"),
        None => format!("unknown command {word:?}: `{name} --help` lists the commands"),
    }
}

/// Returns the version of the binary, and the protocol and cluster versions that it supports.
fn version() -> String {
    let VersionRange { min, max } = SUPPORTED_VERSIONS;
    let protocol = if min == max { max.to_string() } else { format!("{min} to {max}") };
    format!(
        "sloop {} (commit {}, protocol {protocol}, cluster version {})\n",
        env!("CARGO_PKG_VERSION"),
        env!("BUILD_COMMIT"),
        ClusterVersion::LATEST
    )
}

fn utf8_argument((index, argument): (usize, OsString)) -> Result<String, String> {
    argument.into_string().map_err(|bytes| {
        format!(
            "argument {} is not UTF-8: \"{}\". Use --hex for binary keys, and --file for binary values",
            index + 1,
            bytes.as_encoded_bytes().escape_ascii()
        )
    })
}

/// Splits each `--option=value` into two words, up to a lone `--`.
fn split_values(words: Vec<String>) -> Vec<String> {
    let mut options = true;
    let split = |word: String| {
        options &= word != "--";
        match word.split_once('=') {
            Some((option, value)) if options && is_option(option) => vec![option.to_owned(), value.to_owned()],
            _ => vec![word],
        }
    };
    words.into_iter().flat_map(split).collect()
}

/// Moves a negative number to the end, behind a `--`, because argh would take it for an option.
fn escape_negative_number(mut words: Vec<&str>) -> Vec<&str> {
    let is_negative = |word: &&str| word.starts_with('-') && word.parse::<i128>().is_ok();
    if !words.contains(&"--")
        && let Some(index) = words.iter().position(is_negative)
    {
        let number = words.remove(index);
        words.extend(["--", number]);
    }
    words
}

/// Moves a `-` that stands for a file to the end, behind a `--`, because argh would take it for an option.
fn escape_dash(mut words: Vec<&str>) -> Vec<&str> {
    if !words.contains(&"--")
        && let Some(index) = words.windows(2).position(|pair| pair[0] != "--prefix" && pair[1] == "-")
    {
        words.remove(index + 1);
        words.extend(["--", "-"]);
    }
    words
}

fn is_option(word: &str) -> bool {
    let name = word.strip_prefix("--").unwrap_or("");
    name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    /// A command for tests.
    #[derive(FromArgs, Debug)]
    struct Greet {
        /// how often
        #[argh(option)]
        times: Option<u8>,
        /// whom
        #[argh(positional)]
        whom: String,
    }

    fn greet(words: &[&str]) -> Result<Greet, EarlyExit> {
        parse(std::iter::once(&"sloop").chain(words).map(OsString::from))
    }

    #[test]
    fn option_value_may_follow_an_equals_sign() {
        let Ok(greet) = greet(&["--times=3", "you=me"]) else { panic!("not read") };
        assert_eq!((greet.times, greet.whom.as_str()), (Some(3), "you=me"));
    }

    #[test]
    fn double_dash_ends_the_options() {
        let Ok(greet) = greet(&["--", "--times=3"]) else { panic!("not read") };
        assert_eq!((greet.times, greet.whom.as_str()), (None, "--times=3"));
    }

    #[test]
    fn add_accepts_a_negative_delta() {
        for line in ["add k -5", "add k -5 --ttl 1m --addr a:1", "add --json k -5", "add -- k -5"] {
            let words = std::iter::once("sloop").chain(line.split(' ')).map(OsString::from);
            let parsed = format!("{:?}", parse::<crate::Sloop>(words).unwrap());
            assert!(parsed.contains(r#"key: "k", delta: Some(-5)"#), "{line}: {parsed}");
        }
    }

    #[test]
    fn help_and_version_succeed_but_usage_errors_fail() {
        let is_whole = |text: &str| text.starts_with("sloop 0.") && text.contains(", protocol 1, cluster version ");
        let exit = |words: &[&str]| greet(words).unwrap_err();
        assert!(exit(&["--version"]).status.is_ok() && is_whole(&exit(&["--version"]).output));
        assert!(exit(&["--help"]).status.is_ok() && exit(&["--help"]).output.contains("--times"));
        assert!(exit(&["--nonsense"]).status.is_err() && exit(&["--nonsense"]).output.contains("--nonsense"));
        assert!(exit(&[]).status.is_err());
    }

    fn exit_of(line: &str) -> EarlyExit {
        parse::<crate::Sloop>(format!("sloop {line}").split_whitespace().map(OsString::from)).unwrap_err()
    }

    #[test]
    fn every_command_has_help_in_all_spellings() {
        let mut commands = vec![String::new()];
        while let Some(command) = commands.pop() {
            let help = exit_of(&format!("{command} --help"));
            assert!(help.status.is_ok(), "{command}: {}", help.output);
            for line in [format!("{command} -h"), format!("-h {command}"), format!("help {command}")] {
                assert_eq!(exit_of(&line), help, "{line}");
            }
            let subcommands = Help::of::<crate::Sloop>(&Vec::from_iter(command.split_whitespace())).unwrap().commands;
            for line in help.output.lines().rev().take(subcommands.len()) {
                assert!(line.len() <= 80, "shorten the first sentence of this description: {line}");
            }
            commands.extend(subcommands.iter().map(|row| format!("{command} {}", row.name)));
        }
    }

    #[test]
    fn mistyped_command_gets_a_suggestion() {
        for (line, advice) in [
            ("gte a", "did you mean `sloop get`?"),
            ("delete a", "did you mean `sloop del`?"),
            ("cluster --http a:1 stat", "did you mean `sloop cluster status`?"),
            ("status", "did you mean `sloop cluster status`?"),
            ("set a 1", "did you mean `sloop put`?"),
            ("watch a", "did you mean `sloop changes --follow`?"),
            ("frobnicate", "`sloop --help` lists the commands"),
            ("--addr a:1 get a", "options follow the command"),
            ("cluster status --addr a:1", "`sloop cluster` uses a node's HTTP API, so it takes --http"),
            ("cluster --addr=a:1 status", "instead of --addr"),
            ("wait --for ready --addr a:1", "`sloop wait` uses a node's HTTP API"),
            ("backup", "a command is missing"),
        ] {
            let exit = exit_of(line);
            assert!(exit.status.is_err() && exit.output.contains(advice), "{line}: {}", exit.output);
        }
    }

    #[test]
    fn non_utf8_argument_is_reported() {
        let words = [OsString::from("sloop"), OsString::from_vec(vec![b'a', 0xff])];
        let exit = parse::<Greet>(words.into_iter()).unwrap_err();
        assert!(exit.status.is_err());
        assert_eq!(
            exit.output,
            r#"argument 1 is not UTF-8: "a\xff". Use --hex for binary keys, and --file for binary values"#
        );
    }
}
