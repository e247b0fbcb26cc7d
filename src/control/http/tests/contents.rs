//! Tests `/admin/contents`.

use super::*;

const HASH: &[u8] = b"\xffsloop*2\r\n$1\r\nf\r\n$1\r\nv\r\n";

fn path(key: &str) -> String {
    format!("/admin/contents?hex={}", hex::encode(key))
}

async fn store(server: &TestServer, key: &str, value: &'static [u8], headers: &[(&str, &str)]) -> Json {
    let headers = [headers, &[("content-type", RAW)]].concat();
    let response = server.send(Method::PUT, &format!("/kv/{key}"), &headers, value).await;
    assert_eq!(response.status, StatusCode::OK);
    response.json()
}

/// Stores [`HASH`], which only a patch can.
async fn store_hash(server: &TestServer, key: &str) -> Json {
    server.send(Method::PATCH, &format!("/kv/{key}"), &[], r#"{"set": {"f": "v"}}"#).await.json()
}

async fn add_sibling(server: &TestServer, value: &'static [u8], ttl: &str) -> Json {
    store(server, "k", value, &[("x-sloop-context", "none"), ("x-sloop-ttl", ttl)]).await
}

/// Returns the request that replaces the first value of `shown`.
fn replacement(shown: &Json, value: &[u8]) -> Json {
    json!({"context": shown["context"], "from": [shown["values"][0]["dot"]], "valueBase64": BASE64.encode(value)})
}

#[tokio::test]
async fn merge_spares_an_unseen_sibling_and_ignores_its_expiry() {
    let server = TestServer::start(None).await;
    let [a, b] = [add_sibling(&server, b"a", "2h").await, add_sibling(&server, b"b", "1h").await];
    let shown = server.get(&path("k")).await.json();
    let unseen = add_sibling(&server, b"c", "3h").await;

    let merge = json!({"context": shown["context"], "from": [b["dot"], a["dot"]], "valueBase64": "YWI="});
    assert_eq!(server.put(&path("k"), &merge).await.json()["expiresAtMillis"], a["expiresAtMillis"]);

    let values = &server.get(&path("k")).await.json()["values"];
    assert_eq!(json!([values[0]["valueBase64"], values[1]["dot"], values[2]]), json!(["YWI=", unseen["dot"], null]));
}

#[tokio::test]
async fn value_that_was_deleted_or_replaced_is_not_written_again() {
    let server = TestServer::start(None).await;
    for key in ["k", "=k"] {
        store(&server, key, b"old", &[]).await;
        let request = replacement(&server.get(&path(key)).await.json(), b"edited");
        store(&server, key, b"new", &[]).await;
        server.put(&path(key), &request).await.assert_error(StatusCode::PRECONDITION_FAILED, "nothing was written");
        server.delete(&format!("/kv/{key}")).await;
        server.put(&path(key), &request).await.assert_error(StatusCode::PRECONDITION_FAILED, "nothing was written");
        assert_eq!(server.get(&path(key)).await.json()["values"], json!([]));
    }
}

#[tokio::test]
async fn fields_and_hashes_are_shown_but_not_overwritten() {
    let server = TestServer::start(None).await;
    store(&server, "k", b"value", &[]).await;
    server.send(Method::PATCH, "/kv/k", &[], r#"{"set": {"f": "v"}}"#).await;
    let dot = store_hash(&server, "=db15/h").await["dot"].clone();
    for (key, reason) in [("k", "has fields"), ("=db15/h", "not a Redis string")] {
        let shown = server.get(&path(key)).await.json();
        let field = &shown["fields"][0];
        assert_eq!(json!([field["nameBase64"], field["values"][0]["valueBase64"]]), json!(["Zg==", "dg=="]));
        assert!(shown["readOnly"].as_str().unwrap().contains(reason));
        let request = json!({"context": shown["context"], "from": [dot], "valueBase64": ""});
        server.put(&path(key), &request).await.assert_error(StatusCode::CONFLICT, reason);
    }
}

#[tokio::test]
async fn copies_of_a_hash_are_decoded_even_if_it_is_large() {
    let server = TestServer::start(None).await;
    let long = "v".repeat(5_000);
    for (name, value) in [("a", "1"), ("b", &*long), ("c", "3")] {
        server.send(Method::PATCH, "/kv/=h", &[], json!({"set": {name: value}}).to_string()).await;
    }
    let elements = json!([
        {"nameBase64": "YQ==", "valueBase64": "MQ==", "valueBytes": 1},
        {"nameBase64": "Yg==", "valueBase64": BASE64.encode(&long[..4_093]), "valueBytes": 5_000},
    ]);
    let decoded = &server.get("/admin/copies/=h").await.json()["versions"][0]["decoded"];
    assert_eq!(*decoded, json!({"redisType": "hash", "length": 3, "elements": elements}));

    store(&server, "h", HASH, &[]).await;
    assert_eq!(server.get("/admin/copies/h").await.json()["versions"][0]["decoded"], Json::Null);
}

#[tokio::test]
async fn only_the_start_of_a_large_collection_is_shown() {
    let server = TestServer::start(None).await;
    for names in [0..1_000, 1_000..1_500] {
        let fields: serde_json::Map<_, _> = names.map(|name| (name.to_string(), json!(""))).collect();
        server.send(Method::PATCH, "/kv/=h", &[], json!({"set": fields}).to_string()).await;
    }
    let shown = server.get(&path("=h")).await.json();
    assert_eq!((shown["fields"].as_array().unwrap().len(), &shown["length"]), (1_024, &json!(1_500)));
}

#[tokio::test]
async fn edited_string_does_not_become_a_hash() {
    let server = TestServer::start(None).await;
    for key in ["=db0/s", "=db15/s"] {
        let stored = [b"\xffsloop", HASH].concat();
        store(&server, key, b"text", &[]).await;
        let request = replacement(&server.get(&path(key)).await.json(), HASH);
        assert_eq!(server.put(&path(key), &request).await.status, StatusCode::OK);
        assert_eq!(server.get(&path(key)).await.json()["values"][0]["valueBase64"], BASE64.encode(HASH));
        assert_eq!(server.get(&format!("/kv/{key}")).await.json()["valueBase64"], BASE64.encode(stored));
    }
}

#[tokio::test]
async fn bytes_of_a_put_or_an_edit_cannot_pass_for_fields() {
    let server = TestServer::start(None).await;
    store(&server, "=s", b"text", &[]).await;
    let put = server.send(Method::PUT, "/kv/=s", &[("content-type", RAW)], HASH).await;
    put.assert_error(StatusCode::BAD_REQUEST, "cannot begin with");
    let edit = replacement(&server.get(&path("=s")).await.json(), HASH);
    server.put(&path("=s"), &edit).await.assert_error(StatusCode::BAD_REQUEST, "cannot begin with");
    assert_eq!(server.get("/kv/=s").await.json()["valueBase64"], BASE64.encode("text"));
}

#[tokio::test]
async fn hash_is_patched_only_as_it_was_shown() {
    let server = TestServer::start(None).await;
    store_hash(&server, "=h").await;
    let shown = server.get(&path("=h")).await.json();
    let patch = json!({"context": shown["context"], "setBase64": {"Zg==": "dw=="}, "namesInBase64": true});
    for status in [StatusCode::OK, StatusCode::PRECONDITION_FAILED] {
        assert_eq!(server.send(Method::PATCH, &path("=h"), &[], patch.to_string()).await.status, status);
    }
    assert_eq!(server.get("/kv/=h").await.json()["fields"], json!({"f": "w"}));
}
