//! `sloop load`.
//!
//! After a load, each key in the dump has exactly the dump's unexpired values, and is absent if there are none. Other
//! keys are untouched. Each key changes in one step, and keys that already match are skipped, so an interrupted load
//! can simply be repeated. Concurrent writes by other clients survive as siblings. A linearizable key is written by
//! compare-and-set, and gets a new revision.
//!
//! A cursor is saved only after all keys before it have been written, so a load that is killed never skips a change.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, mem};

use argh::FromArgs;
use serde_json::json;
use sloop_client::{Client, Key, ServerError};
use sloop_wire::ring::Ring;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cursor_file::CursorFile;
use super::dump_format::{Line, SavedValue};
use super::dump_reader::{BackgroundReader, DumpReader};
use super::load_key::{Effect, have_versions, load_key};
use super::manifest::Manifest;
use super::mirror::check_target;
use super::retry::with_retries;
use super::run::{CommandResult, input, key_error, run, unmatched_prefix_note};
use super::throttle::Throttle;
use crate::command::{CliError, CommandOutput};
use crate::files::decode;
use crate::format::parse_prefix_option;
use crate::options::{ClientArgs, GlobalArgs, WithGlobalArgs};

/// Limits on the number of concurrent writes and on the total size of their values.
const MAX_IN_FLIGHT_KEYS: usize = 256;
const MAX_IN_FLIGHT_BYTES: usize = 32 * 1024 * 1024;

/// Maximum number of keys that the error about too many siblings lists.
const MAX_REPORTED_KEYS: usize = 20;

/// Minimum time between two checkpoints, each of which waits for the writes in flight and then saves the cursor.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Options of `sloop load` and `sloop backup restore`.
#[derive(FromArgs, Debug)]
pub(crate) struct LoadArgs {
    /// write only keys with this prefix
    #[argh(option)]
    prefix: Option<String>,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// skip keys that already have different values
    #[argh(switch)]
    pub(super) keep: bool,
}

impl GlobalArgs for LoadArgs {
    const NAMES: &[&str] = &["--prefix"];
    const SWITCHES: &[&str] = &["--hex", "--keep"];
}

impl LoadArgs {
    pub(super) fn prefix(&self) -> Result<Vec<u8>, CliError> {
        parse_prefix_option(self.prefix.as_deref(), self.hex, "leave it out to write all keys")
    }
}

pub(crate) type Load = WithGlobalArgs<LoadArgs, LoadCommand>;

/// Load a dump. Each key in it is set to the values listed there, but a concurrent write can survive as a sibling.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "load", help_triggers("-h", "--help"))]
pub(crate) struct LoadCommand {
    /// input file (default: standard input)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    file: Option<PathBuf>,
    /// save the cursors from `sloop changes` in this file, each after the keys before it have been written
    #[argh(option, from_str_fn(crate::options::parse_path))]
    save_cursor: Option<PathBuf>,
    /// print the number of keys as JSON
    #[argh(switch)]
    json: bool,
}

impl Load {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        run(node, async |client| self.execute(client, input(self.command.file.as_deref())?).await)
    }

    pub(super) async fn execute(
        &self,
        client: Client,
        input: impl Read + Send + 'static,
    ) -> Result<CommandResult, CliError> {
        let LoadCommand { file, save_cursor, json } = &self.command;
        if self.options.keep && save_cursor.is_some() {
            return Err(CliError::usage("--keep would skip changes for good: omit it or --save-cursor"));
        }
        let prefix = self.options.prefix()?;
        let dump = DumpReader::open(decode(input))?;
        let cursor_file =
            check_target(&client, &dump.manifest, &prefix, file.as_deref(), save_cursor.as_deref()).await?;
        let mut loader = Loader::new(client, if self.options.keep { Keep::Values } else { Keep::Nothing }, None);
        let is_feed = dump.manifest.route.is_some();
        let lines = BackgroundReader::spawn(dump)?;
        let result = loader.write_lines(lines, &prefix, cursor_file).await;
        let result = loader.finish(result).await;
        let loaded = loader.stats;
        let manifest = result.map_err(|CliError { message, code }| {
            let error = CliError { message: format!("{message} ({} keys were loaded)", loaded.keys), code };
            error.with_hint("Writes that were in flight may still take effect")
        })?;
        loaded.check()?;
        let mut notes = Vec::from_iter(manifest.quorum_note());
        if !is_feed {
            notes.extend(unmatched_prefix_note(&prefix, loaded.keys));
        }
        let mut output = CommandOutput::default();
        if *json {
            let LoadStats { keys, written, replaced, deleted, expired, .. } = loaded;
            output = CommandOutput::json(&json!({
                "keys": keys, "written": written, "replaced": replaced, "deleted": deleted, "expiredValues": expired
            }));
        } else {
            notes.push(loaded.to_string());
        }
        Ok(CommandResult { output, notes, error: manifest.skipped_error() })
    }
}

/// Which keys of the cluster a load leaves alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keep {
    Nothing,
    /// Those that have a value.
    Values,
    /// Those that have a value, or a tombstone on a replica. The ring is the cluster's.
    Writes(Ring),
}

/// The result of a load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LoadStats {
    pub(super) keys: u64,
    pub(super) written: u64,
    /// How many of the written keys had other values, and how many have none now.
    pub(super) replaced: u64,
    pub(super) deleted: u64,
    /// Number of values that were skipped because they had expired.
    expired: u64,
    /// Number of keys that had such values.
    pub(super) expired_keys: u64,
    /// Keys that exceed a limit, each with the reason. Concurrent writes on different nodes can push a key over one.
    oversized_keys: Vec<String>,
}

impl LoadStats {
    fn refuse(&mut self, key: &Key, reason: &str) {
        self.keys += 1;
        self.oversized_keys.push(format!("\nkey {key}: {reason}"));
    }

    /// Fails if some keys could not be written.
    pub(super) fn check(&self) -> Result<(), CliError> {
        if self.oversized_keys.is_empty() {
            return Ok(());
        }
        let named = &self.oversized_keys[..self.oversized_keys.len().min(MAX_REPORTED_KEYS)];
        let more = match self.oversized_keys.len() - named.len() {
            0 => String::new(),
            more => format!("\nand {more} more"),
        };
        Err(CliError::failure(format!("{self}. These keys were not loaded:{}{more}", named.concat())))
    }
}

impl fmt::Display for LoadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LoadStats { keys, written, replaced, deleted, expired, .. } = self;
        write!(f, "{keys} keys: {written} written, {} unchanged", keys - written)?;
        if *replaced > 0 {
            write!(f, "; {replaced} had other values, which were replaced")?;
        }
        if *deleted > 0 {
            write!(f, "; {deleted} were deleted")?;
        }
        if *expired > 0 {
            write!(f, "; {expired} values were left out, because they have expired")?;
        }
        Ok(())
    }
}

/// Writes the keys of a dump concurrently.
pub(super) struct Loader {
    client: Client,
    throttle: Throttle,
    keep: Keep,
    pub(super) stats: LoadStats,
    writes: JoinSet<(Key, sloop_client::Result<(Effect, u64)>)>,
    /// The keys that are being written, with the total size of their values.
    in_flight: BTreeMap<Key, usize>,
    /// Whether to expect that a key is absent if the last one was, which saves the read of a linearizable key.
    pub(super) expects_new_keys: bool,
    was_created: bool,
}

impl Loader {
    pub(super) fn new(client: Client, keep: Keep, rate: Option<u64>) -> Loader {
        Loader {
            client,
            throttle: Throttle::new(rate),
            keep,
            stats: LoadStats::default(),
            writes: JoinSet::new(),
            in_flight: BTreeMap::new(),
            expects_new_keys: false,
            was_created: false,
        }
    }

    /// Writes the wanted keys of a dump. When it returns, even with an error, no write is in flight.
    pub(super) async fn load(
        &mut self,
        dump: &mut DumpReader<impl Read>,
        is_wanted: impl FnMut(&Key) -> bool,
    ) -> Result<(), CliError> {
        let result = self.write_all(dump, is_wanted).await;
        self.finish(result).await
    }

    /// Deletes keys, after the user has agreed to a [`Deletion`](super::deletion::Deletion). The node logs their common
    /// prefix. When it returns, no write is in flight.
    pub(super) async fn prune(&mut self, prefix: &[u8], keys: Vec<Key>) -> Result<(), CliError> {
        let result = async {
            if !keys.is_empty() {
                self.client.announce_delete(prefix).await?;
            }
            for key in keys {
                self.throttle.admit(&key, &[]).await;
                self.write(key, vec![]).await?;
            }
            Ok(())
        };
        let result = Box::pin(result).await;
        self.finish(result).await
    }

    /// Waits for the writes in flight. Returns `result`, unless it is a success and one of them fails.
    pub(super) async fn finish<T>(&mut self, mut result: Result<T, CliError>) -> Result<T, CliError> {
        while !self.writes.is_empty() {
            let finished = self.finish_one().await;
            result = result.and_then(|value| finished.map(|()| value));
        }
        result
    }

    /// Writes the keys with this prefix as they arrive, and saves the cursors between them. Returns the final manifest.
    async fn write_lines(
        &mut self,
        mut lines: BackgroundReader,
        prefix: &[u8],
        mut cursor_file: Option<CursorFile>,
    ) -> Result<Manifest, CliError> {
        let mut cursor = None;
        let mut due = Instant::now();
        let end = loop {
            if cursor.is_some() && Instant::now() >= due {
                self.checkpoint(cursor.take(), &mut cursor_file).await?;
                due = Instant::now() + CHECKPOINT_INTERVAL;
            }
            let line = tokio::select! {
                line = lines.next() => line,
                () = sleep_until(due), if cursor.is_some() => continue,
            };
            match line {
                Ok(Line::Key(key, values)) if key.as_bytes().starts_with(prefix) => self.write(key, values).await?,
                Ok(Line::Key(..) | Line::Header(_)) => {}
                Ok(Line::Cursor(next)) => cursor = Some(next),
                Ok(Line::Trailer { manifest, .. }) => break Ok(manifest),
                Err(error) => break Err(error),
            }
        };
        // The last cursor is valid even if the input was cut off after it.
        self.checkpoint(cursor, &mut cursor_file).await?;
        end
    }

    async fn checkpoint(&mut self, cursor: Option<String>, file: &mut Option<CursorFile>) -> Result<(), CliError> {
        self.finish(Ok(())).await?;
        if let (Some(cursor), Some(file)) = (cursor, file) {
            self.stats.check()?;
            file.save(cursor)?;
        }
        Ok(())
    }

    async fn write_all(
        &mut self,
        dump: &mut DumpReader<impl Read>,
        mut is_wanted: impl FnMut(&Key) -> bool,
    ) -> Result<(), CliError> {
        let (mut batch, mut bytes) = (vec![], 0);
        while let Some((key, values)) = dump.next_key()? {
            if !is_wanted(&key) {
                continue;
            }
            self.throttle.admit(&key, &values).await;
            if !matches!(self.keep, Keep::Writes(_)) {
                self.write(key, values).await?;
                continue;
            }
            bytes += values.iter().map(SavedValue::bytes).sum::<usize>();
            batch.push((key, values));
            if batch.len() == MAX_IN_FLIGHT_KEYS || bytes >= MAX_IN_FLIGHT_BYTES {
                self.write_unwritten(mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        self.write_unwritten(batch).await
    }

    /// Writes those keys of which no replica has a version. Asking the replicas takes new connections, which the keys
    /// of a partition share.
    async fn write_unwritten(&mut self, mut batch: Vec<(Key, Vec<SavedValue>)>) -> Result<(), CliError> {
        let Keep::Writes(ring) = self.keep else { return Ok(()) };
        batch.sort_by_key(|(key, _)| ring.partition(key));
        for part in batch.chunk_by_mut(|left, right| ring.partition(&left.0) == ring.partition(&right.0)) {
            let keys = Vec::from_iter(part.iter().map(|(key, _)| key.clone()));
            let written = Box::pin(with_retries(|| have_versions(&self.client, &keys))).await?;
            for ((key, values), is_written) in part.iter_mut().zip(written) {
                if is_written {
                    self.stats.keys += 1;
                } else {
                    self.write(key.clone(), mem::take(values)).await?;
                }
            }
        }
        Ok(())
    }

    /// Starts to write a key once the concurrency limits allow it.
    pub(super) async fn write(&mut self, key: Key, values: Vec<SavedValue>) -> Result<(), CliError> {
        if let Err(reason) = SavedValue::validate_all(&key, &values) {
            self.stats.refuse(&key, &reason);
            return Ok(());
        }
        while self.in_flight.len() >= MAX_IN_FLIGHT_KEYS
            || self.in_flight.values().sum::<usize>() >= MAX_IN_FLIGHT_BYTES
            || self.in_flight.contains_key(&key)
        {
            self.finish_one().await?;
        }
        self.in_flight.insert(key.clone(), values.iter().map(SavedValue::bytes).sum());
        let client = self.client.clone();
        let keep = self.keep != Keep::Nothing;
        let is_likely_absent = self.expects_new_keys && self.was_created;
        self.writes.spawn(async move {
            let loaded = Box::pin(load_key(&client, &key, values, keep, is_likely_absent)).await;
            (key, loaded)
        });
        Ok(())
    }

    async fn finish_one(&mut self) -> Result<(), CliError> {
        let Some(done) = self.writes.join_next().await else { return Ok(()) };
        let (key, written) = done?;
        self.in_flight.remove(&key);
        match written {
            Ok((effect, expired)) => {
                self.stats.expired += expired;
                self.stats.expired_keys += u64::from(expired > 0);
                self.was_created = effect == Effect::Created;
                self.stats.keys += 1;
                self.stats.written += u64::from(effect != Effect::Unchanged);
                self.stats.replaced += u64::from(effect == Effect::Replaced);
                self.stats.deleted += u64::from(effect == Effect::Deleted);
                Ok(())
            }
            Err(sloop_client::Error::Server(ServerError::VersionLimit(_))) => {
                self.stats.refuse(&key, "only a token with the admin permission may restore that many values");
                Ok(())
            }
            Err(error @ sloop_client::Error::Server(ServerError::ReplyTooLarge { .. })) => Err(key_error(&key, &error)),
            Err(error) => Err(CliError::failure(format!("key {key}: {}", CliError::from(error).message))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lists_first_oversized_keys() {
        let loaded = |count: u32| {
            let oversized_keys = (0..count).map(|key| format!("\nk{key}")).collect();
            LoadStats { keys: 30, written: 30, oversized_keys, ..LoadStats::default() }
        };
        assert!(loaded(0).check().is_ok());
        let message = |count| loaded(count).check().unwrap_err().message;
        assert!(message(2).ends_with("not loaded:\nk0\nk1"), "{}", message(2));
        assert!(message(23).ends_with("\nk19\nand 3 more"), "{}", message(23));
    }
}
