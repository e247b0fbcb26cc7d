//! Tests `POST /kv/{key}`.

use super::*;

async fn edit(server: &TestServer, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    server.send(Method::POST, path, headers, "").await
}

#[tokio::test]
async fn add_counts_each_operation_once() {
    let server = TestServer::start(None).await;
    let first = edit(&server, "/kv/=n?add=5", &[("x-sloop-ttl", "1h")]).await.json();
    assert!(first["sum"] == 5 && first["expiresAtMillis"].is_u64(), "{first}");
    let id = format!("ann:{}", first["revision"]);
    for is_duplicate in [false, true] {
        let added = edit(&server, "/kv/=n?add=-7", &[("x-sloop-op-id", &id)]).await.json();
        assert_eq!((&added["sum"], &added["deduplicated"]), (&json!(-2), &json!(is_duplicate)));
        assert_eq!(added["expiresAtMillis"], first["expiresAtMillis"]);
    }
    server.put_text("/kv/=n", "text").await;
    edit(&server, "/kv/=n?add=1", &[]).await.assert_error(StatusCode::CONFLICT, "not a decimal");
}

#[tokio::test]
async fn touch_sets_or_removes_the_expiry() {
    let server = TestServer::start(None).await;
    assert_eq!(edit(&server, "/kv/=a?touch=1h", &[]).await.status, StatusCode::NOT_FOUND);
    server.put_text("/kv/=a", "ann").await;
    for (path, expires) in [("/kv/=a?touch=1h", true), ("/kv/=a?touch=never", false)] {
        let expiry = edit(&server, path, &[]).await.json()["expiresAtMillis"].clone();
        assert_eq!(expiry.is_u64(), expires);
        assert_eq!(server.get("/kv/=a").await.json()["siblings"][0]["expiresAtMillis"], expiry);
    }
}

#[tokio::test]
async fn ordinary_key_rejects_edits_and_preconditions() {
    let server = TestServer::start(None).await;
    let written = server.put_text("/kv/visits", "1").await;
    let tag = written.header("etag");
    for response in [
        edit(&server, "/kv/visits?touch=1h", &[]).await,
        edit(&server, "/kv/visits?add=1", &[]).await,
        server.send(Method::PUT, "/kv/visits", &[("if-none-match", "*")], "2").await,
        server.send(Method::PUT, "/kv/visits?wait=true", &[("if-none-match", "*")], "2").await,
        server.send(Method::PUT, "/kv/visits", &[("if-match", tag)], "2").await,
        server.send(Method::PUT, "/kv/visits", &[("if-match", "\"0\"")], "2").await,
        server.send(Method::DELETE, "/kv/visits", &[("if-match", tag)], "").await,
    ] {
        response.assert_error(StatusCode::BAD_REQUEST, "=visits");
    }
    assert_eq!(server.get("/kv/visits").await.json()["siblings"][0]["dot"], written.json()["dot"]);
}

#[tokio::test]
async fn malformed_edits_change_nothing() {
    let server = TestServer::start(None).await;
    let cases: [(&str, &[_], &str); 9] = [
        ("/kv/=a", &[], "use PUT"),
        ("/kv/=a?add=1&touch=1h", &[], "needs one of"),
        ("/kv/=a?add=1.5", &[], "64-bit integer"),
        ("/kv/=a?add=9223372036854775808", &[], "64-bit integer"),
        ("/kv/=a?add=1&r=1", &[], "accepts add, touch"),
        ("/kv/=a?add=1", &[("if-none-match", "*")], "omit the context or precondition"),
        ("/kv/=a?touch=soon", &[], "not a duration"),
        ("/kv/=a?touch=1h", &[("x-sloop-ttl", "2h")], "no other expiry"),
        ("/kv/=a?add=1&w=1", &[], "majority"),
    ];
    for (path, headers, error) in cases {
        edit(&server, path, headers).await.assert_error(StatusCode::BAD_REQUEST, error);
    }
    server.send(Method::POST, "/kv/=a?add=1", &[], "5").await.assert_error(StatusCode::BAD_REQUEST, "no body");
    assert_eq!(server.get("/kv/=a").await.status, StatusCode::NOT_FOUND);
}
