//! `sloop put`, `sloop del`.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use base64::Engine as _;
use serde_json::{Value as Json, json};
use sloop_client::{Client, Entry, Error, Key, Operation, ServerError, Value, WriteMode, WriteResult};
use sloop_control::http::fields::FieldValues;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::context_revision;
use sloop_wire::quorum::{LOCAL_QUORUM, parse_quorum};
use sloop_wire::types::Dot;
use tokio::task::JoinSet;

use super::deletion::Deletion;
use super::key_set::KeySet;
use super::run::{CommandResult, input, key_error, revision_fields, write_error};
use crate::command::CliError;
use crate::format::{BASE64, context, field_line, key, key_fields, merge_json, parse_prefix_option, quorum_fields};
use crate::options;
use crate::terminal::escape;

/// How long a put waits for all replicas to say whether its key has expired.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of keys that are deleted concurrently, and so share their messages and group commits.
const DELETE_BATCH_KEYS: usize = 256;

/// Number of keys that are read concurrently. Their values may be large.
const READ_BATCH_KEYS: usize = 64;

/// Write a value to a key. This replaces all of its current values or, with --context, only those that you have read.
/// For a linearizable key, print its new revision.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "put", help_triggers("-h", "--help"))]
pub(crate) struct Put {
    /// the key
    #[argh(positional)]
    key: String,
    /// the value; put -- before it if it starts with a dash
    #[argh(positional)]
    value: Option<String>,
    /// read the value from this file, or - for standard input
    #[argh(option, from_str_fn(crate::options::parse_path))]
    file: Option<PathBuf>,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// replace only the values covered by this context from `sloop get --context`; `none` adds a sibling
    #[argh(option)]
    context: Option<String>,
    /// time to live, such as 30m, or `never` (default: the key's expiry if a context or revision is given, else never)
    #[argh(option)]
    ttl: Option<String>,
    /// write only if the linearizable key has no value
    #[argh(switch)]
    if_absent: bool,
    /// write only if the linearizable key has a value
    #[argh(switch)]
    if_present: bool,
    /// with --if-absent, wait until the linearizable key has no value, for up to --deadline (at most 60s)
    #[argh(switch)]
    wait: bool,
    /// write only if the linearizable key has this revision, from `sloop get --revision`; 0 means no value
    #[argh(option)]
    if_revision: Option<u64>,
    /// write only if the linearizable key has not changed since `sloop get --context` printed this context
    #[argh(option)]
    if_unchanged: Option<String>,
    /// number of replicas to wait for, or `local` (default: the cluster's W)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// print what was written and replaced as JSON
    #[argh(switch)]
    json: bool,
}

impl Put {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let mode = match write_mode(self.context, self.if_unchanged, self.if_revision, self.if_absent, self.if_present)?
        {
            WriteMode::Absent if self.wait => WriteMode::WaitUntilAbsent,
            _ if self.wait => return Err(CliError::usage("--wait needs --if-absent")),
            mode => mode,
        };
        let has_read = matches!(mode, WriteMode::Context(_) | WriteMode::Unchanged(_) | WriteMode::Revision(1..));
        let mut put = client.put(&key, value(self.value, self.file.as_deref())?).context(mode);
        match self.ttl.as_deref() {
            Some("never") => {}
            Some(ttl) => put = put.ttl(options::parse_duration_arg("--ttl", ttl)?),
            None if has_read => {
                let advice =
                    "Nothing was written. The put first reads the key to keep its expiry, unless you set --ttl";
                let entry = client.get(&key).await.map_err(|error| CliError::from(error).with_hint(advice))?;
                if let Some(expires_at) = entry.expires_at() {
                    put = put.expires_at(expires_at);
                } else if entry.is_absent() && !key.is_linearizable() && has_expired(&client, &key).await {
                    return Err(CliError::negative(
                        "the key has expired, so nothing was written: to create it again, pass --ttl, or --ttl never",
                    ));
                }
            }
            None => {}
        }
        write(&client, &key, false, put.quorum(self.quorum.unwrap_or(0)), self.json).await
    }
}

/// Returns whether a replica of an absent key still has a version with an expiry.
async fn has_expired(client: &Client, key: &Key) -> bool {
    let lists = match tokio::time::timeout(REPLICA_TIMEOUT, client.replica_states(key)).await {
        Ok(Ok(states)) => states.into_iter().map(|state| state.versions).collect(),
        _ => vec![client.local_versions(key).await],
    };
    let mut versions = lists.iter().flatten().flat_map(|list| &list.versions);
    versions.any(|version| version.field.is_none() && version.expires_at.is_some())
}

fn value(text: Option<String>, file: Option<&Path>) -> Result<Value, CliError> {
    let bytes = match (text, file) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(path)) => {
            let mut bytes = Vec::new();
            // Reading one byte beyond the limit is enough to detect an oversized value.
            let mut reader = input(file)?.take(MAX_VALUE_BYTES as u64 + 1);
            reader.read_to_end(&mut bytes).map_err(CliError::for_path(path))?;
            bytes
        }
        (None, None) => {
            return Err(CliError::usage(
                "the value is missing: put KEY VALUE, or put KEY --file FILE (- for standard input)",
            ));
        }
        (Some(_), Some(_)) => return Err(CliError::usage("pass a value or --file, not both")),
    };
    Value::new(bytes).map_err(CliError::failure)
}

/// Derives the write mode from the command-line options.
pub(super) fn write_mode(
    context_arg: Option<String>,
    if_unchanged: Option<String>,
    if_revision: Option<u64>,
    if_absent: bool,
    if_present: bool,
) -> Result<WriteMode, CliError> {
    match (context_arg.as_deref(), if_unchanged.as_deref(), if_revision, if_absent, if_present) {
        (None, None, None, false, false) => Ok(WriteMode::Blind),
        (None, None, None, false, true) => Ok(WriteMode::Present),
        (None, None, None, true, false) => Ok(WriteMode::Absent),
        (None, None, Some(revision), false, false) => Ok(WriteMode::Revision(revision)),
        (None, Some(text), None, false, false) => context("--if-unchanged", text).map(WriteMode::Unchanged),
        (Some("none"), None, None, false, false) => Ok(WriteMode::Sibling),
        (Some(text), None, None, false, false) => context("--context", text).map(WriteMode::Context),
        _ => Err(CliError::usage("pass only one of --context and the options that start with --if")),
    }
}

/// Executes a write and reports what it replaced.
pub(super) async fn write(
    client: &Client,
    key: &Key,
    tombstone: bool,
    write: Operation<WriteResult>,
    is_json: bool,
) -> Result<CommandResult, CliError> {
    let written = match write.await {
        Ok(written) => written,
        Err(error) => return Err(write_error(client, error).await),
    };
    let replaced = written.superseded.len();
    if is_json {
        return Ok(CommandResult::json(&written_json(key, tombstone, &written)));
    }
    let mut result = CommandResult::default();
    if key.is_linearizable() && !tombstone {
        result.output.line(&written.revision().to_string());
    }
    if !written.counts.is_empty() {
        // Scripts parse the revision, so the counts go to standard error.
        let counts = written.counts.iter().map(|(name, count)| field_line(name, count.to_string().as_bytes()));
        result.notes.push(format!("counts: {}", Vec::from_iter(counts).join(", ")));
    }
    if replaced > 1 {
        result.notes.push(format!("replaced {replaced} values from concurrent writes"));
    }
    if written.incomplete {
        result.notes.push("the write was sent more than once, and may have been applied twice".to_owned());
    }
    if written.quorum.degraded {
        result.notes.push("the write was degraded, so earlier values may remain as siblings".to_owned());
    }
    Ok(result)
}

fn written_json(key: &Key, tombstone: bool, written: &WriteResult) -> Json {
    let fields = json!({
        "ok": true,
        "tombstone": tombstone,
        "lwwMillis": written.written_at.0,
        "expiresAtMillis": written.expires_at.map(|expires_at| expires_at.0),
        "dot": (written.dot != Dot::NONE).then(|| written.dot.to_string()),
        "superseded": written.superseded.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "deduplicated": written.deduplicated,
        "incomplete": written.incomplete,
        "context": BASE64.encode(&written.context),
        "level": quorum_fields(written.quorum),
    });
    let fields = merge_json(fields, FieldValues::of_counts(written).map_or(json!({}), |counts| json!(counts)));
    merge_json(merge_json(fields, key_fields(key)), revision_fields(context_revision(&written.context)))
}

/// Delete a key, or all keys with a prefix. With --context, delete only the values that you have read.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "del", help_triggers("-h", "--help"))]
pub(crate) struct Del {
    /// the key
    #[argh(positional)]
    key: Option<String>,
    /// delete all keys with this prefix; concurrent writes survive
    #[argh(option)]
    prefix: Option<String>,
    /// delete every key in the cluster
    #[argh(switch)]
    all: bool,
    /// interpret the key or prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// delete only the values covered by this context from `sloop get --context`
    #[argh(option)]
    context: Option<String>,
    /// delete only if the linearizable key has this revision, from `sloop get --revision`; 0 means no value
    #[argh(option)]
    if_revision: Option<u64>,
    /// delete only if the linearizable key has not changed since `sloop get --context` printed this context
    #[argh(option)]
    if_unchanged: Option<String>,
    /// number of replicas to wait for, or `local` (default: the cluster's W)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// do not ask for confirmation with --prefix or --all
    #[argh(switch)]
    yes: bool,
    /// print what was written and replaced as JSON
    #[argh(switch)]
    json: bool,
}

impl Del {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        match (&self.key, self.prefix.as_deref(), self.all) {
            (Some(name), None, false) => {
                let key = key(name, self.hex)?;
                let mode = write_mode(self.context, self.if_unchanged, self.if_revision, false, false)?;
                let delete = client.delete(&key).context(mode);
                write(&client, &key, true, delete.quorum(self.quorum.unwrap_or(0)), self.json).await
            }
            (None, prefix @ Some(_), false) | (None, prefix @ None, true) => {
                if self.context.is_some() || self.if_unchanged.is_some() || self.if_revision.is_some() {
                    return Err(CliError::usage(
                        "a context or revision belongs to one key: it cannot be used with --prefix or --all",
                    ));
                }
                self.delete_all(&client, parse_prefix_option(prefix, self.hex, "use --all to delete all keys")?).await
            }
            _ => Err(CliError::usage("pass exactly one of a key, --prefix and --all")),
        }
    }

    /// Returns the quorum for finding the keys to delete. A number in `--quorum` is a W, and does not apply.
    fn read_quorum(&self) -> u8 {
        if self.quorum == Some(LOCAL_QUORUM) { LOCAL_QUORUM } else { 0 }
    }

    async fn delete_all(&self, client: &Client, prefix: Vec<u8>) -> Result<CommandResult, CliError> {
        let confirmed = if self.yes { None } else { Some(self.ask(client, &prefix).await?) };
        client.announce_delete(&prefix).await?;
        let mut deleted = 0;
        if let Err(error) = self.delete_listed(client, prefix, confirmed.as_ref(), &mut deleted).await {
            let advice =
                format!("{deleted} keys were deleted, and more deletes may still take effect. Run the command again");
            return Err(error.with_hint(advice));
        }
        if self.json {
            return Ok(CommandResult::json(&json!({ "keys": deleted })));
        }
        Ok(CommandResult { notes: vec![format!("{deleted} keys were deleted")], ..CommandResult::default() })
    }

    /// Counts the keys with this prefix, and returns them if the user agrees to their deletion.
    async fn ask(&self, client: &Client, prefix: &[u8]) -> Result<KeySet, CliError> {
        let mut found = KeySet::default();
        let mut listing = client.list(prefix.to_vec()).quorum(self.read_quorum());
        while let Some(page) = listing.next_page().await? {
            for key in page {
                found.insert(key);
            }
        }
        let mut deletion = Deletion::default();
        if self.all {
            deletion.add(found.len(), "in total, which is every key of the cluster");
        } else {
            deletion.add(found.len(), format_args!("that begin with \"{}\"", escape(prefix)));
        }
        deletion.confirm(false)?;
        Ok(found)
    }

    /// Deletes the keys with this prefix. If the user has `confirmed` some, those that were created since survive.
    async fn delete_listed(
        &self,
        client: &Client,
        prefix: Vec<u8>,
        confirmed: Option<&KeySet>,
        deleted: &mut u64,
    ) -> Result<(), CliError> {
        let mut listing = client.list(prefix).strict().quorum(self.read_quorum());
        while let Some(mut page) = listing.next_entries().await? {
            page.retain(|(key, _)| confirmed.is_none_or(|confirmed| confirmed.contains(key)));
            for keys in page.chunks(DELETE_BATCH_KEYS) {
                self.delete_batch(client, keys, deleted).await?;
            }
        }
        Ok(())
    }

    /// Reads the keys that were listed without their values, and deletes exactly the values that have been read.
    async fn delete_batch(
        &self,
        client: &Client,
        keys: &[(Key, Option<Entry>)],
        deleted: &mut u64,
    ) -> Result<(), CliError> {
        let delete = |entry: &Entry| {
            let quorum = self.quorum.filter(|_| !entry.key().is_linearizable()).unwrap_or(0);
            (!entry.is_absent()).then(|| client.delete(entry.key()).context(entry).quorum(quorum))
        };
        let mut deletes = Vec::from_iter(keys.iter().filter_map(|(_, entry)| delete(entry.as_ref()?)));
        let unread = Vec::from_iter(keys.iter().filter(|(_, entry)| entry.is_none()).map(|(key, _)| key));
        for unread in unread.chunks(READ_BATCH_KEYS) {
            for (key, entry) in unread.iter().zip(client.get_many_with_quorum(unread, self.read_quorum()).await) {
                deletes.extend(delete(&entry.map_err(|error| key_error(key, &error))?));
            }
        }
        let results = JoinSet::from_iter(deletes.into_iter().map(IntoFuture::into_future)).join_all().await;
        *deleted += results.iter().filter(|result| result.is_ok()).count() as u64;
        // A linearizable key that has changed since the read keeps its new value, like an ordinary one.
        let is_failure = |error: &Error| !matches!(error, Error::Server(ServerError::PreconditionFailed { .. }));
        results.into_iter().filter_map(Result::err).find(is_failure).map_or(Ok(()), |error| Err(error.into()))
    }
}
