//! Generates `openapi.json`, the OpenAPI 3.1 document that nodes serve.
//!
//! Schemas come from the types that handlers send and read. Only tests compile the generator, which keeps it out of the
//! release build. They check that the file is current, and compare it with the routes and their responses.

use std::{mem, slice};

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use sloop_admin_api::cluster::{ClusterStatus, KeyLocation};
use sloop_admin_api::connections::NodeConnections;
use sloop_admin_api::hotspots::{ClusterHotspots, NodeHotspots};
use sloop_admin_api::repairs::{ClusterRepairs, NodeRepairs};
use sloop_admin_api::scrub::{ClusterScrubs, NodeScrub, ScrubRequest};
use sloop_admin_api::topology::TransferStatus;
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::request::MAX_PAGE_LIMIT;

use super::admin::{Health, MerkleSnapshot, NodeInfo};
use super::batch::BatchGetRequest;
use super::changes::ChangesResponse;
use super::cluster::PartitionMap;
use super::contents::{KeyContents, ReplaceValuesRequest};
use super::experiments::ExperimentRun;
use super::listing::ListResponse;
use super::node_stats::NodeStats;
use super::overview::Overview;
use super::patch::PatchRequest;
use super::replicas::KeyReplicas;
use super::request::{READ_QUORUM, VALUE_BYTES, WriteRequest};
use super::response::{AbsentResponse, EditResponse, GetResponse, SiblingsResponse, WriteResponse};
use super::topology::{
    CommitRequest, EmptyRequest, NodeRequest, PlanRequest, PlanResponse, ReplaceRequest, ReplicasRequest,
    WeightRequest, ZoneRequest,
};
use super::{PUBLIC_PATHS, portable_schemas};
use crate::node::BenchRequest;

/// An error status and its description.
type ErrorResponse = (u16, &'static str);

const MALFORMED: ErrorResponse = (
    400,
    "malformed, out of bounds, the wrong kind of key, a context of another key or cluster, or a quorum above the \
     replication factor",
);
const MISMATCH: ErrorResponse = (412, "If-Match does not match the current ETag");
const UNAUTHORIZED: ErrorResponse = (401, "the token is missing or wrong");
const FORBIDDEN: ErrorResponse =
    (403, "the token lacks a permission, the request is cross-site, or a node without tokens rejects the Host");
const UNKNOWN_NODE: ErrorResponse = (404, "no node has this name");
const TOO_SLOW: ErrorResponse = (408, "the body took more than 30 s, or stalled while other requests needed memory");
const CONFLICT: ErrorResponse = (409, "the operation ID was reused, the key is too large, or an upgrade is unfinished");
const EDIT_REJECTED: ErrorResponse =
    (409, "the value is not an integer, the sum would overflow, or the operation ID was reused");
const BUSY: ErrorResponse = (409, "another Merkle tree is being built");
const RUNNING: ErrorResponse = (409, "an experiment is running");
const CHANGE_REJECTED: ErrorResponse = (409, "the change is not possible now; the error says why and what to do");
const FEED_DISABLED: ErrorResponse = (409, "a node lacks the setting change_retention, or an upgrade is unfinished");
const EXPIRED: ErrorResponse = (410, "the cursor has expired: start again without one");
const CHANGED: ErrorResponse =
    (412, "the key has a value (If-None-Match), has changed or has none (If-Match), or its fields fail a patch's if");
const TOO_LARGE: ErrorResponse = (413, "the value is larger than 10 MiB");
const ENCODED: ErrorResponse = (415, "the body has a Content-Encoding");
const UNREADABLE: ErrorResponse = (500, "the node cannot read its data");
const UNAVAILABLE: ErrorResponse =
    (503, "no quorum before the deadline, overloaded, writes stopped, starting or stopping");
const UNKNOWN: ErrorResponse =
    (504, "the add or linearizable write may or may not have been applied: repeat it with the same operation ID");
const FULL: ErrorResponse = (507, "the disk is full");

const READ: &[ErrorResponse] = &[MALFORMED, UNREADABLE, UNAVAILABLE];
const WRITE: &[ErrorResponse] =
    &[MALFORMED, TOO_SLOW, CONFLICT, CHANGED, TOO_LARGE, ENCODED, UNREADABLE, UNAVAILABLE, UNKNOWN, FULL];
const TOPOLOGY_CHANGE: &[ErrorResponse] = &[MALFORMED, TOO_SLOW, CHANGE_REJECTED, TOO_LARGE, ENCODED, UNAVAILABLE];

/// Matches base64, with or without padding.
const BASE64: &str = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw](==?)?|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=?)?$";

/// Matches an operation ID that survives as a header value.
const OPERATION_ID: &str = "^[!-~]([ -~]{0,253}[!-~])?$";

/// One method of one path.
struct Operation {
    path: String,
    method: &'static str,
    json: Value,
}

pub(super) fn document() -> Value {
    let settings = SchemaSettings::draft2020_12();
    let settings = settings.with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut responses = settings.clone().for_serialize().into_generator();
    let mut requests = settings.into_generator();
    let mut paths = Map::new();
    for Operation { path, method, json } in operations(&mut responses, &mut requests) {
        paths.entry(path).or_insert_with(|| json!({}))[method] = json;
    }
    let mut schemas = responses.take_definitions(true);
    schemas.extend(requests.take_definitions(true));
    describe_envelopes(&mut schemas);
    schemas.insert("Error".to_owned(), error());
    schemas.insert("BatchResult".to_owned(), batch_result(&schemas));
    name_enums(&mut schemas);
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "sloop",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The HTTP API of a node; see docs/clients/http.md. HEAD and OPTIONS are also supported.",
            "license": {"name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0"},
        },
        "servers": [{"url": "http://127.0.0.1:7601"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    });
    portable_schemas::rewrite(&mut document);
    document
}

/// Derives separate PUT and DELETE body schemas from the one type that parses both. Only a PUT has a value.
fn describe_envelopes(schemas: &mut Map<String, Value>) {
    let mut put = schemas["WriteRequest"].clone();
    put["properties"]["valueBase64"] = json!({"description": "The value.", "type": "string", "pattern": BASE64});
    put["properties"]["context"]["minLength"] = 1.into();
    let mut delete = put.clone();
    put["required"] = json!(["valueBase64"]);
    put["description"] = "An envelope. A JSON document without a valueBase64 member is stored as is.".into();
    delete["properties"].as_object_mut().unwrap().remove("valueBase64");
    schemas.insert("WriteRequest".to_owned(), put);
    schemas.insert("DeleteRequest".to_owned(), delete);
}

/// Adds the names without which generated code would confuse an enum with another type.
fn name_enums(schemas: &mut Map<String, Value>) {
    // In Go, the constants of all enums share one namespace, and `ChangeStep` has some of the same values.
    let values = schemas["ChangeProgress"]["enum"].as_array().unwrap().iter();
    let names: Value = values.map(|value| format!("PROGRESS_{}", value.as_str().unwrap().to_uppercase())).collect();
    schemas["ChangeProgress"]["x-enum-varnames"] = names;

    // In Java, an enum without a name is a string, which would also match a number.
    let local = mem::replace(&mut schemas["Quorum"]["oneOf"][1], json!({"$ref": "#/components/schemas/LocalQuorum"}));
    schemas.insert("LocalQuorum".to_owned(), local);
}

fn error() -> Value {
    let fields =
        |text: &str| json!({"type": "object", "additionalProperties": {"type": "string"}, "description": text});
    json!({"type": "object", "required": ["error"], "properties": {
        "error": {"type": "string", "description": "What is wrong, and what to do."},
        "status": {"type": "integer", "description": "Only in a batch: the status that a GET of the key would have."},
        "mayHaveWritten": {"type": "boolean", "description": "Whether a write of a key may have taken effect."},
        "settled": {"type": "boolean", "description": "Whether a = key rejects all attempts with this operation ID."},
        "needed": {"type": "integer", "description": "Replicas that the quorum requires, if it was not met."},
        "got": {"type": "integer", "description": "Replicas that were available."},
        "asked": {"type": "integer", "description": "The requested R or W, if it exceeds the replication factor."},
        "copies": {"type": "integer", "description": "The effective replication factor."},
        "context": {"type": "string", "description": "The key's current context, if a precondition failed."},
        "revision": {"type": "integer", "description": "The revision of a linearizable key, if a precondition failed."},
        "fields": fields("The fields that the failed condition of a patch names. Omitted if they are too large."),
        "fieldsBase64": fields("Those of these fields whose values are not UTF-8, in base64."),
        "binaryFields": fields("Those of these fields whose names are not UTF-8. Names and values are in base64."),
        "responded": {"type": "integer", "description": "Replicas that responded, if all are behind the context."},
        "acceptedMs": {"type": "integer", "description": "The staleness that the read allows, if it was exceeded."},
        "provenMs": {"type": ["integer", "null"], "description": "The staleness bound, or null if there is none."},
        "retryAfterMs": {"type": "integer", "description": "When to retry, if the node is overloaded."},
    }})
}

fn operations(responses: &mut SchemaGenerator, requests: &mut SchemaGenerator) -> Vec<Operation> {
    let string = json!({"type": "string"});
    let text = json!({"text/plain": {"schema": string}});
    let raw = json!({"schema": {"type": "string", "format": "binary"}});
    let node = |path, id, summary| Operation::new("get", path, id, "node", summary);
    let cluster = |path, id, summary| Operation::new("get", path, id, "cluster", summary);
    let time = json!({"type": "integer", "minimum": 0, "maximum": u64::MAX});
    let since = [parameter("query", "since", "return only later samples; milliseconds since the Unix epoch", &time)];

    let matching = |pattern: &str| json!({"type": "string", "pattern": pattern});
    let nonempty = json!({"type": "string", "minLength": 1});
    let key_schema = json!({"type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES});
    let key = "1 to 1,040 bytes, percent-encoded; slashes need no encoding. A key that starts with = is linearizable";
    let key = parameter("path", "key", key, &key_schema);
    let hex = matching("^([0-9a-fA-F]{2}){1,1024}$");
    let mut hex = parameter("query", "hex", "the key in hexadecimal", &hex);
    hex["required"] = true.into();

    let after = "the context of an earlier response; the read includes all writes that it covers";
    let stale = "the maximum staleness that the read accepts, in milliseconds, or any";
    let stale = parameter("query", "stale_ms", stale, &matching("^([1-9][0-9]{0,8}|any)$"));
    let read_options = vec![
        stale.clone(),
        parameter("header", "X-Sloop-Context", after, &nonempty),
        parameter("header", "If-None-Match", "ETags: respond with 304 if one of them is current", &string),
        parameter("header", "If-Match", "ETags: respond with 412 unless one of them is current", &string),
    ];
    let read_parameters = [vec![key.clone()], request_options(READ_QUORUM), read_options].concat();
    let age = json!({"type": "integer", "minimum": 0, "maximum": u32::MAX, "default": 0});
    let write_options = vec![
        parameter("query", "age_ms", "for a retry, the milliseconds since the first attempt was sent", &age),
        parameter("header", "X-Sloop-Context", "the same as context in the body", &nonempty),
        parameter("header", "X-Sloop-Op-Id", "the same as opId in the body", &matching(OPERATION_ID)),
        idempotency_key(),
        parameter("header", "If-Match", "write only if the = key has this ETag or, for *, a value", &string),
    ];
    let write_parameters = [vec![key.clone()], request_options("w"), write_options].concat();
    let digits = matching("^[0-9]+$");
    let flag = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let put_options = vec![
        parameter("query", "wait", "with If-None-Match, wait until a linearizable key has no value", &flag),
        parameter("header", "If-None-Match", "*: write only if the = key has no value", &matching("^\\*$")),
        parameter("header", "X-Sloop-Ttl", "time to live, from 1ms to 100y, such as 30m", &nonempty),
        parameter("header", "X-Sloop-Expires-At", "expiry time, in milliseconds since the Unix epoch", &digits),
    ];
    let put_parameters = [write_parameters.clone(), put_options].concat();
    let patch_options = vec![
        parameter("header", "If-None-Match", "*: write only if the = key has no value", &matching("^\\*$")),
        parameter("header", "X-Sloop-Ttl", "time to live of the key, such as 30m, or never to clear it", &nonempty),
        parameter("header", "X-Sloop-Expires-At", "the key's expiry, in milliseconds since the Unix epoch", &digits),
    ];
    let patch_parameters = [write_parameters.clone(), patch_options].concat();
    let token = json!({"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX});
    let powers_of_two: Vec<u32> = (0..=15).map(|exponent| 1 << exponent).collect();
    let leaves = json!({"type": "integer", "enum": powers_of_two, "maximum": 1 << 15, "default": 1_024});
    let count = json!({"type": "integer", "minimum": 1, "maximum": u32::MAX});
    let range = [
        parameter("query", "startToken", "the first token; defaults to the start of the ring", &token),
        parameter("query", "endToken", "the last token, at least startToken; defaults to the end of the ring", &token),
        parameter("query", "leafCount", "a power of two", &leaves),
    ];

    let found = json!({"application/json": schema::<GetResponse>(responses), "application/octet-stream": raw});
    let absent = json_of::<AbsentResponse>(responses);
    let value = json!({"application/json": schema::<WriteRequest>(requests), "application/octet-stream": raw});
    let delete = json!({"application/json": {"schema": {"$ref": "#/components/schemas/DeleteRequest"}}});
    let written = json_of::<WriteResponse>(responses);
    let object = json!({"application/json": {"schema": {"type": "object"}}});
    let info = json_of::<NodeInfo>(responses);
    let status = json_of::<Health>(responses);
    let health = |path, id, summary, when_ok| {
        node(path, id, summary).response(200, when_ok, &status).response(503, "the check failed", &status)
    };
    let plan = json_of::<PlanResponse>(responses);
    let empty = json_of::<EmptyRequest>(requests);
    let experiments = json_of::<Vec<ExperimentRun>>(responses);
    let command = |id, summary| {
        let command = Operation::new("post", &format!("/admin/cluster/{id}"), id, "cluster", summary);
        command.response(200, "the new plan", &plan).errors(TOPOLOGY_CHANGE)
    };
    let node_command = |id, summary, body| command(id, summary).required_body(&body).errors(&[UNKNOWN_NODE]);
    vec![
        Operation::new("get", "/kv/{key}", "get", "keys", "Read the values of a key.")
            .parameters(&read_parameters)
            .response(200, "all siblings, or only the latest value with Accept: application/octet-stream", &found)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level", "X-Sloop-Siblings", "X-Sloop-Expires-At"])
            .response(304, "the ETag in If-None-Match is current", &json!({}))
            .with_headers(304, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .errors(&[MISMATCH])
            .response(404, "the key has no value", &absent)
            .with_headers(404, &["X-Sloop-Context", "X-Sloop-Level"])
            .errors(READ),
        Operation::new("get", "/kv/", "list", "keys", "List keys.")
            .parameters(&list_parameters())
            .response(200, "a page of keys, and the cursor for the next page", &json_of::<ListResponse>(responses))
            .errors(&[(409, "the request has start, end or reverse, and an upgrade is unfinished")])
            .errors(READ),
        Operation::new("post", "/batch/get", "batchGet", "keys", "Read the values of many keys.")
            .parameters(&[request_options(READ_QUORUM), vec![stale]].concat())
            .required_body(&json_of::<BatchGetRequest>(requests))
            .response(200, "one result per key, in the order of the request", &batch_results())
            .errors(&[MALFORMED, TOO_SLOW, (413, "the body is too large"), ENCODED, UNAVAILABLE]),
        Operation::new("get", "/changes", "changes", "keys", "List the keys that have changed.")
            .parameters(&changes_parameters())
            .response(200, "a page of keys, and the cursor for the next page", &json_of::<ChangesResponse>(responses))
            .errors(&[FEED_DISABLED, EXPIRED])
            .errors(READ),
        Operation::new("put", "/kv/{key}", "put", "keys", "Write a value.")
            .parameters(&put_parameters)
            .required_body(&value)
            .response(200, "the value was written", &written)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .errors(WRITE),
        Operation::new("patch", "/kv/{key}", "patch", "keys", "Change the fields or the TTL of a key.")
            .parameters(&patch_parameters)
            .body(&json_of::<PatchRequest>(requests))
            .response(200, "the patch was applied", &written)
            .with_headers(200, &["ETag", "X-Sloop-Context", "X-Sloop-Level"])
            .errors(WRITE),
        Operation::new("delete", "/kv/{key}", "delete", "keys", "Delete the values of a key.")
            .parameters(&write_parameters)
            .body(&delete)
            .response(200, "the values were deleted", &written)
            .with_headers(200, &["X-Sloop-Context", "X-Sloop-Level"])
            .errors(WRITE),
        Operation::new("post", "/kv/{key}", "edit", "keys", "Add to a counter, or change the expiry of a value.")
            .parameters(&edit_parameters())
            .response(200, "the edit was applied", &json_of::<EditResponse>(responses))
            .with_headers(200, &["ETag"])
            .response(404, "the key has no value to touch", &absent)
            .errors(&[MALFORMED, EDIT_REJECTED, UNREADABLE, UNAVAILABLE, UNKNOWN, FULL]),
        Operation::new("get", "/debug/siblings/{key}", "siblings", "keys", "Show this node's versions of a key.")
            .parameters(&[key.clone(), parameter("query", VALUE_BYTES, "truncate values to this many bytes", &count)])
            .response(200, "the local versions, including tombstones", &json_of::<SiblingsResponse>(responses))
            .errors(READ),
        health("/health/live", "live", "Check that all workers are responsive.", "the node is alive"),
        health("/health/ready", "ready", "Check whether the node should get requests.", "the node is ready"),
        health("/health/fast", "fast", "Check that the node is ready and not slow.", "clients need not avoid the node"),
        health("/admin/health", "health", "Alias of /health/ready.", "the node is ready"),
        node("/admin/info", "info", "Show the node's name, version and cluster.").response(200, "the node", &info),
        node("/admin/anti-entropy/merkle-snapshot", "merkleSnapshot", "Build the Merkle tree of a token range.")
            .parameters(&range)
            .response(200, "the tree", &json_of::<MerkleSnapshot>(responses))
            .errors(&[MALFORMED, BUSY, UNREADABLE, UNAVAILABLE, FULL]),
        node("/admin/openapi.json", "openapi", "Get this document.").response(200, "OpenAPI 3.1", &object),
        node("/metrics", "metrics", "Scrape the Prometheus metrics.").response(
            200,
            "see docs/reference/metrics.md",
            &text,
        ),
        cluster("/admin/cluster", "cluster", "Show the cluster as this node sees it.")
            .response(200, "layout and nodes", &json_of::<ClusterStatus>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/live", "overview", "Get the data for the dashboard.")
            .parameters(&since)
            .response(200, "status, node activity, and 15 minutes of history", &json_of::<Overview>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/layout", "layout", "List the replicas of all partitions.")
            .response(200, "the preference list of each partition", &json_of::<PartitionMap>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node", "nodeStats", "Show this node's statistics.")
            .parameters(&since)
            .response(200, "data size, background work and problems", &json_of::<NodeStats>(responses))
            .errors(&[MALFORMED]),
        cluster("/admin/copies/{key}", "copies", "Show the versions of a key on each replica.")
            .parameters(slice::from_ref(&key))
            .response(200, "replicas and versions", &json_of::<KeyReplicas>(responses))
            .errors(READ),
        cluster("/admin/copies/", "copiesOfHexKey", "Show the versions of a key given in hexadecimal.")
            .parameters(slice::from_ref(&hex))
            .response(200, "replicas and versions", &json_of::<KeyReplicas>(responses))
            .errors(READ),
        Operation::new("get", "/admin/contents", "contents", "keys", "Read a key for the dashboard.")
            .parameters(slice::from_ref(&hex))
            .response(200, "the values and fields, with Redis types decoded", &json_of::<KeyContents>(responses))
            .errors(READ),
        Operation::new("put", "/admin/contents", "replaceValues", "keys", "Replace values that the dashboard shows.")
            .parameters(slice::from_ref(&hex))
            .required_body(&json_of::<ReplaceValuesRequest>(requests))
            .response(200, "the value was written", &written)
            .errors(WRITE)
            .errors(&[(409, "the key is read-only or too large"), (412, "a value in `from` no longer exists")]),
        Operation::new("patch", "/admin/contents", "patchContents", "keys", "Change fields that the dashboard shows.")
            .parameters(slice::from_ref(&hex))
            .required_body(&json_of::<PatchRequest>(requests))
            .response(200, "the patch was applied", &written)
            .errors(WRITE),
        cluster("/admin/experiments", "experiments", "List this node's experiments.")
            .response(200, "all experiments, newest first", &experiments)
            .errors(&[MALFORMED]),
        Operation::new("post", "/admin/experiments", "startExperiment", "cluster", "Start a load test.")
            .required_body(&json_of::<BenchRequest>(requests))
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED, TOO_SLOW, RUNNING, TOO_LARGE, ENCODED, UNAVAILABLE]),
        Operation::new("post", "/admin/experiments/{job}", "runExperiment", "cluster", "Start a lab experiment.")
            .parameters(&[parameter("path", "job", "a built-in experiment, such as ycsb", &matching("^[a-z][^/.]*$"))])
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED, RUNNING, UNAVAILABLE]),
        Operation::new("delete", "/admin/experiments", "stopExperiment", "cluster", "Stop the running experiment.")
            .response(200, "all experiments", &experiments)
            .errors(&[MALFORMED]),
        cluster("/admin/node/repairs", "nodeRepairs", "Show which replicas are out of sync with this node.")
            .response(200, "this node's repair status", &json_of::<NodeRepairs>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/repairs", "repairs", "Show which replicas are out of sync, and their repair state.")
            .response(200, "each node's repair status", &json_of::<ClusterRepairs>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/connections", "nodeConnections", "List this node's binary protocol and Redis clients.")
            .response(200, "one entry per connection", &json_of::<NodeConnections>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/hotspots", "nodeHotspots", "Show this node's hottest keys and largest partition.")
            .response(200, "keys that the token may not see are null", &json_of::<NodeHotspots>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/hotspots", "hotspots", "Show the cluster's hottest keys and largest partition.")
            .response(200, "keys that the token may not see are null", &json_of::<ClusterHotspots>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/node/scrub", "nodeScrub", "Show the health of this node's store.")
            .response(200, "known corruption, and the last scrub", &json_of::<NodeScrub>(responses))
            .errors(&[MALFORMED]),
        Operation::new("post", "/admin/node/scrub", "scrubNode", "cluster", "Start a scrub of this node's store.")
            .body(&json_of::<ScrubRequest>(requests))
            .response(200, "the scrub has started", &json_of::<NodeScrub>(responses))
            .errors(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/scrub", "scrubs", "Show the health of every node's store.")
            .response(200, "each node's scrub status", &json_of::<ClusterScrubs>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        Operation::new("post", "/admin/scrub", "scrub", "cluster", "Start a scrub on all nodes.")
            .body(&json_of::<ScrubRequest>(requests))
            .response(200, "the scrubs have started", &json_of::<ClusterScrubs>(responses))
            .errors(&[MALFORMED, TOO_SLOW, TOO_LARGE, ENCODED, UNAVAILABLE]),
        cluster("/admin/ring/{key}", "ring", "Locate the replicas of a key.")
            .parameters(&[key])
            .response(200, "partition, replicas and fallbacks", &json_of::<KeyLocation>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/ring/", "ringOfHexKey", "Locate the replicas of a key given in hexadecimal.")
            .parameters(&[hex])
            .response(200, "partition, replicas and fallbacks", &json_of::<KeyLocation>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/transfers", "transfers", "Show the layout change in progress.")
            .response(200, "each member's progress", &json_of::<TransferStatus>(responses))
            .errors(&[MALFORMED, UNAVAILABLE]),
        cluster("/admin/cluster/plan", "plan", "Show the staged changes and the cost of committing them.")
            .response(200, "the plan", &plan)
            .errors(&[MALFORMED, UNAVAILABLE]),
        node_command("leave", "Stage the decommissioning of a node.", json_of::<NodeRequest>(requests)),
        node_command("remove", "Stage the removal of a dead node.", json_of::<NodeRequest>(requests)),
        node_command("replace", "Stage the replacement of a dead node.", json_of::<ReplaceRequest>(requests)),
        node_command("weight", "Stage a new weight for a node.", json_of::<WeightRequest>(requests)),
        node_command("zone", "Stage a new zone for a node.", json_of::<ZoneRequest>(requests)),
        command("replicas", "Stage a new replication factor.").required_body(&json_of::<ReplicasRequest>(requests)),
        command("commit", "Commit all staged changes.").body(&json_of::<CommitRequest>(requests)),
        command("cancel", "Cancel the layout change in progress.").body(&json_of::<PlanRequest>(requests)),
        command("finalize-upgrade", "Raise the cluster version, which rules out a downgrade.").body(&empty),
        command("clear", "Discard all staged changes except joins.").body(&json_of::<PlanRequest>(requests)),
    ]
}

fn idempotency_key() -> Value {
    let pattern = r#"^([!#-~]([ -~]{0,253}[!-~])?|"([ !#-\[\]-~]|\\["\\]){1,255}")$"#;
    let schema = json!({"type": "string", "pattern": pattern});
    let description = "the operation ID, which may be quoted. With the default W, an add counts at most once per ID \
        within 10 minutes, even if it is sent to several nodes at once";
    parameter("header", "Idempotency-Key", description, &schema)
}

/// Returns the parameters of an add or a touch.
fn edit_parameters() -> Vec<Value> {
    let key = json!({"type": "string", "pattern": "^=", "maxLength": MAX_KEY_BYTES});
    let delta = json!({"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX});
    let nonempty = json!({"type": "string", "minLength": 1});
    let id = json!({"type": "string", "pattern": OPERATION_ID});
    let time = json!({"type": "string", "pattern": "^[0-9]+$"});
    let own = vec![
        parameter("path", "key", "a linearizable key, which starts with =; percent-encoded", &key),
        parameter("query", "add", "the number to add; send either this or touch", &delta),
        parameter("query", "touch", "the new time to live, from 1ms to 100y, such as 30m, or never", &nonempty),
        parameter("header", "X-Sloop-Op-Id", "a unique ID, by which a repeat is deduplicated", &id),
        idempotency_key(),
        parameter("header", "X-Sloop-Ttl", "time to live of a counter that this add creates", &nonempty),
        parameter("header", "X-Sloop-Expires-At", "its expiry time, in milliseconds since the Unix epoch", &time),
    ];
    [own, deadline_parameters()].concat()
}

/// Returns the parameters of a key listing.
fn list_parameters() -> Vec<Value> {
    let string = json!({"type": "string"});
    let limit = json!({"type": "integer", "minimum": 1, "maximum": MAX_PAGE_LIMIT, "default": MAX_PAGE_LIMIT});
    let cursor = json!({"type": "string", "minLength": 1});
    let flag = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let filters = [
        parameter("query", "prefix", "list only keys with this prefix, percent-encoded", &string),
        parameter("query", "limit", "maximum number of keys in the response", &limit),
        parameter("query", "cursor", "the next field of the previous page", &cursor),
    ];
    let range = [
        parameter("query", "start", "the lowest key to list, percent-encoded; the prefix needs a hash tag", &string),
        parameter("query", "end", "list only keys below this one; the prefix needs a hash tag", &string),
        parameter("query", "reverse", "list the highest key first; the prefix needs a hash tag", &flag),
        parameter("query", "values", "give each key the members of a GET's response", &flag),
    ];
    [&filters[..], &quorum_and_deadline(READ_QUORUM), &range].concat()
}

/// Returns the parameters of a request for changes.
fn changes_parameters() -> Vec<Value> {
    let string = json!({"type": "string"});
    let cursor = "the cursor of the previous page, or now for only later changes; without it, all keys come first";
    let own = vec![
        parameter("query", "prefix", "list only keys with this prefix, percent-encoded", &string),
        parameter("query", "cursor", cursor, &string),
        parameter(
            "query",
            "catch_up",
            "start, and then continue until a page has caught up with every earlier write",
            &json!({"type": "string", "enum": ["start", "continue"]}),
        ),
    ];
    [own, deadline_parameters()].concat()
}

/// Returns the content of the response to a batch, which is streamed and so has no type of its own.
fn batch_results() -> Value {
    let result = json!({"$ref": "#/components/schemas/BatchResult"});
    let results = json!({"results": {"type": "array", "items": result}});
    let schema = json!({"title": "BatchGetResponse", "type": "object", "required": ["results"], "properties": results});
    json!({"application/json": {"schema": schema}})
}

/// Returns one type for all bodies of a GET, because generated code cannot tell the branches of an `anyOf` apart.
fn batch_result(schemas: &Map<String, Value>) -> Value {
    let bodies = ["Error", "AbsentResponse", "GetResponse"].map(|name| &schemas[name]["properties"]);
    let properties: Map<_, _> = bodies.iter().flat_map(|body| body.as_object().unwrap().clone()).collect();
    let description = "The body of a GET. If the key failed, it has error and status instead of found.";
    json!({"type": "object", "description": description, "properties": properties})
}

/// Returns the quorum and timeout parameters.
fn quorum_and_deadline(quorum: &str) -> Vec<Value> {
    let count = json!({"type": "string", "pattern": "^([1-9]|[12][0-9]|3[0-2]|local)$"});
    let quorum = parameter("query", quorum, "replicas to wait for: at most the replication factor, or local", &count);
    [vec![quorum], deadline_parameters()].concat()
}

fn deadline_parameters() -> Vec<Value> {
    // Generated clients always send a `default`, which would override the header.
    let time = json!({"type": "integer", "minimum": 1, "maximum": u32::MAX});
    let digits = json!({"type": "string", "pattern": "^[1-9][0-9]{0,8}$"});
    vec![
        parameter("query", "deadline_ms", "request timeout, in milliseconds; 5000 by default", &time),
        parameter("header", "X-Deadline-Ms", "the same as deadline_ms, which takes precedence", &digits),
    ]
}

/// Returns the options of a single-key request.
fn request_options(quorum: &str) -> Vec<Value> {
    let consistency = json!({"type": "string", "enum": ["sloppy", "strict"], "default": "sloppy"});
    let retry = json!({"type": "string", "enum": ["false", "true"], "default": "false"});
    let options = [
        parameter("query", "consistency", "with strict, fallback nodes do not count towards the quorum", &consistency),
        parameter("query", "retry", "whether an earlier attempt may have been stored", &retry),
    ];
    [&quorum_and_deadline(quorum)[..], &options].concat()
}

fn parameter(location: &str, name: &str, description: &str, schema: &Value) -> Value {
    json!({"name": name, "in": location, "required": location == "path", "description": description, "schema": schema})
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

    fn errors(mut self, errors: &[ErrorResponse]) -> Operation {
        let error = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
        for (status, description) in errors {
            self = self.response(*status, description, &error);
        }
        self
    }
}
