//! The `sloop` command line.
//!
//! The exit code is 0 for success, 1 if the answer is no, 2 for a usage error, 3 if the node is no longer a member of
//! its cluster, and 5 for a failure. Results go to standard output and errors to standard error. A closed pipe, as in
//! `sloop keys | head`, is not an error. `sloop lock` exits with the code of its command, or with 4 if it loses the
//! lock.

mod terminal;
mod command;
mod arguments;
mod help;
mod man;
mod files;
mod secret;
mod token;
mod redact;
mod options;
mod format;
mod signals;
mod config;
mod logging;
mod reload;
mod tether;
mod serve;
mod migrate;
mod supervisor;
mod data;
mod http;
mod cluster;
mod wait;
mod dev;
mod bench;
mod check;
mod torture;
mod tls;
mod lab;

use std::ffi::OsString;
use std::process::ExitCode;

use argh::FromArgs;
use rustix::fs::Mode;
use rustix::process::umask;
use sloop_control::descriptors::raise_descriptor_limit;

use self::command::{CliError, CommandOutput, print_stdout};
use self::options::{AdminArgs, ClientArgs, WithGlobalArgs};

/// sloop: a Dynamo-style, replicated key-value store.
#[derive(FromArgs, Debug)]
#[argh(help_triggers("-h", "--help"))]
struct Sloop {
    #[argh(subcommand)]
    command: Command,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum Command {
    Dev(dev::Dev),
    Serve(Box<config::Serve>),
    Config(config::Command),
    Token(token::Command),
    Put(WithGlobalArgs<ClientArgs, data::Put>),
    Get(WithGlobalArgs<ClientArgs, data::Get>),
    Patch(WithGlobalArgs<ClientArgs, data::Patch>),
    Del(WithGlobalArgs<ClientArgs, data::Del>),
    Touch(WithGlobalArgs<ClientArgs, data::Touch>),
    Add(WithGlobalArgs<ClientArgs, data::Add>),
    Lock(WithGlobalArgs<ClientArgs, data::Lock>),
    Siblings(WithGlobalArgs<ClientArgs, data::Siblings>),
    Keys(WithGlobalArgs<ClientArgs, data::Keys>),
    Sizes(WithGlobalArgs<ClientArgs, data::Sizes>),
    Dump(WithGlobalArgs<ClientArgs, data::Dump>),
    Changes(WithGlobalArgs<ClientArgs, data::Changes>),
    Load(WithGlobalArgs<ClientArgs, data::Load>),
    Import(WithGlobalArgs<ClientArgs, data::Import>),
    Backup(data::Backup),
    Cluster(WithGlobalArgs<AdminArgs, cluster::Command>),
    Wait(WithGlobalArgs<AdminArgs, wait::Wait>),
    Migrate(migrate::Migrate),
    Tls(tls::Command),
    Bench(Box<bench::Bench>),
    Check(check::Check),
    Torture(torture::Torture),
    Lab(lab::Lab),
}

impl Command {
    /// Runs the command, prints its output, and returns its exit code.
    fn run(self) -> Result<u8, CliError> {
        let output = match self {
            Command::Dev(dev) => dev.run(),
            Command::Serve(serve) => serve::run(*serve),
            Command::Config(config) => config.run(),
            Command::Token(token) => token.run(),
            Command::Put(args) => data::run_write(args, data::Put::execute),
            Command::Get(WithGlobalArgs { options, command }) => command.run(options),
            Command::Patch(args) => data::run_write(args, data::Patch::execute),
            Command::Del(args) => data::run_write(args, data::Del::execute),
            Command::Touch(args) => data::run_write(args, data::Touch::execute),
            Command::Add(args) => data::run_write(args, data::Add::execute),
            Command::Lock(WithGlobalArgs { options, command }) => return command.run(&options),
            Command::Siblings(WithGlobalArgs { options, command }) => {
                data::run(options, |client| command.execute(client))
            }
            Command::Keys(WithGlobalArgs { options, command }) => command.run(options),
            Command::Sizes(WithGlobalArgs { options, command }) => data::run(options, |client| command.execute(client)),
            Command::Dump(WithGlobalArgs { options, command }) => command.run(options),
            Command::Changes(WithGlobalArgs { options, command }) => command.run(options),
            Command::Load(WithGlobalArgs { options, command }) => command.run(options),
            Command::Import(WithGlobalArgs { options, command }) => command.run(options),
            Command::Backup(backup) => backup.run(),
            Command::Cluster(WithGlobalArgs { options, command }) => command.run(&options),
            Command::Wait(WithGlobalArgs { options, command }) => command.run(&options),
            Command::Migrate(migrate) => migrate.run(),
            Command::Tls(tls) => tls.run(),
            Command::Bench(bench) => bench.run(),
            Command::Check(check) => check.run(),
            Command::Torture(torture) => torture.run(),
            Command::Lab(lab) => lab.run(),
        };
        print(&output?).map(|()| 0)
    }
}

/// Returns whether a command line that includes the program name starts a command of the user's.
pub fn runs_user_command(mut arguments: impl Iterator<Item = OsString>) -> bool {
    arguments.nth(1).is_some_and(|word| word == "lock" || word == supervisor::SUBCOMMAND)
}

/// Runs a command line that includes the program name, and returns the exit code.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mut arguments = Vec::from_iter(arguments);
    if let Err(error) = tether::attach(&mut arguments) {
        return finish(Err(error));
    }
    if arguments.get(1).is_some_and(|word| word == supervisor::SUBCOMMAND) {
        return finish(supervisor::main(&arguments[2..]));
    }
    match arguments::parse::<Sloop>(arguments.into_iter()) {
        Ok(Sloop { command }) => {
            // Data directories, backups and dumps hold unencrypted values, so only this user may access them. A umask
            // also covers the files that libraries create. The few public files get their permissions explicitly.
            // Load generators and proxies need as many connections as nodes do.
            // `sloop lock` needs neither, and its command inherits the user's umask and limits.
            if !matches!(command, Command::Lock(_)) {
                umask(Mode::RWXG | Mode::RWXO);
                raise_descriptor_limit();
            }
            finish(command.run())
        }
        Err(exit) if exit.status.is_ok() => finish(print(&CommandOutput::from(exit.output)).map(|()| 0)),
        Err(exit) => finish(Err(CliError::usage(exit.output))),
    }
}

fn print(output: &CommandOutput) -> Result<(), CliError> {
    print_stdout(&output.0).map_err(|error| CliError::failure(format!("standard output: {error}")))
}

fn finish(result: Result<u8, CliError>) -> ExitCode {
    ExitCode::from(result.unwrap_or_else(|error| {
        logging::print_error(&error.message);
        error.code
    }))
}
