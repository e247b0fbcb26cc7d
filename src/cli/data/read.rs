//! `sloop get`, `sloop siblings`.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use argh::FromArgs;
use base64::Engine as _;
use serde_json::{Value as Json, json};
use sloop_client::{Client, Entry, QuorumReport, ReplicaState, Sibling, VersionInfo};
use sloop_runtime::clock::Clock;
use sloop_wire::types::WallTime;

use super::run::{CommandResult, run};
use crate::command::{CliError, CommandOutput};
use crate::format::{BASE64, context, key, key_fields, merge_json, quorum_fields};
use crate::options;
use crate::options::ClientArgs;
use crate::terminal::escape;

/// The longest preview of a value in the output of `sloop siblings`.
const PREVIEW_BYTES: usize = 60;

/// Print the value of a key. If clients have written several values at the same time, print the latest.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "get", help_triggers("-h", "--help"))]
pub(crate) struct Get {
    /// the key
    #[argh(positional)]
    key: String,
    /// the key is in hexadecimal digits
    #[argh(switch)]
    hex: bool,
    /// print the context instead of the value: with it, put and del replace exactly what you have read
    #[argh(switch)]
    context: bool,
    /// copies to wait for (R of the cluster)
    #[argh(option)]
    quorum: Option<u8>,
    /// accept a value that is at most this old (500ms), or `any`, if the quorum does not respond in time
    #[argh(option)]
    stale: Option<String>,
    /// show everything that this context has seen: one that `sloop get --context` has printed, or `sloop put --json`
    #[argh(option)]
    after: Option<String>,
    /// say on standard error which owners answered, and how old the value can be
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
        if raw && io::stdout().is_terminal() {
            // For people, the prompt must begin on a new line. Files and pipes get the value exactly.
            output.line("");
        }
        Ok(output)
    }

    pub(super) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let mut get = client.get(key).quorum(self.quorum.unwrap_or(0));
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
        let entry = get.await?;
        Ok(self.show(&entry))
    }

    fn show(self, entry: &Entry) -> CommandResult {
        let mut result = CommandResult::default();
        if self.context {
            result.output.bytes(BASE64.encode(entry.context()).as_bytes());
            return result;
        }
        if self.json {
            result.output.line(&entry_json(entry).to_string());
        } else if let Some(latest) = entry.latest() {
            result.output.bytes(latest.value.as_bytes());
        }
        if self.verbose {
            result.notes.push(describe_quorum(entry));
        }
        match entry.siblings().len() {
            0 => result.error = Some(CliError::failure(format!("not found: {}", entry.key()))),
            1 => {}
            _ if self.json => {}
            n => result.notes.push(format!(
                "{} has {n} values, because clients wrote them at the same time. This is the latest. `sloop \
                 siblings` shows all, and a put replaces all.",
                entry.key()
            )),
        }
        result
    }
}

/// Describes how a read was served.
fn describe_quorum(entry: &Entry) -> String {
    let QuorumReport {
        n,
        required: quorum,
        replicas: owners,
        hedged,
        staleness_ms: stale_ms,
        behind_context: unseen,
        ..
    } = entry.quorum_report();
    let names = entry.replica_names().join(", ");
    let hedged = if hedged { ", one of them because others were late" } else { "" };
    let stale = match stale_ms {
        Some(0) => "every acknowledged write is in it".to_owned(),
        Some(stale_ms) => format!("every write is in it that was acknowledged more than {stale_ms} ms before"),
        None => "nothing is known of writes that other owners hold".to_owned(),
    };
    let unseen = if unseen { "; no owner that answered has all that the context has seen" } else { "" };
    format!("{names} answered ({owners} of {n} owners, R {quorum}){hedged}: {stale}{unseen}")
}

fn entry_json(entry: &Entry) -> Json {
    let sibling = |sibling: &Sibling| {
        json!({
            "valueBase64": BASE64.encode(sibling.value.as_bytes()),
            "lwwMillis": sibling.written_at.0,
            "expiresAtMillis": sibling.expires_at.map(|expires_at| expires_at.0),
            "dot": sibling.dot.to_string(),
        })
    };
    let fields = json!({
        "found": !entry.is_absent(),
        "valueBase64": entry.latest().map(|sibling| BASE64.encode(sibling.value.as_bytes())),
        "siblings": entry.siblings().iter().map(sibling).collect::<Vec<_>>(),
        "context": BASE64.encode(entry.context()),
        "level": quorum_fields(entry.quorum_report()),
    });
    merge_json(fields, key_fields(entry.key()))
}

/// List all versions of a key on all owners: time, node, id, size, and the beginning of the value.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "siblings", help_triggers("-h", "--help"))]
pub(crate) struct Siblings {
    /// the key
    #[argh(positional)]
    key: String,
    /// the key is in hexadecimal digits
    #[argh(switch)]
    hex: bool,
    /// print everything as JSON, with complete values
    #[argh(switch)]
    json: bool,
}

impl Siblings {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let owners = client.replica_states(key.as_bytes()).await?;
        let mut result = CommandResult::default();
        let versions = versions(&owners);
        let now = Clock::start().now().wall;
        if self.json {
            let fields = json!({
                "siblings": versions.iter().map(|copy| version_json(copy, now)).collect::<Vec<_>>(),
                "context": BASE64.encode(client.get(key.as_bytes()).await?.context()),
            });
            result.output.line(&merge_json(fields, key_fields(&key)).to_string());
        } else {
            versions.iter().for_each(|copy| result.output.line(&version_line(copy, now)));
        }
        for ReplicaState { name, versions: copies } in &owners {
            match copies {
                Ok(held) if held.versions.len() == versions.len() => {}
                Ok(held) => result.notes.push(format!(
                    "{name} has {} of these {} versions, until it is repaired",
                    held.versions.len(),
                    versions.len()
                )),
                Err(error) => result.notes.push(format!("{name} owns the key, but does not respond: {error}")),
            }
        }
        if versions.is_empty() {
            let responds = owners.iter().any(|owner| owner.versions.is_ok());
            let missing = if responds { "not found" } else { "no owner responds, so nobody knows about" };
            result.error = Some(CliError::failure(format!("{missing}: {key}")));
        }
        Ok(result)
    }
}

/// All versions of the owners, each one once.
fn versions(owners: &[ReplicaState]) -> Vec<&VersionInfo> {
    let mut versions: Vec<&VersionInfo> = vec![];
    for copy in owners.iter().filter_map(|owner| owner.versions.as_ref().ok()).flat_map(|held| &held.versions) {
        if versions.iter().all(|known| known.dot != copy.dot) {
            versions.push(copy);
        }
    }
    versions
}

fn version_json(copy: &VersionInfo, now: WallTime) -> Json {
    json!({
        "tombstone": copy.value.is_none(),
        "valueBase64": copy.value.as_ref().map(|value| BASE64.encode(value.as_bytes())),
        "lwwMillis": copy.written_at.0,
        "expiresAtMillis": copy.expires_at.map(|expires_at| expires_at.0),
        "expired": copy.expires_at.is_some_and(|expires_at| expires_at <= now),
        "node": copy.node,
        "dot": copy.dot.to_string(),
        "opId": copy.operation.as_ref().map(|id| escape(id.as_bytes())),
    })
}

fn version_line(copy: &VersionInfo, now: WallTime) -> String {
    let expires = match copy.expires_at {
        None => String::new(),
        Some(at) if at <= now => format!("\texpired {}", format_time(at)),
        Some(at) => format!("\texpires {}", format_time(at)),
    };
    let value = match &copy.value {
        // Garbage collection has dropped the bytes of an expired value.
        None if copy.expires_at.is_some() => format!("-\t-{expires}"),
        None => "-\tdeleted".to_owned(),
        Some(value) => {
            let bytes = value.as_bytes();
            let begin = escape(&bytes[..bytes.len().min(PREVIEW_BYTES)]);
            let more = if bytes.len() <= PREVIEW_BYTES { "" } else { ".." };
            format!("{} B\t{begin}{more}{expires}", bytes.len())
        }
    };
    format!("{}\t{}\t{}\t{value}", format_time(copy.written_at), copy.node, copy.dot)
}

fn format_time(at: WallTime) -> String {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(at.0));
    time.map_or_else(|| at.0.to_string(), |time| humantime::format_rfc3339_millis(time).to_string())
}
