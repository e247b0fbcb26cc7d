//! `sloop backup`.
//!
//! A backup is a scan of the cluster, and a restore consists of ordinary writes, so neither depends on the number of
//! nodes. It is a compressed dump, with the same bytes in a file and in a stream. An incremental backup reads the
//! keys that the change feed names instead.

mod base;
mod blocks;
mod chain;
mod changed_keys;
mod compressor;
mod file;
mod nightly;
mod restore;
mod revisions;
mod rotation;
#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use argh::FromArgs;
use futures_util::future::try_join_all;
use sloop_client::{Client, Key};
use sloop_wire::quorum::{format_quorum, parse_quorum};
use tokio::sync::Mutex;

use self::base::{Base, KeyFilter};
use self::blocks::BlockWriter;
use self::changed_keys::ChangedKeyReader;
use self::file::{Contents, NewFile, is_stream};
use self::restore::Restore;
use super::dump_format::{self, SavedValue};
use super::entries::{Entries, ReadOptions, read_error};
use super::manifest::{Link, Manifest};
use super::retry::cluster_id;
use super::run::{CommandResult, run, unmatched_prefix_note};
use super::throttle::Throttle;
use crate::command::{CliError, CommandOutput};
use crate::config::parse_rate;
use crate::format;
use crate::options::{ClientArgs, WithGlobalArgs, parse_path};
use crate::terminal::escape;

/// Maximum number of hash ranges that are scanned concurrently.
const MAX_JOBS: usize = 16;

/// Create, verify and restore backups.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "backup", help_triggers("-h", "--help"))]
pub(crate) struct Backup {
    #[argh(subcommand)]
    subcommand: Subcommand,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum Subcommand {
    Create(WithGlobalArgs<ClientArgs, Create>),
    Verify(Verify),
    Restore(WithGlobalArgs<ClientArgs, Restore>),
}

/// Back up all keys, or those that have changed, to a compressed file.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "create", help_triggers("-h", "--help"))]
struct Create {
    /// new file for the backup, or - for standard output; with --retain, the directory for all backups
    #[argh(positional, from_str_fn(parse_path))]
    path: PathBuf,
    /// write to a file named after the current time, verify it, and then delete this cluster's older backups in the
    /// directory, so that this many remain
    #[argh(option, from_str_fn(parse_count))]
    retain: Option<NonZeroUsize>,
    /// save only the changes since this backup, in the same directory; with --retain, the directory means its newest,
    /// if that can be extended
    #[argh(option, from_str_fn(parse_path))]
    since: Option<PathBuf>,
    /// back up only keys with this prefix
    #[argh(option)]
    prefix: Option<String>,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// number of replicas to read, or `local`, even for linearizable keys (default: the cluster's R, or a majority)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// continue if partitions cannot be read, name them, and exit with 1
    #[argh(switch)]
    skip_unreadable: bool,
    /// maximum size of keys and values per second, before compression, such as 20MiB (default: no limit)
    #[argh(option, from_str_fn(parse_rate))]
    rate: Option<u64>,
    /// number of key ranges to read concurrently, up to 16 (default: 4)
    #[argh(option, default = "4")]
    jobs: usize,
}

/// Check that a backup is complete and not corrupt. An incremental one is checked with its whole chain.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "verify", help_triggers("-h", "--help"))]
struct Verify {
    /// backup file, or - for standard input
    #[argh(positional, from_str_fn(parse_path))]
    path: PathBuf,
}

fn parse_count(text: &str) -> Result<NonZeroUsize, String> {
    text.parse().map_err(|_| "give the number of backups to retain, at least 1".to_owned())
}

impl Backup {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        match self.subcommand {
            Subcommand::Create(WithGlobalArgs { options, command }) => run(options, |client| command.execute(client)),
            Subcommand::Verify(Verify { path }) => {
                let chain =
                    chain::verify(&path, file::open(&path)?).map_err(|error| CliError::negative(error.message))?;
                let text: String = chain.iter().map(|(path, contents)| summary(path, contents) + "\n").collect();
                CommandOutput::from(text).or_fail(chain[0].1.manifest.skipped_error())
            }
            Subcommand::Restore(WithGlobalArgs { options, command }) => run(options, |client| command.execute(client)),
        }
    }
}

impl Create {
    async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let prefix = format::parse_prefix_option(self.prefix.as_deref(), self.hex, "leave it out to back up all keys")?;
        if self.since.is_some() && !self.is_strict() {
            return Err(CliError::usage("--quorum and --skip-unreadable need a full backup: omit --since"));
        }
        let mut result = CommandResult::default();
        let Contents { keys, manifest } = match self.retain {
            Some(count) => self.rotate(&client, &prefix, count, &mut result).await?,
            None => self.write_one(&client, &prefix, &mut result).await?,
        };
        if keys == 0 && manifest.parent().is_none() {
            result.notes.push(unmatched_prefix_note(&prefix, keys).unwrap_or("the backup has no keys".to_owned()));
        }
        if prefix.is_empty()
            && manifest.skipped.is_empty()
            && manifest.quorum.is_none()
            && let Err(error) = client.announce_backup().await
        {
            result.notes.push(format!("the cluster's metrics do not show this backup: {error}"));
        }
        Ok(CommandResult { error: manifest.skipped_error(), ..result })
    }

    /// Writes a backup to the given file or to standard output.
    async fn write_one(
        &self,
        client: &Client,
        prefix: &[u8],
        result: &mut CommandResult,
    ) -> Result<Contents, CliError> {
        if is_stream(&self.path) {
            if io::stdout().is_terminal() {
                return Err(CliError::usage("standard output is a terminal: pipe the backup into another command"));
            }
            let base = self.since.as_ref().map(|old| Base::open(old, prefix, None)).transpose()?;
            let written = self.write(client, prefix.to_vec(), base, io::stdout()).await;
            let contents = written.map_err(|error| error.with_hint("The backup is truncated: discard it"))?;
            result.notes.push(summary(&self.path, &contents));
            return Ok(contents);
        }
        let new = NewFile::create(&self.path)?;
        let base = self.since.as_ref().map(|old| Base::open(old, prefix, Some(&new.dir))).transpose()?;
        let written = self.write(client, prefix.to_vec(), base, &new.file).await;
        let contents = written.map_err(|error| error.with_hint("No backup was saved"))?;
        new.publish().map_err(CliError::for_path(&self.path))?;
        result.output.line(&summary(&self.path, &contents));
        Ok(contents)
    }

    /// Writes a full backup or, given the one that it follows, an incremental one.
    async fn write(
        &self,
        client: &Client,
        prefix: Vec<u8>,
        base: Option<Base>,
        out: impl Write,
    ) -> Result<Contents, CliError> {
        let (link, saved) = base.map(|base| (Some(base.link), base.keys)).unwrap_or_default();
        let mut blocks = BlockWriter::new(out);
        blocks.cluster = Some(cluster_id(client).await?);
        let mut manifest = Manifest { prefix, quorum: self.quorum.map(format_quorum), link, ..Manifest::default() };
        if revisions::apply_to(&manifest.prefix) {
            manifest.revision_floor = Some(revisions::floor(client, 0).await?);
        }
        let sink = Mutex::new(Sink { blocks, throttle: Throttle::new(self.rate), keys: 0, saved });
        let highest = match manifest.link.clone() {
            Some(link) => self.write_changes(client, &mut manifest, link, &sink).await?,
            None => self.write_all(client, &mut manifest, &sink).await?,
        };
        if let Some(floor) = &mut manifest.revision_floor {
            *floor = revisions::floor(client, highest.max(*floor)).await?;
        }
        let Sink { mut blocks, keys, .. } = sink.into_inner();
        blocks.line(&dump_format::trailer(keys, manifest.clone()))?;
        blocks.finish_block()?;
        Ok(Contents { keys, manifest })
    }

    /// Writes the header and all keys. Returns the highest revision.
    async fn write_all(
        &self,
        client: &Client,
        manifest: &mut Manifest,
        sink: &Mutex<Sink<impl Write>>,
    ) -> Result<u64, CliError> {
        let options = ReadOptions { quorum: self.quorum, skip_unreadable: self.skip_unreadable, barrier_quorum: None };
        let options = options.pass_barrier(client, &manifest.prefix).await?;
        // The cursor comes before the listing, so that the next backup has every write that this one misses.
        if self.is_strict()
            && let Some(cursor) = Box::pin(changed_keys::current_cursor(client, &manifest.prefix)).await
        {
            manifest.link = Some(chain::new_link(cursor, None)?);
        }
        sink.lock().await.blocks.line(&dump_format::header(manifest.clone()))?;
        let parts = client.list(manifest.prefix.clone()).strict().split(self.jobs.min(MAX_JOBS)).await?;
        let write_part = async |part| write_entries(Entries::open(client, part, options).await?, sink).await;
        let mut highest = 0;
        for part in try_join_all(parts.into_iter().map(write_part)).await? {
            highest = highest.max(part.highest_revision);
            manifest.skipped.0.extend(part.skipped.0);
        }
        Ok(highest)
    }

    /// Writes the header and the keys that have changed since the link's cursor. Returns the highest revision.
    async fn write_changes(
        &self,
        client: &Client,
        manifest: &mut Manifest,
        link: Link,
        sink: &Mutex<Sink<impl Write>>,
    ) -> Result<u64, CliError> {
        sink.lock().await.blocks.line(&dump_format::changes_header(manifest.clone()))?;
        let mut changed = ChangedKeyReader::new(client, &manifest.prefix, link.cursor);
        let mut highest = 0;
        while let Some(keys) = changed.next().await? {
            let parts = keys.chunks(keys.len() / self.jobs.clamp(1, MAX_JOBS) + 1);
            let write_part =
                |part: &[Key]| write_entries(Entries::of_keys(client, part.to_vec(), changed.quorum), sink);
            for part in try_join_all(parts.map(write_part)).await? {
                highest = highest.max(part.highest_revision);
            }
        }
        manifest.link = Some(Link { cursor: changed.cursor, ..link });
        Ok(highest)
    }

    /// Returns whether the backup is certain to have every acknowledged write, as those in a chain must.
    fn is_strict(&self) -> bool {
        self.quorum.is_none() && !self.skip_unreadable
    }
}

/// Saves all entries, and returns their finished scan.
async fn write_entries(mut entries: Entries, sink: &Mutex<Sink<impl Write>>) -> Result<Entries, CliError> {
    while let Some(batch) = Box::pin(entries.next()).await.map_err(read_error)? {
        let mut sink = sink.lock().await;
        for (key, values) in &batch {
            sink.throttle.admit(key, values).await;
            sink.save(key, values)?;
        }
    }
    Ok(entries)
}

/// The output that the scans of a backup share.
struct Sink<W> {
    blocks: BlockWriter<W>,
    throttle: Throttle,
    keys: u64,
    /// The keys that an incremental backup and its chain have, if they are known.
    saved: Option<KeyFilter>,
}

impl<W: Write> Sink<W> {
    /// Writes a key, unless it has come and gone since the last backup.
    fn save(&mut self, key: &Key, values: &[SavedValue]) -> Result<(), CliError> {
        if let Some(saved) = &mut self.saved {
            if values.iter().all(SavedValue::is_key_ttl) && !saved.may_contain(key) {
                return Ok(());
            }
            saved.insert(key);
        }
        self.keys += 1;
        Ok(self.blocks.line(&dump_format::entry(key, values)?)?)
    }
}

fn summary(path: &Path, Contents { keys, manifest }: &Contents) -> String {
    let name = if is_stream(path) { "the backup".into() } else { path.to_string_lossy() };
    let state = if manifest.skipped.is_empty() { "complete" } else { "partial" };
    let scope = match &manifest.prefix[..] {
        [] => String::new(),
        prefix => format!(" that begin with \"{}\"", escape(prefix)),
    };
    let caveat = manifest.quorum_note().map(|note| format!("; {note}")).unwrap_or_default();
    let since = manifest.parent().map(|parent| format!(" changed since {}", escape(parent.name.as_bytes())));
    format!("{name} is {state}: {keys} keys{scope}{}{caveat}", since.unwrap_or_default())
}
