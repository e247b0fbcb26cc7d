//! `sloop dump`.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use argh::FromArgs;
use serde_json::json;
use sloop_client::Client;
use sloop_wire::quorum::{format_quorum, parse_quorum};

use super::dump_format;
use super::entries::{Entries, ReadOptions, read_error};
use super::manifest::Manifest;
use super::run::{CommandResult, Output, run, unmatched_prefix_note};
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
    #[argh(option, from_str_fn(crate::options::parse_path))]
    file: Option<PathBuf>,
    /// number of replicas to read, or `local`, even for linearizable keys (default: the cluster's R, or a majority)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// continue if partitions cannot be read, name them, and exit with 1
    #[argh(switch)]
    skip_unreadable: bool,
    /// print the number of keys as JSON (requires --file)
    #[argh(switch)]
    json: bool,
}

impl Dump {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        if self.json && self.file.is_none() {
            return Err(CliError::usage("--json needs --file: the dump itself is JSON already"));
        }
        run(node, async |client| {
            let result = self.execute(client, Output::open(self.file.as_deref())?).await?;
            if let Some(path) = self.file.as_deref().filter(|path| *path != Path::new("-")) {
                File::open(path).and_then(|file| file.sync_all()).map_err(CliError::for_path(path))?;
            }
            Ok(result)
        })
    }

    pub(super) async fn execute(&self, client: Client, mut out: Output<impl Write>) -> Result<CommandResult, CliError> {
        let options = ReadOptions { quorum: self.quorum, skip_unreadable: self.skip_unreadable, barrier_quorum: None };
        let prefix = prefix(&self.prefix, self.hex)?;
        let options = options.pass_barrier(&client, &prefix).await?;
        let mut entries = Entries::open(&client, client.list(prefix.clone()).strict(), options).await?.in_hash_order();
        let mut manifest = Manifest { quorum: self.quorum.map(format_quorum), ..Manifest::default() };
        out.line(&dump_format::header(manifest.clone()))?;
        let mut keys = 0;
        while let Some(batch) = entries.next().await.map_err(read_error)? {
            for (key, values) in &batch {
                out.line(&dump_format::entry(key, values)?)?;
                keys += 1;
            }
            if out.is_pipe_closed {
                return Ok(CommandResult::default());
            }
        }
        manifest.skipped = entries.skipped;
        let error = manifest.skipped_error();
        out.line(&dump_format::trailer(keys, manifest))?;
        out.flush()?;
        let result = if self.json { CommandResult::json(&json!({ "keys": keys })) } else { CommandResult::default() };
        Ok(CommandResult { error, notes: Vec::from_iter(unmatched_prefix_note(&prefix, keys)), ..result })
    }
}
