//! `sloop backup restore`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;

use argh::FromArgs;
use sloop_client::{Client, Key};
use sloop_wire::ring::Ring;

use super::chain::Chain;
use super::{chain, file, revisions};
use crate::command::{CliError, CommandOutput, print_stderr};
use crate::config::parse_rate;
use crate::data::deletion::Deletion;
use crate::data::dump_format::fields_expire_at;
use crate::data::dump_reader::DumpReader;
use crate::data::key_set::{KeySet, cluster_time, find_keys, live_keys};
use crate::data::load::{Keep, LoadArgs, Loader};
use crate::data::manifest::Manifest;
use crate::data::partitions::Partitions;
use crate::data::retry::with_retries;
use crate::data::run::{CommandResult, unmatched_prefix_note};
use crate::options::{WithGlobalArgs, parse_path};

const EXTRA: &str = "that the backup does not have";

pub(super) type Restore = WithGlobalArgs<LoadArgs, RestoreCommand>;

/// Restore a backup into a running cluster. Each key in the backup is set to its saved values in one step, but a
/// concurrent write can survive as a sibling.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "restore", help_triggers("-h", "--help"))]
pub(super) struct RestoreCommand {
    /// backup file, or - for standard input
    #[argh(positional, from_str_fn(parse_path))]
    path: PathBuf,
    /// also delete the keys that the backup does not have, within its prefix and --prefix
    #[argh(switch)]
    prune: bool,
    /// overwrite and delete existing keys without asking for confirmation
    #[argh(switch)]
    yes: bool,
    /// fill only these lost partitions, such as 3,7,10-12, and skip keys that were written or deleted since
    #[argh(option)]
    partitions: Option<Partitions>,
    /// maximum size of keys and values per second, before compression, such as 20MiB (default: no limit)
    #[argh(option, from_str_fn(parse_rate))]
    rate: Option<u64>,
}

impl Restore {
    pub(super) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        self.command.execute(&self.options, client).await
    }
}

impl RestoreCommand {
    async fn execute(self, options: &LoadArgs, client: Client) -> Result<CommandResult, CliError> {
        let requested = options.prefix()?;
        let ring = self.ring(&client).await?;
        let keep = match (options.keep, &self.partitions) {
            (_, Some(_)) => Keep::Writes(ring),
            (true, None) => Keep::Values,
            (false, None) => Keep::Nothing,
        };
        if self.prune && keep != Keep::Nothing {
            return Err(CliError::usage("--prune makes the cluster equal to the backup: omit --keep and --partitions"));
        }
        let mut dump = DumpReader::open(file::open(&self.path)?)?;
        let mut chain = vec![];
        if file::is_regular(&self.path) {
            chain = chain::verify(&self.path, file::open(&self.path)?)?;
            dump.manifest = chain[chain.len() - 1].1.manifest.clone();
            dump.manifest.revision_floor = chain.iter().filter_map(|(_, link)| link.manifest.revision_floor).max();
        } else if let Some(parent) = dump.manifest.parent() {
            return Err(chain::stream_error(parent));
        }
        if let Some(note) = dump.manifest.quorum_note() {
            print_stderr(&format!("sloop: note: {note}"));
        }
        let prefix = dump.manifest.intersect_prefix(requested)?;
        let floor_passed = wait_for_floor(&client, &dump.manifest, &prefix).await;
        floor_passed.map_err(|error| error.with_hint("Nothing was restored"))?;
        self.check_is_whole(chain.first().map_or(&dump.manifest, |(_, full)| &full.manifest))?;
        let mut confirmed = None;
        if keep == Keep::Nothing && !self.yes && client.list(prefix.clone()).next_page().await?.is_some() {
            confirmed = Box::pin(self.ask(&client, &chain, &prefix)).await?;
        }
        let is_wanted = |key: &Key| {
            key.as_bytes().starts_with(&prefix)
                && self.partitions.as_ref().is_none_or(|wanted| wanted.0.contains(&ring.partition(key).0))
        };
        let mut loader = Loader::new(client.clone(), keep, self.rate);
        // Only the last value of a key is written. With --keep, an earlier one would stay.
        let last = chain::last_occurrences(&chain, is_wanted)?;
        let saved = RefCell::new(KeySet::default());
        let is_restored_from = |index: usize| {
            let (last, saved) = (&last, self.prune.then_some(&saved));
            let mut number = 0;
            move |key: &Key| {
                number += 1;
                if let Some(saved) = saved.filter(|_| is_wanted(key)) {
                    saved.borrow_mut().insert(key);
                }
                is_wanted(key) && last.get(key).is_none_or(|last| *last == (index, number))
            }
        };
        let hint = "The restore is incomplete: run it again for the rest, with another backup if this one is truncated \
                    or corrupt. Writes in flight may still take effect";
        chain.pop();
        for (i, (path, _)) in chain.iter().enumerate() {
            let mut ancestor = DumpReader::open(file::open(path)?)?;
            loader.load(&mut ancestor, is_restored_from(i)).await.map_err(|error| error.with_hint(hint))?;
        }
        loader.load(&mut dump, is_restored_from(chain.len())).await.map_err(|error| error.with_hint(hint))?;
        // A stream reveals its final floor only now.
        wait_for_floor(&client, &dump.manifest, &prefix).await?;
        if self.prune {
            self.check_is_whole(&dump.manifest)?;
            let extra = if let Some(extra) = confirmed {
                extra
            } else {
                let saved = saved.take();
                let extra = Box::pin(find_extra(&client, &prefix, &saved)).await?;
                let mut deletion = Deletion::default();
                deletion.add(extra.len(), EXTRA);
                let advice = "The keys of the backup were restored, but no others were deleted";
                deletion.confirm(self.yes).map_err(|error| error.with_hint(advice))?;
                extra
            };
            loader.prune(&prefix, extra).await.map_err(|error| error.with_hint(hint))?;
        }
        loader.stats.check()?;
        let output = CommandOutput::from(format!("{}\n", loader.stats));
        let notes = Vec::from_iter(unmatched_prefix_note(&prefix, loader.stats.keys));
        Ok(CommandResult { output, notes, error: dump.manifest.skipped_error() })
    }

    /// Asks whether to change the keys that the cluster has. Returns those that `--prune` may delete, unless the backup
    /// is a stream, which has no chain and cannot be read ahead.
    async fn ask(&self, client: &Client, chain: &Chain, prefix: &[u8]) -> Result<Option<Vec<Key>>, CliError> {
        let now = cluster_time(client).await?;
        let (mut saved, mut gone) = (KeySet::default(), BTreeSet::new());
        for (path, _) in chain {
            let mut dump = DumpReader::open(file::open(path)?)?;
            while let Some((key, values)) = dump.next_key()? {
                if !key.as_bytes().starts_with(prefix) {
                    continue;
                }
                if self.prune {
                    saved.insert(&key);
                }
                let key_expiry = fields_expire_at(&values);
                let mut expiries = values.iter().map(|it| [it.expires_at, it.field.as_ref().and(key_expiry)]);
                if expiries.all(|times| times.into_iter().flatten().any(|time| time <= now)) {
                    gone.insert(key);
                } else {
                    gone.remove(&key);
                }
            }
        }
        let mut deletion = Deletion::default();
        deletion.warn(
            "The cluster has keys already. If the backup has the same keys, their values are replaced by those in the \
             backup. To skip such keys, use --keep.",
        );
        let gone = live_keys(client, &Vec::from_iter(gone)).await?;
        deletion.add(gone.len(), "that are deleted or expired in the backup");
        let extra =
            if self.prune && !chain.is_empty() { Some(find_extra(client, prefix, &saved).await?) } else { None };
        deletion.add(extra.as_ref().map_or(0, Vec::len), EXTRA);
        deletion.confirm(false)?;
        Ok(extra)
    }

    /// Fails if `--prune` would delete keys that the backup has merely missed.
    fn check_is_whole(&self, manifest: &Manifest) -> Result<(), CliError> {
        // A backup has one of these, but a compressed dump does not say which keys it covers.
        let has_scope = manifest.revision_floor.is_some() || !manifest.prefix.is_empty();
        if self.prune && (!has_scope || manifest.quorum.is_some() || !manifest.skipped.is_empty()) {
            return Err(CliError::failure("this file may lack keys, so nothing was pruned: omit --prune"));
        }
        Ok(())
    }

    /// Returns the cluster's ring. Fails if it lacks one of the requested partitions.
    async fn ring(&self, client: &Client) -> Result<Ring, CliError> {
        let count = with_retries(|| client.info()).await?.partitions;
        if self.partitions.as_ref().is_some_and(|wanted| wanted.0.last() >= Some(&count)) {
            return Err(CliError::usage(format!("--partitions: the cluster has {count} partitions, numbered from 0")));
        }
        Ring::try_new(count).ok_or_else(|| CliError::failure(format!("the node reports {count} partitions")))
    }
}

/// Returns the keys with this prefix that the cluster has and the backup lacks. Fails if the backup has none at all.
async fn find_extra(client: &Client, prefix: &[u8], saved: &KeySet) -> Result<Vec<Key>, CliError> {
    let extra = find_keys(client, prefix, |key| !saved.contains(key)).await?;
    if saved.len() == 0 && !extra.is_empty() {
        let message = format!("the backup has no keys to restore, so --prune would delete all {}", extra.len());
        return Err(CliError::failure(message).with_hint("Check its name. To delete the keys, use `sloop del`"));
    }
    Ok(extra)
}

async fn wait_for_floor(client: &Client, manifest: &Manifest, prefix: &[u8]) -> Result<(), CliError> {
    match manifest.revision_floor {
        Some(floor) if revisions::apply_to(prefix) => revisions::wait_until_above(client, floor).await,
        _ => Ok(()),
    }
}
