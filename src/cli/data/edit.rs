//! `sloop touch`, `sloop add`.

use argh::FromArgs;
use serde_json::json;
use sloop_client::{Client, EditResult, Key};

use super::run::{CommandResult, write_error};
use crate::command::CliError;
use crate::format::{key, key_fields, merge_json, quorum_fields};
use crate::options::parse_duration_arg;
use crate::terminal::escape;

/// Change when a linearizable key's value expires. Prints its new revision. The value itself is not sent again. Fails
/// if the key has no value.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "touch", help_triggers("-h", "--help"))]
pub(crate) struct Touch {
    /// the key, which must start with =
    #[argh(positional)]
    key: String,
    /// the new time to live, such as 30m, or `never`
    #[argh(option)]
    ttl: String,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print the new expiry as JSON
    #[argh(switch)]
    json: bool,
}

impl Touch {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let ttl = if self.ttl == "never" { None } else { Some(parse_duration_arg("--ttl", &self.ttl)?) };
        let touched = match client.touch(&key, ttl).await {
            Ok(touched) => touched,
            Err(error) => return Err(write_error(&client, error).await),
        };
        if !touched.applied {
            return Err(CliError::negative(format!("not found: \"{}\"", escape(key.as_bytes()))));
        }
        if self.json {
            return Ok(edit_json(&key, &touched, None));
        }
        Ok(CommandResult { output: format!("{}\n", touched.revision).into(), ..CommandResult::default() })
    }
}

/// Add to a counter atomically, and print the sum. A key without a value counts as 0.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "add", help_triggers("-h", "--help"))]
pub(crate) struct Add {
    /// the key, which must start with =
    #[argh(positional)]
    key: String,
    /// the integer to add, which may be negative (default: 1)
    #[argh(positional)]
    delta: Option<i64>,
    /// time to live if this creates the counter, such as 30m; an existing one keeps its expiry (default: never)
    #[argh(option)]
    ttl: Option<String>,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print the sum and the expiry as JSON
    #[argh(switch)]
    json: bool,
}

impl Add {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        let key = key(&self.key, self.hex)?;
        let mut add = client.add(&key, self.delta.unwrap_or(1));
        if let Some(ttl) = self.ttl.filter(|ttl| ttl != "never") {
            add = add.ttl(parse_duration_arg("--ttl", &ttl)?);
        }
        let added = match add.await {
            Ok(added) => added,
            Err(error) => return Err(write_error(&client, error).await),
        };
        if self.json {
            return Ok(edit_json(&key, &added, Some(added.sum)));
        }
        Ok(CommandResult { output: format!("{}\n", added.sum).into(), ..CommandResult::default() })
    }
}

fn edit_json(key: &Key, edited: &EditResult, sum: Option<i64>) -> CommandResult {
    let fields = json!({
        "ok": true,
        "sum": sum,
        "revision": edited.revision,
        "expiresAtMillis": edited.expires_at.map(|expires_at| expires_at.0),
        "deduplicated": edited.deduplicated,
        "level": quorum_fields(edited.quorum),
    });
    CommandResult::json(&merge_json(fields, key_fields(key)))
}
