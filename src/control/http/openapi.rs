//! Generates `openapi.json`, the OpenAPI 3.1 document that nodes serve.
//!
//! Schemas come from the types that handlers send and read. Only tests compile the generator, which keeps it out of the
//! release build. They check that the file is current, and compare it with the routes and their responses.

use std::slice;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use sloop_wire::call::PAGE_LIMIT_MAX;

use super::OPEN_PATHS;
use super::admin::{Health, Info, Merkle};
use super::cluster::{ClusterJson, OwnersJson, RingJson};
use super::experiments::RunJson;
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
const CONDITIONAL: Refused = (501, "the request has a condition that it does not support");
const UNAVAILABLE: Refused = (503, "no quorum before the deadline, overloaded, writes stopped, starting or stopping");
const FULL: Refused = (507, "the disk is full");

const READ: &[Refused] = &[MALFORMED, UNREADABLE, UNAVAILABLE];
const WRITE: &[Refused] = &[MALFORMED, TOO_SLOW, CONFLICT, CHANGED, TOO_LARGE, ENCODED, UNREADABLE, UNAVAILABLE, FULL];
const ORDER: &[Refused] = &[MALFORMED, TOO_SLOW, IMPOSSIBLE, TOO_LARGE, ENCODED, UNAVAILABLE];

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
    let time = json!({"type": "integer", "minimum": 0});
    let since = [parameter("query", "since", "only what ended after this time, in milliseconds since 1970", &time)];

    let key = parameter("path", "key", "1 to 1,024 bytes of any kind, percent-encoded; slashes may stay", &string);
    let hex = parameter("query", "hex", "the key in hexadecimal digits, in place of the path's", &string);
    let after = "the context of an earlier response: the response includes all that the context has seen";
    let after = parameter("header", "X-Sloop-Context", after, &string);
    let read_terms = [vec![key.clone()], terms("r"), vec![after]].concat();
    let context = parameter("header", "X-Sloop-Context", "the same as context in the body", &string);
    let operation = parameter("header", "X-Sloop-Op-Id", "the same as opId in the body", &string);
    let if_absent = parameter("header", "If-None-Match", "*: write only if the key has no value", &string);
    let if_unchanged =
        parameter("header", "If-Match", "a context in quotes: write only if the key has not changed since", &string);
    let write_terms = [vec![key.clone()], terms("w"), vec![context, operation, if_absent, if_unchanged]].concat();
    let ttl = parameter("header", "X-Sloop-Ttl", "after which time the value expires, such as 30m", &string);
    let put_terms = [write_terms.clone(), vec![ttl]].concat();
    let token = json!({"type": "integer", "format": "int64"});
    let leaves = json!({"type": "integer", "minimum": 1, "maximum": 32_768, "default": 1_024});
    let count = json!({"type": "integer", "minimum": 1});
    let range = [
        parameter("query", "startToken", "the first token; by default that of the ring", &token),
        parameter("query", "endToken", "the last token; by default that of the ring", &token),
        parameter("query", "leafCount", "a power of two", &leaves),
    ];

    let found = json!({"application/json": schema::<FoundJson>(sent), "application/octet-stream": raw});
    let absent = json!({"application/json": {"schema": {"type": "object", "properties": {"found": {"const": false}}}}});
    let write = schema::<WriteJson>(read);
    let value = json!({"application/json": write, "application/octet-stream": raw, "*/*": raw});
    let written = json_of::<WrittenJson>(sent);
    let object = json!({"application/json": {"schema": {"type": "object"}}});
    let info = json_of::<Info>(sent);
    let status = json_of::<Health>(sent);
    let health = |path, id, summary, is_well| {
        node(path, id, summary).answers(200, is_well, &status).answers(503, "what is wrong", &status)
    };
    let plan = json_of::<PlanJson>(sent);
    let experiments = json_of::<Vec<RunJson>>(sent);
    let order = |id, summary, body| {
        let order = Operation::new("post", &format!("/admin/cluster/{id}"), id, "cluster", summary).reads(&body);
        order.answers(200, "the new plan", &plan).refuses(ORDER)
    };
    let order_for = |id, summary, body| order(id, summary, body).refuses(&[NO_SUCH_NODE]);
    vec![
        Operation::new("get", "/kv/{key}", "get", "keys", "Read the values of a key.")
            .takes(&read_terms)
            .answers(200, "all values; the newest alone with Accept: application/octet-stream", &found)
            .with_headers(200, &["X-Sloop-Context", "X-Sloop-Level", "X-Sloop-Siblings"])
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
            .with_headers(200, &["X-Sloop-Context", "X-Sloop-Level"])
            .refuses(WRITE),
        Operation::new("delete", "/kv/{key}", "delete", "keys", "Delete the values of a key.")
            .takes(&write_terms)
            .reads(&json!({"application/json": write}))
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
            .reads(&json_of::<Load>(read))
            .answers(200, "all experiments", &experiments)
            .refuses(&[MALFORMED, TOO_SLOW, RUNNING, TOO_LARGE, ENCODED, UNAVAILABLE]),
        Operation::new("post", "/admin/experiments/{job}", "runExperiment", "cluster", "Run an experiment of the lab.")
            .takes(&[parameter("path", "job", "its name for `sloop lab run`, such as ycsb", &string)])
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
            .takes(&[key, hex])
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
        order("commit", "Start the layout change with all staged changes.", json_of::<NoBody>(read)),
        order("clear", "Drop all staged changes but joins.", json_of::<NoBody>(read)),
    ]
}

/// Which keys to list, and on which terms.
fn listing() -> Vec<Value> {
    let string = json!({"type": "string"});
    let limit = json!({"type": "integer", "minimum": 1, "maximum": PAGE_LIMIT_MAX, "default": PAGE_LIMIT_MAX});
    let wanted = [
        parameter("query", "prefix", "only keys that begin with these bytes, percent-encoded", &string),
        parameter("query", "limit", "most keys in the response", &limit),
        parameter("query", "cursor", "next of an earlier response: continue there", &string),
    ];
    [&wanted[..], &quorum_and_time("r")].concat()
}

/// Quorum and time of a request.
fn quorum_and_time(quorum: &str) -> [Value; 3] {
    let count = json!({"type": "integer", "minimum": 1, "maximum": 255});
    let time = json!({"type": "integer", "minimum": 1, "default": 5_000});
    [
        parameter("query", quorum, "copies that the request waits for", &count),
        parameter("query", "deadline_ms", "milliseconds that the request may take", &time),
        parameter("header", "X-Deadline-Ms", "the same as deadline_ms, which wins", &time),
    ]
}

/// The terms of a request for one key.
fn terms(quorum: &str) -> Vec<Value> {
    let consistency = json!({"type": "string", "enum": ["sloppy", "strict"], "default": "sloppy"});
    let retry = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let stale = json!({"oneOf": [{"type": "integer", "minimum": 0}, {"type": "string", "enum": ["any"]}]});
    let mut more = vec![
        parameter("query", "consistency", "strict: only owners count", &consistency),
        parameter("query", "retry", "whether this may be a second try", &retry),
    ];
    if quorum == "r" {
        more.insert(
            0,
            parameter("query", "stale_ms", "the worst staleness that a read accepts, in milliseconds", &stale),
        );
    }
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
        operation.refuses(&[UNAUTHORIZED, FORBIDDEN, CONDITIONAL])
    }

    fn takes(mut self, parameters: &[Value]) -> Operation {
        self.json["parameters"] = parameters.into();
        self
    }

    fn reads(mut self, content: &Value) -> Operation {
        self.json["requestBody"] = json!({"content": content});
        self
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
