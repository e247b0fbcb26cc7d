//! `sloop patch`.

use argh::FromArgs;
use sloop_client::{Client, Condition};
use sloop_control::http::condition::ConditionJson;
use sloop_wire::quorum::parse_quorum;

use super::run::CommandResult;
use super::write::{write, write_mode};
use crate::command::CliError;
use crate::format::key;
use crate::options;

/// Set, remove and add to the fields of a key. The changes apply together, and other fields stay as they are.
/// For a linearizable key, print its new revision, and on standard error the new counts.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "patch", help_triggers("-h", "--help"))]
pub(crate) struct Patch {
    /// the key
    #[argh(positional)]
    key: String,
    /// set a field: NAME=VALUE; can be repeated
    #[argh(option, from_str_fn(parse_set))]
    set: Vec<(String, String)>,
    /// remove the field or counter with this name; can be repeated
    #[argh(option)]
    remove: Vec<String>,
    /// add to a counter: NAME=AMOUNT; can be repeated
    #[argh(option, from_str_fn(parse_add))]
    add: Vec<(String, i64)>,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// time to live of the key, such as 30m, or `never`; on its own, it renews the key (default: unchanged)
    #[argh(option)]
    ttl: Option<String>,
    /// remove all other fields of the linearizable key; on its own, it deletes the key
    #[argh(switch)]
    replace: bool,
    /// patch only if the fields of the linearizable key pass these tests, in the JSON of the HTTP API; can be repeated
    #[argh(option, long = "if", arg_name = "condition", from_str_fn(parse_condition))]
    conditions: Vec<Condition>,
    /// patch only if the linearizable key has no value
    #[argh(switch)]
    if_absent: bool,
    /// patch only if the linearizable key has a value
    #[argh(switch)]
    if_present: bool,
    /// patch only if the linearizable key has this revision, from `sloop get --revision`; 0 means no value
    #[argh(option)]
    if_revision: Option<u64>,
    /// patch only if the linearizable key has not changed since `sloop get --context` printed this context
    #[argh(option)]
    if_unchanged: Option<String>,
    /// number of replicas to wait for, or `local` (default: the cluster's W)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

impl Patch {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        if self.set.is_empty() && self.remove.is_empty() && self.add.is_empty() && self.ttl.is_none() && !self.replace {
            return Err(CliError::usage("pass --set NAME=VALUE, --remove NAME, --add NAME=AMOUNT, --replace or --ttl"));
        }
        let patch = self.remove.into_iter().fold(sloop_client::Patch::new(), sloop_client::Patch::remove);
        let patch = self.set.into_iter().fold(patch, |patch, (name, value)| patch.set(name, value));
        let patch = self.add.into_iter().fold(patch, |patch, (name, amount)| patch.add(name, amount));
        let patch = self.conditions.into_iter().fold(patch, sloop_client::Patch::only_if);
        let patch = if self.replace { patch.replace() } else { patch };
        let operation = match self.ttl.as_deref() {
            None => client.patch(&key, patch),
            Some("never") => client.patch(&key, patch.clear_ttl()),
            Some(ttl) => client.patch(&key, patch).ttl(options::parse_duration_arg("--ttl", ttl)?),
        };
        let mode = write_mode(None, self.if_unchanged, self.if_revision, self.if_absent, self.if_present)?;
        write(&client, &key, false, operation.context(mode).quorum(self.quorum.unwrap_or(0)), self.json).await
    }
}

fn parse_set(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_condition(text: &str) -> Result<Condition, String> {
    let parsed = serde_json::from_str(text).map(|ConditionJson(condition)| condition);
    parsed.map_err(|error| format!(r#"expected JSON such as {{"left": {{">=": 1}}}}: {error}"#))
}

fn parse_add(text: &str) -> Result<(String, i64), String> {
    let parsed = text.rsplit_once('=').and_then(|(name, amount)| Some((name.to_owned(), amount.parse().ok()?)));
    parsed.ok_or_else(|| "expected NAME=AMOUNT, with a signed 64-bit integer".to_owned())
}
