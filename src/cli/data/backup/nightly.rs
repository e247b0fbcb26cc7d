//! `sloop backup create --retain`, which runs unattended.

use std::num::NonZeroUsize;
use std::path::Path;

use sloop_client::Client;

use super::base::Base;
use super::chain::{self, Chain};
use super::file::{self, Contents, NewFile, is_stream};
use super::rotation::Rotation;
use super::{Create, summary};
use crate::command::CliError;
use crate::data::retry::cluster_id;
use crate::data::run::CommandResult;

/// An incremental backup of at most this size never gives way to a full one.
const SMALL_BACKUP_BYTES: u64 = 64 * 1024;

/// A chain ends after as many backups as are retained, but not before a week of nightly ones.
const MIN_CHAIN_LENGTH: usize = 7;

impl Create {
    /// Adds a backup to the directory, and deletes old ones only after it has been verified.
    pub(super) async fn rotate(
        &self,
        client: &Client,
        prefix: &[u8],
        count: NonZeroUsize,
        result: &mut CommandResult,
    ) -> Result<Contents, CliError> {
        if is_stream(&self.path) {
            return Err(CliError::usage("--retain needs a directory, not standard output"));
        }
        if self.skip_unreadable {
            return Err(CliError::usage(
                "a partial backup must not replace others: omit --retain or --skip-unreadable",
            ));
        }
        let mut rotation = Rotation::open(&self.path, cluster_id(client).await?)?;
        let path = rotation.next_path().await;
        let written = match self.since.as_deref() {
            Some(since) if since.canonicalize().ok() == self.path.canonicalize().ok() => {
                match self.extend_newest(client, prefix, &rotation, count, &path).await {
                    Err(error) => {
                        let reason = error.first_line();
                        result.notes.push(format!("this is a full backup, in place of an incremental one: {reason}"));
                        self.write_verified(client, prefix, None, &path).await
                    }
                    written => written,
                }
            }
            since => self.write_verified(client, prefix, since, &path).await,
        };
        let hint = "No backup was saved, and the earlier ones are unchanged";
        // Files that are never deleted may be what has filled the disk.
        let explain = |error: CliError| rotation.notes.iter().fold(error.with_hint(hint), CliError::with_hint);
        let (new, chain) = written.map_err(explain)?;
        new.publish().map_err(CliError::for_path(&path))?;
        let contents = chain[chain.len() - 1].1.clone();
        result.output.line(&summary(&path, &contents));
        for deleted in rotation.retain(count, &chain)? {
            result.output.line(&format!("deleted {}", deleted.display()));
        }
        result.notes.append(&mut rotation.notes);
        Ok(contents)
    }

    /// Writes the changes since the directory's newest backup. Fails if its chain is long, or they have outgrown it.
    async fn extend_newest(
        &self,
        client: &Client,
        prefix: &[u8],
        rotation: &Rotation,
        count: NonZeroUsize,
        path: &Path,
    ) -> Result<(NewFile, Chain), CliError> {
        let newest = rotation.newest_with_cursor(prefix)?;
        let read_header =
            |path: &Path| Ok(Contents { keys: 0, manifest: file::read_header(file::open(path)?)?.manifest });
        let length = chain::with_ancestors(newest, read_header(newest)?, read_header)?.len();
        if length >= count.get().max(MIN_CHAIN_LENGTH) {
            return Err(CliError::failure(format!("the chain has {length} backups, none of which can be deleted")));
        }
        let (new, chain) = self.write_verified(client, prefix, Some(newest), path).await?;
        if new.file.metadata()?.len() > SMALL_BACKUP_BYTES.max(2 * chain[0].0.metadata()?.len()) {
            return Err(CliError::failure("the changes are over twice as large as the last full backup"));
        }
        Ok((new, chain))
    }

    /// Writes a backup for `path` in the directory, and reads it back. Returns it unpublished, with its whole chain.
    async fn write_verified(
        &self,
        client: &Client,
        prefix: &[u8],
        since: Option<&Path>,
        path: &Path,
    ) -> Result<(NewFile, Chain), CliError> {
        let base = since.map(|old| Base::open(old, prefix, Some(&self.path))).transpose()?;
        let mut chain = base.as_ref().map(|base| base.chain.clone()).unwrap_or_default();
        let mut new = NewFile::create(path)?;
        Box::pin(self.write(client, prefix.to_vec(), base, &new.file)).await?;
        chain.push((path.to_owned(), new.verify()?));
        Ok((new, chain))
    }
}
