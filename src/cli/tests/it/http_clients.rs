//! Tests the HTTP behavior that browsers, curl, load balancers and standard libraries depend on.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, TestNode, eventually, exchange, request, unbase64};
use crate::http::assert_error;
use crate::machine::{private_address, private_listen, require_descriptors};
use crate::timing::Timing;

const RAW: (&str, &str) = ("Content-Type", "application/octet-stream");

/// Latency limit in timing tests. A response that waited for another connection to time out would take 30 s.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);

fn connect(address: SocketAddr, timing: Timing) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(timing.timeout(RESPONSE_LIMIT))).unwrap();
    socket
}

/// Sends a request on a new connection, and returns the start of the response's status line.
fn status_of(address: SocketAddr, request: &str, timing: Timing) -> String {
    let mut socket = connect(address, timing);
    socket.write_all(request.as_bytes()).unwrap();
    status(&mut socket)
}

/// Reads the start of the next status line from a connection.
fn status(socket: &mut TcpStream) -> String {
    let mut line = vec![0; 12];
    socket.read_exact(&mut line).expect("a response");
    String::from_utf8(line).unwrap()
}

/// Returns the value of the key `k`.
fn value(node: &TestNode) -> Vec<u8> {
    let reply = node.request("GET", "/kv/k", &[("Accept", "application/octet-stream")], b"");
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.body
}

#[test]
fn unsupported_precondition_is_rejected() {
    let node = NodeBuilder::new().start();
    node.put("k", "kept");
    let conditions = [
        ("If-None-Match", "\"another\""),
        ("If-Match", "\"one\", \"two\""),
        ("If-Unmodified-Since", "Sat, 29 Oct 1994 19:43:31 GMT"),
    ];
    for condition in conditions {
        for (method, path) in [("PUT", "/kv/k"), ("DELETE", "/kv/k"), ("POST", "/admin/cluster/clear")] {
            let body: &[u8] = if method == "PUT" { b"new" } else { b"" };
            let rejected = node.request(method, path, &[RAW, condition], body);
            assert_error(&rejected, 400, &condition.0.to_lowercase());
        }
    }
    assert_error(&node.request("PUT", "/kv/k", &[RAW, ("If-Match", "*")], b"new"), 400, "needs a linearizable key");
    assert_eq!(value(&node), b"kept");
}

#[test]
fn conditional_write_requires_unchanged_key() {
    let node = NodeBuilder::new().start();
    let write =
        |method, condition: (&str, &str), value: &[u8]| node.request(method, "/kv/=k", &[RAW, condition], value);
    let read = || node.request("GET", "/kv/=k", &[], b"");

    assert_eq!(write("PUT", ("If-None-Match", "*"), b"1").status, 200);
    assert_error(&write("PUT", ("If-None-Match", "*"), b"2"), 412, "the key has a value");
    let seen = read().headers["etag"].clone();
    assert_eq!(write("PUT", ("If-Match", &seen), b"2").status, 200);
    let rejected = write("PUT", ("If-Match", &seen), b"3");
    assert_error(&rejected, 412, "has changed");
    assert_eq!(rejected.headers["x-sloop-context"], read().headers["x-sloop-context"]);
    assert_error(&write("DELETE", ("If-Match", &seen), b""), 412, "has changed");
    assert_eq!(node.values("=k"), ["2"]);
    assert_eq!(write("DELETE", ("If-Match", &read().headers["etag"]), b"").status, 200);
}

#[test]
fn cross_origin_requests_are_rejected() {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--name", "n1.example.com"]);
    let port = node.http.port();
    let admin_request = |headers: &str| {
        let path = "/admin/cluster/clear";
        exchange(node.http, format!("POST {path} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n").as_bytes())
    };
    for origin in ["http://attacker.example", "https://127.0.0.1:1", "null"] {
        let rejected = admin_request(&format!("Host: 127.0.0.1:{port}\r\nOrigin: {origin}\r\n"));
        assert_error(&rejected, 403, origin);
    }
    // DNS rebinding: the attacker's host name resolves to this node, so the page and the node have the same origin.
    let rebound = format!("attacker.example:{port}");
    assert_error(&admin_request(&format!("Host: {rebound}\r\nOrigin: http://{rebound}\r\n")), 403, "attacker.example");
    // The dashboard behind a proxy that replaces `Host`, and an attacker's page behind the same proxy.
    let proxied =
        |origin| admin_request(&format!("Host: 127.0.0.1:{port}\r\nOrigin: {origin}\r\nX-Requested-With: sloop\r\n"));
    assert_eq!(proxied("http://10.0.0.9:8080").status, 200);
    assert_error(&proxied("http://attacker.example:8080"), 403, "attacker.example");
    assert_error(&proxied("null"), 403, "null");
    for host in ["printer.local", "wpad", "n1.example.com"] {
        assert_error(&admin_request(&format!("Host: {host}:{port}\r\n")), 403, host);
    }
    for host in ["localhost", "127.0.0.1", "[::1]"] {
        let own = format!("{host}:{port}");
        assert_eq!(admin_request(&format!("Host: {own}\r\nOrigin: http://{own}\r\n")).status, 200, "{host}");
        assert_eq!(admin_request(&format!("Host: {own}\r\n")).status, 200, "{host}");
    }
    assert_eq!(exchange(node.http, b"GET /health/live HTTP/1.1\r\nHost: a.b\r\nConnection: close\r\n\r\n").status, 200);
}

#[test]
fn idle_connections_do_not_block_requests() {
    request_beside_idle_connections(Timing::Unchecked);
}

fn request_beside_idle_connections(timing: Timing) {
    require_descriptors(900);
    let node = NodeBuilder::new().start();
    let unused: Vec<TcpStream> = (0..300).map(|_| connect(node.http, timing)).collect();
    let used = (0..600).map(|_| {
        let mut socket = connect(node.http, timing);
        socket.write_all(b"GET /admin/info HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        assert_eq!(status(&mut socket), "HTTP/1.1 200");
        socket
    });
    let used: Vec<TcpStream> = used.collect();
    assert_eq!(status_of(node.http, "GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n", timing), "HTTP/1.1 200");
    let put = "PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nhello";
    assert_eq!(status_of(node.http, put, timing), "HTTP/1.1 200");
    drop((unused, used));
}

/// The clients outnumber the node's concurrency limit, so some of them are queued.
#[test]
fn thousand_concurrent_clients_are_served() {
    serve_a_thousand_clients(Timing::Unchecked);
}

fn serve_a_thousand_clients(timing: Timing) {
    require_descriptors(1_000);
    let node = NodeBuilder::new().start();
    let mut clients: Vec<TcpStream> = (0..1_000).map(|_| connect(node.http, timing)).collect();
    // On a busy machine, the last requests wait for longer than the default timeout.
    let query = if timing == Timing::Checked { "" } else { "?deadline_ms=60000" };
    let put =
        format!("PUT /kv/k{query} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello");
    for client in &mut clients {
        client.write_all(put.as_bytes()).unwrap();
    }
    for client in &mut clients {
        assert_eq!(status(client), "HTTP/1.1 200");
    }
}

#[test]
fn health_check_succeeds_at_connection_limit() {
    check_health_while_busy(Timing::Unchecked);
}

fn check_health_while_busy(timing: Timing) {
    require_descriptors(520);
    let node = NodeBuilder::new().start();
    let uploads: Vec<TcpStream> =
        (0..520).map(|_| stalled_upload(node.http, "Content-Length: 9", b"", timing)).collect();
    assert_eq!(status_of(node.http, "GET /health/ready HTTP/1.1\r\nHost: localhost\r\n\r\n", timing), "HTTP/1.1 200");
    drop(uploads);
}

/// Starts an upload that stalls after the bytes in `sent`.
fn stalled_upload(address: SocketAddr, length: &str, sent: &[u8], timing: Timing) -> TcpStream {
    let mut socket = connect(address, timing);
    let head = format!("PUT /kv/stalled HTTP/1.1\r\nHost: localhost\r\nContent-Type: {}\r\n{length}\r\n\r\n", RAW.1);
    socket.write_all(&[head.as_bytes(), sent].concat()).unwrap();
    socket
}

#[test]
fn stalled_uploads_do_not_block_others() {
    upload_beside_stalled_uploads(Timing::Unchecked);
}

fn upload_beside_stalled_uploads(timing: Timing) {
    let node = NodeBuilder::new().start();
    let chunked = "Transfer-Encoding: chunked";
    let chunk = [b"8000\r\n".as_slice(), &[7; 0x8000], b"\r\n"].concat();
    for (length, sent) in
        [(chunked, b"5\r\nhello\r\n".as_slice()), (chunked, &chunk), ("Content-Length: 9999999", &chunk)]
    {
        let uploads: Vec<TcpStream> = (0..10).map(|_| stalled_upload(node.http, length, sent, timing)).collect();
        let mut other = stalled_upload(node.http, chunked, &[&chunk, b"0\r\n\r\n".as_slice()].concat(), timing);
        assert_eq!(status(&mut other), "HTTP/1.1 200", "{length}, {} bytes sent", sent.len());
        drop(uploads);
    }
}

#[test]
fn half_closed_connection_gets_a_response() {
    request_and_half_close(Timing::Unchecked);
}

fn request_and_half_close(timing: Timing) {
    let node = NodeBuilder::new().start();
    let put = b"PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nhello";
    for request in [put.as_slice(), b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"] {
        let mut socket = connect(node.http, timing);
        socket.write_all(request).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        assert_eq!(status(&mut socket), "HTTP/1.1 200");
    }
    assert_eq!(value(&node), b"hello");
}

#[test]
fn idle_timeout_follows_the_setting() {
    wait_for_idle_timeout(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn idle_connection_is_closed_on_time() {
    wait_for_idle_timeout(Timing::Checked);
}

#[expect(clippy::disallowed_methods, reason = "the test measures how long a connection lasts")]
fn wait_for_idle_timeout(timing: Timing) {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--http-idle-timeout", "700ms"]);
    for request in ["", "GET /admin/info HTTP/1.1\r\nHost: localhost\r\n\r\n"] {
        let started = Instant::now();
        let mut socket = connect(node.http, timing);
        socket.write_all(request.as_bytes()).unwrap();
        socket.read_to_end(&mut vec![]).unwrap();
        let lifetime = started.elapsed();
        assert!(lifetime >= Duration::from_millis(700), "{lifetime:?}");
        timing.assert_below("an idle connection", lifetime, Duration::from_secs(20));
    }
    let config = sloop(&["config", "show"]).run().ok();
    assert!(config.contains("http_idle_timeout = \"1m 15s\""), "must exceed the 60 s of load balancers: {config}");
}

/// Many HTTP libraries, including Python's, send the whole body before they read the response.
#[test]
fn oversized_body_is_drained_before_error() {
    send_oversized_bodies(Timing::Unchecked);
}

fn send_oversized_bodies(timing: Timing) {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--token", "secret"]);
    let body = vec![7; 20 << 20];
    for (token, expected) in [("secret", "HTTP/1.1 413"), ("wrong", "HTTP/1.1 401")] {
        let mut socket = connect(node.http, timing);
        let head = format!(
            "PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        socket.write_all(head.as_bytes()).unwrap();
        socket.write_all(&body).expect("the node reads the whole body");
        assert_eq!(status(&mut socket), expected);
    }
}

#[test]
#[ignore = "timing"]
fn responses_never_wait_for_connection_timeouts() {
    request_beside_idle_connections(Timing::Checked);
    serve_a_thousand_clients(Timing::Checked);
    check_health_while_busy(Timing::Checked);
    upload_beside_stalled_uploads(Timing::Checked);
    request_and_half_close(Timing::Checked);
    send_oversized_bodies(Timing::Checked);
}

#[test]
fn curl_can_put_without_content_type() {
    let node = NodeBuilder::new().start();
    let form = "application/x-www-form-urlencoded";
    let json_type = "application/json";
    let put = |content_type: Option<&str>, body: &[u8]| {
        let length = body.len().to_string();
        let mut headers = vec![("Content-Length", length.as_str())];
        headers.extend(content_type.map(|content_type| ("Content-Type", content_type)));
        node.request("PUT", "/kv/k", &headers, body)
    };
    // These are the requests of `curl -d hello`, `curl -T photo.gif` and `curl -T empty`.
    for (content_type, body) in
        [(Some(form), b"hello".as_slice()), (None, b"GIF89a\0\xff"), (None, b""), (None, b"[1]")]
    {
        put(content_type, body).ok();
        assert_eq!(value(&node), body);
    }
    for content_type in [Some(form), None, Some(json_type), Some("Application/JSON; charset=utf-8")] {
        for document in [r#"{"name":"ada"}"#, "{}", "[1]", "7", r#"{"a":{"valueBase64":"aGk="}}"#] {
            put(content_type, document.as_bytes()).ok();
            assert_eq!(value(&node), document.as_bytes(), "{content_type:?}");
        }
        put(content_type, br#" {"nodeId":"node-a","opId":null,"valueBase64":"aGk="}"#).ok();
        assert_eq!(value(&node), b"hi");
        // An envelope with a misspelled field must not be stored as a value.
        let misspelled = put(content_type, br#"{"valueBase64":"aGk=","contxt":""}"#);
        assert_error(&misspelled, 400, "Content-Type: application/octet-stream");
    }
    for malformed in [br#"{valueBase64:"aGk="}"#.as_slice(), b"{} {}", b"\"\xff\"", b"\0", b""] {
        assert_error(&put(Some(json_type), malformed), 400, "Content-Type: application/octet-stream");
        put(Some(form), malformed).ok();
        assert_eq!(value(&node), malformed);
    }
    for content_type in [RAW.1, "text/plain", "application/ld+json"] {
        put(Some(content_type), br#"{"valueBase64":"aGk="}"#).ok();
        assert_eq!(value(&node), br#"{"valueBase64":"aGk="}"#, "{content_type}");
    }
    assert_error(&node.request("PUT", "/kv/k", &[], b""), 400, "body");
}

#[test]
fn expect_100_continue_precedes_chunked_body() {
    let node = NodeBuilder::new().start();
    let head = |path| {
        format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
    };
    assert_eq!(status_of(node.http, &head("/kv/k?w=0"), Timing::Unchecked), "HTTP/1.1 400");

    let mut socket = connect(node.http, Timing::Unchecked);
    socket.write_all(head("/kv/k").as_bytes()).unwrap();
    let mut interim = [0; 25];
    socket.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    socket.write_all(b"2\r\nhe\r\n3;name=value\r\nllo\r\n0\r\nTrailer: ignored\r\n\r\n").unwrap();
    assert_eq!(status(&mut socket), "HTTP/1.1 200");
    assert_eq!(value(&node), b"hello");
}

#[test]
fn accept_weights_and_form_encoding_are_parsed() {
    let node = NodeBuilder::new().start();
    node.put("a%20b", "v");
    for (accept, expected) in [
        ("application/octet-stream, */*", RAW.1),
        ("*/*, application/octet-stream", RAW.1),
        ("application/octet-stream, application/json", RAW.1),
        ("application/json, application/octet-stream", "application/json"),
        ("*/*", "application/json"),
        ("application/json;q=0.1, application/octet-stream;q=0.5", RAW.1),
        ("application/octet-stream;q=0", "application/json"),
        ("application/json, application/octet-stream;q=0.5", "application/json"),
    ] {
        assert_eq!(node.request("GET", "/kv/a%20b", &[("Accept", accept)], b"").headers["content-type"], expected);
    }
    node.put("%7Bt%7Da%20b", "v");
    assert_eq!(node.get("/kv/?prefix=%7Bt%7Da+").ok()["keys"][0]["key"], "{t}a b");
}

#[test]
fn content_encoding_is_rejected() {
    let node = NodeBuilder::new().start();
    for method in ["PUT", "DELETE"] {
        let rejected = node.request(method, "/kv/k", &[RAW, ("Content-Encoding", "gzip")], b"\x1f\x8b");
        assert_error(&rejected, 415, "gzip");
        assert_eq!(rejected.headers["accept-encoding"], "identity");
    }
    assert_error(&node.request("PUT", "/kv/k", &[RAW, ("Content-Range", "bytes 5-6/7")], b"ab"), 400, "Range");
    let head = "PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nTransfer-Encoding: gzip, chunked\r\n\r\n";
    assert_error(&exchange(node.http, format!("{head}1\r\nx\r\n0\r\n\r\n").as_bytes()), 415, "gzip");
    assert_eq!(node.get("/kv/k").status, 404);
    assert_eq!(node.request("PUT", "/kv/k", &[RAW, ("Content-Encoding", "identity")], b"v").status, 200);
}

#[test]
fn options_and_head_work_on_every_path() {
    let node = NodeBuilder::new().start();
    node.put("k", "v");
    for path in ["/", "/kv/k", "/health/live", "/health/ready", "/admin/info", "/admin/cluster", "/metrics"] {
        let options = node.request("OPTIONS", path, &[], b"");
        assert_eq!(options.status, 204, "{path}: {options:?}");
        assert!(options.headers["allow"].contains("GET"), "{path}: {options:?}");
        let head = node.request("HEAD", path, &[], b"");
        assert_eq!((head.status, head.body.len()), (200, 0), "{path}");
    }
    assert_eq!(node.request("OPTIONS", "/admin/cluster/commit", &[], b"").headers["allow"], "POST");
    assert_eq!(node.request("OPTIONS", "/kv/", &[], b"").headers["allow"], "GET,HEAD");
    let root = String::from_utf8(node.get("/").body).unwrap();
    assert!(root.starts_with("<!doctype html>") && root.contains("app.js"), "{root}");
}

#[test]
fn joining_node_is_live_but_not_ready() {
    let unreachable = private_address();
    let http = private_address();
    let node = NodeBuilder::new().spawn(http, &["--cores", "1", "--join", &unreachable.to_string()]);
    eventually("the node accepts HTTP connections", || TcpStream::connect(http).is_ok());
    assert_eq!(request(http, "GET", "/health/live", &[], b"").ok(), json!({"status": "ok"}));
    let ready = request(http, "GET", "/health/ready", &[], b"");
    let reason = ready.json()["status"].as_str().unwrap().to_owned();
    assert!(ready.status == 503 && reason.contains("starting"), "{ready:?}");
    assert_error(&request(http, "GET", "/kv/k", &[], b""), 503, "starting");
    assert_eq!(node.terminate().status.code(), Some(0));
}

/// A WAL that is larger than the node's memory is flushed in batches, so crash recovery takes a while.
#[test]
#[ignore = "slow"]
fn recovering_node_is_live_but_not_ready() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1", "--memory", "1GiB"]);
    let value = vec![7; 2 << 20];
    for n in 0..60 {
        node.request("PUT", &format!("/kv/k{n}"), &[RAW], &value).ok();
    }
    node.kill();

    let http = private_address();
    let _node = builder.spawn(http, &["--cores", "1", "--memory", "96MiB"]);
    eventually("the node accepts HTTP connections", || TcpStream::connect(http).is_ok());
    let mut recovering = 0;
    eventually("it is ready", || {
        assert_eq!(request(http, "GET", "/health/live", &[], b"").status, 200);
        let ready = request(http, "GET", "/health/ready", &[], b"");
        recovering += u32::from(ready.json()["status"].as_str().unwrap().contains("recovering"));
        ready.status == 200
    });
    println!("{recovering} readiness checks during the recovery");
    assert!(recovering > 0);
}

#[test]
fn node_without_quorum_is_not_ready() {
    let builders = [NodeBuilder::new(), NodeBuilder::new()];
    let [a, b] = [(); 2].map(|()| private_listen());
    let first = builders[0].start_with(&["--cores", "1", "--name", "a", "--listen", &a]);
    let second =
        builders[1].start_with(&["--cores", "1", "--name", "b", "--listen", &b, "--join", &first.addr.to_string()]);
    eventually("both are members", || {
        let is_member = |node: &TestNode| node.metric("sloop_layout_nodes") == 2.0;
        [&first, &second].iter().all(|node| is_member(node) && node.metric("sloop_layout_change_step") == 0.0)
    });
    eventually("it is ready", || first.is_ready());
    second.kill();
    eventually("it is not ready, because only 1 of 2 nodes is up", || {
        let ready = first.get("/health/ready");
        ready.status == 503 && ready.json()["status"].as_str().unwrap().contains("1 of 2")
    });
    assert_eq!(first.get("/health/live").status, 200);
    let _second = builders[1].start_with(&["--cores", "1", "--name", "b"]);
    eventually("it is ready again", || first.is_ready());
}

#[test]
fn errors_explain_token_address_and_duration_syntax() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1", "--token", "secret"]);
    let file = builder.data_dir().with_extension("token");
    std::fs::write(&file, "secret\n").unwrap();
    let run_with_token = |arguments: &[&str]| node.command(arguments).env("SLOOP_TOKEN_FILE", &file).run();
    let backup = builder.data_dir().with_extension("backup").to_str().unwrap().to_owned();
    let wait = ["wait", "--for", "ready"];
    for command in [
        &["cluster", "status"][..],
        &["put", "k", "v"],
        &wait,
        &["backup", "create", &backup],
        &["bench", "--duration", "0s"],
    ] {
        node.run(command).expect_error(5, "--token").expect_error(5, "SLOOP_TOKEN_FILE");
        assert_eq!(run_with_token(command).expect_code(0).stderr, "", "{command:?}");
    }
    for (arguments, message) in [
        (&["get", "k", "--addr", "nonsense"][..], "HOST:PORT"),
        (&["cluster", "status", "--http", "nonsense"], "HOST:PORT"),
        (&["get", "k", "--deadline", "abc"], "20ms"),
        (&["wait", "--for", "ready", "--timeout", "abc"], "20ms"),
    ] {
        run_with_token(arguments).expect_error(2, message);
    }
    let read = node.request("GET", "/kv/k", &[("Authorization", "Bearer secret")], b"").ok();
    assert_eq!(unbase64(&read["valueBase64"]), "v");
}
