//! `sloop sizes`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use argh::FromArgs;
use base64::Engine as _;
use serde::Serialize;
use serde_json::json;
use sloop_client::Client;
use sloop_wire::quorum::parse_quorum;

use super::entries::{Entries, ReadError, ReadOptions};
use super::run::CommandResult;
use super::throttle::Throttle;
use crate::command::CliError;
use crate::config::parse_rate;
use crate::format::{BASE64, bytes, prefix, table};
use crate::terminal::escape;

/// Maximum number of groups in memory. When it is reached, the smaller half is forgotten.
const MAX_GROUPS: usize = 100_000;

/// Show which key prefixes take the most space. This reads the keys and their values.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "sizes", help_triggers("-h", "--help"))]
pub(crate) struct Sizes {
    /// break down only the keys with this prefix
    #[argh(option, default = "String::new()")]
    prefix: String,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// characters that end a level of a key (default: ":/")
    #[argh(option, default = "String::from(\":/\")")]
    delimiters: String,
    /// number of levels to group by, after the prefix (default: 1)
    #[argh(option, default = "1")]
    depth: usize,
    /// number of groups to show (default: 20)
    #[argh(option, default = "20")]
    top: usize,
    /// estimate the sizes from one in this many partitions, a power of two (default: 1)
    #[argh(option, default = "1")]
    sample: usize,
    /// maximum size of keys and values to read per second, such as 20MiB (default: no limit)
    #[argh(option, from_str_fn(parse_rate))]
    rate: Option<u64>,
    /// number of replicas to read, or `local` (default: the cluster's R, or a majority)
    #[argh(option, from_str_fn(parse_quorum))]
    quorum: Option<u8>,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Size {
    keys: u64,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Breakdown {
    groups: BTreeMap<Vec<u8>, Size>,
    total: Size,
    /// Whether groups have been forgotten, so that the remaining ones may be too small.
    is_pruned: bool,
}

impl Breakdown {
    fn add(&mut self, group: &[u8], size: Size) {
        if self.groups.len() >= MAX_GROUPS {
            self.groups = self.take_largest(MAX_GROUPS / 2).into_iter().collect();
            self.is_pruned = true;
        }
        for sum in [self.groups.entry(group.to_vec()).or_default(), &mut self.total] {
            sum.keys += size.keys;
            sum.bytes += size.bytes;
        }
    }

    fn take_largest(&mut self, count: usize) -> Vec<(Vec<u8>, Size)> {
        let mut groups = Vec::from_iter(std::mem::take(&mut self.groups));
        groups.sort_by_key(|(_, size)| Reverse(size.bytes));
        groups.truncate(count);
        groups
    }
}

impl Sizes {
    pub(crate) async fn execute(self, client: Client) -> Result<CommandResult, CliError> {
        if !self.sample.is_power_of_two() {
            return Err(CliError::usage("--sample must be a power of two, such as 64"));
        }
        let prefix = prefix(&self.prefix, self.hex)?;
        let mut parts = client.list(prefix.clone()).split(self.sample).await?;
        let scale = parts.len() as u64;
        let options = ReadOptions { quorum: self.quorum, ..ReadOptions::default() };
        let mut entries = Entries::open(&client, parts.swap_remove(0), options).await?;
        let mut throttle = Throttle::new(self.rate);
        let mut breakdown = Breakdown::default();
        while let Some(batch) = entries.next().await.map_err(ReadError::explain)? {
            for (key, values) in &batch {
                throttle.admit(key, values).await;
                let key = key.as_bytes();
                let bytes = key.len() + values.iter().map(|saved| saved.bytes()).sum::<usize>();
                breakdown.add(self.group(key, prefix.len()), Size { keys: scale, bytes: scale * bytes as u64 });
            }
        }
        Ok(self.render(breakdown))
    }

    /// Returns the key up to the end of `depth` levels after `start`, or all of it if it has fewer.
    fn group<'a>(&self, key: &'a [u8], start: usize) -> &'a [u8] {
        let (prefix, rest) = key.split_at(start.min(key.len()));
        let levels = rest.split_inclusive(|byte| self.delimiters.as_bytes().contains(byte));
        &key[..prefix.len() + levels.take(self.depth).map(<[u8]>::len).sum::<usize>()]
    }

    fn render(&self, mut breakdown: Breakdown) -> CommandResult {
        let groups = breakdown.take_largest(self.top);
        let mut result = CommandResult::default();
        if self.json {
            let prefixes = groups.iter().map(|(prefix, Size { keys, bytes })| {
                let text = String::from_utf8_lossy(prefix);
                json!({ "prefix": text, "prefixBase64": BASE64.encode(prefix), "keys": keys, "bytes": bytes })
            });
            result = CommandResult::json(&json!({ "prefixes": Vec::from_iter(prefixes), "total": breakdown.total }));
        } else {
            let named = groups.iter().map(|(prefix, size)| (escape(prefix), *size));
            let rows = named.chain([("(total)".to_owned(), breakdown.total)]);
            let rows = rows.map(|(name, size)| [bytes(size.bytes), size.keys.to_string(), name]);
            table(&mut result.output, &["BYTES", "KEYS", "PREFIX"], rows);
        }
        if breakdown.is_pruned {
            result.notes.push(format!("there are over {MAX_GROUPS} groups, so their sizes are lower bounds"));
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn groups_keys_by_prefix_with_the_largest_first() {
        let node = sloop_testkit::TestNode::start().await.unwrap();
        let client = Client::connect(node.addr()).await.unwrap();
        client.put_many(["cart:1", "cart:2", "=db0/user:1", "=db0/user:2", "flat"].map(|key| (key, "1234"))).await;
        for (options, expected) in [
            (&[][..], "30 B 2 =db0/ 20 B 2 cart: 8 B 1 flat 58 B 5 (total)"),
            (&["--prefix", "=db0/"], "30 B 2 =db0/user: 30 B 2 (total)"),
            (&["--depth", "2", "--top", "1"], "30 B 2 =db0/user: 58 B 5 (total)"),
        ] {
            let result = Sizes::from_args(&["sizes"], options).unwrap().execute(client.clone()).await.unwrap();
            let text = String::from_utf8(result.output.0).unwrap();
            assert_eq!(Vec::from_iter(text.split_whitespace().skip(3)).join(" "), expected);
        }
    }

    #[test]
    fn large_group_survives_many_small_ones() {
        let mut breakdown = Breakdown::default();
        for index in 0..=MAX_GROUPS {
            breakdown.add(&index.to_be_bytes(), Size { keys: 1, bytes: 1 });
            breakdown.add(b"large", Size { keys: 1, bytes: 1 });
        }
        assert!(breakdown.groups.len() < MAX_GROUPS);
        assert_eq!(breakdown.take_largest(1)[0].1.keys, breakdown.total.keys / 2);
    }
}
