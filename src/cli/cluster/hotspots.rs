//! `sloop cluster hotspots`: the hottest keys and the largest partition.

use argh::FromArgs;
use base64::Engine as _;
use sloop_admin_api::hotspots::{ClusterHotspots, HotKey, PartitionSize};

use super::list_unresponsive;
use crate::command::CommandOutput;
use crate::format::{BASE64, bytes, table};
use crate::terminal::escape;

/// The path of the report in the HTTP API.
pub(super) const PATH: &str = "/admin/hotspots";

/// Show the most requested keys and the largest partition. Requests are counted over the last minute.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "hotspots", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// print the JSON response from /admin/hotspots
    #[argh(switch)]
    pub(super) json: bool,
}

pub(super) fn render(hotspots: &ClusterHotspots) -> CommandOutput {
    let mut output = CommandOutput::default();
    if hotspots.hot_keys.is_empty() {
        output.line("No key stands out among the requests of the last minute.");
    } else {
        let rows = hotspots.hot_keys.iter().map(|key| row(key, hotspots.requests_per_second));
        table(&mut output, &["SHARE", "REQUESTS/S", "KEY"], rows);
    }
    if let Some(line) = skew_warning(hotspots).or_else(|| hotspots.largest_partition.as_ref().map(describe)) {
        output.line(&line);
    }
    list_unresponsive(&mut output, &hotspots.unresponsive);
    output
}

/// Describes the largest partition and the likely cause of its size, if it is skewed.
pub(super) fn skew_warning(hotspots: &ClusterHotspots) -> Option<String> {
    let largest = describe(hotspots.largest_partition.as_ref().filter(|largest| largest.is_skewed)?);
    let cause = match &hotspots.tag {
        Some(tag) => format!("Its keys share the tag {{{}}}", escape(tag.as_bytes())),
        None => "Its keys probably share a tag, which only a token for all keys may see".to_owned(),
    };
    Some(format!(
        "Data is skewed. {largest} {cause}. The text between the first {{ and the next }} of a key selects its \
         partition: if that is unintended, encode or hash that part of the keys."
    ))
}

fn row(hot: &HotKey, total_rate: f64) -> [String; 3] {
    let key = hot.key_base64.as_ref().and_then(|key| BASE64.decode(key).ok());
    [
        format!("{:.1} %", 100.0 * (hot.requests_per_second / total_rate).min(1.0)),
        format!("{:.1}", hot.requests_per_second),
        key.map_or_else(|| "(hidden: the token may not read this key)".to_owned(), |key| escape(&key)),
    ]
}

fn describe(largest: &PartitionSize) -> String {
    let PartitionSize { partition, keys, share, .. } = largest;
    let size = bytes(largest.bytes);
    let percent = 100.0 * share;
    format!("The largest partition is {partition}, with {keys} keys and {size}: {percent:.1} % of a replica's data.")
}
