//! Tests the claims that adds with an operation ID take.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use sloop_replication::claim::claim_key;
use sloop_replication::ids::ClusterVersion;
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::message::{Get, Reply, Request as KeyRequest};
use sloop_wire::types::{Key, OperationId};

use super::*;

const ADD: &str = r#"{"add": {"n": 1}}"#;

/// Starts a node at the latest cluster version, with the tokens `shop` for some keys, `reader` and `root`.
fn start(token: &'static str) -> TestServer {
    let tokens = [("shop", "write", "cart:"), ("reader", "read", ""), ("root", "read,write,admin", "")];
    let (node, _) = access::node(&tokens);
    let view = View { version: ClusterVersion::LATEST, ..View::clone(node.snapshot.borrow().view.as_ref().unwrap()) };
    TestServer::with_node(NodeContext { snapshot: testing::fixed_snapshot(Arc::new(view)), ..node }, Some(token))
}

impl TestServer {
    fn claim(&self, key: &str, id: &str) -> Key {
        claim_key(self.node.ring, &Key::new(key).unwrap(), &OperationId::new(id).unwrap())
    }

    async fn add(&self, key: &str, id: &str, body: &'static str) -> HttpResponse {
        self.send(Method::PATCH, &format!("/kv/{key}"), &[("idempotency-key", id)], body).await
    }

    async fn is_claimed(&self, key: &str, id: &str) -> bool {
        let found = self.node.workers.request(KeyRequest::Get(Get::new(self.claim(key, id)))).await;
        matches!(found.unwrap(), Reply::Read(found) if !found.siblings.is_empty())
    }
}

#[tokio::test]
async fn only_a_permitted_add_takes_a_claim_and_needs_no_permission_for_it() {
    let server = start("shop");
    let reader = server.with_token(Some("reader"));
    assert_eq!(reader.add("cart:1", "a", ADD).await.status, StatusCode::FORBIDDEN);
    assert_eq!(server.add("cart:1", "a", r#"{"add": {"": 1}}"#).await.status, StatusCode::BAD_REQUEST);
    assert_eq!(server.add("cart:1", "b", r#"{"set": {"f": "1"}}"#).await.status, StatusCode::OK);
    assert!(!server.is_claimed("cart:1", "a").await && !server.is_claimed("cart:1", "b").await);

    assert_eq!(server.add("cart:1", "a", ADD).await.status, StatusCode::OK);
    assert!(server.is_claimed("cart:1", "a").await);
    server.add("cart:1", "a", r#"{"add": {"n": 2}}"#).await.assert_error(StatusCode::CONFLICT, "another operation");
    assert_eq!(reader.get("/kv/").await.json()["keys"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn rejected_add_leaves_its_id_free() {
    let server = start("root");
    let (key, id) = ("k".repeat(MAX_KEY_BYTES), "i".repeat(255));
    server.add(&key, "set", r#"{"set": {"n": "1"}}"#).await;
    let rejected = server.add(&key, &id, ADD).await;
    assert_eq!((rejected.status, &rejected.json()["mayHaveWritten"]), (StatusCode::CONFLICT, &json!(false)));
    server.add(&key, "remove", r#"{"remove": ["n"]}"#).await;
    assert_eq!(server.add(&key, &id, ADD).await.status, StatusCode::OK);
    assert_eq!(server.get(&format!("/kv/{key}")).await.json()["counters"], json!({"n": 1}));
}

#[tokio::test]
async fn no_token_reaches_a_claim() {
    let server = start("root");
    server.add("k", "a", ADD).await;
    let claim = server.claim("k", "a");
    let name = percent_encode(claim.as_bytes(), NON_ALPHANUMERIC);
    for (method, path, body) in [
        (Method::GET, format!("/kv/{name}"), ""),
        (Method::PUT, format!("/kv/{name}"), "v"),
        (Method::PATCH, format!("/kv/{name}"), ADD),
        (Method::DELETE, format!("/kv/{name}"), ""),
        (Method::POST, format!("/kv/{name}?touch=1ms"), ""),
        (Method::GET, format!("/debug/siblings/{name}"), ""),
        (Method::GET, format!("/admin/contents?hex={}", hex::encode(&claim)), ""),
    ] {
        let response = server.send(method, &path, &[], body).await;
        response.assert_error(StatusCode::FORBIDDEN, "reserved");
        assert_eq!(response.json()["mayHaveWritten"], false);
    }
    let batch = server.post("/batch/get", &json!({"keys": [{"keyBase64": BASE64.encode(&claim)}]})).await;
    assert_eq!(batch.json()["results"][0]["status"], 403);
    assert!(server.is_claimed("k", "a").await);
}

#[tokio::test]
async fn stopping_node_takes_no_further_claim() {
    let server = start("root");
    let _stopping = server.node.claimed_adds.write().await;
    let refused = server.add("k", "a", ADD).await;
    assert_eq!((refused.status, &refused.json()["mayHaveWritten"]), (StatusCode::SERVICE_UNAVAILABLE, &json!(false)));
    assert!(!server.is_claimed("k", "a").await);
}

#[tokio::test]
async fn only_a_verdict_that_a_linearizable_key_records_is_settled() {
    let server = start("root");
    for (key, is_settled) in [("=k", true), ("k", false)] {
        assert_eq!(server.add(key, "full", r#"{"add": {"n": 9223372036854775807}}"#).await.status, StatusCode::OK);
        let overflow = server.add(key, "more", ADD).await;
        assert_eq!((overflow.status, overflow.json()["settled"] == true), (StatusCode::CONFLICT, is_settled));
        let reused = server.add(key, "full", ADD).await;
        assert_eq!((reused.status, reused.json().get("settled")), (StatusCode::CONFLICT, None));
    }
}
