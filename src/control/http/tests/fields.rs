//! Tests `PATCH /kv/{key}`.

use super::*;

#[tokio::test]
async fn fields_are_plain_json_and_a_repeated_add_counts_once() {
    let server = TestServer::start(None).await;
    let first = r#"{"set": {"city": "Tromsø"}, "setBase64": {"raw": "/w=="}, "add": {"n": 2}, "opId": "1"}"#;
    for body in [first, r#"{"set": null, "add": {"n": 5}}"#, first] {
        assert_eq!(server.send(Method::PATCH, "/kv/k", &[], body).await.status, StatusCode::OK);
    }
    let rejected = server.send(Method::PATCH, "/kv/k", &[], r#"{"add": {"n": 1, "city": 1}}"#).await;
    rejected.assert_error(StatusCode::CONFLICT, "is a field");
    let found = server.get("/kv/k").await.json();
    let parts = json!([found["fields"], found["fieldsBase64"], found["counters"]]);
    assert_eq!(parts, json!([{"city": "Tromsø"}, {"raw": "/w=="}, {"n": 7}]));
    let raw = server.send(Method::GET, "/kv/k", &[("accept", "application/octet-stream")], "").await;
    raw.assert_error(StatusCode::BAD_REQUEST, "has fields");
}

#[tokio::test]
async fn minimal_json_has_each_value_once() {
    let server = TestServer::start(None).await;
    let minimal = [("accept", "application/json; form=minimal")];
    let patch = r#"{"set": {"a": "1"}, "add": {"n": 2}}"#;
    server.put_text("/kv/k", "value").await;
    let misplaced = [("accept", "application/json, text/html; form=minimal; q=0.5")];
    assert_eq!(server.send(Method::GET, "/kv/k", &misplaced, "").await.json()["valueBase64"], "dmFsdWU=");
    for key in ["/kv/k", "/kv/=k"] {
        assert_eq!(server.send(Method::PATCH, key, &[("x-sloop-ttl", "1h")], patch).await.status, StatusCode::OK);
    }
    for key in ["k", "=k"] {
        let full = server.get(&format!("/kv/{key}")).await;
        let mut expected = full.json();
        let members = expected.as_object_mut().unwrap();
        members.retain(|name, _| !["valueBase64", "vectorClock", "level", "answeredBy"].contains(&name.as_str()));
        let siblings = members["siblings"].as_array_mut().unwrap();
        siblings.retain(|sibling| sibling["valueBase64"] == "dmFsdWU=");
        for sibling in &mut *siblings {
            sibling.as_object_mut().unwrap().remove("dot");
        }
        assert_eq!(siblings.len(), usize::from(key == "k"));
        assert!(expected["fieldsExpireAtMillis"].is_u64());

        let found = server.send(Method::GET, &format!("/kv/{key}"), &minimal, "").await;
        assert_eq!(found.json(), expected);
        assert_eq!(found.header("etag") == full.header("etag"), key == "=k");
        let batch = server.send(Method::POST, "/batch/get", &minimal, json!({"keys": [key]}).to_string()).await;
        assert_eq!(batch.json()["results"][0], expected);
        let listing = server.send(Method::GET, &format!("/kv/?values=true&prefix={key}"), &minimal, "").await;
        assert_eq!(listing.json()["keys"][0]["siblings"], expected["siblings"]);
    }
}

#[tokio::test]
async fn bad_patch_writes_nothing() {
    let server = TestServer::start(None).await;
    for (path, body, message) in [
        ("/kv/k", "{}", "is empty"),
        ("/kv/k", r#"{"set": {"a": "1", "a": "2"}}"#, "twice"),
        ("/kv/k", r#"{"set": {"a": "1"}, "remove": ["a"]}"#, "twice"),
        ("/kv/k", r#"{"set": {"a": "1", "": "1"}}"#, "1 to 255 bytes"),
        ("/kv/k", r#"{"set": {"a": 1}}"#, "expected a string"),
        ("/kv/k", r#"{"add": {"a": 1.5}}"#, "expected i64"),
        ("/kv/k", r#"{"add": {"YQ==": 1}, "namesInBase64": true}"#, "omit namesInBase64"),
        ("/kv/=k", "{}", "is empty"),
        ("/kv/=k", r#"{"set": {"a": "1"}, "add": {"a": 1}}"#, "twice"),
    ] {
        server.send(Method::PATCH, path, &[], body).await.assert_error(StatusCode::BAD_REQUEST, message);
        let absent = server.get(path).await;
        assert_eq!(absent.status, StatusCode::NOT_FOUND);
        assert_eq!(absent.json()["context"], absent.header("x-sloop-context"));
    }
}

#[tokio::test]
async fn ttl_of_a_key_is_set_renewed_and_cleared() {
    let server = TestServer::start(None).await;
    let patch = async |ttl, body| server.send(Method::PATCH, "/kv/k", &[("x-sloop-ttl", ttl)], body).await.json();
    let expiry = async || server.get("/kv/k").await.json()["fieldsExpireAtMillis"].as_u64();
    let first = patch("1h", r#"{"add": {"n": 1}}"#).await["expiresAtMillis"].as_u64();
    assert!(first.is_some() && first == expiry().await);
    let renewed = patch("2h", "").await["expiresAtMillis"].as_u64();
    assert!(renewed > first && renewed == expiry().await);
    server.send(Method::PATCH, "/kv/k", &[], r#"{"remove": ["n"]}"#).await;
    assert_eq!((server.get("/kv/k").await.status, expiry().await), (StatusCode::NOT_FOUND, renewed));

    let both = [("x-sloop-ttl", "never"), ("x-sloop-expires-at", "4000000000000")];
    server.send(Method::PATCH, "/kv/k", &both, "").await.assert_error(StatusCode::BAD_REQUEST, "sets and clears");
    assert_eq!(patch("never", "{}").await["ok"], true);
    assert_eq!(expiry().await, None);
}
