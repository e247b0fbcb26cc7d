//! `sloop backup`.
//!
//! A backup is a scan of the cluster, and a restore consists of ordinary writes, so neither depends on the number of
//! nodes. Each file is a dump that `sloop load` can read.

mod directory;
mod files;
mod manifest;
mod revisions;
mod rotation;
#[cfg(test)]
mod tests;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use argh::FromArgs;
use sloop_client::{Client, Listing};
use tokio::task::JoinSet;

use self::files::BackupWriter;
use self::manifest::{BackupFile, MANIFEST_NAME, Manifest};
use self::rotation::Rotation;
use super::entries::Entries;
use super::load::{LoadStats, Loader};
use super::run::{CommandResult, run};
use crate::command::{CliError, CommandOutput, confirm};
use crate::format;
use crate::options::{ClientArgs, WithGlobalArgs};
use crate::terminal::escape;

/// Number of hash ranges that are scanned independently: one per leading hexadecimal digit, so no two ranges share a
/// file.
const PARTS: usize = 16;

/// The size at which the next file is started. A file exceeds it by at most one line.
const TARGET_FILE_BYTES: u64 = 64 * 1024 * 1024;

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

/// Back up all keys in the cluster to a directory.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "create", help_triggers("-h", "--help"))]
struct Create {
    /// new or empty directory for the backup; with --retain, the directory for all backups
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
    /// write to a subdirectory named after the current time, verify it, and then delete all but this many backups
    #[argh(option, from_str_fn(parse_count))]
    retain: Option<NonZeroUsize>,
    /// back up only keys with this prefix
    #[argh(option)]
    prefix: Option<String>,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// number of key ranges to read concurrently, up to 16 (default: 4)
    #[argh(option, default = "4")]
    jobs: usize,
}

/// Check that a backup is complete and not corrupt.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "verify", help_triggers("-h", "--help"))]
struct Verify {
    /// backup directory
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
}

/// Restore a backup into a running cluster. Each key in the backup is set to exactly its saved values, and other keys
/// are left unchanged.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "restore", help_triggers("-h", "--help"))]
struct Restore {
    /// backup directory
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
    /// restore only keys with this prefix
    #[argh(option)]
    prefix: Option<String>,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// skip keys that already have different values
    #[argh(switch)]
    keep: bool,
    /// overwrite existing keys without asking for confirmation
    #[argh(switch)]
    yes: bool,
    /// number of files to load concurrently (default: 4)
    #[argh(option, default = "4")]
    jobs: usize,
}

/// Parses the directory of a backup. An empty argument is rejected, because it would mean the working directory.
fn parse_directory(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("it is empty: name the directory of the backup".to_owned()) } else { Ok(text.into()) }
}

fn parse_count(text: &str) -> Result<NonZeroUsize, String> {
    text.parse().map_err(|_| "give the number of backups to retain, at least 1".to_owned())
}

impl Backup {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        match self.subcommand {
            Subcommand::Create(WithGlobalArgs { options, command }) => run(options, |client| command.execute(client)),
            Subcommand::Verify(Verify { dir }) => Ok(render_summary(&dir, &Manifest::verify(&dir)?)),
            Subcommand::Restore(WithGlobalArgs { options, command }) => run(options, |client| command.execute(client)),
        }
    }
}

impl Create {
    async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let prefix = format::parse_prefix_option(self.prefix.as_deref(), self.hex, "leave it out to back up all keys")?;
        let output = match self.retain {
            Some(count) => self.rotate(&client, prefix, count).await?,
            None => {
                directory::create_empty(&self.dir)?;
                let hint = format!("The backup is incomplete: empty {}, and run this again", self.dir.display());
                let manifest = self.write(&client, &self.dir, prefix).await.map_err(|error| error.with_hint(hint))?;
                render_summary(&self.dir, &manifest)
            }
        };
        Ok(CommandResult { output, ..CommandResult::default() })
    }

    /// Adds a backup to the directory, and deletes old ones only after it has been verified.
    async fn rotate(&self, client: &Client, prefix: Vec<u8>, count: NonZeroUsize) -> Result<CommandOutput, CliError> {
        let mut rotation = Rotation::open(&self.dir)?;
        #[expect(clippy::disallowed_methods, reason = "a backup is named after the wall clock time")]
        let dir = rotation.path(SystemTime::now());
        directory::create_empty(&dir)?;
        let hint = "The backup is incomplete, and the earlier ones are unchanged: run this again";
        self.write(client, &dir, prefix).await.map_err(|error| error.with_hint(hint))?;
        // Without its manifest, a corrupt backup counts as interrupted, and never takes the place of a good one.
        let manifest = Manifest::verify(&dir).inspect_err(|_| _ = std::fs::remove_file(dir.join(MANIFEST_NAME)))?;
        let mut output = render_summary(&dir, &manifest);
        rotation.exempt_unless_replaced_by(&manifest);
        for deleted in rotation.retain(count)? {
            output.line(&format!("deleted {}", deleted.display()));
        }
        Ok(output)
    }

    async fn write(&self, client: &Client, dir: &Path, prefix: Vec<u8>) -> Result<Manifest, CliError> {
        let parts = client.list(prefix.clone()).strict().split(PARTS).await?;
        let write = |part| write_part(client.clone(), part, BackupWriter::new(dir, TARGET_FILE_BYTES));
        let written = run_concurrently(self.jobs, parts.into_iter().map(write)).await?;
        let highest = written.iter().map(|(_, revision)| *revision).max().unwrap_or(0);
        let mut manifest = Manifest::new(prefix, written.into_iter().flat_map(|(files, _)| files).collect());
        if revisions::apply_to(&manifest.prefix) {
            manifest.revision_floor = Some(revisions::floor(client, highest).await?);
        }
        manifest.write(dir).await?;
        Ok(manifest)
    }
}

impl Restore {
    async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let requested =
            format::parse_prefix_option(self.prefix.as_deref(), self.hex, "leave it out to restore all keys")?;
        let manifest = Manifest::verify(&self.dir)?;
        let prefix = manifest.intersect_prefix(requested)?;
        if let Some(floor) = manifest.revision_floor
            && revisions::apply_to(&prefix)
        {
            revisions::wait_until_above(&client, floor).await?;
        }
        if !self.keep && !self.yes && client.list(prefix.clone()).next_page().await?.is_some() {
            let warning = "The cluster has keys already. If the backup has the same keys, their values are replaced by \
                        those in the backup. To skip such keys, use --keep.";
            confirm(warning, false)?;
        }
        let loader = || Loader::new(client.clone(), prefix.clone(), self.keep);
        let load = |file: &BackupFile| load_file(loader(), self.dir.join(&file.name));
        let loaded = run_concurrently(self.jobs, manifest.files.iter().map(load)).await;
        let loaded = loaded.map_err(|error| error.with_hint("The restore is incomplete: run it again for the rest"))?;
        let total = loaded.into_iter().fold(LoadStats::default(), LoadStats::merge);
        total.check()?;
        Ok(CommandResult { output: CommandOutput::from(format!("{total}\n")), ..CommandResult::default() })
    }
}

/// Saves a hash range, and returns its files and its highest revision.
async fn write_part(
    client: Client,
    part: Listing,
    mut files: BackupWriter,
) -> Result<(Vec<BackupFile>, u64), CliError> {
    let mut highest = 0;
    let mut entries = Entries::open(&client, part).await?;
    while let Some(batch) = entries.next().await? {
        for entry in &batch {
            highest = highest.max(entry.revision());
            files.write(entry).await?;
        }
    }
    Ok((files.finish().await?, highest))
}

async fn load_file(mut loader: Loader, path: PathBuf) -> Result<LoadStats, CliError> {
    let file = directory::open(&path).map_err(CliError::for_path(&path))?;
    loader.load(file).await.map_err(|error| error.message).map_err(CliError::for_path(&path))?;
    Ok(loader.stats)
}

/// Runs at most `jobs` tasks at a time. The first error cancels the others.
async fn run_concurrently<T: Send + 'static>(
    jobs: usize,
    tasks: impl Iterator<Item = impl Future<Output = Result<T, CliError>> + Send + 'static>,
) -> Result<Vec<T>, CliError> {
    let mut running = JoinSet::new();
    let mut results = vec![];
    for task in tasks.map(Box::pin) {
        if running.len() >= jobs.max(1) {
            results.extend(running.join_next().await.transpose()?.transpose()?);
        }
        running.spawn(task);
    }
    while let Some(result) = running.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

fn render_summary(dir: &Path, manifest: &Manifest) -> CommandOutput {
    let keys = manifest.keys;
    let files = manifest.files.len();
    let bytes = format::bytes(manifest.bytes());
    let scope = match &manifest.prefix[..] {
        [] => String::new(),
        prefix => format!(" that begin with \"{}\"", escape(prefix)),
    };
    CommandOutput::from(format!("{} is complete: {keys} keys{scope} in {files} files, {bytes}\n", dir.display()))
}
