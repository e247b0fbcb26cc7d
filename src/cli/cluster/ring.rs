//! `sloop cluster ring`: shows the replicas of a key.

use argh::FromArgs;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use sloop_admin_api::cluster::KeyLocation;

use crate::command::{CliError, CommandOutput};
use crate::format::{key, table};
use crate::http::AdminClient;

/// Show the replicas and fallback nodes of a key.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "ring", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// the key
    #[argh(positional)]
    key: String,
    /// interpret the key as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// print the JSON response from /admin/ring
    #[argh(switch)]
    json: bool,
}

impl Show {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let key = key(&self.key, self.hex)?;
        let path = format!("/admin/ring/{}", percent_encode(key.as_bytes(), NON_ALPHANUMERIC));
        api.show(&path, self.json, render).await
    }
}

fn render(location: &KeyLocation) -> CommandOutput {
    let mut output = CommandOutput::default();
    output.line(&format!("partition {} of layout {}", location.partition, location.layout));
    let mut rows = Vec::new();
    for (role, nodes) in [("replica", &location.replicas), ("fallback", &location.fallbacks)] {
        for node in nodes {
            let core = format!("core {}", node.core);
            rows.push([role.to_owned(), node.name.clone(), node.liveness.to_string(), core, node.address.clone()]);
        }
    }
    table(&mut output, &[], rows);
    output
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_and_fallbacks_are_in_preference_order() {
        let node = |name: &str| json!({"name": name, "address": "a:1", "liveness": "up", "core": 2});
        let location = json!({"key": "k", "keyBase64": "aw==", "partition": 17, "layout": 3,
                              "replicas": [node("n2"), node("n1")], "fallbacks": [node("n3")]});
        let text = render(&serde_json::from_value(location).unwrap()).0;
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "partition 17 of layout 3\n\
             replica   n2  up  core 2  a:1\n\
             replica   n1  up  core 2  a:1\n\
             fallback  n3  up  core 2  a:1\n"
        );
    }
}
