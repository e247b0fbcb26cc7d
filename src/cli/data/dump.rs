//! `sloop dump`.

use std::io::Write;
use std::path::PathBuf;

use argh::FromArgs;
use serde_json::json;
use sloop_client::{Client, Entry};

use super::dump_format;
use super::entries::Entries;
use super::run::{CommandResult, Output, run};
use crate::command::{CliError, CommandOutput};
use crate::format::prefix;
use crate::options::ClientArgs;

/// Export all keys and their values as JSON lines. `sloop load` imports them.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "dump", help_triggers("-h", "--help"))]
pub(crate) struct Dump {
    /// dump only keys with this prefix
    #[argh(option, default = "String::new()")]
    prefix: String,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// output file, which must not exist (default: standard output)
    #[argh(option)]
    file: Option<PathBuf>,
    /// print the number of keys as JSON (requires --file)
    #[argh(switch)]
    json: bool,
}

impl Dump {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        if self.json && self.file.is_none() {
            return Err(CliError::usage("--json needs --file: the dump itself is JSON already"));
        }
        run(node, async |client| self.execute(client, Output::open(self.file.as_deref())?).await)
    }

    pub(super) async fn execute(&self, client: Client, out: Output<impl Write>) -> Result<CommandResult, CliError> {
        let mut entries = Entries::open(&client, client.list(prefix(&self.prefix, self.hex)?).strict()).await?;
        let mut dump = DumpWriter::new(out)?;
        while let Some(batch) = entries.next().await? {
            for entry in &batch {
                dump.write(entry)?;
            }
            if dump.out.is_pipe_closed {
                return Ok(CommandResult::default());
            }
        }
        dump.finish()?;
        Ok(if self.json { CommandResult::json(&json!({ "keys": dump.keys })) } else { CommandResult::default() })
    }
}

/// Writes a dump: the header, the keys and the trailer.
pub(super) struct DumpWriter<W: Write> {
    out: Output<W>,
    /// Number of keys written so far.
    pub(super) keys: u64,
    pub(super) bytes: u64,
}

impl<W: Write> DumpWriter<W> {
    pub(super) fn new(out: Output<W>) -> Result<DumpWriter<W>, CliError> {
        let mut dump = DumpWriter { out, keys: 0, bytes: 0 };
        dump.line(&dump_format::header())?;
        Ok(dump)
    }

    pub(super) fn write(&mut self, entry: &Entry) -> Result<(), CliError> {
        self.keys += 1;
        self.line(&dump_format::entry(entry))
    }

    /// Writes the trailer and flushes.
    pub(super) fn finish(&mut self) -> Result<(), CliError> {
        self.line(&dump_format::trailer(self.keys))?;
        self.out.flush()
    }

    pub(super) fn into_inner(self) -> W {
        self.out.into_inner()
    }

    fn line(&mut self, text: &str) -> Result<(), CliError> {
        self.bytes += text.len() as u64 + 1;
        self.out.line(text)
    }
}
