//! Connects to a node and runs a command, with helpers for input and output.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use serde_json::{Value as Json, json};
use sloop_client::failover::DialError;
use sloop_client::{Client, ClientConfig, Error, Key, ServerError};
use sloop_wire::message::describe_failed_write;

use super::catch_up::name_down_nodes;
use crate::command::{CliError, CommandOutput, block_on, print_stderr};
use crate::format::field_line;
use crate::options::{ClientArgs, TOKEN_HINT, WithGlobalArgs, connect_error, parse_duration_arg, token};
use crate::terminal;

/// The result of a command.
#[derive(Debug, Default)]
pub(crate) struct CommandResult {
    /// For standard output.
    pub(super) output: CommandOutput,
    /// Lines for standard error.
    pub(super) notes: Vec<String>,
    /// An error to report after the output.
    pub(super) error: Option<CliError>,
}

impl CommandResult {
    pub(super) fn json(value: &Json) -> CommandResult {
        CommandResult { output: CommandOutput::json(value), ..CommandResult::default() }
    }
}

/// Runs a command against a node.
pub(crate) fn run<F: Future<Output = Result<CommandResult, CliError>>>(
    node: ClientArgs,
    command: impl FnOnce(Client) -> F,
) -> Result<CommandOutput, CliError> {
    connect_and_run(&node, explain_connect_error, command)
}

/// Like [`run`], for a command that writes.
pub(crate) fn run_write<C, F: Future<Output = Result<CommandResult, CliError>>>(
    WithGlobalArgs { options, command }: WithGlobalArgs<ClientArgs, C>,
    execute: impl FnOnce(C, Client) -> F,
) -> Result<CommandOutput, CliError> {
    let explain = |error| {
        let error = explain_connect_error(error);
        CliError { message: describe_failed_write(&error.message, None, false), ..error }
    };
    connect_and_run(&options, explain, |client| execute(command, client))
}

fn connect_and_run<F: Future<Output = Result<CommandResult, CliError>>>(
    node: &ClientArgs,
    explain: fn(DialError) -> CliError,
    command: impl FnOnce(Client) -> F,
) -> Result<CommandOutput, CliError> {
    let result = block_on(async { command(client_config(node)?.dial().await.map_err(explain)?).await })?;
    for note in &result.notes {
        print_stderr(&format!("sloop: note: {note}"));
    }
    result.output.or_fail(result.error)
}

pub(crate) fn client_config(node: &ClientArgs) -> Result<ClientConfig, CliError> {
    let mut config = ClientConfig::new(node.addresses()?);
    if let Some(token) = token(node.token.clone())? {
        config.set_token(&token).map_err(CliError::usage)?;
    }
    if let Some(tls) = node.client_tls()? {
        config.set_tls(tls);
    }
    if let Some(deadline) = &node.deadline {
        config.deadline = parse_duration_arg("--deadline", deadline)?;
        config.lookup_timeout = config.lookup_timeout.min(config.deadline);
    }
    Ok(config)
}

pub(crate) fn explain_connect_error(DialError { error, obstacle }: DialError) -> CliError {
    match error {
        Error::Connection { node, reason, .. } => connect_error(&node, obstacle, reason),
        error @ Error::Server(ServerError::Unauthorized) => CliError::failure(format!("{error}; {TOKEN_HINT}")),
        other => other.into(),
    }
}

/// Returns the error of the node, if a node has sent one.
pub(super) fn server_error(error: &Error) -> Option<&ServerError> {
    if let Error::Server(error) = error { Some(error) } else { None }
}

/// Converts the error of a write. It says whether the write may still take effect, and what is known about a
/// linearizable key.
pub(super) async fn write_error(client: &Client, error: Error) -> CliError {
    let revision = server_error(&error).and_then(ServerError::revision);
    let message = describe_failed_write(&error.to_string(), server_error(&error), error.may_have_written());
    let error = match error {
        Error::Server(ServerError::ConditionFailed { fields: Some(fields), .. }) => {
            let found = Vec::from_iter(fields.iter().map(|(name, value)| field_line(name, value))).join(", ");
            let found = if found.is_empty() { "none of them" } else { &found };
            CliError::negative(message).with_hint(format!("Of the fields that it names, the key has {found}"))
        }
        Error::Server(error) if error.is_unmet_condition() => CliError::negative(message),
        _ => explain_quorum(client, &error, CliError::failure(message)).await,
    };
    match revision {
        Some(0) => error.with_hint("The key has no value"),
        Some(revision) => error.with_hint(format!("The key's revision is {revision}")),
        None => error,
    }
}

/// Adds the nodes that are down to `failure`, if its `cause` is a missed quorum.
pub(super) async fn explain_quorum(client: &Client, cause: &Error, failure: CliError) -> CliError {
    match cause {
        Error::Server(ServerError::QuorumNotMet { .. } | ServerError::NoMajority { .. }) => {
            name_down_nodes(client, failure).await
        }
        _ => failure,
    }
}

/// Converts the error of reading `key`, which it names.
pub(super) fn key_error(key: &Key, error: &Error) -> CliError {
    let failure = CliError::failure(format!("cannot read the key {key}: {error}"));
    match error {
        Error::Server(ServerError::ReplyTooLarge { .. }) => failure.with_hint(format!(
            "Its siblings are too large together. Replace them with `sloop put --hex {0} VALUE`, or \
             `sloop del --hex {0}`",
            hex::encode(key.as_bytes())
        )),
        _ => failure,
    }
}

/// Returns the warning for a command that has found no key with its prefix, if it has one.
pub(super) fn unmatched_prefix_note(prefix: &[u8], keys: u64) -> Option<String> {
    (keys == 0 && !prefix.is_empty())
        .then(|| format!("no key begins with \"{}\". A prefix has no wildcards", terminal::escape(prefix)))
}

/// Returns the JSON fields that only a linearizable key has.
pub(super) fn revision_fields(revision: Option<u64>) -> Json {
    revision.map_or_else(|| json!({}), |revision| json!({ "revision": revision }))
}

/// Opens a file, or standard input for `None` and `-`.
pub(super) fn input(file: Option<&Path>) -> Result<Box<dyn Read + Send>, CliError> {
    match file.filter(|path| *path != Path::new("-")) {
        Some(path) => Ok(Box::new(File::open(path).map_err(CliError::for_path(path))?)),
        None => Ok(Box::new(io::stdin())),
    }
}

/// Writes long output to standard output or to a file, line by line.
pub(super) struct Output<W: Write> {
    writer: W,
    name: String,
    /// Whether the reader has closed the pipe, which is not an error.
    pub(super) is_pipe_closed: bool,
}

impl Output<Box<dyn Write>> {
    /// Creates a new file, or uses standard output for `None` and `-`. An existing file is not overwritten.
    pub(super) fn open(file: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = file.filter(|path| *path != Path::new("-")) else {
            return Ok(Output::new("standard output", Box::new(BufWriter::new(terminal::stdout()))));
        };
        let file = File::create_new(path).map_err(CliError::for_path(path))?;
        Ok(Output::new(&path.display().to_string(), Box::new(BufWriter::new(file))))
    }
}

impl<W: Write> Output<W> {
    pub(super) fn new(name: &str, writer: W) -> Output<W> {
        Output { writer, name: name.to_owned(), is_pipe_closed: false }
    }

    pub(super) fn line(&mut self, text: &str) -> Result<(), CliError> {
        let written = self.writer.write_all(text.as_bytes()).and_then(|()| self.writer.write_all(b"\n"));
        self.check(written)
    }

    pub(super) fn flush(&mut self) -> Result<(), CliError> {
        let flushed = self.writer.flush();
        self.check(flushed)
    }

    fn check(&mut self, written: io::Result<()>) -> Result<(), CliError> {
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => self.is_pipe_closed = true,
            Err(error) => return Err(CliError::failure(format!("{}: {error}", self.name))),
            Ok(()) => {}
        }
        Ok(())
    }
}
