//! The configuration of a node. Options on the command line override the environment, the environment overrides the
//! configuration file, and the file overrides defaults.
//!
//! A setting has the same name everywhere: `data_dir`, `SLOOP_DATA_DIR`, `--data-dir`. Values stay unparsed, together
//! with their origin, until [`Config::resolve`], so an error always says where the value came from. An unknown name is
//! an error in the file, but only a warning in the environment.

pub(super) mod acl;
mod cgroup;
mod snapshot;
mod effective;
mod values;
mod host;
mod sizing;
mod settings;
mod layers;
mod resolve;
mod warnings;
mod flags;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use argh::FromArgs;

pub(crate) use self::effective::Config;
pub(crate) use self::flags::Serve;
pub(crate) use self::host::{hostname, try_claim_cpus};
pub(crate) use self::layers::Layers;
pub(crate) use self::settings::{SETTINGS, Setting, Value};
pub(crate) use self::snapshot::FileSnapshot;
pub(crate) use self::values::{LogFormat, rate as parse_rate};
use super::command::{CliError, CommandOutput};

/// Validate or print a node's configuration.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "config", help_triggers("-h", "--help"))]
pub(crate) struct Command {
    #[argh(subcommand)]
    subcommand: Subcommand,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum Subcommand {
    Check(Check),
    Show(Show),
}

/// Validate the configuration.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "check", help_triggers("-h", "--help"))]
struct Check {
    /// configuration file in TOML format (default: $SLOOP_CONFIG)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    config: Option<PathBuf>,
}

/// Print the effective value and the source of every setting.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "show", help_triggers("-h", "--help"))]
struct Show {
    /// configuration file in TOML format (default: $SLOOP_CONFIG)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    config: Option<PathBuf>,
}

impl Command {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let config = |file| Config::for_this_host(&Layers::load(file)?);
        match self.subcommand {
            Subcommand::Check(Check { config: file }) => Ok(render_check(&config(file)?)),
            Subcommand::Show(Show { config: file }) => Ok(render(&config(file)?)),
        }
    }
}

fn render_check(config: &Config) -> CommandOutput {
    let mut output = CommandOutput::default();
    let tls_warning = config.tls.server.as_ref().and_then(|server| server.warning());
    for warning in config.warnings().iter().chain(&tls_warning) {
        output.line(&format!("warning: {warning}"));
    }
    output.line("the configuration is valid");
    output
}

/// Formats the configuration as a valid TOML file, with a comment on each setting.
fn render(config: &Config) -> CommandOutput {
    let mut output = CommandOutput::default();
    for (Setting { name, help, .. }, value, origin) in config.effective_settings() {
        output.line(&format!("# {help}"));
        match value {
            Some(value) => output.line(&format!("{:<40} # {origin}", format!("{name} = {value}"))),
            None if config.origins.contains_key(name) => {
                output.line(&format!("# {name} is set, but secret ({origin})"))
            }
            None => output.line(&format!("# {name} is not set")),
        }
    }
    output
}
