//! The JSON form of a cluster's default R or W.

use std::fmt;

use serde::{Deserialize, Serialize};
use sloop_wire::quorum::{LOCAL_QUORUM, format_quorum, parse_quorum};

/// A number of replicas, or [`LOCAL_QUORUM`], which is `"local"` in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Json", into = "Json")]
pub struct DefaultQuorum(pub u8);

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number of replicas, or \"local\"")]
enum Json {
    Replicas(u8),
    Name(String),
}

impl From<DefaultQuorum> for Json {
    fn from(DefaultQuorum(quorum): DefaultQuorum) -> Json {
        if quorum == LOCAL_QUORUM { Json::Name(format_quorum(quorum)) } else { Json::Replicas(quorum) }
    }
}

impl TryFrom<Json> for DefaultQuorum {
    type Error = String;

    fn try_from(json: Json) -> Result<DefaultQuorum, String> {
        match json {
            Json::Replicas(replicas) => parse_quorum(&replicas.to_string()).map(DefaultQuorum),
            Json::Name(name) if parse_quorum(&name) == Ok(LOCAL_QUORUM) => Ok(DefaultQuorum(LOCAL_QUORUM)),
            Json::Name(name) => Err(format!("\"{name}\" is neither a number nor \"local\"")),
        }
    }
}

impl fmt::Display for DefaultQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_quorum(self.0))
    }
}

#[cfg(feature = "schema")]
impl schemars::JsonSchema for DefaultQuorum {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Quorum".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "description": "A number of replicas, or local for a majority of the replicas in the node's region.",
            "oneOf": [
                {"type": "integer", "minimum": 1, "maximum": sloop_wire::limits::MAX_REPLICATION_FACTOR},
                {"type": "string", "enum": ["local"]},
            ],
        })
    }
}
