//! Tests what differs for linearizable keys.

use super::*;

async fn put(server: &TestServer, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    server.send(Method::PUT, path, headers, "ann").await
}

#[tokio::test]
async fn entity_tag_is_the_revision() {
    let server = TestServer::start(None).await;
    let absent = server.get("/kv/=a").await;
    assert_eq!(absent.json(), json!({"found": false, "context": absent.header("x-sloop-context"), "revision": 0}));
    let created = put(&server, "/kv/=a", &[("if-match", "\"0\"")]).await;
    let tag = created.header("etag");
    assert_eq!(tag, format!("\"{}\"", created.json()["revision"]));
    for accept in [JSON, RAW] {
        let read = server.send(Method::GET, "/kv/=a", &[("accept", accept)], "").await;
        assert_eq!((read.header("etag"), read.header("cache-control")), (tag, "no-store"));
    }
    assert_eq!(
        server.send(Method::GET, "/kv/=a", &[("if-none-match", tag)], "").await.status,
        StatusCode::NOT_MODIFIED
    );

    let changed = put(&server, "/kv/=a", &[("if-match", tag)]).await;
    for condition in [("if-match", tag), ("if-none-match", "*"), ("x-sloop-context", &created.context())] {
        let refused = put(&server, "/kv/=a", &[condition]).await;
        refused.assert_error(StatusCode::PRECONDITION_FAILED, "nothing was written");
        assert_eq!(refused.header("etag"), changed.header("etag"));
        assert_eq!(refused.json()["revision"], changed.json()["revision"]);
    }
    let touched = server.send(Method::POST, "/kv/=a?touch=1h", &[], "").await;
    assert!(touched.json()["revision"].as_u64() > changed.json()["revision"].as_u64());
    let deleted = server.send(Method::DELETE, "/kv/=a", &[("if-match", touched.header("etag"))], "").await;
    assert_eq!((&deleted.json()["revision"], deleted.header("etag")), (&json!(0), ""));
    assert_eq!(server.get("/debug/siblings/=a").await.json()["siblings"][0]["tombstone"], true);
}

#[tokio::test]
async fn options_must_suit_the_kind_of_key() {
    let server = TestServer::start(None).await;
    let cases: [(&str, &[_], &str); 3] = [
        ("/kv/=a?w=1", &[], "majority"),
        ("/kv/=a", &[("x-sloop-context", "none")], "no siblings"),
        ("/kv/=a?wait=true", &[], "If-None-Match"),
    ];
    for (path, headers, error) in cases {
        put(&server, path, headers).await.assert_error(StatusCode::BAD_REQUEST, error);
    }
}
