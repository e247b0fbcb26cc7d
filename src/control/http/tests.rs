//! Tests each line of the tables in docs/HTTP.md over a socket, with real shards.

use std::collections::BTreeSet;

use axum::http::{Method, StatusCode};
use axum::response::IntoResponse;
use base64::Engine as _;
use http_body_util::BodyExt;
use hyper::body::Bytes;
use serde_json::{Value as Json, json};
use sloop_admin::client::{self, Endpoint, HeaderMap};
use sloop_protocol::membership::AdminCommand;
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
mod cluster;
mod dashboard;
mod topology;
mod openapi;

/// Timeout for requests and idle connections. No test comes close to it.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// A node's HTTP on a port of its own.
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
}

impl TestServer {
    async fn start(token: Option<&'static str>) -> TestServer {
        let (node, _) = testing::node(token);
        TestServer::with_node(node, token)
    }

    /// A node whose membership answers every order in this way.
    async fn with_membership(
        token: Option<&'static str>,
        obey: impl Fn(AdminCommand) -> CommandResult + Send + 'static,
    ) -> TestServer {
        let (orders, mut wanted) = member_rpc::command_channel();
        tokio::spawn(async move {
            while let Some((order, answer)) = wanted.recv().await {
                answer.send(obey(order)).unwrap();
            }
        });
        TestServer::with_node(NodeContext { admin_commands: orders, ..testing::node(token).0 }, token)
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

    async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> HttpResponse {
        // The fake cores send no heartbeats, so the node would become unhealthy during a slow test.
        for core in 0..self.node.cores.count {
            self.node.heartbeats.beat(CoreId(core));
        }
        let mut request = client::Request::builder().method(method).uri(path);
        for (name, value) in headers {
        request = request.header(*name, *value);
        }
        let endpoint = Endpoint { token: self.token.map(str::to_owned), ..Endpoint::new(self.address) };
        let client::HttpResponse { status, headers, body } = endpoint.send(request, body.into(), TIMEOUT).await.unwrap();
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

#[tokio::test]
async fn a_put_is_answered_as_the_seed_did() {
    let site = TestServer::start(None).await;
    let body = json!({"valueBase64": "aGk=", "nodeId": "node-b", "opId": null});

    let response = site.put("/kv/a", &body).await;

    assert_eq!(response.status, StatusCode::OK);
    assert_eq!(response.header("content-type"), "application/json");
    let json = response.json();
    assert_eq!(json["ok"], json!(true));
    assert_eq!(json["tombstone"], json!(false));
    assert_eq!(json["lwwMillis"], json!(WALL));
    assert_eq!(json["vectorClock"], json!({"node-a": 1}), "nodeId is a label and never an actor");
}

#[tokio::test]
async fn a_put_may_name_nothing_but_the_value() {
    let site = TestServer::start(None).await;
    assert_eq!(site.put("/kv/a", &json!({"valueBase64": ""})).await.status, StatusCode::OK);
    assert_eq!(site.get("/kv/a").await.json()["valueBase64"], json!(""), "an empty value is a value");
}

#[tokio::test]
async fn a_delete_needs_no_body_and_no_key() {
    let site = TestServer::start(None).await;
    site.put_text("/kv/a", "hi").await;

    for (path, clock) in [("/kv/a", 2), ("/kv/never-written", 1)] {
        let response = site.delete(path).await;
        assert_eq!(response.status, StatusCode::OK);
        let json = response.json();
        assert_eq!((&json["ok"], &json["tombstone"]), (&json!(true), &json!(true)));
        assert_eq!(json["lwwMillis"], json!(WALL));
        assert!(json["vectorClock"]["node-a"].as_u64().unwrap() >= clock);
    }
    let body = json!({"nodeId": "n", "opId": "o"}).to_string();
    assert_eq!(site.send(Method::DELETE, "/kv/a", &[], body).await.status, StatusCode::OK);
    assert_eq!(site.get("/kv/a").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_get_is_answered_as_the_seed_did() {
    let site = TestServer::start(None).await;
    site.put_text("/kv/a", "hi").await;

    let response = site.send(Method::GET, "/kv/a", &[("X-Deadline-Ms", "250")], "").await;

    assert_eq!(response.status, StatusCode::OK);
    let json = response.json();
    assert_eq!(json["found"], json!(true));
    assert_eq!(json["valueBase64"], json!("aGk="));
    assert_eq!(json["vectorClock"], json!({"node-a": 1}));
}

#[tokio::test]
async fn what_is_absent_or_deleted_is_not_found() {
    let site = TestServer::start(None).await;
    site.put_text("/kv/deleted", "hi").await;
    site.delete("/kv/deleted").await;
    for path in ["/kv/absent", "/kv/deleted"] {
        let response = site.get(path).await;
        assert_eq!(response.status, StatusCode::NOT_FOUND);
        assert_eq!(&response.body[..], br#"{"found":false}"#);
        assert!(!response.context().is_empty(), "what was deleted has been seen");
    }
}

#[tokio::test]
async fn the_debug_listing_shows_every_version() {
    let site = TestServer::start(None).await;
    site.put_text("/kv/k", "one").await;
    site.put("/kv/k", &json!({"valueBase64": "dHdv", "context": "none", "opId": "op-2"})).await;
    let deleted = json!({"context": site.put("/kv/t", &json!({"valueBase64": ""})).await.context()});
    site.send(Method::DELETE, "/kv/t", &[], deleted.to_string()).await;

    let json = site.get("/debug/siblings/k").await.json();
    assert_eq!(json["key"], json!("k"));
    let siblings = json["siblings"].as_array().unwrap();
    assert_eq!(siblings.len(), 2);
    assert_eq!(siblings[0]["tombstone"], json!(false));
    assert_eq!(siblings[0]["lwwMillis"], json!(WALL));
    assert_eq!(siblings[0]["valueBase64"], json!("b25l"));
    assert!(siblings[0]["vectorClock"]["node-a"].is_u64());
    assert_eq!(siblings[1]["opId"], json!("op-2"));

    let json = site.get("/debug/siblings/t").await.json();
    assert_eq!(json["siblings"][0]["tombstone"], json!(true));
    assert_eq!(json["siblings"][0]["valueBase64"], Json::Null);

    let response = site.get("/debug/siblings/unknown").await;
    assert_eq!(response.status, StatusCode::OK);
    assert_eq!((&response.json()["key"], &response.json()["siblings"]), (&json!("unknown"), &json!([])));
}

#[tokio::test]
async fn health_is_ok_when_it_is_true() {
    let site = TestServer::start(Some("secret")).await;
    let stranger = TestServer { address: site.address, token: None, node: site.node.clone() };
    for path in PUBLIC_PATHS {
        let response = stranger.get(path).await;
        assert_eq!((response.status, &response.body[..]), (StatusCode::OK, &br#"{"status":"ok"}"#[..]), "{path}");
    }

    site.node.heartbeats.set_disk_full(CoreId(0), true);
    site.node.heartbeats.set_wal_failed(CoreId(1));

    let response = stranger.get("/admin/health").await;
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    let body = response.json();
    let status = "core 1 accepts no writes, because its log has failed. Check the disk, and restart the node.";
    assert_eq!(body["status"], status);
    assert_eq!([&body["problems"][0]["name"], &body["problems"][1]["name"]], ["log_failed", "disk_full"]);
    assert_eq!(site.get("/admin/cluster").await.json()["nodes"][0]["problems"], body["problems"]);
    assert_eq!(stranger.get("/health/ready").await.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(stranger.get("/health/live").await.status, StatusCode::OK);
}

#[tokio::test]
async fn a_configured_token_guards_everything_but_health() {
    let site = TestServer::start(Some("secret")).await;
    assert_eq!(site.put_text("/kv/a", "hi").await.status, StatusCode::OK);
    for token in [None, Some("wrong"), Some("secre"), Some("")] {
        let stranger = TestServer { address: site.address, token, node: site.node.clone() };
        for path in ["/kv/a", "/debug/siblings/a", "/admin/info", "/metrics", "/no/such/path"] {
            let response = stranger.get(path).await;
            assert_eq!(response.status, StatusCode::UNAUTHORIZED, "{path} with {token:?}");
            assert_eq!(response.header("www-authenticate"), "Bearer");
            assert!(response.error().contains("token"));
        }
        assert_eq!(stranger.put_text("/kv/a", "no").await.status, StatusCode::UNAUTHORIZED);
        assert_eq!(stranger.delete("/kv/a").await.status, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(site.get("/kv/a").await.json()["valueBase64"], json!("aGk="), "nothing was changed");
}

#[tokio::test]
async fn paths_that_are_none_are_not_found() {
    let site = TestServer::start(None).await;
    for path in ["/kv", "/nothing", "/admin/anti-entropy"] {
        let response = site.get(path).await;
        assert_eq!((response.status, response.error().as_str()), (StatusCode::NOT_FOUND, "not found"), "{path}");
    }
}

#[tokio::test]
async fn a_method_that_is_not_allowed_is_told_which_are() {
    let site = TestServer::start(None).await;
    let response = site.send(Method::POST, "/kv/a", &[], "").await;
    assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(response.header("allow"), "GET,HEAD,PUT,DELETE");
    assert!(response.error().contains("not allowed"));
    assert_eq!(site.put("/admin/health", &json!({})).await.status, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn keys_are_the_rest_of_the_path_whatever_bytes_they_hold() {
    let site = TestServer::start(None).await;
    for path in ["/kv/a/b/c", "/kv/%00%FF", "/kv//lead", "/kv/trail/", "/kv/%2F", "/kv/a+b", "/kv/a%20b"] {
        assert_eq!(site.put_text(path, path).await.status, StatusCode::OK, "{path}");
    }
    assert_eq!(site.get("/kv/a%2Fb%2Fc").await.json()["valueBase64"], json!(BASE64.encode("/kv/a/b/c")));
    assert_eq!(site.get("/kv/%00%ff").await.json()["valueBase64"], json!(BASE64.encode("/kv/%00%FF")));
    assert_eq!(site.get("/kv/a%2Bb").await.json()["valueBase64"], json!(BASE64.encode("/kv/a+b")));
    let json = site.get("/debug/siblings/%00%FF").await.json();
    assert_eq!(json["keyBase64"], json!("AP8="));
}

#[tokio::test]
async fn keys_are_listed_page_by_page() {
    let site = TestServer::start(None).await;
    let names: BTreeSet<String> = (0..40).map(|n| format!("cart:{n}")).collect();
    for name in &names {
        site.put_text(&format!("/kv/{name}"), "1").await;
    }
    site.put_text("/kv/%FF", "1").await;

    let (mut listed, mut cursor) = (Vec::new(), String::new());
    loop {
        let response = site.get(&format!("/kv/?prefix=cart%3A&limit=7{cursor}")).await.json();
        let keys = response["keys"].as_array().unwrap();
        assert!(keys.len() <= 7);
        listed.extend(keys.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
        let Some(next) = response["next"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(listed.len(), names.len(), "no key appears twice");
    assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), names);

    let last = site.get("/kv/?prefix=%ff&r=1").await.json();
    assert_eq!(last, json!({"keys": [{"key": "\u{fffd}", "keyBase64": "/w=="}], "next": null}));
    for wrong in ["cursor=x", "cursor=1024-0-1024-", "limit=0", "limit=1001", "page=2", "r=2"] {
        assert_eq!(site.get(&format!("/kv/?{wrong}")).await.status, StatusCode::BAD_REQUEST, "{wrong}");
    }
}

#[tokio::test]
async fn keys_have_1_to_1024_bytes() {
    let site = TestServer::start(None).await;
    let long = "k".repeat(1_024);
    assert_eq!(site.put_text(&format!("/kv/{long}"), "v").await.status, StatusCode::OK);
    let path = format!("/kv/{long}k");
    for response in [site.put_text(&path, "v").await, site.delete(&path).await] {
        assert_eq!(response.status, StatusCode::BAD_REQUEST);
        assert!(response.error().contains("allowed are 1 to 1024"), "{}", response.error());
    }
    for response in [site.put_text("/kv/", "v").await, site.delete("/kv/").await] {
        assert_eq!((response.status, response.header("allow")), (StatusCode::METHOD_NOT_ALLOWED, "GET,HEAD"));
    }
    assert_eq!(site.get("/debug/siblings/").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn bad_input_is_told_what_is_wrong_with_it() {
    let site = TestServer::start(None).await;
    let wrong: [(&str, &str); 7] = [
        ("", "the request has no body"),
        (r#"{"valueBase64":"#, "the body is not of the form"),
        (r#"{"valueBase64":null}"#, "valueBase64 is missing"),
        (r#"{"valueBase64":7}"#, "the body is not of the form"),
        (r#"{"valueBase64":"*"}"#, "valueBase64 is not base64"),
        (r#"{"valueBase64":"","opId":""}"#, "operation id has 0 bytes, allowed are 1 to 64"),
        (r#"{"valueBase64":"","contxt":"x"}"#, "unknown field `contxt`"),
    ];
    for (body, reason) in wrong {
        let response = site.send(Method::PUT, "/kv/a", &[], body).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{body}");
        assert!(response.error().contains(reason), "{body}: {}", response.error());
    }
    let response = site.put("/kv/a", &json!({"valueBase64": "", "context": "AAAA"})).await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
    assert!(response.error().contains("context"), "{}", response.error());
    let response = site.send(Method::DELETE, "/kv/a", &[], "not json").await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
    assert_eq!(site.get("/kv/a").await.status, StatusCode::NOT_FOUND, "nothing was written");
}

#[tokio::test]
async fn bad_terms_are_told_what_is_wrong_with_them() {
    let site = TestServer::start(None).await;
    for query in ["r=0", "r=256", "r=x", "w=1", "deadline_ms=0", "consistency=maybe", "retry=1", "nonsense"] {
        let response = site.get(&format!("/kv/a?{query}")).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{query}");
        assert!(response.error().contains(query.split('=').next().unwrap()), "{query}: {}", response.error());
    }
    let response = site.send(Method::GET, "/kv/a", &[("X-Deadline-Ms", "soon")], "").await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
    assert!(response.error().contains("x-deadline-ms"));
    assert_eq!(site.get("/debug/siblings/a?r=1").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn a_value_beyond_10_mib_is_too_large_and_one_of_10_mib_is_not() {
    let site = TestServer::start(None).await;
    let most = vec![b'v'; 10 << 20];
    let raw = [("content-type", "application/octet-stream")];

    let response = site.put("/kv/a", &json!({"valueBase64": BASE64.encode(&most)})).await;
    assert_eq!(response.status, StatusCode::OK);
    assert_eq!(site.send(Method::PUT, "/kv/a", &raw, most.clone()).await.status, StatusCode::OK);
    assert_eq!(site.send(Method::GET, "/kv/a", &[("accept", raw[0].1)], "").await.body, most);

    let mut more = most;
    more.push(b'v');
    let response = site.put("/kv/a", &json!({"valueBase64": BASE64.encode(&more)})).await;
    assert_eq!(response.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(response.error().contains("10485760"), "{}", response.error());
    assert_eq!(site.send(Method::PUT, "/kv/a", &raw, more).await.status, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn a_body_that_announces_too_much_is_refused_before_it_comes() {
    let site = TestServer::start(None).await;
    let mut socket = TcpStream::connect(site.address).await.unwrap();
    socket.write_all(b"PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 99999999999\r\n\r\n").await.unwrap();
    let mut answer = vec![0; 12];
    socket.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, b"HTTP/1.1 413");
}

#[tokio::test]
async fn a_quorum_that_cannot_be_met_is_named_with_its_numbers() {
    let site = TestServer::start(None).await;
    let response = site.get("/kv/a?r=2").await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
    assert_eq!((&response.json()["asked"], &response.json()["copies"]), (&json!(2), &json!(1)));

    let unmet = ApiError::from(ServerError::QuorumNotMet { needed: 2, got: 1 }).into_response();
    assert_eq!(unmet.status(), StatusCode::SERVICE_UNAVAILABLE);
    let body = unmet.into_body().collect().await.unwrap().to_bytes();
    let json: Json = serde_json::from_slice(&body).unwrap();
    assert_eq!((&json["needed"], &json["got"]), (&json!(2), &json!(1)));
}

#[tokio::test]
async fn a_full_node_says_when_to_come_again() {
    let full = ApiError::from(ServerError::Overloaded { retry_after_ms: 50 }).into_response();
    assert_eq!(full.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(full.headers()["retry-after"], "1");
}

#[tokio::test]
async fn a_write_with_a_context_replaces_what_its_reader_saw_and_nothing_else() {
    let site = TestServer::start(None).await;
    let first = site.put_text("/kv/a", "one").await;
    let read = site.get("/kv/a").await;
    assert_eq!(read.json()["context"], json!(read.context()), "the body and the header carry the same");
    site.put("/kv/a", &json!({"valueBase64": BASE64.encode("unseen"), "context": "none"})).await;

    let headers = [("X-Sloop-Context", read.context())];
    let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let body = json!({"valueBase64": BASE64.encode("two")}).to_string();
    let second = site.send(Method::PUT, "/kv/a", &headers, body).await;

    assert_eq!(second.json()["superseded"], json!([first.json()["dot"]]));
    let siblings = site.get("/kv/a").await.json()["siblings"].clone();
    let values: Vec<_> = siblings.as_array().unwrap().iter().map(|sibling| sibling["valueBase64"].clone()).collect();
    assert_eq!(values, [json!(BASE64.encode("unseen")), json!(BASE64.encode("two"))]);
}

#[tokio::test]
async fn a_delete_with_a_context_leaves_what_its_reader_never_saw() {
    let site = TestServer::start(None).await;
    let seen = site.put_text("/kv/a", "seen").await.context();
    site.put("/kv/a", &json!({"valueBase64": BASE64.encode("unseen"), "context": "none"})).await;

    site.send(Method::DELETE, "/kv/a", &[("x-sloop-context", &seen)], "").await;

    let json = site.get("/kv/a").await.json();
    assert_eq!(json["valueBase64"], json!(BASE64.encode("unseen")));
    assert_eq!(json["siblings"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn a_context_of_another_key_is_refused() {
    let site = TestServer::start(None).await;
    let other = site.put_text("/kv/x", "one").await.context();
    let response = site.put("/kv/y", &json!({"valueBase64": "", "context": other})).await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);
    assert!(response.error().contains("another key"));

    let body = json!({"valueBase64": "", "context": "none"}).to_string();
    let response = site.send(Method::PUT, "/kv/x", &[("x-sloop-context", &other)], body).await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST, "two contexts that differ");
}

#[tokio::test]
async fn raw_bytes_go_both_ways() {
    let site = TestServer::start(None).await;
    let raw = "application/octet-stream";
    let put = site.send(Method::PUT, "/kv/a", &[("content-type", raw), ("x-sloop-op-id", "o")], &b"\0\xff"[..]).await;
    assert_eq!(put.status, StatusCode::OK);
    site.put("/kv/a", &json!({"valueBase64": BASE64.encode("later"), "context": "none"})).await;

    let response =
        site.send(Method::GET, "/kv/a", &[("accept", "text/html, application/octet-stream;q=0.9")], "").await;

    assert_eq!((response.status, &response.body[..]), (StatusCode::OK, &b"later"[..]));
    assert_eq!(response.header("content-type"), raw);
    assert_eq!(response.header("x-sloop-siblings"), "2");
    assert_eq!(response.context(), site.get("/kv/a").await.context());
    let absent = site.send(Method::GET, "/kv/b", &[("accept", raw)], "").await;
    assert_eq!(absent.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn the_reply_says_what_it_got() {
    let site = TestServer::start(None).await;
    let put =
        site.send(Method::PUT, "/kv/a?w=1&consistency=strict&deadline_ms=100", &[], r#"{"valueBase64":""}"#).await;
    let level = |stale_ms: Option<u32>| {
        json!({
            "n": 1, "quorum": 1, "replicas": 1, "fallbacks": 0, "hedged": false, "degraded": false, "staleMs": stale_ms,
            "unseen": false, "saturated": false,
        })
    };
    assert_eq!(put.json()["level"], level(None));
    let got = site.get("/kv/a?r=1&stale_ms=any").await;
    assert_eq!(got.json()["level"], level(Some(0)));
    let expected = "n=1, quorum=1, replicas=1, fallbacks=0, hedged=false, degraded=false, stale_ms=0, unseen=false, \
                    saturated=false";
    assert_eq!(got.header("x-sloop-level"), expected);
}

#[tokio::test]
async fn a_read_behind_a_context_says_whether_it_includes_what_the_context_has_seen() {
    let site = TestServer::start(None).await;
    let written = site.put("/kv/a", &json!({"valueBase64": "aGk="})).await;
    let context = written.context();
    let seen = [("x-sloop-context", &*context)];
    let got = site.send(Method::GET, "/kv/a?r=1", &seen, "").await;
    assert_eq!(got.json()["level"]["unseen"], json!(false));

    let foreign = site.send(Method::GET, "/kv/b", &seen, "").await;
    assert_eq!(foreign.status, StatusCode::BAD_REQUEST, "a context belongs to one key");
    let wrong = site.send(Method::GET, "/kv/a", &[("x-sloop-context", "?")], "").await;
    assert!(wrong.json()["error"].as_str().unwrap().contains("x-sloop-context is not base64"));
}

#[tokio::test]
async fn a_retry_under_the_same_operation_id_is_one_write() {
    let site = TestServer::start(None).await;
    let body = json!({"valueBase64": "aGk=", "opId": "once"});
    let first = site.put("/kv/a", &body).await.json();
    let again = site.put("/kv/a?retry=true", &body).await.json();
    assert_eq!((&first["dot"], &first["deduplicated"]), (&again["dot"], &json!(false)));
    assert_eq!(again["deduplicated"], json!(true));

    let shown = [("x-sloop-op-id", "once")];
    let in_header = site.send(Method::PUT, "/kv/a", &shown, r#"{"valueBase64":"aGk="}"#).await;
    assert_eq!(in_header.json()["deduplicated"], json!(true));
    let differs = site.send(Method::PUT, "/kv/a", &[("x-sloop-op-id", "twice")], body.to_string()).await;
    assert_eq!(differs.status, StatusCode::BAD_REQUEST);

    let other = site.put("/kv/a", &json!({"valueBase64": "", "opId": "once"})).await;
    assert_eq!(other.status, StatusCode::CONFLICT);
    assert!(other.error().contains("fresh id"));
}

#[tokio::test]
async fn the_node_tells_about_itself() {
    let site = TestServer::start(None).await;
    let info = site.get("/admin/info").await.json();
    assert_eq!((&info["name"], &info["cores"]), (&json!("node-a"), &json!(2)));
    assert_eq!(info["version"], json!(env!("CARGO_PKG_VERSION")));

    let response = site.get("/metrics").await;
    assert_eq!(response.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    assert!(String::from_utf8_lossy(&response.body).contains("sloop_build_info"));
}
