//! `sloop cluster ring`: shows the owners of a key.

use argh::FromArgs;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;

use crate::command::{CliError, CommandOutput};
use crate::format::{key, table};
use crate::http::AdminClient;

/// Show the owners of a key, and its fallbacks.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "ring")]
pub(super) struct Show {
    /// the key
    #[argh(positional)]
    key: String,
    /// the key is in hexadecimal digits
    #[argh(switch)]
    hex: bool,
    /// print the JSON of /admin/ring
    #[argh(switch)]
    json: bool,
}

#[derive(Deserialize)]
struct Ring {
    partition: u16,
    layout: u64,
    owners: Vec<Place>,
    fallbacks: Vec<Place>,
}

#[derive(Deserialize)]
struct Place {
    name: String,
    address: String,
    liveness: String,
    core: u16,
}

impl Show {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let key = key(&self.key, self.hex)?;
        let path = format!("/admin/ring/{}", percent_encode(key.as_bytes(), NON_ALPHANUMERIC));
        api.show(&path, self.json, placed).await
    }
}

fn placed(ring: &Ring) -> CommandOutput {
    let mut output = CommandOutput::default();
    output.line(&format!("partition {} of layout {}", ring.partition, ring.layout));
    let line = |role: &str, place: &Place| {
        let core = format!("core {}", place.core);
        [role.to_owned(), place.name.clone(), place.liveness.clone(), core, place.address.clone()]
    };
    let owners = ring.owners.iter().map(|place| line("owner", place));
    table(&mut output, &[], owners.chain(ring.fallbacks.iter().map(|place| line("fallback", place))));
    output
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn owners_and_fallbacks_are_shown_in_preference_order() {
        let place = |name: &str| json!({"name": name, "address": "a:1", "liveness": "up", "core": 2});
        let ring =
            json!({"partition": 17, "layout": 3, "owners": [place("n2"), place("n1")], "fallbacks": [place("n3")]});
        let text = placed(&serde_json::from_value(ring).unwrap()).0;
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "partition 17 of layout 3\n\
             owner     n2  up  core 2  a:1\n\
             owner     n1  up  core 2  a:1\n\
             fallback  n3  up  core 2  a:1\n"
        );
    }
}
