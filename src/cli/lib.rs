//! The command line: each run has one subcommand.
//!
//! Exit codes: 0 success, 1 not found or refused, 2 wrong use, 3 the node is not a member of its cluster any more.
//! Results go to standard output, errors to standard error. It is not an error if the reader closes the pipe (`sloop
//! keys | head`).

mod terminal;
mod command;
mod arguments;
mod manual;
mod secret;
mod token;
mod options;
mod text;
mod signals;
mod config;
mod logs;
mod reload;
mod serve;
mod data;
mod http;
mod cluster;
mod wait;
mod dev;
mod bench;
mod check;
mod sim;
mod torture;
mod tls;
mod lab;

use std::ffi::OsString;
use std::process::ExitCode;

use argh::FromArgs;
use rustix::fs::Mode;
use rustix::process::umask;

use self::command::{CommandOutput, Failed, say};
use self::options::{ToHttp, ToNode, With};

/// sloop: a Dynamo-style, always-writable key-value store.
#[derive(FromArgs, Debug)]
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
    Put(With<ToNode, data::Put>),
    Get(With<ToNode, data::Get>),
    Del(With<ToNode, data::Del>),
    Siblings(With<ToNode, data::Siblings>),
    Keys(With<ToNode, data::Keys>),
    Dump(With<ToNode, data::Dump>),
    Load(With<ToNode, data::Load>),
    Backup(data::Backup),
    Cluster(With<ToHttp, cluster::Command>),
    Wait(With<ToHttp, wait::Wait>),
    Tls(tls::Command),
    Bench(Box<bench::Bench>),
    Check(check::Check),
    Sim(sim::Sim),
    Torture(torture::Torture),
    Lab(lab::Lab),
}

impl Command {
    fn run(self) -> Result<CommandOutput, Failed> {
        match self {
            Command::Dev(dev) => dev.run(),
            Command::Serve(serve) => serve::run(*serve),
            Command::Config(config) => config.run(),
            Command::Token(token) => token.run(),
            Command::Put(With { options, command }) => data::run(options, |client| command.execute(client)),
            Command::Get(With { options, command }) => command.run(options),
            Command::Del(With { options, command }) => data::run(options, |client| command.execute(client)),
            Command::Siblings(With { options, command }) => data::run(options, |client| command.execute(client)),
            Command::Keys(With { options, command }) => command.run(options),
            Command::Dump(With { options, command }) => command.run(options),
            Command::Load(With { options, command }) => command.run(options),
            Command::Backup(backup) => backup.run(),
            Command::Cluster(With { options, command }) => command.run(&options),
            Command::Wait(With { options, command }) => command.run(&options),
            Command::Tls(tls) => tls.run(),
            Command::Bench(bench) => bench.run(),
            Command::Check(check) => check.run(),
            Command::Sim(sim) => sim.run(),
            Command::Torture(torture) => torture.run(),
            Command::Lab(lab) => lab.run(),
        }
    }
}

/// Runs one command line, including the name of the program.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    // Data directories, backups and dumps hold values in plain text. The mask also covers the files that libraries
    // create. The few public files get their permissions explicitly.
    umask(Mode::RWXG | Mode::RWXO);
    match arguments::read::<Sloop>(arguments) {
        Ok(sloop) => end(sloop.command.run()),
        Err(exit) if exit.status.is_ok() => end(Ok(CommandOutput::from(exit.output))),
        Err(exit) => end(Err(Failed::wrong_use(exit.output))),
    }
}

fn end(result: Result<CommandOutput, Failed>) -> ExitCode {
    let failed = match result.map(|output| say(&output.0)) {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(error)) => Failed::refused(format!("standard output: {error}")),
        Err(failed) => failed,
    };
    logs::complain(&failed.message);
    ExitCode::from(failed.code)
}
