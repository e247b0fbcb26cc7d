//! Parses the command line of `sloop serve`, which has an option for each setting.

use std::path::PathBuf;

use argh::{CommandInfo, EarlyExit, FromArgs, SubCommand, print_subcommands};
use sloop_replication::repair::RepairOrder;

use super::effective::{Config, TestOptions};
use super::layers::{Layers, closest_setting};
use super::settings::{SETTINGS, Setting, Value};
use crate::command::CliError;
use crate::options::parse_path;

const ABOUT: &str = "Run a node. Every setting can also be given in the environment (SLOOP_DATA_DIR) or in the \
                     configuration file (data_dir). `sloop config show` prints the effective settings.";

/// The arguments of `sloop serve`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Serve {
    file: Option<PathBuf>,
    flags: Vec<(&'static str, String)>,
    /// Hidden option: shut down gracefully when standard input is closed. `sloop dev` holds the other end of the pipe,
    /// so its nodes never outlive it.
    pub(crate) exit_on_stdin_eof: bool,
    test_options: TestOptions,
}

impl FromArgs for Serve {
    fn from_args(name: &[&str], words: &[&str]) -> Result<Serve, EarlyExit> {
        let mut serve = Serve::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().map(str::to_owned).ok_or_else(|| format!("{word} needs a value\n"));
            match word {
                "-h" | "--help" => return Err(EarlyExit { output: help(name), status: Ok(()) }),
                "--config" => serve.file = Some(parse_path(&value()?).map_err(|why| format!("--config: {why}\n"))?),
                "--end-with-stdin" => serve.exit_on_stdin_eof = true,
                "--no-hints" => serve.test_options.no_hints = true,
                "--no-sac" => serve.test_options.no_sac = true,
                "--disk-delay" => serve.test_options.disk_delay = Some(value()?.into()),
                "--fifo-repairs" => serve.test_options.repair_order = RepairOrder::Fifo,
                _ => {
                    let (setting, flag) = parse_option(word)?;
                    let text = flag.map_or_else(value, |is_on| Ok(is_on.to_string()))?;
                    if serve.flags.iter().any(|(given, _)| *given == setting.name) {
                        return Err(format!("{} is given twice\n", setting.name).into());
                    }
                    serve.flags.push((setting.name, text));
                }
            }
        }
        Ok(serve)
    }
}

impl SubCommand for Serve {
    const COMMAND: &'static CommandInfo = &CommandInfo { name: "serve", short: &'\0', description: ABOUT };
}

/// Returns the setting that an option names, and its value if the option is a switch.
fn parse_option(option: &str) -> Result<(&'static Setting, Option<bool>), String> {
    let name = option.strip_prefix("--").unwrap_or_default().replace('-', "_");
    let is_flag = |setting: &&Setting| matches!(setting.value, Value::Flag(_));
    if let Some(setting) = Setting::named(&name) {
        return Ok((setting, is_flag(&setting).then_some(true)));
    }
    match name.strip_prefix("no_").and_then(Setting::named).filter(is_flag) {
        Some(setting) => Ok((setting, Some(false))),
        None => Err(format!("unknown option {option}: did you mean --{}?\n", closest_setting(&name).replace('_', "-"))),
    }
}

fn help(name: &[&str]) -> String {
    let all = SETTINGS.iter().map(|setting| (setting.option(), setting.help));
    let file = ("--config".to_owned(), "configuration file in TOML format (default: $SLOOP_CONFIG)");
    // argh needs `'static` strings. Leaking is fine, since the process exits after printing the help.
    let row = |(name, description): (String, _)| CommandInfo { name: name.leak(), short: &'\0', description };
    let rows: Vec<CommandInfo> = std::iter::once(file).chain(all).map(row).collect();
    format!(
        "Usage: {} [--config <file>] [--<setting> <value>...] [--<flag>...] [--no-<flag>...]\n\n{ABOUT}\n\n\
         Options:{}\n",
        name.join(" "),
        print_subcommands(rows.iter())
    )
}

impl Serve {
    /// Resolves the configuration from these arguments, the environment and the configuration file.
    pub(crate) fn config(self) -> Result<Config, CliError> {
        let mut layers = Layers::load(self.file)?;
        for (setting, text) in self.flags {
            layers.add_flag(setting, text);
        }
        Ok(Config { test_options: self.test_options, ..Config::for_this_host(&layers)? })
    }
}
