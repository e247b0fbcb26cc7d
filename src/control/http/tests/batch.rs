//! Tests `POST /batch/get`.

use std::sync::atomic::{AtomicUsize, Ordering};

use sloop_wire::message::{Get, Request};
use sloop_wire::types::Key;

use super::*;

async fn get_batch(server: &TestServer, query: &str, body: &Json) -> Vec<Json> {
    let response = server.post(&format!("/batch/get{query}"), body).await;
    assert_eq!((response.status, response.header("content-type")), (StatusCode::OK, "application/json"));
    response.json()["results"].as_array().unwrap().clone()
}

#[tokio::test]
async fn results_equal_those_of_single_gets() {
    let server = TestServer::start(None).await;
    for key in ["a", "%ff", "=lock"] {
        server.put_text(&format!("/kv/{key}"), key).await;
    }
    server.send(Method::PATCH, "/kv/cart", &[], r#"{"set": {"apples": "2"}}"#).await;
    let mut expected = Vec::new();
    for key in ["a", "absent", "%ff", "=lock", "=absent", "cart", "a"] {
        expected.push(server.get(&format!("/kv/{key}")).await.json());
    }

    let keys = json!(["a", "absent", {"key": "?", "keyBase64": "/w=="}, {"key": "=lock"}, "=absent", "cart", "a"]);
    assert_eq!(get_batch(&server, "", &json!({"keys": keys})).await, expected);
    assert!(get_batch(&server, "", &json!({"keys": []})).await.is_empty());
    let listing = server.get("/kv/").await.json();
    assert_eq!(get_batch(&server, "", &listing).await.len(), 4);
    let catching_up = json!({"keys": ["a"], "caughtUp": false, "waitingFor": ["node-b"]});
    assert_eq!(get_batch(&server, "", &catching_up).await, expected[..1]);
}

#[tokio::test]
async fn quorum_applies_only_to_ordinary_keys() {
    let server = TestServer::start(None).await;
    let page = json!({"keys": ["a", "=a"], "cursor": "c", "complete": true, "more": false, "quorum": 9});
    let keys = json!({"keys": ["a", "=a"], "quorum": null});
    let mut error = server.get("/kv/a?r=9").await.json();
    error["status"] = 400.into();
    for (query, body) in [("", &page), ("?r=9", &page), ("?r=9&stale_ms=any", &keys)] {
        let results = get_batch(&server, query, body).await;
        assert_eq!((&results[0], &results[1]["found"]), (&error, &json!(false)), "{query}");
    }
    server.post("/batch/get?r=1", &page).await.assert_error(StatusCode::BAD_REQUEST, "differ");
}

#[tokio::test]
async fn large_values_among_small_ones_keep_their_order() {
    // The budget for responses is less than the size of this one.
    let server = TestServer::with_node(NodeContext { memory: 64 << 20, ..testing::node(None).0 }, None);
    let large = "x".repeat(1 << 20);
    server.put_text("/kv/large", &large).await;
    for index in 0..7 {
        server.put_text(&format!("/kv/{index}"), &index.to_string()).await;
    }
    let key = |index: usize| if (300..305).contains(&index) { "large".to_owned() } else { (index % 7).to_string() };
    let keys: Vec<String> = (0..1_500).map(key).collect();

    let results = get_batch(&server, "", &json!({"keys": keys})).await;

    assert_eq!(results.len(), keys.len());
    for (key, result) in keys.iter().zip(&results) {
        assert!(result["valueBase64"] == BASE64.encode(if key == "large" { &large } else { key }), "{key}");
    }
}

#[tokio::test]
async fn large_values_are_read_only_as_the_client_receives_them() {
    let (node, _) = testing::node(None);
    TestServer::with_node(node.clone(), None).put_text("/kv/k", &"x".repeat(1 << 20)).await;
    let large = node.workers.request(Request::Get(Get::new(Key::new("k").unwrap()))).await.unwrap();
    let gets = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&gets);
    let workers = testing::scripted_workers(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(large.clone())
    });
    let server = TestServer::with_node(NodeContext { workers, ..node }, None);
    let body = json!({"keys": vec!["k"; 10_000]}).to_string();
    let request = format!("POST /batch/get HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());

    let mut socket = TcpStream::connect(server.address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_exact(&mut vec![0; 8 << 20]).await.unwrap();

    assert!(gets.load(Ordering::Relaxed) < 64, "{gets:?} gets");
}

#[tokio::test]
async fn invalid_batches_are_rejected() {
    let server = TestServer::start(None).await;
    let cases = [
        (json!(["a"]), "not a JSON object"),
        (json!({}), "missing field `keys`"),
        (json!({"keys": ["a"], "r": 1}), "unknown field `r`"),
        (json!({"keys": ["a"], "quorum": 128}), "expected a number of replicas"),
        (json!({"keys": [""]}), "key"),
        (json!({"keys": [["a"]]}), "expected a string, or an object"),
        (json!({"keys": [{}]}), "missing field `key`"),
        (json!({"keys": [{"keyBase64": "*"}]}), "keyBase64 is not base64"),
        (json!({"keys": vec!["a"; 100_001]}), "at most 100000 keys"),
    ];
    for (body, error) in cases {
        server.post("/batch/get", &body).await.assert_error(StatusCode::BAD_REQUEST, error);
    }
    let headers = [
        (("x-sloop-context", "aGk="), StatusCode::BAD_REQUEST, "belongs to one key"),
        (("origin", "https://example.com"), StatusCode::FORBIDDEN, "cross-origin"),
    ];
    for (header, status, error) in headers {
        server.send(Method::POST, "/batch/get", &[header], r#"{"keys": ["a"]}"#).await.assert_error(status, error);
    }
}
