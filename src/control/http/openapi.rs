//! Generates `openapi.json`, the OpenAPI 3.1 document that nodes serve.
//!
//! Schemas come from the types that handlers send and read. Only tests compile the generator, which keeps it out of the
//! release build. They check that the file is current, and compare it with the routes and their responses.

use std::slice;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::request::MAX_PAGE_LIMIT;

use super::OPEN_PATHS;
use super::admin::{Health, Info, Merkle};
use super::cluster::{ClusterJson, OwnersJson, RingJson};
use super::experiments::RunJson;
use super::hotspots::{HotspotsJson, NodeHotspotsJson};
use super::kv::KeysJson;
use super::live::LiveJson;
use super::numbers::NumbersJson;
use super::orders::{NoBody, NodeBody, PlanJson, ReplaceBody, WeightBody, ZoneBody};
use super::repairs::{NodeRepairsJson, RepairsJson};
use super::replicas::ReplicasJson;
use super::reply::{CopiesJson, FoundJson, WrittenJson};
use super::request::{VALUE_BYTES, WriteJson};
use super::scrub::{NodeScrubJson, ScrubsJson};
use super::transfers::TransfersJson;
use crate::node::Load;

/// A refusal: the status and the reason.
type Refused = (u16, &'static str);

const MALFORMED: Refused =
    (400, "malformed, out of bounds, a context of another key or cluster, or a quorum above the number of copies");
const MISMATCH: Refused = (412, "If-Match does not name the current ETag");
const UNAUTHORIZED: Refused = (401, "the token is missing or wrong");
const FORBIDDEN: Refused =
    (403, "a web page of another site sent the request, or a node without a token has no such name");
const NO_SUCH_NODE: Refused = (404, "no node has this name");
const TOO_SLOW: Refused = (408, "the body took more than 30 s, or stopped while others waited for its memory");
const CONFLICT: Refused = (409, "another operation had this id, or the key has too many siblings or bytes");
const BUSY: Refused = (409, "another request reads the whole store");
const RUNNING: Refused = (409, "an experiment is running");
const IMPOSSIBLE: Refused = (409, "the change is not possible now: the error says why, and what to do");
const CHANGED: Refused = (412, "If-None-Match: the key has a value. If-Match: the key has changed. See its context");
const TOO_LARGE: Refused = (413, "the value has more than 10 MiB");
const ENCODED: Refused = (415, "the body has a Content-Encoding");
const UNREADABLE: Refused = (500, "the node cannot read its data");
const UNAVAILABLE: Refused = (503, "no quorum before the deadline, overloaded, writes stopped, starting or stopping");
const FULL: Refused = (507, "the disk is full");

const READ: &[Refused] = &[MALFORMED, UNREADABLE, UNAVAILABLE];
const WRITE: &[Refused] = &[MALFORMED, TOO_SLOW, CONFLICT, CHANGED, TOO_LARGE, ENCODED, UNREADABLE, UNAVAILABLE, FULL];
const ORDER: &[Refused] = &[MALFORMED, TOO_SLOW, IMPOSSIBLE, TOO_LARGE, ENCODED, UNAVAILABLE];

/// Matches base64, with or without padding.
const BASE64: &str = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw](==?)?|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=?)?$";

/// One method of one path.
struct Operation {
    path: String,
    method: &'static str,
    json: Value,
}

pub(super) fn document() -> Value {
    let settings = SchemaSettings::draft2020_12();
    let settings = settings.with(|settings| settings.definitions_path = "/components/schemas".into());
    let (mut sent, mut read) = (settings.clone().for_serialize().into_generator(), settings.into_generator());
    let mut paths = Map::new();
    for Operation { path, method, json } in operations(&mut sent, &mut read) {
        paths.entry(path).or_insert_with(|| json!({}))[method] = json;
    }
    let mut schemas = sent.take_definitions(true);
    schemas.extend(read.take_definitions(true));
    describe_envelopes(&mut schemas);
    schemas.insert("Error".to_owned(), error());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "sloop",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "One node over HTTP; docs/HTTP.md explains it. HEAD is answered as GET, OPTIONS with Allow.",
            "license": {"name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0"},
        },
        "servers": [{"url": "http://127.0.0.1:7601"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    })
}

/// Derives the bodies of PUT and DELETE from the type that parses both: only a PUT has a value.
fn describe_envelopes(schemas: &mut Map<String, Value>) {
    let mut put = schemas["Write"].clone();
    put["properties"]["valueBase64"] = json!({"description": "The value.", "type": "string", "pattern": BASE64});
    put["properties"]["context"]["minLength"] = 1.into();
    let mut delete = put.clone();
    put["required"] = json!(["valueBase64"]);
    delete["properties"]["valueBase64"] = json!({"description": "A delete has no value.", "type": "null"});

    // Only a body with a value has to follow the schema. Generators understand this form, but not `anyOf` with "any".
    let mut members = Map::new();
    for (name, member) in put["properties"].as_object().unwrap() {
        members.insert(name.clone(), json!({"description": member["description"]}));
    }
    members["valueBase64"] = put["properties"]["valueBase64"].clone();
    let description = "The envelope if it has the member valueBase64. Any other JSON document is stored as it is.";
    let put = json!({"description": description, "properties": members, "dependentSchemas": {"valueBase64": put}});
    schemas.insert("Write".to_owned(), put);
    schemas.insert("Delete".to_owned(), delete);
}

fn error() -> Value {
    json!({"type": "object", "required": ["error"], "properties": {
        "error": {"type": "string", "description": "What is wrong, and what to do."},
        "needed": {"type": "integer", "description": "Copies that the quorum needs, if it was not met."},
        "got": {"type": "integer", "description": "Copies that responded in time."},
        "asked": {"type": "integer", "description": "R or W of the request, if there are fewer copies."},
        "copies": {"type": "integer", "description": "Copies that there are."},
        "context": {"type": "string", "description": "The context of the key as it is now, if a condition failed."},
        "retryAfterMs": {"type": "integer", "description": "When to try again, if the node is overloaded."},
    }})
}

fn operations(sent: &mut SchemaGenerator, read: &mut SchemaGenerator) -> Vec<Operation> {
    let string = json!({"type": "string"});
    let text = json!({"text/plain": {"schema": string}});
    let raw = json!({"schema": {"type": "string", "format": "binary"}});
    let node = |path, id, summary| Operation::new("get", path, id, "node", summary);
    let cluster = |path, id, summary| Operation::new("get", path, id, "cluster", summary);
    let time = json!({"type": "integer", "minimum": 0, "maximum": u64::MAX});
    let since = [parameter("query", "since", "only what ended after this time, in milliseconds since 1970", &time)];

    let matching = |pattern: &str| json!({"type": "string", "pattern": pattern});
    let nonempty = json!({"type": "string", "minLength": 1});
    let key_schema = json!({"type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES});
    let key = parameter("path", "key", "1 to 1,024 bytes of any kind, percent-encoded; slashes may stay", &key_schema);
    let mut writable_key = key.clone();
    writable_key["schema"]["pattern"] = "^[^=]".into();
    let hex = matching("^([0-9a-fA-F]{2}){1,1024}$");
    let mut hex = parameter("query", "hex", "the key in hexadecimal digits", &hex);
    hex["required"] = true.into();

    let stale = json!({"oneOf": [
        {"type": "integer", "minimum": 1, "maximum": u32::MAX - 1},
        {"type": "string", "enum": ["any"]},
    ]});
    let after = "the context of an earlier response: the response includes all that the context has seen";
    let read_options = vec![
        parameter("query", "stale_ms", "the worst staleness that the read accepts, in milliseconds", &stale),
        parameter("header", "X-Sloop-Context", after, &nonempty),
        parameter("header", "If-None-Match", "ETags: respond with 304 if one of them is current", &string),
        parameter("header", "If-Match", "ETags: respond with 412 unless one of them is current", &string),
    ];
    let read_terms = [vec![key.clone()], terms("r"), read_options].concat();
    let write_options = vec![
        parameter("header", "X-Sloop-Context", "the same as context in the body", &nonempty),
        parameter("header", "X-Sloop-Op-Id", "the same as opId in the body", &matching("^[!-~]([ -~]{0,62}[!-~])?$")),
        parameter("header", "If-Match", "one ETag: write only if the key has not changed since", &string),
    ];
    let write_terms = [vec![writable_key], terms("w"), write_options].concat();
    let digits = matching("^[0-9]+$");
    let put_options = vec![
        parameter("header", "If-None-Match", "*: write only if the key has no value", &matching("^\\*$")),
        parameter("header", "X-Sloop-Ttl", "after which time the value expires: 1s to 100y, such as 30m", &nonempty),
        parameter("header", "X-Sloop-Expires-At", "when the value expires, in milliseconds since 1970", &digits),
    ];
    let put_terms = [write_terms.clone(), put_options].concat();
    let token = json!({"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX});
    let powers_of_two: Vec<u32> = (0..=15).map(|exponent| 1 << exponent).collect();
    let leaves = json!({"type": "integer", "enum": powers_of_two, "default": 1_024});
    let count = json!({"type": "integer", "minimum": 1, "maximum": u32::MAX});
    let range = [
        parameter("query", "startToken", "the first token; by default that of the ring", &token),
        parameter("query", "endToken", "the last token, not below the first; by default that of the ring", &token),
        parameter("query", "leafCount", "a power of two", &leaves),
    ];

    let found = json!({"application/json": schema::<FoundJson>(sent), "application/octet-stream": raw});
    let absent = json!({"type": "object", "required": ["found"], "properties": {"found": {"type": "boolean"}}});
    let absent = json!({"application/json": {"schema": absent}});
    let value = json!({"application/json": schema::<WriteJson>(read), "application/octet-stream": raw});
    let delete = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Delete"}}});
    let written = json_of::<WrittenJson>(sent);
    let object = json!({"application/json": {"schema": {"type": "object"}}});
    let info = json_of::<Info>(sent);
    let status = json_of::<Health>(sent);
    let health = |path, id, summary, is_well| {
        node(path, id, summary).answers(200, is_well, &status).answers(503, "what is wrong", &status)
    };
    let plan = json_of::<PlanJson>(sent);
    let experiments = json_of::<Vec<RunJson>>(sent);
    let order = |id, summary| {
        let order = Operation::new("post", &format!("/admin/cluster/{id}"), id, "cluster", summary);
        order.answers(200, "the new plan", &plan).refuses(ORDER)
    };
    let order_for = |id, summary, body| order(id, summary).requires(&body).refuses(&[NO_SUCH_NODE]);
    vec![
        Operation::new("get", "/kv/{key}", "get", "keys", "Read the values of a key.")
            .takes(&read_terms)
            .answers(200, "all values; the newest alone with Accept: application/octet-stream", &found)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level", "X-Sloop-Siblings", "X-Sloop-Expires-At"])
            .answers(304, "the ETag in If-None-Match is current", &json!({}))
            .with_headers(304, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .refuses(&[MISMATCH])
            .answers(404, "the key has no value", &absent)
            .with_headers(404, &["X-Sloop-Context", "X-Sloop-Level"])
            .refuses(READ),
        Operation::new("get", "/kv/", "list", "keys", "List keys.")
            .takes(&listing())
            .answers(200, "some keys, and the cursor for the next ones", &json_of::<KeysJson>(sent))
            .refuses(READ),
        Operation::new("put", "/kv/{key}", "put", "keys", "Write a value.")
            .takes(&put_terms)
            .reads(&value)
            .answers(200, "the value was written", &written)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .refuses(WRITE),
        Operation::new("delete", "/kv/{key}", "delete", "keys", "Delete the values of a key.")
            .takes(&write_terms)
            .reads(&delete)
            .answers(200, "the key has no value now", &written)
            .with_headers(200, &["X-Sloop-Context", "X-Sloop-Level"])
            .refuses(WRITE),
        Operation::new("get", "/debug/siblings/{key}", "siblings", "keys", "All versions that this node has of a key.")
            .takes(&[key.clone(), parameter("query", VALUE_BYTES, "so many bytes of each value", &count)])
            .answers(200, "the node's own copy, with tombstones", &json_of::<CopiesJson>(sent))
            .refuses(READ),
        health("/health/live", "live", "Whether every core responds.", "they do"),
        health("/health/ready", "ready", "Whether the node serves reads and writes.", "it does"),
        health("/admin/health", "health", "The same as /health/ready.", "the node is ready"),
        node("/admin/info", "info", "Name, version and cluster of the node.").answers(200, "the node", &info),
        node("/admin/anti-entropy/merkle-snapshot", "merkleSnapshot", "The Merkle tree of a range of tokens.")
            .takes(&range)
            .answers(200, "the tree", &json_of::<Merkle>(sent))
            .refuses(&[MALFORMED, BUSY, UNREADABLE, UNAVAILABLE, FULL]),
        node("/admin/openapi.json", "openapi", "This document.").answers(200, "OpenAPI 3.1", &object),
        node("/metrics", "metrics", "All metrics, for Prometheus.").answers(200, "see docs/METRICS.md", &text),
        cluster("/admin/cluster", "cluster", "The cluster as this node sees it.")
            .answers(200, "layout and nodes", &json_of::<ClusterJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/live", "liveNumbers", "All that the dashboard shows.")
            .takes(&since)
            .answers(200, "the cluster, what each node does, and the last 15 minutes", &json_of::<LiveJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/layout", "layout", "The owners of all partitions.")
            .answers(200, "the preference list of each partition", &json_of::<OwnersJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node", "node", "What this node holds, and has to do.")
            .takes(&since)
            .answers(200, "the node's own numbers", &json_of::<NumbersJson>(sent))
            .refuses(&[MALFORMED]),
        cluster("/admin/copies/{key}", "copies", "What each owner of a key has of it.")
            .takes(slice::from_ref(&key))
            .answers(200, "owners and versions", &json_of::<ReplicasJson>(sent))
            .refuses(READ),
        cluster("/admin/experiments", "experiments", "The experiments of this node.")
            .answers(200, "the newest first", &experiments)
            .refuses(&[MALFORMED]),
        Operation::new("post", "/admin/experiments", "startExperiment", "cluster", "Put a load on the cluster.")
            .requires(&json_of::<Load>(read))
            .answers(200, "all experiments", &experiments)
            .refuses(&[MALFORMED, TOO_SLOW, RUNNING, TOO_LARGE, ENCODED, UNAVAILABLE]),
        Operation::new("post", "/admin/experiments/{job}", "runExperiment", "cluster", "Run an experiment of the lab.")
            .takes(&[parameter(
                "path",
                "job",
                "its name for `sloop lab run`, such as ycsb",
                &matching("^[a-z][^/.]*$"),
            )])
            .answers(200, "all experiments", &experiments)
            .refuses(&[MALFORMED, RUNNING, UNAVAILABLE]),
        Operation::new("delete", "/admin/experiments", "stopExperiment", "cluster", "Stop the experiment that runs.")
            .answers(200, "all experiments", &experiments)
            .refuses(&[MALFORMED]),
        cluster("/admin/node/repairs", "nodeRepairs", "Which copies are out of sync with this node's.")
            .answers(200, "what this node knows", &json_of::<NodeRepairsJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/repairs", "repairs", "Which copies are out of sync, and what their repair waits for.")
            .answers(200, "what each node knows", &json_of::<RepairsJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/hotspots", "nodeHotspots", "The hottest keys and the largest partition of this node.")
            .answers(200, "keys that the token may not see are null", &json_of::<NodeHotspotsJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/hotspots", "hotspots", "The hottest keys and the largest partition of the cluster.")
            .answers(200, "keys that the token may not see are null", &json_of::<HotspotsJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/scrub", "nodeScrub", "Whether this node's store is sound.")
            .answers(200, "what the node knows, and how far the last scrub came", &json_of::<NodeScrubJson>(sent))
            .refuses(&[MALFORMED]),
        Operation::new("post", "/admin/node/scrub", "scrubNode", "cluster", "Let this node read its whole store now.")
            .reads(&json_of::<NoBody>(read))
            .answers(200, "the scrub that has begun", &json_of::<NodeScrubJson>(sent))
            .refuses(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/scrub", "scrubs", "Whether the stores of all nodes are sound.")
            .answers(200, "what each node knows", &json_of::<ScrubsJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        Operation::new("post", "/admin/scrub", "scrub", "cluster", "Let all nodes read their whole stores now.")
            .reads(&json_of::<NoBody>(read))
            .answers(200, "the scrubs that have begun", &json_of::<ScrubsJson>(sent))
            .refuses(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/ring/{key}", "ring", "Which nodes have a key.")
            .takes(&[key])
            .answers(200, "partition, owners and fallbacks", &json_of::<RingJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/ring/", "ringOfHexKey", "Which nodes have a key that is given in hexadecimal digits.")
            .takes(&[hex])
            .answers(200, "partition, owners and fallbacks", &json_of::<RingJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/transfers", "transfers", "The layout change in progress.")
            .answers(200, "how far each member is", &json_of::<TransfersJson>(sent))
            .refuses(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/plan", "plan", "The staged changes, and what a commit would do.")
            .answers(200, "the plan", &plan)
            .refuses(&[MALFORMED, UNAVAILABLE]),
        order_for("leave", "Stage that a node hands over its data, and leaves.", json_of::<NodeBody>(read)),
        order_for("remove", "Stage that a node is removed that is down.", json_of::<NodeBody>(read)),
        order_for("replace", "Stage that a node is replaced that is down.", json_of::<ReplaceBody>(read)),
        order_for("weight", "Stage a new weight of a node.", json_of::<WeightBody>(read)),
        order_for("zone", "Stage a new zone of a node.", json_of::<ZoneBody>(read)),
        order("commit", "Start the layout change with all staged changes.").reads(&json_of::<NoBody>(read)),
        order("clear", "Drop all staged changes but joins.").reads(&json_of::<NoBody>(read)),
    ]
}

/// Which keys to list, and on which terms.
fn listing() -> Vec<Value> {
    let string = json!({"type": "string"});
    let limit = json!({"type": "integer", "minimum": 1, "maximum": MAX_PAGE_LIMIT, "default": MAX_PAGE_LIMIT});
    let cursor = json!({"type": "string", "minLength": 1});
    let wanted = [
        parameter("query", "prefix", "only keys that begin with these bytes, percent-encoded", &string),
        parameter("query", "limit", "most keys in the response", &limit),
        parameter("query", "cursor", "next of an earlier response: continue there", &cursor),
    ];
    [&wanted[..], &quorum_and_time("r")].concat()
}

/// Quorum and time of a request.
fn quorum_and_time(quorum: &str) -> [Value; 3] {
    let count = json!({"type": "integer", "minimum": 1, "maximum": 255});
    let time = json!({"type": "integer", "minimum": 1, "maximum": u32::MAX, "default": 5_000});
    let digits = json!({"type": "string", "pattern": "^[1-9][0-9]{0,8}$"});
    [
        parameter("query", quorum, "copies that the request waits for; at most N of the cluster", &count),
        parameter("query", "deadline_ms", "milliseconds that the request may take", &time),
        parameter("header", "X-Deadline-Ms", "the same as deadline_ms, which wins", &digits),
    ]
}

/// The terms of a request for one key.
fn terms(quorum: &str) -> Vec<Value> {
    let consistency = json!({"type": "string", "enum": ["sloppy", "strict"], "default": "sloppy"});
    let retry = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let more = [
        parameter("query", "consistency", "strict: only owners count", &consistency),
        parameter("query", "retry", "whether this may be a second try", &retry),
    ];
    [&quorum_and_time(quorum)[..], &more].concat()
}

fn parameter(place: &str, name: &str, description: &str, schema: &Value) -> Value {
    json!({"name": name, "in": place, "required": place == "path", "description": description, "schema": schema})
}

fn schema<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Value {
    json!({"schema": schemas.subschema_for::<T>()})
}

fn json_of<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Value {
    json!({"application/json": schema::<T>(schemas)})
}

impl Operation {
    fn new(method: &'static str, path: &str, id: &str, tag: &str, summary: &str) -> Operation {
        let json = json!({"operationId": id, "tags": [tag], "summary": summary, "parameters": [], "responses": {}});
        let mut operation = Operation { path: path.to_owned(), method, json };
        if OPEN_PATHS.contains(&path) {
            operation.json["security"] = json!([]);
            return operation;
        }
        operation.refuses(&[UNAUTHORIZED, FORBIDDEN])
    }

    fn takes(mut self, parameters: &[Value]) -> Operation {
        self.json["parameters"] = parameters.into();
        self
    }

    fn reads(mut self, content: &Value) -> Operation {
        self.json["requestBody"] = json!({"content": content});
        self
    }

    fn requires(self, content: &Value) -> Operation {
        let mut operation = self.reads(content);
        operation.json["requestBody"]["required"] = true.into();
        operation
    }

    fn answers(mut self, status: u16, description: &str, content: &Value) -> Operation {
        self.json["responses"][status.to_string()] = json!({"description": description, "content": content});
        self
    }

    fn with_headers(mut self, status: u16, names: &[&str]) -> Operation {
        let headers: Map<_, _> = names.iter().map(|&name| (name.to_owned(), json!({"schema": {}}))).collect();
        self.json["responses"][status.to_string()]["headers"] = headers.into();
        self
    }

    fn refuses(self, refusals: &[Refused]) -> Operation {
        let error = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
        refusals.iter().fold(self, |operation, (status, why)| operation.answers(*status, why, &error))
    }
}
