//! `sloop keys`.

use std::env;
use std::io::Write;

use argh::FromArgs;
use serde_json::json;
use sloop_client::{Client, Cursor, Entry, Error, Key, Listing};
use sloop_wire::quorum::parse_quorum;

use super::read::{entry_json, value_cells};
use super::run::{CommandResult, Output, run};
use crate::command::{CliError, CommandOutput};
use crate::format::{decode_argument, key_fields, prefix, shell_quote};
use crate::options::ClientArgs;
use crate::terminal::escape;

/// List the keys that have a value, or a range under a hash tag. What is not plain text is escaped.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "keys", help_triggers("-h", "--help"))]
pub(crate) struct Keys {
    /// list only keys with this prefix
    #[argh(option, default = "String::new()")]
    prefix: String,
    /// list only this key and higher ones; the prefix needs a hash tag
    #[argh(option, default = "String::new()")]
    start: String,
    /// list only keys below this one; the prefix needs a hash tag
    #[argh(option, default = "String::new()")]
    end: String,
    /// list the highest key first; the prefix needs a hash tag
    #[argh(switch)]
    reverse: bool,
    /// list at most this many keys
    #[argh(option)]
    limit: Option<usize>,
    /// print each key with its latest value and its fields as NAME=VALUE, separated by tabs
    #[argh(switch)]
    values: bool,
    /// print only the number of keys
    #[argh(switch)]
    count: bool,
    /// resume an interrupted listing from the cursor given in its error message
    #[argh(option)]
    after: Option<Cursor>,
    /// number of replicas to wait for, or `local`; with 1, keys may be missed (default: the cluster's R)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// interpret the prefix, start and end as hexadecimal, and print keys in hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print a JSON object for each key, with the exact key in base64
    #[argh(switch)]
    json: bool,
}

/// A key, and with `--values` what it holds.
type Line = (Key, Option<Entry>);

/// Counts of the keys listed so far.
#[derive(Debug, Default)]
struct KeyCounts {
    keys: u64,
    /// Number of keys that were escaped because they are not plain text.
    escaped: u64,
}

impl Keys {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        run(node, async |client| self.execute(client, Output::open(None)?).await)
    }

    pub(super) async fn execute(self, client: Client, mut out: Output<impl Write>) -> Result<CommandResult, CliError> {
        let mut listing = self.listing(&client)?;
        let mut listed = KeyCounts::default();
        while !out.is_pipe_closed {
            match self.next_page(&mut listing).await {
                Ok(Some(page)) => self.print(&page, &mut listed, &mut out)?,
                Ok(None) => return self.finish(&listed, out),
                Err(error) => {
                    out.flush()?;
                    return Err(self.interrupted_error(error, &listed, listing.cursor()));
                }
            }
        }
        Ok(CommandResult::default())
    }

    fn listing(&self, client: &Client) -> Result<Listing, CliError> {
        if self.count && self.values {
            return Err(CliError::usage("pass only one of --count and --values"));
        }
        let mut listing = client
            .list(prefix(&self.prefix, self.hex)?)
            .start(decode_argument("start", &self.start, self.hex)?)
            .end(decode_argument("end", &self.end, self.hex)?)
            .limit(self.limit.unwrap_or(usize::MAX))
            .quorum(self.quorum.unwrap_or(0));
        if self.reverse {
            listing = listing.reverse();
        }
        if let Some(cursor) = &self.after {
            listing = listing.after(cursor.clone());
        }
        Ok(listing)
    }

    async fn next_page(&self, listing: &mut Listing) -> Result<Option<Vec<Line>>, Error> {
        if self.values {
            let line = |entry: Entry| (entry.key().clone(), Some(entry));
            Ok(listing.next_values().await?.map(|page| page.into_iter().map(line).collect()))
        } else {
            Ok(listing.next_page().await?.map(|page| page.into_iter().map(|key| (key, None)).collect()))
        }
    }

    fn print(&self, page: &[Line], listed: &mut KeyCounts, out: &mut Output<impl Write>) -> Result<(), CliError> {
        listed.keys += page.len() as u64;
        if self.count {
            return Ok(());
        }
        for (key, entry) in page {
            let plain = escape(key.as_bytes());
            listed.escaped += u64::from(plain.as_bytes() != key.as_bytes());
            if self.json {
                out.line(&entry.as_ref().map_or_else(|| key_fields(key), entry_json).to_string())?;
            } else {
                let mut cells = vec![if self.hex { hex::encode(key.as_bytes()) } else { plain }];
                cells.extend(entry.iter().flat_map(value_cells));
                out.line(&cells.join("\t"))?;
            }
        }
        Ok(())
    }

    fn finish(
        &self,
        &KeyCounts { keys, escaped }: &KeyCounts,
        mut out: Output<impl Write>,
    ) -> Result<CommandResult, CliError> {
        match (self.count, self.json) {
            (true, true) => out.line(&json!({ "keys": keys }).to_string())?,
            (true, false) => out.line(&keys.to_string())?,
            _ => {}
        }
        out.flush()?;
        let mut result = CommandResult::default();
        if escaped > 0 && !self.hex && !self.json {
            result.notes.push(format!(
                "{escaped} keys are escaped, because they are not plain text: --hex or --json prints them exactly"
            ));
        }
        Ok(result)
    }

    /// Builds an error whose hint is the command that resumes the listing.
    fn interrupted_error(&self, error: Error, listed: &KeyCounts, cursor: Option<&Cursor>) -> CliError {
        let Some(cursor) = cursor else { return error.into() };
        let verb = if self.count { "counted" } else { "listed" };
        let left = self.limit.map(|limit| (limit as u64).saturating_sub(listed.keys));
        let command = resume_command(env::args(), cursor, left);
        CliError::from(error).with_hint(format!("{} keys were {verb}. For the rest, run: {command}", listed.keys))
    }
}

/// Returns the command line that resumes the listing at `cursor`, with what is `left` of its limit. The access token is
/// omitted, because others may see the message.
fn resume_command(mut words: impl Iterator<Item = String>, cursor: &Cursor, left: Option<u64>) -> String {
    let mut rest = vec![];
    while let Some(word) = words.next() {
        match word.split('=').next() {
            Some("--after" | "--token" | "--limit") if !word.contains('=') => drop(words.next()),
            Some("--after" | "--token" | "--limit") => {}
            _ => rest.push(shell_quote(&word)),
        }
    }
    rest.extend(left.map(|left| format!("--limit {left}")));
    format!("{} --after {cursor}", rest.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_command_replaces_cursor_and_omits_token() {
        let words = "sloop keys --addr a:1 --token secret --prefix a'b --after 16-0-16- --token=x --limit 9 --count";
        let cursor = "16-3-16-61".parse().unwrap();
        assert_eq!(
            resume_command(words.split(' ').map(str::to_owned), &cursor, Some(4)),
            r"sloop keys --addr a:1 --prefix 'a'\''b' --count --limit 4 --after 16-3-16-61"
        );
    }
}
