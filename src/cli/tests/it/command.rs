//! Runs `sloop` subcommands and other programs, and checks their output.

use std::process::{Child, Command, Output};

use serde_json::Value;
use sloop_harness::process::{self, is_host_variable};

use crate::harness::{SLOOP, TestNode};

/// Returns a `sloop` command that is unaffected by the settings in the test's environment, except for the I/O backend.
pub(crate) fn sloop(arguments: &[&str]) -> Command {
    let mut command = process::command(&[], SLOOP.as_ref(), is_host_variable);
    command.args(arguments);
    command
}

impl TestNode {
    /// Returns a `sloop` command that connects to this node.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = sloop(arguments);
        command.env("SLOOP_ADDR", self.addr.to_string()).env("SLOOP_HTTP_ADDR", self.http.to_string());
        command
    }

    /// Runs a `sloop` command against this node.
    pub(crate) fn run(&self, arguments: &[&str]) -> Finished {
        self.command(arguments).run()
    }
}

pub(crate) trait Run {
    /// Runs the process to completion and captures its output.
    fn run(&mut self) -> Finished;
}

impl Run for Command {
    fn run(&mut self) -> Finished {
        let output = self.output().unwrap_or_else(|error| panic!("{self:?}: {error} (see `.ci/run setup`)"));
        Finished::new(format!("{:?}", self.get_args().collect::<Vec<_>>()), &output)
    }
}

/// The exit code and the output of a process.
#[derive(Debug)]
pub(crate) struct Finished {
    arguments: String,
    /// `None` if the process was killed by a signal.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Finished {
    fn new(arguments: String, output: &Output) -> Finished {
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into());
        Finished { arguments, code: output.status.code(), stdout, stderr }
    }

    /// Waits for a process that was spawned with piped output.
    pub(crate) fn wait(child: Child) -> Finished {
        Finished::new(format!("process {}", child.id()), &child.wait_with_output().unwrap())
    }

    /// Asserts the exit code.
    #[track_caller]
    pub(crate) fn expect_code(self, code: i32) -> Finished {
        assert_eq!(self.code, Some(code), "{}: {}{}", self.arguments, self.stdout, self.stderr);
        self
    }

    /// Asserts that the process succeeded, and returns its standard output.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        self.expect_code(0).stdout
    }

    /// Asserts that the process failed, and returns its standard error.
    #[track_caller]
    pub(crate) fn error(self) -> String {
        assert_ne!(self.code, Some(0), "{self:?}");
        self.stderr
    }

    /// Asserts the exit code, and that standard error contains `text`.
    #[track_caller]
    pub(crate) fn expect_error(self, code: i32, text: &str) -> Finished {
        assert!(self.stderr.contains(text), "expected {text:?}: {self:?}");
        self.expect_code(code)
    }

    /// Parses standard output as JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}
