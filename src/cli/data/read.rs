//! `sloop get`, `sloop siblings`.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use argh::FromArgs;
use base64::Engine as _;
use serde_json::{Value as Json, json};
use sloop_client::{Client, Entry, QuorumReport, ReplicaState, Sibling, VersionInfo};
use sloop_control::http::fields::{FieldName, FieldsJson};
use sloop_resp::Contents;
use sloop_runtime::clock::Clock;
use sloop_wire::message::context_revision;
use sloop_wire::quorum::parse_quorum;
use sloop_wire::types::WallTime;

use super::run::{CommandResult, explain_quorum, key_error, revision_fields, run};
use crate::command::{CliError, CommandOutput};
use crate::format::{BASE64, context, field_line, key, key_fields, merge_json, quorum_fields};
use crate::options;
use crate::options::ClientArgs;
use crate::terminal::escape;

/// Maximum length of a value preview in `sloop siblings`.
const PREVIEW_BYTES: usize = 60;

/// Print the value of a key, or the latest value if it has siblings. Fields and counters are printed as NAME=VALUE.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "get", help_triggers("-h", "--help"))]
pub(crate) struct Get {
    /// the key
    #[argh(positional)]
    key: String,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print the causal context instead of the value; pass it to put or del to replace only what you have read
    #[argh(switch)]
    context: bool,
    /// print the revision of a linearizable key instead of its value, or 0 if it has none
    #[argh(switch)]
    revision: bool,
    /// number of replicas to wait for, or `local` (default: the cluster's R)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// maximum staleness to accept if a quorum does not respond in time: a duration such as 500ms, or `any`
    #[argh(option)]
    stale: Option<String>,
    /// return a state at least as recent as this context, from `sloop get --context` or `sloop put --json`
    #[argh(option)]
    after: Option<String>,
    /// report on standard error which replicas responded, how stale the value may be, and when the fields expire
    #[argh(switch)]
    verbose: bool,
    /// print all values and the context as JSON
    #[argh(switch)]
    json: bool,
}

impl Get {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        let raw = !self.json;
        let mut output = run(node, |client| self.execute(client))?;
        if raw && io::stdout().is_terminal() && !output.0.ends_with(b"\n") {
            // On a terminal, the prompt should start on a new line. Files and pipes get the exact value.
            output.line("");
        }
        Ok(output)
    }

    pub(super) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        if self.revision && !key.is_linearizable() {
            return Err(CliError::usage("only a linearizable key, which starts with \"=\", has a revision"));
        }
        let mut get = client.get(&key).quorum(self.quorum.unwrap_or(0));
        if self.verbose {
            get = get.with_replica_names();
        }
        match self.stale.as_deref() {
            None => {}
            Some("any") => get = get.staleness(Duration::MAX),
            Some(text) => get = get.staleness(options::parse_duration_arg("--stale", text)?),
        }
        if let Some(text) = &self.after {
            get = get.after(context("--after", text)?);
        }
        match get.await {
            Ok(entry) => Ok(self.show(&entry)),
            Err(error) => Err(explain_quorum(&client, &error, key_error(&key, &error)).await),
        }
    }

    fn show(self, entry: &Entry) -> CommandResult {
        let mut result = CommandResult::default();
        if self.context {
            result.output.bytes(BASE64.encode(entry.context()).as_bytes());
            return result;
        }
        if let Some(revision) = context_revision(entry.context()).filter(|_| self.revision && !self.json) {
            result.output.bytes(revision.to_string());
            return result;
        }
        if self.json {
            result.output.line(&entry_json(entry).to_string());
        } else if !entry.hash().is_empty() {
            for (name, value) in entry.hash() {
                result.output.line(&field_line(name, value));
            }
        } else if let Some(latest) = entry.latest() {
            match Contents::decode(entry.key(), &latest.value) {
                Contents::SortedSet(members) => {
                    for (member, score) in members {
                        result.output.line(&field_line(member, score.as_bytes()));
                    }
                }
                Contents::List(entries) | Contents::Set(entries) => {
                    for bytes in entries {
                        result.output.line(&escape(bytes));
                    }
                }
                _ => result.output.bytes(latest.value.as_bytes()),
            }
        } else {
            let mut counters = Vec::new();
            for (field, sibling) in entry.reply().latest_fields() {
                let line = field_line(field.name.as_bytes(), sibling.value.as_bytes());
                result.output.line(&line);
                if field.is_counter {
                    counters.push(line);
                }
            }
            // Scripts parse the lines, so the distinction goes to standard error.
            if !counters.is_empty() {
                result.notes.push(format!("counters: {}", counters.join(", ")));
            }
        }
        if !self.json && entry.latest().is_some() && entry.reply().has_fields() {
            result.notes.push(format!("{} also has fields, which --json shows", entry.key()));
        }
        if self.verbose {
            result.notes.push(describe_quorum(entry));
            if let Some(time) = entry.reply().fields_expiry() {
                result.notes.push(format!("the fields expire at {}", format_time(time)));
            }
        }
        match entry.reply().opaque_values().count() {
            0 if entry.is_absent() => result.error = Some(CliError::negative(format!("not found: {}", entry.key()))),
            0 | 1 => {}
            _ if self.json => {}
            n => result.notes.push(format!(
                "{} has {n} values from concurrent writes, and this is the latest. `sloop siblings` shows them all, \
 and a put replaces them all.",
                entry.key()
            )),
        }
        result
    }
}

/// Returns the latest value of a key and its fields, each escaped so that it has no tab or line break.
pub(super) fn value_cells(entry: &Entry) -> Vec<String> {
    if !entry.hash().is_empty() {
        return entry.hash().iter().map(|(name, value)| field_line(name, value)).collect();
    }
    let fields = entry.reply().latest_fields().into_iter();
    let fields = fields.map(|(field, sibling)| field_line(field.name.as_bytes(), sibling.value.as_bytes()));
    entry.latest().map(|latest| escape(latest.value.as_bytes())).into_iter().chain(fields).collect()
}

/// Describes how a read was served.
fn describe_quorum(entry: &Entry) -> String {
    let QuorumReport { n, required, replicas, hedged, staleness_ms, behind_context, .. } = entry.quorum_report();
    let names = match entry.replica_names() {
        // The read of a linearizable key has none.
        [] => "a quorum".to_owned(),
        names => names.join(", "),
    };
    let hedged = if hedged { ", one of them to a hedged request" } else { "" };
    let staleness = match staleness_ms {
        Some(0) => "includes every write that W replicas have acknowledged".to_owned(),
        Some(ms) => format!("includes every write that W replicas acknowledged more than {ms} ms earlier"),
        None => "may miss writes that other nodes have".to_owned(),
    };
    let behind = if behind_context { "; the replicas that responded are behind the context" } else { "" };
    format!("{names} responded ({replicas} of {n} replicas, R {required}){hedged}: {staleness}{behind}")
}

pub(super) fn entry_json(entry: &Entry) -> Json {
    let sibling = |sibling: &Sibling| {
        let json = json!({
            "valueBase64": BASE64.encode(sibling.value.as_bytes()),
            "lwwMillis": sibling.written_at.0,
            "expiresAtMillis": sibling.expires_at.map(|expires_at| expires_at.0),
            "dot": sibling.dot.to_string(),
        });
        merge_json(json, json!(FieldName::of(sibling.field.as_ref())))
    };
    let mut fields = json!({
        "found": !entry.is_absent(),
        "valueBase64": entry.latest().map(|sibling| BASE64.encode(sibling.value.as_bytes())),
        "siblings": entry.siblings().iter().map(sibling).collect::<Vec<_>>(),
        "context": BASE64.encode(entry.context()),
        "level": quorum_fields(entry.quorum_report()),
    });
    if let Some(time) = entry.reply().fields_expiry() {
        fields["fieldsExpireAtMillis"] = time.0.into();
    }
    let fields = merge_json(fields, FieldsJson::of(entry.reply()).map_or(json!({}), |fields| json!(fields)));
    merge_json(merge_json(fields, key_fields(entry.key())), revision_fields(context_revision(entry.context())))
}

/// List the versions of a key on all replicas. Shows the time, node, id, size and a preview of each.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "siblings", help_triggers("-h", "--help"))]
pub(crate) struct Siblings {
    /// the key
    #[argh(positional)]
    key: String,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print the versions as JSON, with complete values
    #[argh(switch)]
    json: bool,
}

impl Siblings {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let replicas = client.replica_states(key.as_bytes()).await.map_err(|error| key_error(&key, &error))?;
        let mut result = CommandResult::default();
        let versions = versions(&replicas);
        let now = Clock::start().now().wall;
        if self.json {
            let entry = client.get(&key).await.map_err(|error| key_error(&key, &error))?;
            let fields = json!({
                "siblings": versions.iter().map(|version| version_json(version, now)).collect::<Vec<_>>(),
                "context": BASE64.encode(entry.context()),
            });
            result.output.line(&merge_json(fields, key_fields(&key)).to_string());
        } else {
            // The receipt of a patch is a tombstone, but has deleted nothing.
            let has_fields = versions.iter().any(|version| version.field.is_some());
            for version in
                versions.iter().filter(|version| !has_fields || version.field.is_some() || version.value.is_some())
            {
                result.output.line(&version_line(version, now));
            }
        }
        for ReplicaState { name, versions: response, .. } in &replicas {
            match response {
                Ok(list) if list.versions.len() == versions.len() => {}
                Ok(list) => result.notes.push(format!(
                    "{name} has {} of these {} versions, until it is repaired",
                    list.versions.len(),
                    versions.len()
                )),
                Err(error) => result.notes.push(format!("{name} is a replica, but does not respond: {error}")),
            }
        }
        if versions.is_empty() {
            result.error = Some(if replicas.iter().all(|replica| replica.versions.is_ok()) {
                CliError::negative(format!("not found: {key}"))
            } else {
                CliError::failure(format!("cannot tell whether {key} has versions: not all of its replicas respond"))
            });
        }
        Ok(result)
    }
}

/// Returns the distinct versions of all replicas.
fn versions(replicas: &[ReplicaState]) -> Vec<&VersionInfo> {
    let mut versions: Vec<&VersionInfo> = vec![];
    for version in replicas.iter().filter_map(|replica| replica.versions.as_ref().ok()).flat_map(|list| &list.versions)
    {
        if versions.iter().all(|known| known.dot != version.dot) {
            versions.push(version);
        }
    }
    versions
}

fn version_json(version: &VersionInfo, now: WallTime) -> Json {
    let json = json!({
        "tombstone": version.value.is_none(),
        "valueBase64": version.value.as_ref().map(|value| BASE64.encode(value.as_bytes())),
        "lwwMillis": version.written_at.0,
        "expiresAtMillis": version.expires_at.map(|expires_at| expires_at.0),
        "expired": version.expires_at.is_some_and(|expires_at| expires_at <= now),
        "node": version.node,
        "dot": version.dot.to_string(),
        "opId": version.operation.as_ref().map(|id| escape(id.as_bytes())),
    });
    merge_json(json, json!(FieldName::of(version.field.as_ref())))
}

fn version_line(version: &VersionInfo, now: WallTime) -> String {
    let expires = match version.expires_at {
        None => String::new(),
        Some(time) if time <= now => format!("\texpired {}", format_time(time)),
        Some(time) => format!("\texpires {}", format_time(time)),
    };
    let value = match (&version.value, &version.field) {
        (None, Some(field)) if field.is_counter => format!("-\t{} removed", escape(field.name.as_bytes())),
        (None, Some(field)) if field.name.is_empty() && expires.is_empty() => "-\tTTL cleared".to_owned(),
        (None, Some(field)) if field.name.is_empty() => format!("-\tTTL of the key{expires}"),
        // Garbage collection has dropped the bytes of an expired value.
        (None, _) if version.expires_at.is_some() => format!("-\t-{expires}"),
        (None, _) => "-\tdeleted".to_owned(),
        (Some(value), field) => {
            let bytes = value.as_bytes();
            let preview = escape(&bytes[..bytes.len().min(PREVIEW_BYTES)]);
            let more = if bytes.len() <= PREVIEW_BYTES { "" } else { ".." };
            let name = field.as_ref().map(|field| escape(field.name.as_bytes()) + "=").unwrap_or_default();
            format!("{} B\t{name}{preview}{more}{expires}", bytes.len())
        }
    };
    format!("{}\t{}\t{}\t{value}", format_time(version.written_at), version.node, version.dot)
}

fn format_time(time: WallTime) -> String {
    let system_time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(time.0));
    system_time.map_or_else(|| time.0.to_string(), |time| humantime::format_rfc3339_millis(time).to_string())
}
