//! `sloop backup`.
//!
//! A backup is a listing of the cluster with all values, and a restore is ordinary writes. So neither depends on the
//! number of nodes. The files are dumps: `sloop load` reads each of them.

mod directory;
mod files;
mod manifest;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use argh::FromArgs;
use sloop_client::{Client, Listing};
use tokio::task::JoinSet;

use self::files::BackupWriter;
use self::manifest::{BackupFile, Manifest};
use super::entries::Entries;
use super::load::{LoadStats, Loader};
use super::run::{CommandResult, run};
use crate::command::{CliError, CommandOutput, confirm};
use crate::format;
use crate::options::{ClientArgs, WithGlobalArgs};
use crate::terminal::escape;

/// Parts of the keys that tasks read. Each part has whole files, because it has whole digits of hashes.
const PARTS: usize = 16;

/// A file with this many bytes is full. So a file is at most one line longer.
const TARGET_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// Back up all keys of a cluster, and restore them into any cluster.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "backup")]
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

/// Write all keys of the cluster to files.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "create")]
struct Create {
    /// new or empty directory for the backup
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
    /// back up only keys that begin with this text
    #[argh(option)]
    prefix: Option<String>,
    /// the prefix is in hexadecimal digits
    #[argh(switch)]
    hex: bool,
    /// how many parts of the keys to read at the same time, up to 16 (4)
    #[argh(option, default = "4")]
    jobs: usize,
}

/// Check that a backup is complete and undamaged.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "verify")]
struct Verify {
    /// directory of the backup
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
}

/// Write the keys of a backup to a running cluster. Each key then has exactly the values in the backup. Other keys do
/// not change.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "restore")]
struct Restore {
    /// directory of the backup
    #[argh(positional, from_str_fn(parse_directory))]
    dir: PathBuf,
    /// restore only keys that begin with this text
    #[argh(option)]
    prefix: Option<String>,
    /// the prefix is in hexadecimal digits
    #[argh(switch)]
    hex: bool,
    /// skip keys that have other values
    #[argh(switch)]
    keep: bool,
    /// replace the values of existing keys without asking
    #[argh(switch)]
    yes: bool,
    /// how many files to load at the same time (4)
    #[argh(option, default = "4")]
    jobs: usize,
}

/// Parses the directory of a backup. An empty argument would mean the working directory.
fn parse_directory(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("it is empty: name the directory of the backup".to_owned()) } else { Ok(text.into()) }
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
        let prefix = format::required_prefix(self.prefix.as_deref(), self.hex, "leave it out to back up all keys")?;
        directory::create_empty(&self.dir)?;
        let manifest = self.write(&client, prefix).await.map_err(|failed| {
            failed.with_hint(format!("The backup is incomplete: empty {}, and run this again", self.dir.display()))
        })?;
        Ok(CommandResult { output: render_summary(&self.dir, &manifest), ..CommandResult::default() })
    }

    async fn write(&self, client: &Client, prefix: Vec<u8>) -> Result<Manifest, CliError> {
        let parts = client.list(prefix.clone()).split(PARTS).await?;
        let write = |part| write_part(client.clone(), part, BackupWriter::new(&self.dir, TARGET_FILE_BYTES));
        let files = run_concurrently(self.jobs, parts.into_iter().map(write)).await?;
        let manifest = Manifest::new(prefix, files.concat());
        manifest.write(&self.dir).await?;
        Ok(manifest)
    }
}

impl Restore {
    async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let wanted = format::required_prefix(self.prefix.as_deref(), self.hex, "leave it out to restore all keys")?;
        let manifest = Manifest::verify(&self.dir)?;
        let prefix = manifest.intersect_prefix(wanted)?;
        if !self.keep && !self.yes && client.list(prefix.clone()).next_page().await?.is_some() {
            let what = "The cluster has keys already. If the backup has the same keys, their values are replaced by \
                        those in the backup. To skip such keys, use --keep.";
            confirm(what, false)?;
        }
        let loader = || Loader::new(client.clone(), prefix.clone(), self.keep);
        let load = |file: &BackupFile| load_file(loader(), self.dir.join(&file.name));
        let loaded = run_concurrently(self.jobs, manifest.files.iter().map(load)).await;
        let loaded =
            loaded.map_err(|failed| failed.with_hint("The restore is incomplete: run it again for the rest"))?;
        let total = loaded.into_iter().fold(LoadStats::default(), LoadStats::merge);
        total.check()?;
        Ok(CommandResult { output: CommandOutput::from(format!("{total}\n")), ..CommandResult::default() })
    }
}

async fn write_part(client: Client, part: Listing, mut files: BackupWriter) -> Result<Vec<BackupFile>, CliError> {
    let mut entries = Entries::new(&client, part);
    while let Some(some) = entries.next().await? {
        for entry in &some {
            files.write(entry).await?;
        }
    }
    files.finish().await
}

async fn load_file(mut loader: Loader, path: PathBuf) -> Result<LoadStats, CliError> {
    let file = directory::open(&path).map_err(CliError::for_path(&path))?;
    loader.load(file).await.map_err(|failed| failed.message).map_err(CliError::for_path(&path))?;
    Ok(loader.stats)
}

/// Runs tasks, at most `jobs` of them at the same time. After an error, the others are cancelled.
async fn run_concurrently<T: Send + 'static>(
    jobs: usize,
    tasks: impl Iterator<Item = impl Future<Output = Result<T, CliError>> + Send + 'static>,
) -> Result<Vec<T>, CliError> {
    let (mut running, mut results) = (JoinSet::new(), vec![]);
    for task in tasks {
        if jobs.max(1) <= running.len() {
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
    let (keys, files, bytes) = (manifest.keys, manifest.files.len(), format::bytes(manifest.bytes()));
    let scope = match &manifest.prefix[..] {
        [] => String::new(),
        prefix => format!(" that begin with \"{}\"", escape(prefix)),
    };
    CommandOutput::from(format!("{} is complete: {keys} keys{scope} in {files} files, {bytes}\n", dir.display()))
}
