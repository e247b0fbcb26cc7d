//! `sloop cluster hotspots`: the hottest keys and the largest partition.

use argh::FromArgs;
use base64::Engine as _;
use serde::Deserialize;

use super::list_unresponsive;
use crate::command::CommandOutput;
use crate::format::{BASE64, bytes, table};
use crate::terminal::escape;

/// The path of the report in the HTTP API.
pub(super) const PATH: &str = "/admin/hotspots";

/// Show the hottest keys of the last minute, and the largest partition.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "hotspots")]
pub(super) struct Show {
    /// print the JSON of /admin/hotspots
    #[argh(switch)]
    pub(super) json: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Hotspots {
    requests_per_second: f64,
    hot_keys: Vec<HotKey>,
    largest_partition: Option<PartitionSize>,
    tag: Option<String>,
    silent: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HotKey {
    key_base64: Option<String>,
    requests_per_second: f64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartitionSize {
    partition: u16,
    keys: u64,
    bytes: u64,
    share: f64,
    is_skewed: bool,
}

impl Hotspots {
    pub(super) fn shown(&self) -> CommandOutput {
        let mut output = CommandOutput::default();
        if self.hot_keys.is_empty() {
            output.line("No key stands out among the requests of the last minute.");
        } else {
            table(&mut output, &["SHARE", "REQUESTS/S", "KEY"], self.hot_keys.iter().map(|hot| self.row(hot)));
        }
        if let Some(line) = self.skew().or_else(|| self.largest_partition.as_ref().map(PartitionSize::describe)) {
            output.line(&line);
        }
        list_unresponsive(&mut output, &self.silent);
        output
    }

    /// Says which partition holds far more than its share, and why.
    pub(super) fn skew(&self) -> Option<String> {
        let largest = self.largest_partition.as_ref().filter(|largest| largest.is_skewed)?.describe();
        let cause = match &self.tag {
            Some(tag) => format!("Its keys share the tag {{{}}}", escape(tag.as_bytes())),
            None => "Its keys probably share a tag, which only a token for all keys may see".to_owned(),
        };
        Some(format!(
            "Data is skewed. {largest} {cause}. The text between the first {{ and the next }} of a key selects its \
             partition: if that is unintended, encode or hash that part of the keys."
        ))
    }

    fn row(&self, hot: &HotKey) -> [String; 3] {
        let key = hot.key_base64.as_ref().and_then(|key| BASE64.decode(key).ok());
        [
            format!("{:.1} %", 100.0 * (hot.requests_per_second / self.requests_per_second).min(1.0)),
            format!("{:.1}", hot.requests_per_second),
            key.map_or_else(|| "(hidden: the token may not read this key)".to_owned(), |key| escape(&key)),
        ]
    }
}

impl PartitionSize {
    fn describe(&self) -> String {
        let PartitionSize { partition, keys, share, .. } = self;
        let (size, percent) = (bytes(self.bytes), 100.0 * share);
        format!(
            "The largest partition is {partition}, with {keys} keys and {size}: {percent:.1} % of a replica's data."
        )
    }
}
