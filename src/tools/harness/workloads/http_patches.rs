//! The workload of `sloop torture` that reads and patches, over HTTP, the hashes that the Redis clients use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde_json::{Value as Json, json};
use sloop_admin_api::client::{Endpoint, HttpResponse, Request as HttpRequest, RequestError};
use sloop_checker::Action;
use sloop_checker::linearizable::{Condition, Reply, Request};
use sloop_client::Key;
use tokio::time::sleep;

use super::redis::{BACKOFF, FIELDS, hash_name};
use super::registers::{THINK_TIME, unique_number};
use crate::addrs::NodeAddrs;
use crate::redis_keys;
use crate::worker::Worker;

/// A client that stays with one node for each generation of keys, and never retries.
#[derive(Default)]
pub(crate) struct Client {
    /// The registers on which a write of this client has an unknown outcome, and which it only reads from then on.
    uncertain_keys: BTreeSet<Key>,
    /// The last number that a reply has shown for each register. A condition near it may or may not hold.
    last_numbers: BTreeMap<Key, i64>,
}

impl Client {
    /// Reads or changes one field.
    pub(super) async fn step(&mut self, worker: &mut Worker) {
        sleep(THINK_TIME).await;
        let nodes = &worker.config.nodes;
        let Ok(node) = nodes[worker.generation() as usize % nodes.len()].parse::<SocketAddr>() else {
            return worker.report_not_started("the address of a node is not an IP address".to_owned());
        };
        let endpoint = Endpoint::new(NodeAddrs::on(node.ip()).http);
        let (name, field) = (hash_name(worker), FIELDS[worker.rng.index(FIELDS.len())]);
        let key = redis_keys::field(&name, field);
        let path = format!("/kv/{}", String::from_utf8_lossy(redis_keys::string(&name).as_bytes()));
        let is_write = worker.rng.below(10) < 7 && !self.uncertain_keys.contains(&key);
        let (request, http, body) = if is_write {
            let (request, patch) = random_patch(worker, field, self.last_numbers.get(&key).copied());
            (request, HttpRequest::patch(&path), patch.to_string())
        } else {
            (Request::Get, HttpRequest::get(&path), String::new())
        };

        let op = worker.begin(&key, if is_write { "put" } else { "get" }, Action::Call(request.clone()), 0);
        let (may_have_written, error) = match endpoint.send(http, body.into(), worker.timeout()).await {
            Ok(HttpResponse { status, body, .. }) => {
                let body: Json = serde_json::from_slice(&body).unwrap_or_default();
                if let Some(reply) = parse_reply(is_write, field, status.as_u16(), &body) {
                    if let Some(number) = body["fields"][field].as_str().and_then(|text| text.parse().ok()) {
                        self.last_numbers.insert(key, number);
                    }
                    return worker.end_call(&op, reply);
                }
                let error = format!("{} replied {status} {body} to {request:?}", endpoint.address);
                if !status.is_server_error() && body["mayHaveWritten"] != true {
                    worker.report_invalid_response(error.clone());
                }
                (status.as_u16() == 504 || body["mayHaveWritten"] == true, error)
            }
            Err(error) => (!matches!(error, RequestError::Connect(_)), format!("{path}: {error}")),
        };
        if is_write && may_have_written {
            self.uncertain_keys.insert(key);
        }
        worker.record_failure(&op, is_write && may_have_written, error);
        sleep(BACKOFF).await;
    }
}

/// Returns the request that stands for a patch in the history, and its body.
fn random_patch(worker: &mut Worker, field: &str, last_number: Option<i64>) -> (Request, Json) {
    let bound = last_number.unwrap_or(0) + worker.rng.below(3) as i64;
    let (condition, tests) = match worker.rng.below(3) {
        0 => (Condition::AtLeast(bound), json!({field: {">=": bound}})),
        1 => (Condition::AbsentOrBelow(bound), json!([{field: {"exists": false}}, {field: {"<": bound}}])),
        _ => (Condition::Always, Json::Null),
    };
    let value = unique_number(worker);
    match worker.rng.below(5) {
        0..2 => {
            let patch = json!({"if": tests, "set": {field: value}});
            (Request::Put { value, condition, ttl_ms: None, keeps_ttl: false }, patch)
        }
        2 => (Request::Delete { condition }, json!({"if": tests, "remove": [field]})),
        _ => (Request::Add { delta: 1, condition, ttl_ms: None }, json!({"if": tests, "add": {field: 1}})),
    }
}

/// Translates a response, without its revision, which also counts the writes to the other field. Returns `None` for
/// an error.
fn parse_reply(is_write: bool, field: &str, status: u16, body: &Json) -> Option<Reply> {
    match (is_write, status, body["fields"][field].as_str()) {
        (true, 200, sum) => Some(Reply::Written { revision: 0, value: sum.map(str::to_owned) }),
        (false, 200, Some(value)) | (true, 412, Some(value)) => Some(Reply::Found { value: Some(value.to_owned()) }),
        (false, 200 | 404, None) | (true, 412, None) => Some(Reply::Read { value: None, revision: 0 }),
        _ => None,
    }
}
