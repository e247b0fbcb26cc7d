//! Tests the API in docs/clients/http.md over a socket, against real shards with an in-memory store.

use std::collections::BTreeSet;

use axum::http::{Method, StatusCode};
use axum::response::IntoResponse;
use base64::Engine as _;
use http_body_util::BodyExt;
use hyper::body::Bytes;
use serde_json::{Value as Json, json};
use sloop_admin_api::client::{self, Endpoint, HeaderMap};
use sloop_replication::membership::AdminCommand;
use sloop_tls::TlsConfig;
use sloop_wire::message::ServerError;
use sloop_wire::types::CoreId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::*;
use crate::listener::Listener;
use crate::member_rpc::CommandResult;
use crate::testing::WALL;
use crate::{member_rpc, testing};

mod access;
mod batch;
mod changes;
mod claims;
mod cluster;
mod contents;
mod dashboard;
mod edits;
mod fields;
mod linearizable;
mod queries;
mod topology;
mod openapi;

/// Timeout for requests and idle connections. No test comes close to it.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// A node's HTTP API on an ephemeral port, and a client for it.
struct TestServer {
    address: std::net::SocketAddr,
    token: Option<&'static str>,
    node: NodeContext,
}

struct HttpResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl HttpResponse {
    fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error} in {:?}", self.body))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn error(&self) -> String {
        self.json()["error"].as_str().unwrap().to_owned()
    }

    fn context(&self) -> String {
        self.header("x-sloop-context").to_owned()
    }

    /// Asserts that the response has this status, and an error message that contains `text`.
    #[track_caller]
    fn assert_error(&self, status: StatusCode, text: &str) {
        let error = self.error();
        assert!(
            self.status == status && error.contains(text),
            "expected {status} with {text:?}: {} {error}",
            self.status
        );
    }
}

impl TestServer {
    async fn start(token: Option<&'static str>) -> TestServer {
        let (node, _) = testing::node(token);
        TestServer::with_node(node, token)
    }

    /// Starts a node whose membership task responds to admin commands with `handler`.
    async fn with_membership(
        token: Option<&'static str>,
        handler: impl Fn(AdminCommand) -> CommandResult + Send + 'static,
    ) -> TestServer {
        let admin_commands = fake_membership(handler);
        TestServer::with_node(NodeContext { admin_commands, ..testing::node(token).0 }, token)
    }

    fn with_node(node: NodeContext, token: Option<&'static str>) -> TestServer {
        TestServer::with_router(router(node.clone()), node, token)
    }

    fn with_router(router: Router, node: NodeContext, token: Option<&'static str>) -> TestServer {
        sloop_testkit::ignore_stalls();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (_, routers) = watch::channel(router);
        server::spawn(Listener::unlimited(listener), routers, watch::channel(TlsConfig::default()).1, TIMEOUT);
        TestServer { address, token, node }
    }

    /// Returns a client for the same node with a different access token.
    fn with_token(&self, token: Option<&'static str>) -> TestServer {
        TestServer { address: self.address, token, node: self.node.clone() }
    }

    async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> HttpResponse {
        // The fake workers send no heartbeats, so the node would become unhealthy during a slow test.
        for core in 0..self.node.cores.count {
            self.node.heartbeats.record_heartbeat(CoreId(core));
        }
        let mut request = client::Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let token = self.token.map(str::to_owned);
        let endpoint = Endpoint { token, max_response_bytes: usize::MAX, ..Endpoint::new(self.address) };
        let client::HttpResponse { status, headers, body } =
            endpoint.send(request, body.into(), TIMEOUT).await.unwrap();
        HttpResponse { status, headers, body }
    }

    async fn get(&self, path: &str) -> HttpResponse {
        self.send(Method::GET, path, &[], "").await
    }

    async fn put(&self, path: &str, body: &Json) -> HttpResponse {
        self.send(Method::PUT, path, &[], body.to_string()).await
    }

    async fn put_text(&self, path: &str, text: &str) -> HttpResponse {
        self.put(path, &json!({"valueBase64": BASE64.encode(text)})).await
    }

    async fn post(&self, path: &str, body: &Json) -> HttpResponse {
        self.send(Method::POST, path, &[], body.to_string()).await
    }

    async fn delete(&self, path: &str) -> HttpResponse {
        self.send(Method::DELETE, path, &[], "").await
    }
}

/// Returns the paths of all routes.
fn served_paths() -> Vec<&'static str> {
    routes().into_iter().map(|(path, ..)| path).chain(["/kv/{*key}"]).collect()
}

/// Spawns a task that responds to admin commands with `handler`.
fn fake_membership(handler: impl Fn(AdminCommand) -> CommandResult + Send + 'static) -> member_rpc::CommandSender {
    let (sender, mut commands) = member_rpc::command_channel();
    tokio::spawn(async move {
        while let Some((command, responder)) = commands.recv().await {
            responder.send(handler(command)).unwrap();
        }
    });
    sender
}

#[tokio::test]
async fn put_returns_the_documented_fields() {
    let server = TestServer::start(None).await;
    let bodies = [
        json!({"valueBase64": "aGk="}),
        json!({"valueBase64": "aGk=", "nodeId": null, "opId": null}),
        json!({"valueBase64": "aGk=", "nodeId": "node-b", "opId": "op-1"}),
        json!({"valueBase64": ""}),
    ];
    let mut previous = json!([]);
    for (counter, body) in (1..).zip(bodies) {
        let response = server.put("/kv/a", &body).await;
        assert_eq!((response.status, response.header("content-type")), (StatusCode::OK, "application/json"));
        let json = response.json();
        assert_eq!((&json["ok"], &json["tombstone"], &json["lwwMillis"]), (&json!(true), &json!(false), &json!(WALL)));
        assert_eq!(json["vectorClock"], json!({"node-a": counter}), "nodeId is a label, never an actor");
        assert_eq!(json["superseded"], previous, "a blind put replaces the previous value");
        previous = json!([json["dot"]]);
    }
    let siblings = &server.get("/kv/a").await.json()["siblings"];
    assert_eq!((&siblings[0]["valueBase64"], &siblings[1]), (&json!(""), &Json::Null), "a value may be empty");
}

#[tokio::test]
async fn delete_accepts_empty_bodies_and_absent_keys() {
    let server = TestServer::start(None).await;
    server.put_text("/kv/a", "hi").await;

    let options = r#"{"nodeId": "n", "opId": "o"}"#;
    for (path, body, clock) in [("/kv/a", "", 2), ("/kv/a", "{}", 2), ("/kv/a", options, 2), ("/kv/absent", "", 1)] {
        let response = server.send(Method::DELETE, path, &[], body).await;
        assert_eq!(response.status, StatusCode::OK);
        let json = response.json();
        assert_eq!((&json["ok"], &json["tombstone"]), (&json!(true), &json!(true)));
        assert_eq!(json["lwwMillis"], json!(WALL));
        assert!(json["vectorClock"]["node-a"].as_u64().unwrap() >= clock);
    }
    assert_eq!(server.get("/kv/a").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn get_returns_the_documented_fields() {
    let server = TestServer::start(None).await;
    server.put_text("/kv/a", "hi").await;

    let response = server.send(Method::GET, "/kv/a", &[("X-Deadline-Ms", "250")], "").await;

    assert_eq!(response.status, StatusCode::OK);
    let json = response.json();
    assert_eq!(json["found"], json!(true));
    assert_eq!(json["valueBase64"], json!("aGk="));
    assert_eq!(json["vectorClock"], json!({"node-a": 1}));
}

#[tokio::test]
async fn head_states_the_length_of_a_get() {
    let server = TestServer::start(None).await;
    for length in [0, 5, 40_000, 400_001] {
        let value = "x".repeat(length);
        server.put_text("/kv/a", &value).await;
        for accept in [JSON, RAW] {
            let get = server.send(Method::GET, "/kv/a", &[("accept", accept)], "").await;
            let head = server.send(Method::HEAD, "/kv/a", &[("accept", accept)], "").await;
            assert_eq!(head.header("content-length"), get.body.len().to_string(), "{accept} of {length}");
            assert!(head.body.is_empty());

            let conditions = [("accept", accept), ("if-none-match", get.header("etag"))];
            let unchanged = server.send(Method::GET, "/kv/a", &conditions, "").await;
            assert_eq!((unchanged.status, unchanged.header("content-length")), (StatusCode::NOT_MODIFIED, ""));
        }
        let json = server.get("/kv/a").await.json();
        assert_eq!([&json["valueBase64"], &json["siblings"][0]["valueBase64"]], [&json!(BASE64.encode(&value)); 2]);
    }
}

#[tokio::test]
async fn absent_and_deleted_keys_return_404() {
    let server = TestServer::start(None).await;
    server.put_text("/kv/deleted", "hi").await;
    server.delete("/kv/deleted").await;
    for path in ["/kv/absent", "/kv/deleted"] {
        let response = server.get(path).await;
        assert_eq!(response.status, StatusCode::NOT_FOUND);
        assert_eq!(response.json(), json!({"found": false, "context": response.header("x-sloop-context")}));
        assert!(!response.context().is_empty(), "a 404 has a context too");
    }
}

#[tokio::test]
async fn debug_siblings_shows_every_version() {
    let server = TestServer::start(None).await;
    server.put_text("/kv/k", "one").await;
    server.put("/kv/k", &json!({"valueBase64": "dHdv", "context": "none", "opId": "op-2"})).await;
    let deleted = json!({"context": server.put("/kv/t", &json!({"valueBase64": ""})).await.context()});
    server.send(Method::DELETE, "/kv/t", &[], deleted.to_string()).await;
    server.put("/kv/t", &json!({"valueBase64": "", "context": "none"})).await;

    let json = server.get("/debug/siblings/k").await.json();
    assert_eq!(json["key"], json!("k"));
    let siblings = json["siblings"].as_array().unwrap();
    assert_eq!(siblings.len(), 2);
    assert_eq!(siblings[0]["tombstone"], json!(false));
    assert_eq!(siblings[0]["lwwMillis"], json!(WALL));
    assert_eq!(siblings[0]["valueBase64"], json!("b25l"));
    assert!(siblings[0]["vectorClock"]["node-a"].is_u64());
    assert_eq!(siblings[1]["opId"], json!("op-2"));

    let json = server.get("/debug/siblings/t").await.json();
    let [tombstone, value] = &json["siblings"].as_array().unwrap()[..] else { panic!("expected two siblings: {json}") };
    assert_eq!((&tombstone["tombstone"], tombstone.get("valueBase64")), (&json!(true), Some(&Json::Null)));
    assert!(tombstone["lwwMillis"] == WALL && tombstone["vectorClock"]["node-a"].as_u64() > Some(0), "{tombstone}");
    assert_eq!((&value["tombstone"], &value["valueBase64"]), (&json!(false), &json!("")));

    let response = server.get("/debug/siblings/unknown").await;
    assert_eq!(response.status, StatusCode::OK);
    assert_eq!((&response.json()["key"], &response.json()["siblings"]), (&json!("unknown"), &json!([])));
}

#[tokio::test]
async fn health_checks_report_blocking_problems() {
    let server = TestServer::start(Some("secret")).await;
    let anonymous = server.with_token(None);
    for path in PUBLIC_PATHS {
        let response = anonymous.get(path).await;
        assert_eq!((response.status, &response.body[..]), (StatusCode::OK, &br#"{"status":"ok"}"#[..]), "{path}");
    }

    server.node.heartbeats.set_disk_full(CoreId(0), true);
    assert_eq!(anonymous.get("/health/ready").await.status, StatusCode::OK, "a full disk serves reads and deletes");
    server.node.heartbeats.set_wal_failed(CoreId(1), true);

    let response = anonymous.get("/admin/health").await;
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    let body = response.json();
    let status = "core 1 rejects writes because its write-ahead log has failed. Check the disk, and restart the node.";
    assert_eq!(body["status"], status);
    assert_eq!(body["problems"][0]["name"], "log_failed");
    assert_eq!(anonymous.get("/health/ready").await.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(anonymous.get("/health/live").await.status, StatusCode::OK);
}

#[tokio::test]
async fn only_health_checks_work_without_the_token() {
    let server = TestServer::start(Some("secret")).await;
    assert_eq!(server.put_text("/kv/a", "hi").await.status, StatusCode::OK);
    for token in [None, Some("wrong"), Some("secre"), Some("")] {
        let anonymous = server.with_token(token);
        for path in ["/kv/a", "/debug/siblings/a", "/admin/info", "/metrics", "/no/such/path"] {
            let response = anonymous.get(path).await;
            response.assert_error(StatusCode::UNAUTHORIZED, "token");
            assert_eq!(response.header("www-authenticate"), "Bearer");
            let without_scheme =
                server.with_token(None).send(Method::GET, path, &[("authorization", "secret")], "").await;
            without_scheme.assert_error(StatusCode::UNAUTHORIZED, "token");
        }
        assert_eq!(anonymous.put_text("/kv/a", "no").await.status, StatusCode::UNAUTHORIZED);
        assert_eq!(anonymous.delete("/kv/a").await.status, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(server.get("/kv/a").await.json()["valueBase64"], json!("aGk="), "nothing was changed");
}

#[tokio::test]
async fn unknown_paths_return_404() {
    let server = TestServer::start(None).await;
    for path in ["/nothing", "/admin/anti-entropy"] {
        let response = server.get(path).await;
        assert_eq!((response.status, response.error().as_str()), (StatusCode::NOT_FOUND, "not found"), "{path}");
    }
}

#[tokio::test]
async fn paths_of_other_stores_name_the_equivalent() {
    let server = TestServer::start(None).await;
    for (path, ours) in [("/health", "/health/ready"), ("/version", "/admin/info"), ("/kv?prefix=a", "/kv/?prefix=")] {
        let response = server.get(path).await;
        assert_eq!(response.status, StatusCode::NOT_FOUND, "{path}");
        assert!(response.error().contains(ours), "{path}: {}", response.error());
    }
    let secured = TestServer::start(Some("secret")).await;
    secured.with_token(None).get("/health").await.assert_error(StatusCode::NOT_FOUND, "/health/ready");
}

#[tokio::test]
async fn wrong_method_returns_405_with_allow() {
    let server = TestServer::start(None).await;
    let cases = [
        (Method::TRACE, "/kv/a", "GET,HEAD,PUT,PATCH,DELETE,POST"),
        (Method::PUT, "/admin/health", "GET,HEAD"),
        (Method::DELETE, "/debug/siblings/a", "GET,HEAD"),
        (Method::PUT, "/kv/", "GET,HEAD"),
        (Method::DELETE, "/kv/", "GET,HEAD"),
    ];
    for (method, path, allowed) in cases {
        let response = server.send(method, path, &[], "").await;
        response.assert_error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed");
        assert_eq!(response.header("allow"), allowed);
    }
}

#[tokio::test]
async fn key_is_the_percent_decoded_path() {
    let server = TestServer::start(None).await;
    for path in ["/kv/a/b/c", "/kv/%00%FF", "/kv//lead", "/kv/trail/", "/kv/%2F", "/kv/a+b", "/kv/a%20b"] {
        assert_eq!(server.put_text(path, path).await.status, StatusCode::OK, "{path}");
    }
    assert_eq!(server.get("/kv/a%2Fb%2Fc").await.json()["valueBase64"], json!(BASE64.encode("/kv/a/b/c")));
    assert_eq!(server.get("/kv/%00%ff").await.json()["valueBase64"], json!(BASE64.encode("/kv/%00%FF")));
    assert_eq!(server.get("/kv/a%2Bb").await.json()["valueBase64"], json!(BASE64.encode("/kv/a+b")));
    assert_eq!(server.get("/kv/a").await.status, StatusCode::NOT_FOUND);
    let json = server.get("/debug/siblings/%00%FF").await.json();
    assert_eq!(json["keyBase64"], json!("AP8="));
}

#[tokio::test]
async fn keys_are_listed_page_by_page() {
    let server = TestServer::start(None).await;
    let names: BTreeSet<String> = (0..40).map(|n| format!("cart:{n}")).collect();
    for name in &names {
        server.put_text(&format!("/kv/{name}"), "1").await;
    }
    server.put_text("/kv/%FF", "1").await;

    let mut listed = Vec::new();
    let mut cursor = String::new();
    loop {
        let response = server.get(&format!("/kv/?prefix=cart%3A&limit=7{cursor}")).await.json();
        let keys = response["keys"].as_array().unwrap();
        assert!(keys.len() <= 7);
        listed.extend(keys.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
        let Some(next) = response["next"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(listed.len(), names.len(), "no key appears twice");
    assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), names);

    let last = server.get("/kv/?prefix=%ff&r=1").await.json();
    assert_eq!(last, json!({"keys": [{"key": "\u{fffd}", "keyBase64": "/w=="}], "next": null}));
    for wrong in ["cursor=x", "cursor=1024-0-1024-", "limit=0", "limit=1001", "page=2", "r=2"] {
        assert_eq!(server.get(&format!("/kv/?{wrong}")).await.status, StatusCode::BAD_REQUEST, "{wrong}");
    }
}

#[tokio::test]
async fn keys_have_1_to_1040_bytes() {
    let server = TestServer::start(None).await;
    let long = "k".repeat(1_040);
    assert_eq!(server.put_text(&format!("/kv/{long}"), "v").await.status, StatusCode::OK);
    let path = format!("/kv/{long}k");
    for response in [server.put_text(&path, "v").await, server.delete(&path).await, server.get(&path).await] {
        response.assert_error(StatusCode::BAD_REQUEST, "key has 1041 bytes, but must have 1 to 1040");
    }
    assert_eq!(server.get("/debug/siblings/").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn invalid_bodies_return_400_with_the_reason() {
    let server = TestServer::start(None).await;
    let long_id = json!({"valueBase64": "", "opId": "x".repeat(256)}).to_string();
    let cases = [
        ("", "the request has no body"),
        (r#"{"valueBase64":"#, "the body is not of the form"),
        (r#"{"valueBase64":"aGk="#, "the body is not of the form"),
        (r#"{"valueBase64":null}"#, "valueBase64 is missing"),
        (r#"{"valueBase64":7}"#, "expected a string"),
        (r#"{"valueBase64":"","opId":7}"#, "expected a string"),
        (r#"{"valueBase64":"","nodeId":7}"#, "expected a string"),
        (r#"{"valueBase64":"*"}"#, "valueBase64 is not base64"),
        (r#"{"valueBase64":"","opId":""}"#, "operation id has 0 bytes: use 1 to 255"),
        (&long_id, "operation id has 256 bytes"),
        (r#"{"valueBase64":"","context":"AAAA"}"#, "context"),
        (r#"{"valueBase64":"","context":"bm9uc2Vuc2U="}"#, "context"),
        (r#"{"valueBase64":"","contxt":"x"}"#, "unknown field `contxt`"),
    ];
    for (body, reason) in cases {
        server.send(Method::PUT, "/kv/a", &[], body.to_owned()).await.assert_error(StatusCode::BAD_REQUEST, reason);
    }
    for (body, reason) in [("not json", "not a JSON object"), (r#"{"valueBase64":"aGk="}"#, "DELETE")] {
        server.send(Method::DELETE, "/kv/a", &[], body).await.assert_error(StatusCode::BAD_REQUEST, reason);
    }
    assert_eq!(server.get("/debug/siblings/a").await.json()["siblings"], json!([]), "nothing was written");
}

#[tokio::test]
async fn invalid_options_return_400_with_the_reason() {
    let server = TestServer::start(None).await;
    for query in ["r=0", "r=128", "r=256", "r=x", "w=1", "deadline_ms=0", "consistency=maybe", "retry=1", "nonsense"] {
        let name = query.split('=').next().unwrap();
        let reason = if name == "r" { "r:" } else { name };
        server.get(&format!("/kv/a?{query}")).await.assert_error(StatusCode::BAD_REQUEST, reason);
    }
    for deadline in ["0", "soon", "-1", "99999999999"] {
        let response = server.send(Method::GET, "/kv/a", &[("X-Deadline-Ms", deadline)], "").await;
        response.assert_error(StatusCode::BAD_REQUEST, "x-deadline-ms");
    }
    assert_eq!(server.get("/debug/siblings/a?r=1").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn oversized_content_length_is_rejected_early() {
    let server = TestServer::start(None).await;
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    socket.write_all(b"PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 99999999999\r\n\r\n").await.unwrap();
    let mut status_line = vec![0; 12];
    socket.read_exact(&mut status_line).await.unwrap();
    assert_eq!(status_line, b"HTTP/1.1 413");
}

#[tokio::test]
async fn quorum_errors_include_their_numbers() {
    let server = TestServer::start(None).await;
    let response = server.get("/kv/a?r=2").await;
    response.assert_error(StatusCode::BAD_REQUEST, "replication factor");
    assert_eq!((&response.json()["asked"], &response.json()["copies"]), (&json!(2), &json!(1)));

    let unmet = ApiError::from(ServerError::QuorumNotMet { needed: 2, got: 1 }).into_response();
    assert_eq!(unmet.status(), StatusCode::SERVICE_UNAVAILABLE);
    let body = unmet.into_body().collect().await.unwrap().to_bytes();
    let json: Json = serde_json::from_slice(&body).unwrap();
    assert_eq!((&json["needed"], &json["got"]), (&json!(2), &json!(1)));
}

#[tokio::test]
async fn overload_sets_retry_after() {
    let full = ApiError::from(ServerError::Overloaded { retry_after_ms: 50, cause: None }).into_response();
    assert_eq!(full.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(full.headers()["retry-after"], "1");
}

#[tokio::test]
async fn put_replaces_only_what_its_context_covers() {
    let server = TestServer::start(None).await;
    let first = server.put_text("/kv/a", "one").await;
    let read = server.get("/kv/a").await;
    assert_eq!(read.json()["context"], json!(read.context()), "the body and the header have the same context");
    server.put("/kv/a", &json!({"valueBase64": BASE64.encode("unseen"), "context": "none"})).await;

    let second = server.put("/kv/a", &json!({"valueBase64": BASE64.encode("two"), "context": read.context()})).await;
    server.send(Method::PUT, "/kv/a", &[("X-Sloop-Context", &read.context())], "three").await;

    assert_eq!(second.json()["superseded"], json!([first.json()["dot"]]));
    let siblings = server.get("/kv/a").await.json()["siblings"].clone();
    let values: Vec<_> = siblings.as_array().unwrap().iter().map(|sibling| sibling["valueBase64"].clone()).collect();
    assert_eq!(values, ["unseen", "two", "three"].map(|value| json!(BASE64.encode(value))));
}

#[tokio::test]
async fn delete_removes_only_what_its_context_covers() {
    let server = TestServer::start(None).await;
    let seen = server.put_text("/kv/a", "seen").await.context();
    server.put("/kv/a", &json!({"valueBase64": BASE64.encode("unseen"), "context": "none"})).await;

    server.send(Method::DELETE, "/kv/a", &[("x-sloop-context", &seen)], "").await;

    let json = server.get("/kv/a").await.json();
    assert_eq!(json["valueBase64"], json!(BASE64.encode("unseen")));
    assert_eq!(json["siblings"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn context_of_another_key_is_rejected() {
    let server = TestServer::start(None).await;
    let other = server.put_text("/kv/x", "one").await.context();
    let response = server.put("/kv/y", &json!({"valueBase64": "", "context": other})).await;
    response.assert_error(StatusCode::BAD_REQUEST, "another key");

    let body = json!({"valueBase64": "", "context": "none"}).to_string();
    let response = server.send(Method::PUT, "/kv/x", &[("x-sloop-context", &other)], body).await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST, "two contexts that differ");
}

#[tokio::test]
async fn raw_values_round_trip() {
    let server = TestServer::start(None).await;
    let raw = "application/octet-stream";
    let put = server.send(Method::PUT, "/kv/a", &[("content-type", raw), ("x-sloop-op-id", "o")], &b"\0\xff"[..]).await;
    assert_eq!(put.status, StatusCode::OK);
    server.put("/kv/a", &json!({"valueBase64": BASE64.encode("later"), "context": "none"})).await;

    let response =
        server.send(Method::GET, "/kv/a", &[("accept", "text/html, application/octet-stream;q=0.9")], "").await;

    assert_eq!((response.status, &response.body[..]), (StatusCode::OK, &b"later"[..]));
    assert_eq!(response.header("content-type"), raw);
    assert_eq!(response.header("x-sloop-siblings"), "2");
    assert_eq!(response.context(), server.get("/kv/a").await.context());
    let absent = server.send(Method::GET, "/kv/b", &[("accept", raw)], "").await;
    assert_eq!(absent.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn response_reports_the_achieved_quorum() {
    let server = TestServer::start(None).await;
    let put =
        server.send(Method::PUT, "/kv/a?w=1&consistency=strict&deadline_ms=100", &[], r#"{"valueBase64":""}"#).await;
    let level = |stale_ms: Option<u32>, zones: u8| {
        json!({
            "n": 1, "quorum": 1, "replicas": 1, "fallbacks": 0, "hedged": false, "degraded": false, "staleMs": stale_ms,
            "unseen": false, "saturated": false, "zones": zones,
        })
    };
    assert_eq!(put.json()["level"], level(None, 1));
    let got = server.get("/kv/a?r=1&stale_ms=any").await;
    assert_eq!(got.json()["level"], level(Some(0), 0));
    let expected = "n=1, quorum=1, replicas=1, fallbacks=0, hedged=false, degraded=false, stale_ms=0, unseen=false, \
                    saturated=false, zones=0";
    assert_eq!(got.header("x-sloop-level"), expected);
}

#[tokio::test]
async fn read_with_context_reports_unseen_writes() {
    let server = TestServer::start(None).await;
    let written = server.put("/kv/a", &json!({"valueBase64": "aGk="})).await;
    let context = written.context();
    let seen = [("x-sloop-context", &*context)];
    let got = server.send(Method::GET, "/kv/a?r=1", &seen, "").await;
    assert_eq!(got.json()["level"]["unseen"], json!(false));

    let foreign = server.send(Method::GET, "/kv/b", &seen, "").await;
    assert_eq!(foreign.status, StatusCode::BAD_REQUEST, "a context belongs to one key");
    let invalid = server.send(Method::GET, "/kv/a", &[("x-sloop-context", "?")], "").await;
    invalid.assert_error(StatusCode::BAD_REQUEST, "x-sloop-context is not base64");
}

#[tokio::test]
async fn old_retry_keeps_later_value_and_is_degraded() {
    let server = TestServer::start(None).await;
    let later = server.put("/kv/a?age_ms=0", &json!({"valueBase64": "aGk="})).await.json();
    let retry =
        server.put("/kv/a?retry=true&age_ms=60000", &json!({"valueBase64": "aG8=", "opId": "old"})).await.json();
    assert_eq!(retry["lwwMillis"], later["lwwMillis"].as_u64().unwrap() - 60_000);
    assert_eq!((&retry["superseded"], &retry["level"]["degraded"]), (&json!([]), &json!(true)));
}

#[tokio::test]
async fn retry_with_same_operation_id_is_deduplicated() {
    let server = TestServer::start(None).await;
    let body = json!({"valueBase64": "aGk=", "opId": "once"});
    let first = server.put("/kv/a", &body).await.json();
    let again = server.put("/kv/a?retry=true", &body).await.json();
    assert_eq!((&first["dot"], &first["deduplicated"]), (&again["dot"], &json!(false)));
    assert_eq!(again["deduplicated"], json!(true));

    let headers = [("x-sloop-op-id", "once")];
    let in_header = server.send(Method::PUT, "/kv/a", &headers, r#"{"valueBase64":"aGk="}"#).await;
    assert_eq!(in_header.json()["deduplicated"], json!(true));
    let differs = server.send(Method::PUT, "/kv/a", &[("x-sloop-op-id", "twice")], body.to_string()).await;
    assert_eq!(differs.status, StatusCode::BAD_REQUEST);

    let other = server.put("/kv/a", &json!({"valueBase64": "", "opId": "once"})).await;
    other.assert_error(StatusCode::CONFLICT, "fresh id");
}

#[tokio::test]
async fn info_and_metrics_describe_the_node() {
    let server = TestServer::start(None).await;
    let info = server.get("/admin/info").await.json();
    assert_eq!((&info["name"], &info["cores"]), (&json!("node-a"), &json!(2)));
    assert_eq!(info["version"], json!(env!("CARGO_PKG_VERSION")));

    let response = server.get("/metrics").await;
    assert_eq!(response.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    assert!(String::from_utf8_lossy(&response.body).contains("sloop_build_info"));
}
