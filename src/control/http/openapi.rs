//! Generates `openapi.json`, the OpenAPI 3.1 document that nodes serve.
//!
//! Schemas come from the types that handlers send and read. Only tests compile the generator, which keeps it out of the
//! release build. They check that the file is current, and compare it with the routes and their responses.

use std::slice;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use sloop_admin::cluster::{ClusterStatus, KeyLocation};
use sloop_admin::hotspots::{ClusterHotspots, NodeHotspots};
use sloop_admin::repairs::{ClusterRepairs, NodeRepairs};
use sloop_admin::scrub::{ClusterScrubs, NodeScrub};
use sloop_admin::topology::{ChangePlan, TransferStatus};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::request::MAX_PAGE_LIMIT;

use super::PUBLIC_PATHS;
use super::admin::{Health, MerkleSnapshot, NodeInfo};
use super::cluster::PartitionMap;
use super::experiments::ExperimentRun;
use super::kv::ListResponse;
use super::node_stats::NodeStats;
use super::overview::Overview;
use super::replicas::KeyReplicas;
use super::request::{VALUE_BYTES, WriteRequest};
use super::response::{GetResponse, SiblingsResponse, WriteResponse};
use super::topology::{EmptyRequest, NodeRequest, ReplaceRequest, WeightRequest, ZoneRequest};
use crate::node::BenchRequest;

/// A refusal: the status and the reason.
type ErrorResponse = (u16, &'static str);

const MALFORMED: ErrorResponse =
    (400, "malformed, out of bounds, a context of another key or cluster, or a quorum above the number of copies");
const MISMATCH: ErrorResponse = (412, "If-Match does not name the current ETag");
const UNAUTHORIZED: ErrorResponse = (401, "the token is missing or wrong");
const FORBIDDEN: ErrorResponse =
    (403, "a web page of another site sent the request, or a node without a token has no such name");
const UNKNOWN_NODE: ErrorResponse = (404, "no node has this name");
const TOO_SLOW: ErrorResponse = (408, "the body took more than 30 s, or stopped while others waited for its memory");
const CONFLICT: ErrorResponse = (409, "another operation had this id, or the key has too many siblings or bytes");
const BUSY: ErrorResponse = (409, "another request reads the whole store");
const RUNNING: ErrorResponse = (409, "an experiment is running");
const CHANGE_REJECTED: ErrorResponse = (409, "the change is not possible now: the error says why, and what to do");
const CHANGED: ErrorResponse =
    (412, "If-None-Match: the key has a value. If-Match: the key has changed. See its context");
const TOO_LARGE: ErrorResponse = (413, "the value has more than 10 MiB");
const ENCODED: ErrorResponse = (415, "the body has a Content-Encoding");
const UNREADABLE: ErrorResponse = (500, "the node cannot read its data");
const UNAVAILABLE: ErrorResponse =
    (503, "no quorum before the deadline, overloaded, writes stopped, starting or stopping");
const FULL: ErrorResponse = (507, "the disk is full");

const READ: &[ErrorResponse] = &[MALFORMED, UNREADABLE, UNAVAILABLE];
const WRITE: &[ErrorResponse] =
    &[MALFORMED, TOO_SLOW, CONFLICT, CHANGED, TOO_LARGE, ENCODED, UNREADABLE, UNAVAILABLE, FULL];
const TOPOLOGY_CHANGE: &[ErrorResponse] = &[MALFORMED, TOO_SLOW, CHANGE_REJECTED, TOO_LARGE, ENCODED, UNAVAILABLE];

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
    let mut put = schemas["WriteRequest"].clone();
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
    schemas.insert("WriteRequest".to_owned(), put);
    schemas.insert("DeleteRequest".to_owned(), delete);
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
    let read_terms = [vec![key.clone()], request_options("r"), read_options].concat();
    let write_options = vec![
        parameter("header", "X-Sloop-Context", "the same as context in the body", &nonempty),
        parameter("header", "X-Sloop-Op-Id", "the same as opId in the body", &matching("^[!-~]([ -~]{0,62}[!-~])?$")),
        parameter("header", "If-Match", "one ETag: write only if the key has not changed since", &string),
    ];
    let write_terms = [vec![writable_key], request_options("w"), write_options].concat();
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

    let found = json!({"application/json": schema::<GetResponse>(sent), "application/octet-stream": raw});
    let absent = json!({"type": "object", "required": ["found"], "properties": {"found": {"type": "boolean"}}});
    let absent = json!({"application/json": {"schema": absent}});
    let value = json!({"application/json": schema::<WriteRequest>(read), "application/octet-stream": raw});
    let delete = json!({"application/json": {"schema": {"$ref": "#/components/schemas/DeleteRequest"}}});
    let written = json_of::<WriteResponse>(sent);
    let object = json!({"application/json": {"schema": {"type": "object"}}});
    let info = json_of::<NodeInfo>(sent);
    let status = json_of::<Health>(sent);
    let health = |path, id, summary, is_well| {
        node(path, id, summary).response(200, is_well, &status).response(503, "what is wrong", &status)
    };
    let plan = json_of::<ChangePlan>(sent);
    let experiments = json_of::<Vec<ExperimentRun>>(sent);
    let order = |id, summary| {
        let order = Operation::new("post", &format!("/admin/cluster/{id}"), id, "cluster", summary);
        order.response(200, "the new plan", &plan).errors(TOPOLOGY_CHANGE)
    };
    let order_for = |id, summary, body| order(id, summary).required_body(&body).errors(&[UNKNOWN_NODE]);
    vec![
        Operation::new("get", "/kv/{key}", "get", "keys", "Read the values of a key.")
            .parameters(&read_terms)
            .response(200, "all values; the newest alone with Accept: application/octet-stream", &found)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level", "X-Sloop-Siblings", "X-Sloop-Expires-At"])
            .response(304, "the ETag in If-None-Match is current", &json!({}))
            .with_headers(304, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .errors(&[MISMATCH])
            .response(404, "the key has no value", &absent)
            .with_headers(404, &["X-Sloop-Context", "X-Sloop-Level"])
            .errors(READ),
        Operation::new("get", "/kv/", "list", "keys", "List keys.")
            .parameters(&list_parameters())
            .response(200, "some keys, and the cursor for the next ones", &json_of::<ListResponse>(sent))
            .errors(READ),
        Operation::new("put", "/kv/{key}", "put", "keys", "Write a value.")
            .parameters(&put_terms)
            .body(&value)
            .response(200, "the value was written", &written)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .errors(WRITE),
        Operation::new("delete", "/kv/{key}", "delete", "keys", "Delete the values of a key.")
            .parameters(&write_terms)
            .body(&delete)
            .response(200, "the key has no value now", &written)
            .with_headers(200, &["X-Sloop-Context", "X-Sloop-Level"])
            .errors(WRITE),
        Operation::new("get", "/debug/siblings/{key}", "siblings", "keys", "All versions that this node has of a key.")
            .parameters(&[key.clone(), parameter("query", VALUE_BYTES, "so many bytes of each value", &count)])
            .response(200, "the node's own copy, with tombstones", &json_of::<SiblingsResponse>(sent))
            .errors(READ),
        health("/health/live", "live", "Whether every core responds.", "they do"),
        health("/health/ready", "ready", "Whether the node serves reads and writes.", "it does"),
        health("/admin/health", "health", "The same as /health/ready.", "the node is ready"),
        node("/admin/info", "info", "Name, version and cluster of the node.").response(200, "the node", &info),
        node("/admin/anti-entropy/merkle-snapshot", "merkleSnapshot", "The Merkle tree of a range of tokens.")
            .parameters(&range)
            .response(200, "the tree", &json_of::<MerkleSnapshot>(sent))
            .errors(&[MALFORMED, BUSY, UNREADABLE, UNAVAILABLE, FULL]),
        node("/admin/openapi.json", "openapi", "This document.").response(200, "OpenAPI 3.1", &object),
        node("/metrics", "metrics", "All metrics, for Prometheus.").response(200, "see docs/METRICS.md", &text),
        cluster("/admin/cluster", "cluster", "The cluster as this node sees it.")
            .response(200, "layout and nodes", &json_of::<ClusterStatus>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/live", "liveNumbers", "All that the dashboard shows.")
            .parameters(&since)
            .response(200, "the cluster, what each node does, and the last 15 minutes", &json_of::<Overview>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/layout", "layout", "The owners of all partitions.")
            .response(200, "the preference list of each partition", &json_of::<PartitionMap>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node", "node", "What this node holds, and has to do.")
            .parameters(&since)
            .response(200, "the node's own numbers", &json_of::<NodeStats>(sent))
            .errors(&[MALFORMED]),
        cluster("/admin/copies/{key}", "copies", "What each owner of a key has of it.")
            .parameters(slice::from_ref(&key))
            .response(200, "owners and versions", &json_of::<KeyReplicas>(sent))
            .errors(READ),
        cluster("/admin/experiments", "experiments", "The experiments of this node.")
            .response(200, "the newest first", &experiments)
            .errors(&[MALFORMED]),
        Operation::new("post", "/admin/experiments", "startExperiment", "cluster", "Put a load on the cluster.")
            .required_body(&json_of::<BenchRequest>(read))
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED, TOO_SLOW, RUNNING, TOO_LARGE, ENCODED, UNAVAILABLE]),
        Operation::new("post", "/admin/experiments/{job}", "runExperiment", "cluster", "Run an experiment of the lab.")
            .parameters(&[parameter(
                "path",
                "job",
                "its name for `sloop lab run`, such as ycsb",
                &matching("^[a-z][^/.]*$"),
            )])
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED, RUNNING, UNAVAILABLE]),
        Operation::new("delete", "/admin/experiments", "stopExperiment", "cluster", "Stop the experiment that runs.")
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED]),
        cluster("/admin/node/repairs", "nodeRepairs", "Which copies are out of sync with this node's.")
            .response(200, "what this node knows", &json_of::<NodeRepairs>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/repairs", "repairs", "Which copies are out of sync, and what their repair waits for.")
            .response(200, "what each node knows", &json_of::<ClusterRepairs>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/hotspots", "nodeHotspots", "The hottest keys and the largest partition of this node.")
            .response(200, "keys that the token may not see are null", &json_of::<NodeHotspots>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/hotspots", "hotspots", "The hottest keys and the largest partition of the cluster.")
            .response(200, "keys that the token may not see are null", &json_of::<ClusterHotspots>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/scrub", "nodeScrub", "Whether this node's store is sound.")
            .response(200, "what the node knows, and how far the last scrub came", &json_of::<NodeScrub>(sent))
            .errors(&[MALFORMED]),
        Operation::new("post", "/admin/node/scrub", "scrubNode", "cluster", "Let this node read its whole store now.")
            .body(&json_of::<EmptyRequest>(read))
            .response(200, "the scrub that has begun", &json_of::<NodeScrub>(sent))
            .errors(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/scrub", "scrubs", "Whether the stores of all nodes are sound.")
            .response(200, "what each node knows", &json_of::<ClusterScrubs>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        Operation::new("post", "/admin/scrub", "scrub", "cluster", "Let all nodes read their whole stores now.")
            .body(&json_of::<EmptyRequest>(read))
            .response(200, "the scrubs that have begun", &json_of::<ClusterScrubs>(sent))
            .errors(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/ring/{key}", "ring", "Which nodes have a key.")
            .parameters(&[key])
            .response(200, "partition, owners and fallbacks", &json_of::<KeyLocation>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/ring/", "ringOfHexKey", "Which nodes have a key that is given in hexadecimal digits.")
            .parameters(&[hex])
            .response(200, "partition, owners and fallbacks", &json_of::<KeyLocation>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/transfers", "transfers", "The layout change in progress.")
            .response(200, "how far each member is", &json_of::<TransferStatus>(sent))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/plan", "plan", "The staged changes, and what a commit would do.")
            .response(200, "the plan", &plan)
            .errors(&[MALFORMED, UNAVAILABLE]),
        order_for("leave", "Stage that a node hands over its data, and leaves.", json_of::<NodeRequest>(read)),
        order_for("remove", "Stage that a node is removed that is down.", json_of::<NodeRequest>(read)),
        order_for("replace", "Stage that a node is replaced that is down.", json_of::<ReplaceRequest>(read)),
        order_for("weight", "Stage a new weight of a node.", json_of::<WeightRequest>(read)),
        order_for("zone", "Stage a new zone of a node.", json_of::<ZoneRequest>(read)),
        order("commit", "Start the layout change with all staged changes.").body(&json_of::<EmptyRequest>(read)),
        order("clear", "Drop all staged changes but joins.").body(&json_of::<EmptyRequest>(read)),
    ]
}

/// Which keys to list, and on which terms.
fn list_parameters() -> Vec<Value> {
    let string = json!({"type": "string"});
    let limit = json!({"type": "integer", "minimum": 1, "maximum": MAX_PAGE_LIMIT, "default": MAX_PAGE_LIMIT});
    let cursor = json!({"type": "string", "minLength": 1});
    let wanted = [
        parameter("query", "prefix", "only keys that begin with these bytes, percent-encoded", &string),
        parameter("query", "limit", "most keys in the response", &limit),
        parameter("query", "cursor", "next of an earlier response: continue there", &cursor),
    ];
    [&wanted[..], &quorum_and_deadline("r")].concat()
}

/// Quorum and time of a request.
fn quorum_and_deadline(quorum: &str) -> [Value; 3] {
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
fn request_options(quorum: &str) -> Vec<Value> {
    let consistency = json!({"type": "string", "enum": ["sloppy", "strict"], "default": "sloppy"});
    let retry = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let more = [
        parameter("query", "consistency", "strict: only owners count", &consistency),
        parameter("query", "retry", "whether this may be a second try", &retry),
    ];
    [&quorum_and_deadline(quorum)[..], &more].concat()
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
        if PUBLIC_PATHS.contains(&path) {
            operation.json["security"] = json!([]);
            return operation;
        }
        operation.errors(&[UNAUTHORIZED, FORBIDDEN])
    }

    fn parameters(mut self, parameters: &[Value]) -> Operation {
        self.json["parameters"] = parameters.into();
        self
    }

    fn body(mut self, content: &Value) -> Operation {
        self.json["requestBody"] = json!({"content": content});
        self
    }

    fn required_body(self, content: &Value) -> Operation {
        let mut operation = self.body(content);
        operation.json["requestBody"]["required"] = true.into();
        operation
    }

    fn response(mut self, status: u16, description: &str, content: &Value) -> Operation {
        self.json["responses"][status.to_string()] = json!({"description": description, "content": content});
        self
    }

    fn with_headers(mut self, status: u16, names: &[&str]) -> Operation {
        let headers: Map<_, _> = names.iter().map(|&name| (name.to_owned(), json!({"schema": {}}))).collect();
        self.json["responses"][status.to_string()]["headers"] = headers.into();
        self
    }

    fn errors(self, refusals: &[ErrorResponse]) -> Operation {
        let error = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
        refusals.iter().fold(self, |operation, (status, why)| operation.response(*status, why, &error))
    }
}
